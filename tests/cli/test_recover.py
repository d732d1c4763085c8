"""Tests ``raftlog recover`` on real disks, after a majority of the data directories has been permanently
lost.
"""

import asyncio
import shutil
from pathlib import Path

import pytest
from waiting import PATIENCE_S, until, until_level

from raftlog import Log
from raftlog.broker.bootstrap.founding import choose_plan
from raftlog.broker.broker import Broker
from raftlog.broker.replication.timelines import TERMS_PER_TIMELINE
from raftlog.errors import ForeignDataDir, IncompatibleVersion, LogTruncated, OutOfOrderSequence
from raftlog.record.gap import GAP_OFFSETS
from raftlog.record.types import TopicPartition
from raftlog.state.metadata import FEATURE_LEVEL_MAX, MetadataState
from raftlog.storage import store
from raftlog.storage.identity import IDENTITY_PATH, parse_identity
from raftlog.testing.local_cluster import LocalCluster
from tests.cli.recovery_kit import digest, fill, lose, read, recover, wait_for_replicas

VALUES = [b"%d" % number for number in range(300)]


@pytest.fixture
def three(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The data of a stopped three-broker cluster, with records, a group's offset and a transaction."""
    # This makes the brokers flush everything to segments when they stop.
    monkeypatch.setattr(store, "_RECOVERY_READ_BYTES_MAX", 0)
    with LocalCluster(3, data_dir=tmp_path) as cluster:
        fill(cluster, "orders", VALUES, partitions=2)
        with cluster.log.consumer("orders", group="billing") as consumer:
            assert len(consumer.poll(timeout=PATIENCE_S, max_records=50)) == 50
            consumer.commit()
        with cluster.log.producer(transactional_id="copy-1") as producer, producer.transaction() as txn:
            txn.send("orders", b"committed", partition=0)
        # Wait until all replicas have caught up, so that a test can keep any one broker and lose no records.
        until_level(cluster.log)
    return tmp_path


@pytest.mark.slow
def test_surviving_data_is_served_and_replicated_again(three: Path) -> None:
    lose(three, 0, 2)
    done = recover("--yes", data_dirs=[three])
    assert done.exit_code == 0, done.output
    assert "orders/0: continues on brokers 1, with the log of broker 1" in done.output
    identity = parse_identity((three / "broker-1" / IDENTITY_PATH).read_bytes())
    assert choose_plan("local", {1: identity}).brokers == (1,), (
        "a start should not wait for a majority of the original brokers"
    )
    with LocalCluster(3, data_dir=three) as cluster:
        log = cluster.log
        assert sorted(read(cluster, "orders")) == sorted([*VALUES, b"committed"])
        with log.producer() as producer:
            producer.send("orders", b"more", partition=1).result(PATIENCE_S)
        wait_for_replicas(cluster, "orders", [1, 3, 4])
        assert {broker.id for broker in log.describe_cluster().brokers} == {1, 3, 4}
        assert all(each.term > TERMS_PER_TIMELINE for each in log.describe_topic("orders").partitions)
        with log.consumer("orders", group="billing") as consumer:
            rest = list(consumer.records(until="end"))
        assert len(rest) == len(VALUES) + 2 - 50, "the group should resume from its committed offset"
        with log.producer(transactional_id="copy-1") as producer, producer.transaction() as txn:
            txn.send("orders", b"again", partition=0)
        with log.consumer("orders") as consumer:
            assert any(record.value == b"again" for record in consumer)


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [("--dry-run",), ()])
def test_recover_without_yes_changes_nothing(three: Path, arguments: tuple[str, ...]) -> None:
    lose(three, 0, 2)
    before = digest(three)
    said = recover(*arguments, data_dirs=[three])
    assert said.exit_code == 0
    assert "here: brokers 1; lost: brokers 0, 2" in said.output
    assert "how many is unknown" in said.output
    assert "copy the directories first" in said.output
    row = next(line.split() for line in said.output.splitlines() if line.startswith("orders/0"))
    assert row[1:3] == ["1", "1"], "broker 1 should keep the partition and be the source of its log"
    assert "Nothing was changed" in said.output
    assert digest(three) == before


