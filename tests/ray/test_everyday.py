"""Tests each of raftlog's guarantees once on a real Ray cluster. ``make test`` runs those that are not
marked as slow, and no other Ray tests. The other files in this folder test the same guarantees in depth.
"""

from __future__ import annotations

import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
import ray
import ray.data
from ray_nodes import RayNodes, all_caught_up, attached_to, values_of
from rich.console import Console
from waiting import leader_of, until

import flights
import raftlog
from raftlog.actors.cluster.discovery import broker_actor

CLUSTER = "everyday"
COUNT = 1000


@pytest.fixture(scope="module")
def data_dir(ray_session: None, tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(tmp_path_factory.mktemp("everyday"))


def create_numbers(log: raftlog.Log, topic: str) -> None:
    """Create a test's own input, so that the tests of this file can run separately."""
    log.create_topic(topic, partitions=2)
    with log.producer() as producer:
        for number in range(2 * COUNT):
            producer.send(topic, b"%d" % number, partition=number % 2)


@pytest.mark.slow
class TestOnSeveralNodes:
    @pytest.fixture(scope="class")
    @staticmethod
    def nodes() -> Iterator[RayNodes]:
        """Launch raftlog with its command on three Ray nodes, each of which has its own disk."""
        with tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as path:
            nodes = RayNodes(Path(path), path, 3, RAFTLOG_STATE_DIR=f"{path}/state")
            try:
                nodes.raftlog("start", "--data-dir", "$RAFTLOG_DISK/data")
                with attached_to(nodes):
                    yield nodes
            finally:
                nodes.kill()

    @pytest.mark.usefixtures("nodes")
    def test_each_node_gets_a_broker_and_replicas_are_on_different_nodes(self) -> None:
        with raftlog.connect() as log:
            node_of = {broker.id: broker.node_id for broker in log.describe_cluster().brokers}
            assert sorted(node_of.values()) == sorted(node["NodeID"] for node in ray.nodes() if node["Alive"])
            create_numbers(log, "launched")
            for partition in log.describe_topic("launched").partitions:
                assert len({node_of[broker] for broker in partition.replicas}) == 3
            assert sorted(map(int, values_of(log, "launched"))) == [*range(2 * COUNT)]

    def test_partitions_spread_to_an_added_node_while_records_are_written(self, nodes: RayNodes) -> None:
        with raftlog.connect() as log, log.producer() as producer:
            log.create_topic("spread", partitions=8)
            earlier_brokers = {broker.id for broker in log.describe_cluster().brokers}
            sent: list[bytes] = []

            def write_and_find_new_leaders() -> set[int]:
                sent.append(b"%d" % len(sent))
                producer.send("spread", sent[-1], partition=len(sent) % 8).result()
                return {each.leader for each in log.describe_topic("spread").partitions} - {
                    None,
                    *earlier_brokers,
                }

            for _ in range(8):
                assert not write_and_find_new_leaders()
            nodes.start(3)
            until("the new node's broker leads a partition", write_and_find_new_leaders)
            assert Counter(values_of(log, "spread")) == Counter(sent)


def test_a_leader_is_killed_and_the_cluster_recovered_from_its_data(data_dir: str) -> None:
    with raftlog.start(CLUSTER, brokers=3, data_dir=data_dir) as log:
        log.create_topic("kept", partitions=2)
        leader = leader_of(log, "kept")

        @ray.remote(num_cpus=0)
        def produce(log: raftlog.Log, first: int) -> None:
            with log.producer() as producer:
                for number in range(first, first + COUNT):
                    producer.send("kept", b"%d" % number)

        produced = [produce.remote(log, 0)]
        ray.kill(broker_actor(CLUSTER, leader))
        produced.append(produce.remote(log, COUNT))
        ray.get(produced)
        until("the killed broker is back and has caught up", lambda: all_caught_up(log, "kept"))
        cluster_id = log.cluster_id
    raftlog.shutdown(CLUSTER)
    with raftlog.start(CLUSTER, data_dir=data_dir) as log:
        assert log.cluster_id == cluster_id
        assert sorted(map(int, values_of(log, "kept"))) == [*range(2 * COUNT)]


def test_every_record_is_processed_once_by_workers(data_dir: str) -> None:
    log = raftlog.start(CLUSTER, data_dir=data_dir)
    create_numbers(log, "raw")
    log.create_topic("processed", partitions=2)
    log.process("raw", "processed", "g", lambda record: b"<%s>" % record.value, workers=2, until="end").wait()
    assert Counter(values_of(log, "processed")) == Counter(b"<%d>" % number for number in range(2 * COUNT))


def test_tasks_and_actors_look_things_up_in_a_table(data_dir: str) -> None:
    log = raftlog.start(CLUSTER, data_dir=data_dir)
    log.create_topic("prices", config={"cleanup_policy": "compact"})
    prices = log.table("prices", key_serde=raftlog.serde.string, value_deserializer=raftlog.serde.json)

    @ray.remote(num_cpus=0)
    def look_up(prices: raftlog.Table, key: str) -> int | None:
        return prices.get(key)

    @ray.remote(num_cpus=0)
    class Shop:
        def __init__(self, prices: raftlog.Table) -> None:
            self.prices = prices

        def sell(self, key: str, paid: raftlog.RecordMetadata) -> int | None:
            self.prices.catch_up(paid)
            return self.prices.get(key)

    with log.producer(key_serializer=str.encode, value_serializer=raftlog.serde.json) as producer:
        producer.send("prices", 12, key="tea").result()
        assert ray.get([look_up.remote(prices, key) for key in ("tea", "milk")]) == [12, None]
        shop = Shop.remote(prices)
        for price in (13, 14, None):
            sent = producer.send("prices", price, key="tea").result()
            assert ray.get(shop.sell.remote("tea", sent)) == price
    assert "not loaded" in repr(prices)
    ray.kill(shop)


def test_ray_data_reads_and_writes_topics(data_dir: str) -> None:
    log = raftlog.start(CLUSTER, data_dir=data_dir)
    create_numbers(log, "plain")
    log.create_topic("doubled", partitions=2)
    values = raftlog.read_topic("plain", log=log).map(lambda row: {"value": b"%d" % (2 * int(row["value"]))})
    raftlog.write_topic(values, "doubled", value="value", log=log)
    assert sorted(map(int, values_of(log, "doubled"))) == [*range(0, 4 * COUNT, 2)]
    log.close()
    raftlog.shutdown(CLUSTER, force=True)


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
def test_the_demo_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(flights, "start_ray", lambda: None)  # Ray is already running.
    assert flights.run(tmp_path, COUNT, Console(file=sys.stdout, width=110)) == 0
    last = capsys.readouterr().out.splitlines()[-1]
    assert last.startswith(f"{COUNT} acknowledged, {COUNT} consumed, 0 lost, 0 duplicated, failover ")
