"""A deployed mirror follows three brokers of Apache Kafka through their failures.

The copies are compared with what kafka-python reads, which shares no code with the mirror's client.
"""

import itertools
import re
import time

import pytest
from confluent_kafka import ElectionType, Producer, TopicPartition
from confluent_kafka.admin import NewTopic
from kafka import KafkaConsumer
from kafka import TopicPartition as Place
from waiting import PATIENCE_S, until

import raftlog
from raftlog.model.mirror_notes import decode_note
from tests.kafka.abandoned_sockets import close_abandoned_sockets
from tests.kafka.three_brokers import BROKERS, ThreeBrokers
from tests.ray.ray_kit import ray_cluster

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]
close_abandoned_sockets()

GROUP = "raftlog.mirror.orders"
PROGRAM = """
import raftlog

log, kafka = raftlog.connect(), {{"bootstrap.servers": {servers!r}}}
log.mirror("customers", kafka)
log.mirror("orders", kafka, accept={accept!r}).wait()
"""


class Trial:
    """Writes to Kafka, and reads the originals and the copies."""

    def __init__(self, kafka, log, folder):
        self.kafka, self.log, self._folder, self._numbers = kafka, log, folder, itertools.count()
        compacted = {"cleanup.policy": "compact", "segment.ms": "100", "min.cleanable.dirty.ratio": "0"}
        topics = [
            NewTopic("orders", 3, replica_assignment=[[1, 2], [2, 3], [3, 1]]),
            NewTopic("customers", 1, replica_assignment=[[3, 1]], config=compacted),
        ]
        for created in kafka.admin.create_topics(topics).values():
            created.result(PATIENCE_S)
        log.create_topic("customers", 1)  # without compaction, so that it keeps whatever was copied
        settings = {"bootstrap.servers": kafka.servers, "log_level": 0, "reconnect.backoff.max.ms": 1000}
        self.plain = Producer(settings)  # an idempotent producer would fail after the unclean election
        self.transactional = Producer(settings | {"transactional.id": "t", "transaction.timeout.ms": 600_000})
        self.transactional.init_transactions(PATIENCE_S)

    def deploy(self, accept=None):
        (code := self._folder / f"code-{next(self._numbers)}").mkdir()
        (code / "main.py").write_text(PROGRAM.format(servers=self.kafka.relayed_servers, accept=accept))
        raftlog.deploy("mirrors", ["python", "main.py"], working_dir=code)

    def write(self, count, partitions=range(3), producer=None, topic="orders", key=None, label=b"committed"):
        producer = self.plain if producer is None else producer
        for partition, _ in itertools.product(partitions, range(count)):
            number = b"%d" % next(self._numbers)
            producer.produce(topic, label, key or number, partition, headers=[("number", number)])
        assert producer.flush(PATIENCE_S) == 0

    def write_transactions(self):
        producer = self.transactional
        for end, label in (
            (producer.abort_transaction, b"aborted"),
            (producer.commit_transaction, b"committed"),
        ):
            producer.begin_transaction()
            self.write(5, producer=producer, label=label)
            end(PATIENCE_S)
        self.write(1)

    def originals(self, topic="orders", partitions=range(3)):
        places = [Place(topic, index) for index in partitions]
        reader = KafkaConsumer(
            bootstrap_servers=self.kafka.servers.split(","), isolation_level="read_committed"
        )
        try:
            reader.assign(places)
            reader.seek_to_beginning()
            ends, found = reader.end_offsets(places), []
            while any(reader.position(place) < end for place, end in ends.items()):
                found += itertools.chain(*reader.poll(timeout_ms=200).values())
        finally:
            reader.close()
        rows = [(it.partition, it.offset, it.timestamp, it.key, it.value, tuple(it.headers)) for it in found]
        return sorted(rows, key=lambda row: row[0])

    def copies(self, topic="orders", partitions=range(3)):
        with self.log.consumer(topic) as reader:
            found = [each for each in reader.records(until="end") if each.partition in partitions]
        rows = [
            (
                it.partition,
                int(it.headers[-1][1].split(b":")[1]),
                it.timestamp_ms,
                it.key,
                it.value,
                it.headers[:-1],
            )
            for it in found
        ]
        return sorted(rows, key=lambda row: row[0])

    def compare(self, what, partitions=range(3)):
        """Wait until the mirror has as many records as Kafka, and assert that they are the same."""
        originals, began = self.originals(partitions=partitions), time.monotonic()
        until(what, lambda: len(self.copies(partitions=partitions)) >= len(originals), every_s=0.3)
        assert self.copies(partitions=partitions)[: len(originals)] == originals
        print(f"{what}: {len(originals)} records are equal after {time.monotonic() - began:.1f} s")

    def waiting_partitions(self):
        return {
            it.partition
            for it in self.log.describe_group(GROUP).offsets
            if decode_note(it.metadata).is_waiting
        }

    def error(self):
        return self.log.describe_group(GROUP).processor.error or ""

    def elect(self, kind, partitions):
        places = [TopicPartition("orders", index) for index in partitions]
        self.kafka.admin.elect_leaders(kind, places).result(PATIENCE_S)

    def leaders(self):
        return [each.leader for _, each in sorted(self.kafka.partitions("orders").items())]


