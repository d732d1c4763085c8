"""Tests ``LocalCluster`` and its pytest fixtures in the way that users' tests use them."""

import asyncio
import os
import resource
import shutil
from pathlib import Path

import pytest
from waiting import PATIENCE_S, leader_of, until

import raftlog
from raftlog.errors import DeliveryFailed, ForeignDataDir, RequestTimeout
from raftlog.testing import LocalCluster, local_cluster


@pytest.mark.slow
def test_the_fixture_gives_a_log(raftlog_cluster: LocalCluster, raftlog_log: raftlog.Log) -> None:
    assert raftlog_cluster.log is raftlog_log
    raftlog_log.create_topic("from-the-fixture")
    with raftlog_log.producer() as producer:
        assert producer.send("from-the-fixture", b"x").result(PATIENCE_S).offset == 0


@pytest.mark.parametrize("number", [1, 2])
def test_code_under_test_can_connect_by_itself(
    raftlog_log: raftlog.Log, raftlog_connected: raftlog.Log, raftlog_topic: str, number: int
) -> None:
    assert raftlog_connected.topics() == []
    assert raftlog_log is raftlog_connected
    raftlog.connect("any").create_topic(raftlog_topic)
    with raftlog.start(ephemeral=True).producer() as producer:
        # Closing a Log elsewhere in the code under test must not break this producer.
        raftlog.connect().close()
        producer.send(raftlog_topic, b"").result()

    async def names() -> list[str]:
        async with await raftlog.aio.connect() as log:
            return await log.topics()

    assert raftlog_topic in asyncio.run(names())
    raftlog.shutdown()
    assert raftlog_topic in raftlog_connected.topics()


