"""Follows the guide in docs/kafka/migrate.md: a live topic moves from Apache Kafka to raftlog, and back."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from waiting import PATIENCE_S, until

from raftlog.testing import LocalCluster
from tests.kafka.kafka_programs import Programs, kafka_settings
from tests.kafka.live_topics import PARTITIONS, Feed

pytestmark = pytest.mark.slow

GUIDE = (Path(__file__).parents[2] / "docs/kafka/migrate.md").read_text()
TOPIC, GROUP = "orders", "billing"
ONE_BROKER = {
    f"{prefix}replication.factor": 1
    for prefix in (
        "",
        "offset-syncs.topic.",
        "checkpoints.topic.",
        "config.storage.",
        "offset.storage.",
        "status.storage.",
    )
}


class Side:
    """One of the two clusters, as the application's Kafka clients use it."""

    def __init__(self, settings: dict[str, str]) -> None:
        self._settings = settings
        self._producer: Producer | None = None

    def write(self, number: int) -> None:
        self._producer = self._producer or Producer(self._settings | {"enable.idempotence": True})
        self._producer.produce(TOPIC, b"%d" % number, partition=number % PARTITIONS)
        assert self._producer.flush(PATIENCE_S) == 0

    @contextmanager
    def consumer(self, **settings: object) -> Iterator[Consumer]:
        consumer = Consumer(self._settings | {"group.id": GROUP, "auto.offset.reset": "error"} | settings)
        try:
            yield consumer
        finally:
            consumer.close()

    def has_offsets(self) -> bool:
        with self.consumer() as consumer:
            places = [TopicPartition(TOPIC, index) for index in range(PARTITIONS)]
            return all(each.offset >= 0 for each in consumer.committed(places, PATIENCE_S))

    def process(self, count: int, processed: list[int], **settings: object) -> None:
        """Consume from this cluster until ``processed`` has the first ``count`` numbers. Numbers that the
        group has already consumed from the other cluster count too.
        """
        with self.consumer(**settings) as consumer:
            consumer.subscribe([TOPIC])
            while not set(range(count)).issubset(processed):
                for message in consumer.consume(100, 0.2):
                    assert message.error() is None, message.error()
                    processed.append(int(message.value()))

    def read(self, count: int) -> list[int]:
        """Read the topic from its beginning, until it has the first ``count`` numbers."""
        found: list[int] = []
        with self.consumer(**{"enable.auto.commit": False}) as consumer:
            consumer.assign([TopicPartition(TOPIC, index, 0) for index in range(PARTITIONS)])
            while not set(range(count)).issubset(found):
                found += [int(each.value()) for each in consumer.consume(1_000, 0.2) if not each.error()]
        return found


def mirror_settings(source: str, target: str) -> dict[str, object]:
    """Return the settings that the guide shows, for copying in the given direction."""
    (text,) = re.findall(r"```properties\n(.*?)```", GUIDE, re.DOTALL)
    lines = [line for line in text.replace("\\\n", "").splitlines() if line and not line.startswith("#")]
    pairs = (line.split(" = ", 1) for line in lines)
    return {name.replace("kafka->raftlog", f"{source}->{target}"): value for name, value in pairs}


def test_a_live_topic_moves_to_raftlog_and_back(tmp_path: Path) -> None:
    programs, settings = Programs(tmp_path), kafka_settings(tmp_path)
    file, address = programs.write("kafka", settings), settings["advertised.listeners"].partition("://")[2]
    with programs.start("kafka.tools.StorageTool", "format", "-t", "A" * 22, "-c", file) as formatting:
        assert formatting.wait() == 0
    users = {"mirror": "secret", "shop": "another secret"}
    with (
        programs.start("kafka.Kafka", file),
        LocalCluster(kafka=True, tls=True, users=users, super_users=["mirror"]) as cluster,
    ):
        cluster.log.allow("shop", ["read", "write"], "topic", TOPIC)
        cluster.log.allow("shop", "read", "group", GROUP)
        login = {"security.protocol": "SASL_SSL", "ssl.ca.location": cluster.ca_file}
        login |= {"sasl.mechanism": "SCRAM-SHA-256", "sasl.username": "shop", "sasl.password": users["shop"]}
        sides = {
            "kafka": Side({"bootstrap.servers": address}),
            "raftlog": Side({"bootstrap.servers": cluster.kafka_servers, **login}),
        }
        here = ONE_BROKER | {
            "kafka.bootstrap.servers": address,
            "raftlog.bootstrap.servers": cluster.kafka_servers,
            "raftlog.ssl.truststore.location": cluster.ca_file,
            "plugin.discovery": "service_load",
        }
        admin, writing_to, processed = AdminClient({"bootstrap.servers": address}), ["kafka"], []
        admin.create_topics([NewTopic(TOPIC, PARTITIONS, config={"retention.ms": "5000000"})])[TOPIC].result()

        def move(source: str, target: str) -> None:
            mirror = programs.write("mirror", mirror_settings(source, target) | here)
            with programs.start("org.apache.kafka.connect.mirror.MirrorMaker", mirror) as process:
                # MirrorMaker translates offsets only after it has copied records, so keep the group running.
                def is_ready() -> bool:
                    assert process.poll() is None
                    sides[source].process(feed.count + 25, processed)
                    return sides[target].has_offsets()

                until("the target has the group's offsets", is_ready)
                before = len(processed)
                sides[target].process(feed.count + 25, processed)
                assert min(processed[before:]) > 0, "the group must not start again from the beginning"
                writing_to[0] = target
                sides[target].process(feed.count + 25, processed)

        with Feed(lambda number: sides[writing_to[0]].write(number)) as feed:
            sides["kafka"].process(50, processed, **{"auto.offset.reset": "earliest"})
            move("kafka", "raftlog")
            assert cluster.log.describe_topic(TOPIC).config["retention_ms"] == 5_000_000
            admin.delete_topics([TOPIC])[TOPIC].result()
            until("Kafka has dropped the old offsets", lambda: not sides["kafka"].has_offsets())
            move("raftlog", "kafka")
        sides["kafka"].process(feed.count, processed)
        assert sorted(sides["kafka"].read(feed.count)) == list(range(feed.count))