def restart_each_broker(trial):
    for broker in BROKERS:
        trial.transactional.begin_transaction()
        trial.write(3, producer=trial.transactional)
        trial.kafka.stop(broker)
        trial.transactional.commit_transaction(PATIENCE_S)
        trial.write_transactions()
        trial.compare(f"broker {broker} is stopped")
        trial.kafka.start(broker)
        trial.kafka.wait_until_in_sync()
    trial.elect(ElectionType.PREFERRED, range(3))
    until("each broker leads one partition", lambda: trial.leaders() == [1, 2, 3], every_s=0.5)


def hide_one_broker(trial, mode):
    trial.kafka.relays[3].mode = mode
    until("the mirror reports the partition", lambda: trial.waiting_partitions() == {2}, every_s=0.5)
    for _ in range(5):
        trial.write_transactions()
        trial.compare(f"broker 3 is unreachable ({mode})", partitions=[0, 1])
        assert trial.waiting_partitions() == {2}

    # The worker commits its notes at once, but sends the error only with its next status report.
    until("the mirror reports the reason", lambda: "orders[2] has no leader that responds" in trial.error())
    trial.kafka.relays[3].mode = "forward"
    trial.compare("broker 3 is reachable again")


def compact_behind_the_mirror(trial):
    """Let Kafka compact records that the mirror has copied, and records that it has not yet seen."""

    def write(count, key=None):
        trial.write(count, [0], topic="customers", key=key)

    def is_compacted():
        write(1)  # only a new record closes a segment
        return [row[3] for row in trial.originals("customers", [0])].count(b"ann") == 1

    write(1, b"ann")
    until("the first record is copied", lambda: trial.copies("customers"), every_s=0.5)
    (first,) = trial.copies("customers")
    leader = trial.kafka.partitions("customers")[0].leader
    trial.kafka.relays[leader].mode = "hang"
    write(10, b"ann")
    until("Kafka has compacted the topic", is_compacted, every_s=1)
    trial.kafka.relays[leader].mode = "forward"
    expected = [first, *trial.originals("customers", [0])]
    until(
        "the mirror has passed the gap", lambda: len(trial.copies("customers")) >= len(expected), every_s=0.5
    )
    assert trial.copies("customers") == expected
    print(f"compaction: {len(expected)} records are equal")


def elect_an_outdated_replica(trial):
    kafka = trial.kafka
    kafka.stop(2)
    common = trial.originals(partitions=[0])
    trial.write(10, [0])
    trial.compare("only broker 1 has the newest records of partition 0")
    lost = trial.originals(partitions=[0])[len(common) :]
    kafka.stop(1)
    until("the mirror has stopped reading partition 0", lambda: 0 in trial.waiting_partitions(), every_s=0.5)
    # Hide the log until it has grown past the mirror's position, so that only the leader epoch can tell.
    kafka.relays[2].mode = "refuse"
    kafka.start(2)
    until("broker 2 is back", lambda: 2 in kafka.partitions("orders")[1].isrs, every_s=0.5)
    trial.elect(ElectionType.UNCLEAN, [0])
    trial.write(30, [0])
    kafka.relays[2].mode = "forward"
    kafka.start(1)

    def failure():
        assert len(trial.copies(partitions=[0])) == len(common) + len(lost)
        return raftlog.deployments()["mirrors"].describe().last_failure

    until("the mirror stops", failure, every_s=1)
    print(error := failure().error)
    assert f"truncated orders[0] to offset {lost[0][1]}," in error
    trial.deploy(re.search(r"accept='(.*?)'", error)[1])
    kafka.wait_until_in_sync()
    trial.write_transactions()
    originals = trial.originals()
    expected = [*common, *lost, *originals[len(common) :]]
    until("the mirror has continued", lambda: len(trial.copies()) >= len(expected), every_s=0.5)
    assert trial.copies() == expected
    assert {row[4] for row in expected} == {b"committed"}
    print(f"unclean election: {len(expected)} records are equal")


def test_the_copies_equal_what_another_client_reads(tmp_path):
    # Ray starts first, because its processes wait only briefly for each other on a busy machine.
    with ray_cluster(tmp_path) as (log, _), ThreeBrokers(tmp_path) as kafka:
        trial = Trial(kafka, log, tmp_path)
        trial.write_transactions()
        trial.deploy()
        restart_each_broker(trial)
        hide_one_broker(trial, "refuse")
        hide_one_broker(trial, "hang")
        compact_behind_the_mirror(trial)
        assert raftlog.deployments()["mirrors"].describe().restarts == 0
        elect_an_outdated_replica(trial)
        assert not log.describe_cluster().losses