def test_partitions_are_not_limited_by_the_soft_limit_of_open_files() -> None:
    """Each partition that is written to keeps a file open. A broker that ran out of file descriptors would
    take its storage out of service.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    files = len(os.listdir("/dev/fd"))
    resource.setrlimit(resource.RLIMIT_NOFILE, (files + 60, hard))
    try:
        with LocalCluster() as cluster:
            cluster.log.create_topic("many", partitions=80)
            with cluster.log.producer(compression="none", delivery_timeout_ms=600_000) as producer:
                sent = [producer.send("many", b"x" * 100_000, partition=number) for number in range(80)]
                assert [delivery.result(PATIENCE_S).offset for delivery in sent] == [0] * 80
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_a_test_may_close_its_log(raftlog_cluster: LocalCluster) -> None:
    with raftlog_cluster.log as log:
        log.create_topic("closed-after")
    assert "closed-after" in raftlog_cluster.log.topics()


def test_cluster_is_cleaned_up_even_if_closing_the_log_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = LocalCluster().start()
    close = cluster.log.close

    def fail() -> None:
        close()
        raise DeliveryFailed("a record was not written")

    monkeypatch.setattr(cluster.log, "close", fail)
    with pytest.raises(DeliveryFailed):
        cluster.stop()
    assert not cluster.data_dir.exists()
    assert cluster._thread is None


@pytest.mark.slow
def test_cluster_recovers_the_data_of_an_earlier_one(tmp_path: Path) -> None:
    with LocalCluster(brokers=3, data_dir=tmp_path) as cluster:
        cluster.log.create_topic("kept", partitions=2)
        with cluster.log.producer() as producer:
            producer.send_batch("kept", [b"%d" % n for n in range(1000)]).result(PATIENCE_S)
        cluster_id = cluster.log.describe_cluster().cluster_id
    with LocalCluster(brokers=3, data_dir=tmp_path) as cluster:
        assert cluster.log.describe_cluster().cluster_id == cluster_id
        with cluster.log.consumer("kept") as consumer:
            values = [record.value for record in consumer.records(until="end")]
        assert sorted(int(value) for value in values) == list(range(1000))


@pytest.mark.slow
def test_a_wiped_directory_becomes_a_new_broker_that_replaces_the_old_one(tmp_path: Path) -> None:
    with LocalCluster(brokers=3, data_dir=tmp_path) as cluster:
        cluster.log.create_topic("kept", partitions=2)
        with cluster.log.producer() as producer:
            producer.send_batch("kept", [b"%d" % n for n in range(100)]).result(PATIENCE_S)
    shutil.rmtree(tmp_path / "broker-1")
    for _ in range(2):  # The replacement must also survive a restart.
        with LocalCluster(brokers=3, data_dir=tmp_path) as cluster:

            def brokers(cluster: LocalCluster = cluster) -> list[int]:
                return [broker.id for broker in cluster.log.describe_cluster().brokers]

            def holders(cluster: LocalCluster = cluster) -> list[list[int]]:
                topic = cluster.log.describe_topic("kept")
                return [sorted(partition.replicas) for partition in topic.partitions]

            until(
                "broker 3 has replaced broker 1",
                lambda: brokers() == [0, 2, 3] and holders() == [[0, 2, 3]] * 2,
            )
            with cluster.log.consumer("kept") as consumer:
                assert len(list(consumer.records(until="end"))) == 100
    founded = sorted(path.parent.name for path in tmp_path.glob("*/IDENTITY"))
    assert founded == ["broker-0", "broker-2", "broker-3"]


@pytest.mark.slow
def test_added_brokers_are_registered_on_their_own_nodes_when_start_returns(tmp_path: Path) -> None:
    with LocalCluster(1, data_dir=tmp_path):
        pass
    with LocalCluster(3, data_dir=tmp_path) as cluster:
        brokers = cluster.log.describe_cluster().brokers
    assert [(each.node_id, each.state) for each in brokers] == [(f"local-{n}", "alive") for n in range(3)]


def test_a_temporary_cluster_leaves_no_files() -> None:
    with LocalCluster() as cluster:
        folder = cluster.data_dir
        assert (folder / "broker-0").is_dir()
    assert not folder.exists()


@pytest.mark.slow
def test_a_killed_broker_comes_back_with_its_data() -> None:
    with LocalCluster(brokers=3) as cluster:
        log = cluster.log
        log.create_topic("t")
        with log.producer(linger_ms=0) as producer:
            for round_number in range(3):
                leader = leader_of(log, "t")
                cluster.kill_broker(leader)
                assert producer.send("t", b"x").result(PATIENCE_S).offset == round_number
                cluster.restart_broker(leader)


@pytest.mark.parametrize("brokers", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_stop_does_not_wait_for_records_that_killed_brokers_cannot_take(
    brokers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_cluster, "_CLOSE_TIMEOUT_S", 0)
    cluster = LocalCluster(brokers).start()
    cluster.log.create_topic("t", replication_factor=1)
    producer = cluster.log.producer()
    producer.send("t", b"x").result(PATIENCE_S)
    cluster.kill_broker(leader_of(cluster.log, "t"))
    producer.send("t", b"y")
    with pytest.raises(RequestTimeout, match="1 records are still in flight"):
        cluster.stop()
    assert not cluster.data_dir.exists()


@pytest.mark.slow
def test_stop_does_not_wait_for_commits_that_killed_brokers_cannot_take(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(local_cluster, "_CLOSE_TIMEOUT_S", 0.1)
    with LocalCluster() as cluster:
        cluster.log.create_topic("t")
        queue = cluster.log.queue("t")
        queue.put(b"x")
        (task,) = queue.take(timeout=PATIENCE_S)
        consumer = cluster.log.consumer("t", group="g", auto_commit=True)
        assert consumer.poll(timeout=PATIENCE_S)
        cluster.kill_broker(0)
        task.done()
    assert "could not notify the brokers in time" in caplog.text
    assert "within 30 s" not in caplog.text


@pytest.mark.slow
def test_stop_waits_for_an_election(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_cluster, "_CLOSE_TIMEOUT_S", 0)
    with LocalCluster(brokers=3) as cluster:
        cluster.log.create_topic("t")
        producer = cluster.log.producer()
        cluster.kill_broker(leader_of(cluster.log, "t"))
        delivery = producer.send("t", b"x")
    assert delivery.result(0).offset == 0


def test_directories_of_two_clusters_are_not_mixed(tmp_path: Path) -> None:
    with LocalCluster(data_dir=tmp_path / "a"):
        pass
    with LocalCluster(data_dir=tmp_path / "b"):
        pass
    (tmp_path / "mixed").mkdir()
    (tmp_path / "a" / "broker-0").rename(tmp_path / "mixed" / "broker-0")
    (tmp_path / "b" / "broker-0").rename(tmp_path / "mixed" / "broker-1")
    with pytest.raises(ForeignDataDir, match="different clusters"):
        LocalCluster(brokers=2, data_dir=tmp_path / "mixed").start()


def test_cluster_needs_at_least_one_broker() -> None:
    with pytest.raises(ValueError, match="at least one"):
        LocalCluster(brokers=0)


def test_super_users_accepts_a_single_string() -> None:
    with LocalCluster(users={"root": "secret"}, super_users="root") as cluster:
        assert cluster.log.describe_security().settings.super_users == ("User:root",)


def test_topics_may_be_a_list_as_for_kafkas_clients(raftlog_log: raftlog.Log, raftlog_topic: str) -> None:
    raftlog_log.create_topic(raftlog_topic)
    raftlog_log.create_topic(f"{raftlog_topic}.2")
    for topics in ([raftlog_topic, f"{raftlog_topic}.2"],), (raftlog_topic, [f"{raftlog_topic}.2"]):
        with raftlog_log.consumer(*topics) as consumer:
            assert {each.topic for each in consumer.assignment()} == {raftlog_topic, f"{raftlog_topic}.2"}
