"""When the only copy of some records is damaged or missing, the cluster still makes cuts (snapshots in the
archive), and a cluster restored from them has all other records.
"""

import random
from pathlib import Path
from typing import Any

import pytest

from raftlog import aio
from raftlog.archive.ownership import find_cut, take
from raftlog.broker.archiving.cuts import cut_maker, cut_participant
from raftlog.errors import CorruptBatch, DamagedData
from simulator.environment.sim_cluster import SimCluster, broker_name
from simulator.workloads.next_cluster import restore
from tests.broker.archiving.archive_kit import Cutting
from tests.broker.host_kit import TOPIC
from tests.broker.hosting.hosting_kit import RECORDS, check, damage, evict, paths_of, read_all, restart
from tests.data.archive_kit import read_archive, spans_in, write_objects


class Alone(Cutting):
    """A single broker that has written several segments while its archive is unreachable."""

    def __init__(self, seed: int, **topic: Any) -> None:
        super().__init__(seed, 1, topic=topic)
        self.cluster.store.is_away = True
        self.produce(RECORDS)
        self.cluster.run(self.cluster.brokers[0].store.flush(), node=broker_name(0))
        evict(self, 0)

    def go_on(self) -> Alone:
        """Replace this cluster with a new single broker that is restored from the archive's newest
        snapshot.
        """
        self.cluster.kill_broker(0)
        self.cluster.close()
        next_one = object.__new__(type(self))
        cluster = next_one.cluster = SimCluster(99, 1, config=self.cluster.config)
        next_one.loop, next_one.count, cluster.store = cluster.loop, self.count, self.cluster.store
        cluster_id = cluster.plan.cluster_id

        async def begin() -> Any:
            found = await find_cut(self.bucket, cluster_id, has_data=False, take_over=True)
            return await take(self.bucket, cluster_id, found, 0, take_over=True)

        restore(cluster, cluster.store, self.bucket, cluster.run(begin()), random.Random(1))
        cluster.start_all()
        next_one.wait(lambda: next_one.leader_id is not None)
        return next_one


@pytest.mark.quick_cases("found by a reader-files0")
@pytest.mark.parametrize("files", [slice(0, 1), slice(1, 3), slice(-1, None), slice(None)])
@pytest.mark.parametrize("is_running", [True, False], ids=["found by a reader", "found at the start"])
def test_cuts_continue_despite_damaged_records(files: slice, is_running: bool) -> None:
    host = Alone(51)
    damage(host, 0, 0.3, 0.8, files=files)
    if not is_running:
        restart(host, 0)
        host.wait(lambda: host.leader_id == 0)
    found = read_all(host)
    assert found[1]
    host.cluster.store.is_away = False
    host.produce(3)
    host.wait_for_cut(200.0)
    check(host, least=1)
    offsets, missing = read_all(host)
    other = host.go_on()
    assert read_all(other) == (offsets, missing)
    other.produce(5)
    other.cluster.close()


def test_a_partition_whose_segment_is_missing_is_archived_again_once_the_loss_is_accepted() -> None:
    host = Alone(52)
    path = paths_of(host, 0)[1]
    host.cluster.kill_broker(0)
    del host.cluster.disks[0]._nodes[path]
    host.cluster.start_broker(0)
    host.wait(lambda: host.leader_id == 0)
    host.cluster.store.is_away = False
    host.produce(3)
    host.wait(lambda: bool(host.leader.absent_ranges), 60.0)

    async def accept_loss() -> None:
        log = aio.Log(host.cluster.bootstrap, lambda _: host.cluster.client("operator"))
        await log.accept_loss(TOPIC)
        await log.close()

    host.cluster.run(accept_loss(), node="operator")
    host.wait_for_cut(200.0)
    host.close()


def write_keys(host: Alone, count: int) -> None:
    async def write() -> None:
        log = aio.Log(host.cluster.bootstrap, lambda _: host.cluster.client("writer"))
        async with log.producer(linger_ms=0, compression="none") as producer:
            for number in range(count):
                await (await producer.send(TOPIC, b"v" * 4000, key=b"%d" % (number % 30)))
        await log.close()

    host.cluster.run(write(), node="writer", seconds=300.0)