@pytest.mark.slow
def test_recover_is_rejected_if_a_majority_survives(three: Path) -> None:
    lose(three, 2)
    before = digest(three)
    refused = recover("--yes", data_dirs=[three])
    assert refused.exit_code == 1
    assert "form a majority of every Raft group" in refused.output
    assert digest(three) == before


@pytest.mark.slow
def test_recover_is_rejected_if_a_sibling_directory_is_omitted(three: Path) -> None:
    """Recovering from one directory while all three exist would discard the other two."""
    refused = recover("--yes", data_dirs=[three / "broker-1"])
    assert refused.exit_code == 1
    assert "broker-0 belongs to this cluster too" in refused.output


@pytest.mark.slow
def test_recover_is_rejected_while_brokers_run(tmp_path: Path) -> None:
    """The command is rejected even for the directory of a stopped broker, because the other
    brokers respond.
    """
    with LocalCluster(3, data_dir=tmp_path / "data") as cluster:
        fill(cluster, "orders", VALUES)
        refused = recover("--yes", data_dirs=[tmp_path / "data"])
        assert refused.exit_code == 1
        assert "is in use by process" in refused.output
        cluster.kill_broker(1)
        elsewhere = tmp_path / "elsewhere"
        shutil.copytree(tmp_path / "data" / "broker-1", elsewhere)
        refused = recover("--yes", data_dirs=[elsewhere])
        assert refused.exit_code == 1
        assert "brokers 0, 2 are running" in refused.output


@pytest.mark.slow
def test_directories_of_two_clusters_or_duplicates_are_rejected(three: Path, tmp_path: Path) -> None:
    lose(three, 0, 2)
    other = tmp_path / "other"
    with LocalCluster(1, data_dir=other) as cluster:
        fill(cluster, "orders", VALUES)
    twice = tmp_path / "twice" / "broker-1"
    shutil.copytree(three / "broker-1", twice)
    assert "2 different clusters" in recover("--yes", data_dirs=[three / "broker-1", other]).output
    refused = recover("--yes", data_dirs=[three / "broker-1", twice])
    assert refused.exit_code == 1
    assert "second directory of broker 1" in refused.output


@pytest.mark.slow
def test_consumers_and_producers_past_the_recovered_end_get_errors(tmp_path: Path) -> None:
    """The surviving broker was down while the last records were acknowledged."""
    data = tmp_path / "data"
    with LocalCluster(3, data_dir=data) as cluster:
        fill(cluster, "orders", VALUES)
        wait_for_replicas(cluster, "orders", [0, 1, 2])
        cluster.kill_broker(1)
        log = Log(cluster.bootstrap)
        earlier = log.producer()
        earlier.send_batch("orders", [b"unlucky"] * 20).result(PATIENCE_S)
        consumer = log.consumer("orders", auto_offset_reset="none")
        consumer.seek(TopicPartition("orders", 0), 0)
        assert len(list(consumer.records(until="end"))) == len(VALUES) + 20
    lose(data, 0, 2)
    assert recover("--yes", data_dirs=[data]).exit_code == 0
    with LocalCluster(1, data_dir=data) as cluster:
        assert len(read(cluster, "orders")) == len(VALUES)
        # A new producer has lost no records, so it must get no error, whichever producer id it is given.
        with cluster.log.producer() as new:
            new.send_batch("orders", [b"new"] * 50).result(PATIENCE_S)
        with log, consumer, earlier:
            with pytest.raises(OutOfOrderSequence):
                earlier.send_batch("orders", [b"new"] * 50).result(PATIENCE_S)
            earlier.send_batch("orders", [b"new"] * 50).result(PATIENCE_S)
            with pytest.raises(LogTruncated) as told:
                consumer.poll(timeout=PATIENCE_S)
        assert told.value.details["offset"] <= len(VALUES)