def test_cuts_continue_when_a_compacted_topic_has_lost_records() -> None:
    host = Cutting(53, 1, topic={"cleanup_policy": "compact", "min_cleanable_dirty_ratio": 1.0})
    host.cluster.store.is_away = True
    write_keys(host, 60)
    host.cluster.run(host.cluster.brokers[0].store.flush(), node=broker_name(0))
    evict(host, 0)
    damage(host, 0, 0.3, files=slice(1, 2))
    _, missing = read_all(host)
    host.cluster.store.is_away = False
    write_keys(host, 3)
    host.wait_for_cut(200.0)
    write_keys(host, 60)
    host.cluster.run(host.leader.archiving.finish(), node=broker_name(0), seconds=100.0)
    host.leader.configure(host.leader.settings.model_copy(update={"min_cleanable_dirty_ratio": 0.0}))
    count = len(host.leader.machine.volumes)
    write_keys(host, 60)
    host.wait(lambda: len(host.leader.machine.volumes) != count, 200.0)  # Wait for another compaction.
    assert missing
    assert read_all(host)[1] == missing
    host.close()


@pytest.mark.quick_cases("started")
@pytest.mark.parametrize("is_running", [True, False], ids=["running", "started"])
def test_cuts_continue_when_a_coordinator_has_lost_entries(is_running: bool) -> None:
    host = Alone(54)

    async def commit() -> None:
        log = aio.Log(host.cluster.bootstrap, lambda _: host.cluster.client("reader"))
        async with log.consumer(TOPIC, group="readers") as consumer:
            for _ in range(10):
                await consumer.poll(5.0, max_records=1)
                await consumer.commit()
        await log.close()

    def groups() -> Any:
        return next(each for each in host.cluster.brokers[0].replicas if each.log.spec.topic == "__groups")

    host.cluster.run(commit(), node="reader", seconds=100.0)
    host.cluster.run(host.cluster.brokers[0].store.flush(), node=broker_name(0))
    log = groups().log
    log.evict_below(log.flushed_index + 1)
    position = log.segments[0].end_position // 2
    host.cluster.disks[0].flip(log.segments[0].path, position, 1 << 5)
    if is_running:
        with pytest.raises(DamagedData):
            host.cluster.run(read_entries(log), node=broker_name(0))
        host.wait(lambda: log.segments[0].missing)
    else:
        host.cluster.kill_broker(0)
        host.cluster.disks[0]._nodes.pop(log.segments[0].index_path, None)
        host.cluster.start_broker(0)
        host.wait(lambda: host.leader_id == 0)
    host.cluster.store.is_away = False
    host.wait_for_cut(100.0)
    spec = groups().log.spec
    assert host.pieces().end(spec.topic_id, 0)[0] >= log.last_index
    host.close()


async def read_entries(log: Any) -> None:
    index = log.first_index
    while index <= log.last_index:
        index += len(await log.entries(index, log.last_index + 1, 1000))


def test_a_partition_that_cannot_be_read_is_left_out_after_a_minute(monkeypatch: pytest.MonkeyPatch) -> None:
    """The partition is damaged, and no other replica can supply its records. Cluster snapshots (cuts) wait a
    minute for it, and then proceed without its newest records.
    """
    host = Alone(55)
    damage(host, 0, 0.3, files=slice(1, 2))
    monkeypatch.setattr(type(host.leader.archiving), "run_if_due", _do_nothing)
    monkeypatch.setattr(cut_participant, "_UNARCHIVED_SEGMENTS_MAX", 100)
    host.cluster.store.is_away = False
    began = host.loop.time()
    host.wait(lambda: host.newest().left_out, 300.0)
    assert host.loop.time() - began > cut_maker.OMIT_PARTITION_AFTER_S
    spec = host.leader.log.spec
    assert host.pieces().end(spec.topic_id, 0)[0] > host.leader.log.segments[0].last_index
    host.close()


async def _do_nothing(_: Any) -> None:
    pass


def test_reading_the_archive_directly_reports_lost_records(tmp_path: Path) -> None:
    host = Alone(56)
    damage(host, 0, 0.3, files=slice(1, 2))
    _, ((first, end),) = read_all(host)
    host.cluster.store.is_away = False
    host.produce(3)
    host.wait_for_cut(200.0)
    host.close()
    archive = write_objects(host.cluster.store, tmp_path, "folder")
    with pytest.raises(CorruptBatch, match=f"from offset {first} to {end - 1} are lost"):
        spans_in(archive, TOPIC)
    before = read_archive(spans_in(archive, TOPIC, end=first))
    after = read_archive(spans_in(archive, TOPIC, start=end))
    assert before["offset"].to_pylist() == list(range(first))
    assert after["offset"].to_pylist() == list(range(end, host.count))