@pytest.mark.slow
def test_lost_disk_that_reappears_is_rejected(three: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    aside = tmp_path_factory.mktemp("aside") / "broker-0"
    shutil.copytree(three / "broker-0", aside)
    lose(three, 0, 2)
    assert recover("--yes", data_dirs=[three]).exit_code == 0
    with LocalCluster(1, data_dir=three) as cluster:
        aside.rename(three / "broker-0")

        async def start() -> Broker:
            await cluster._start_one(0)
            cluster._share_addresses()
            return cluster._brokers.pop(0)

        broker = cluster._await(start())

        async def end() -> object:
            error = await asyncio.wait_for(broker.failed, PATIENCE_S)
            await broker.close()
            return error

        assert isinstance(cluster._await(end()), ForeignDataDir)
        assert sorted(read(cluster, "orders")) == sorted([*VALUES, b"committed"])


@pytest.mark.slow
def test_unsynced_topic_is_recovered_after_all_replicas_lose_power(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No disk is lost, but all three replicas may have lost unsynced records, so none can become leader."""
    with LocalCluster(3, data_dir=tmp_path) as cluster:
        fill(cluster, "fast", VALUES, config={"flush": "interval", "flush_interval_ms": 10})
        wait_for_replicas(cluster, "fast", [0, 1, 2])
        for broker in (0, 1, 2):
            cluster.kill_broker(broker)
    monkeypatch.setattr("raftlog.storage.real_disk._boot_id", lambda: "another boot")
    said = recover("--dry-run", data_dirs=[tmp_path])
    assert said.exit_code == 0, said.output
    assert "lost: brokers none" in said.output
    assert "(less after a reboot)" in said.output
    assert "__metadata" in said.output
    done = recover("--yes", data_dirs=[tmp_path])
    assert done.exit_code == 0, done.output
    with LocalCluster(3, data_dir=tmp_path) as cluster:
        assert len(read(cluster, "fast")) == len(VALUES)
        with cluster.log.producer() as producer:
            producer.send("fast", b"more").result(PATIENCE_S)
        wait_for_replicas(cluster, "fast", [0, 1, 2])


@pytest.mark.slow
def test_a_damaged_copy_is_kept(three: Path) -> None:
    """The only remaining replica of a partition is damaged, and recovery must not replace it with an empty
    one.

    The next start skips the damaged records. A second recovery succeeds and keeps the replica too.
    """
    lose(three, 0, 2)
    with_records = max(
        (three / "broker-1" / "replicas").glob("*/*.seg"), key=lambda path: path.stat().st_size
    )
    with_records.unlink()
    said = recover("--dry-run", data_dirs=[three])
    (line,) = [line for line in said.output.splitlines() if "all remaining copies are damaged" in line]
    partition = int(line.split()[0].removeprefix("orders/"))
    done = recover("--yes", data_dirs=[three])
    assert done.exit_code == 0, done.output
    assert "recreated empty" not in done.output
    with LocalCluster(1, data_dir=three) as cluster:
        until(
            "the damaged records are skipped",
            lambda: cluster.log.describe_topic("orders").partitions[partition].missing,
        )
    done = recover("--yes", data_dirs=[three])
    assert done.exit_code == 0, done.output
    with LocalCluster(1, data_dir=three) as cluster:
        ((first, end),) = cluster.log.describe_topic("orders").partitions[partition].missing
        assert first == 0
        with cluster.log.producer() as producer:
            written = producer.send("orders", b"next", partition=partition).result(PATIENCE_S)
        assert written.offset == end + GAP_OFFSETS
        wait_for_replicas(cluster, "orders", [1])


@pytest.mark.slow
def test_data_of_a_newer_release_is_rejected_and_left_unchanged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with LocalCluster(3, data_dir=tmp_path) as cluster:
        cluster.log.create_topic("orders")
        until_level(cluster.log)
    monkeypatch.setattr(MetadataState, "level_max", FEATURE_LEVEL_MAX - 1)
    before = digest(tmp_path)
    with (
        pytest.raises(IncompatibleVersion, match="written by a newer release"),
        LocalCluster(3, data_dir=tmp_path),
    ):
        pass
    assert digest(tmp_path) == before
    lose(tmp_path, 1, 2)
    before = digest(tmp_path)
    result = recover("--yes", data_dirs=[tmp_path])
    assert result.exit_code == 1
    assert "written by a newer release" in result.stderr
    assert digest(tmp_path) == before
