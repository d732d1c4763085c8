"""Tests for queue compaction: retention keeps unfinished tasks at their offsets, and removes the finished
tasks around them.
"""

import asyncio
from collections.abc import Iterable
from contextlib import closing
from typing import Any

import pytest

from raftlog.broker.queues import queue_compaction
from raftlog.config import BrokerConfig
from raftlog.errors import CorruptBatch
from raftlog.model.runs import Runs
from raftlog.net.rpc_queues import (
    DELETE,
    MOVE,
    NO_WORKER,
    OPEN,
    AlterQueueRequest,
    SettledTasks,
    SettleTasksRequest,
)
from raftlog.record.batch import Compression
from raftlog.record.codec import encode_batch
from raftlog.storage.config import StorageConfig
from raftlog.storage.segments.segment import replica_folder
from raftlog.storage.verify import verify
from simulator.environment.sim_cluster import broker_name
from simulator.workloads.next_cluster import go_on_elsewhere
from tests.broker.broker_kit import batch
from tests.broker.queues.queue_kit import GROUP, Worker, end_transaction
from tests.queues.queue_world import TOPIC, QueueWorld

SEGMENT_BYTES = 64 << 10
VALUE_BYTES = 2_000
BATCH = 10
"""The number of records in a batch. Four batches fill a segment."""
ARCHIVE = BrokerConfig(archive="sim://bucket/folder")


class Kept(QueueWorld):
    """A queue whose records expire after a second."""

    def __init__(
        self, brokers: int = 1, *, volume_bytes: int = 1 << 20, config: Any = None, **topic: Any
    ) -> None:
        storage = StorageConfig(
            journal_bytes=256 << 10,
            direct_bytes=8 << 10,
            flush_bytes=64 << 10,
            reserve_bytes=512 << 10,
            volume_bytes=volume_bytes,
            volumes_per_bundle=2,
            volume_list_length=8,
        )
        settings = {"segment_bytes": SEGMENT_BYTES, "retention_ms": 1_000, **topic}
        super().__init__(brokers, topic_config=settings, storage=storage, config=config)
        self.end = 0
        self.alter(OPEN)

    @property
    def head(self) -> Any:
        return self.replica(self.leader())

    def alter(self, action: str, group: str = GROUP, **options: Any) -> None:
        self.call(self.dial(self.leader()), AlterQueueRequest(self.topic_id, 0, group, action, **options))

    def fill(self, count: int, key: Any = lambda offset: None, **options: Any) -> None:
        """Write tasks whose values begin with their offsets."""
        connection = self.dial(self.leader())
        for first in range(self.end, self.end + count, BATCH):
            offsets = range(first, first + BATCH)
            values = [(b"%d:" % each).ljust(VALUE_BYTES) for each in offsets]
            encoded = encode_batch(values, [key(each) for each in offsets], 1_000, **options)
            assert self.written(connection, encoded) == first
        self.end += count

    def finish(self, offsets: Iterable[int], group: str = GROUP) -> None:
        row = SettledTasks(0, Runs.of(offsets).packed(), ())
        request = SettleTasksRequest(self.topic_id, group, NO_WORKER, [row])
        (answer,) = self.call(self.dial(self.leader()), request)[0].partitions
        assert (answer.error, answer.refused) == (None, ())

    def finish_but(self, *left: int, group: str = GROUP) -> None:
        self.finish((each for each in range(self.end) if each not in left), group)

    def offsets(self) -> list[int]:
        """Return the offsets of the records that a consumer reads."""
        records = self.read(TOPIC)
        assert all(int(record.value.partition(b":")[0]) == record.offset for record in records)
        return [record.offset for record in records]

    def until_left(self, count: int, seconds: float = 90.0) -> None:
        """Wait until only ``count`` records remain on each broker's disk."""

        def is_left(replica: Any) -> bool:
            volumes = replica.log.volumes.listed
            has_dropped = replica.log.start_offset >= self.end
            return has_dropped and sum(each.record_count for each in volumes) == count

        def are_left() -> bool:
            found = [each.replicas.by_partition.get((topic_id, 0)) for each in self.cluster.brokers.values()]
            return all(is_left(each) for each in found if each is not None)

        topic_id = self.topic_id
        self.until(are_left, seconds)

    def count_rewrites(self, before: Any = None) -> list[int]:
        """Return a list that records the output size of each later compaction by the leader.

        ``before`` is awaited before each compaction.
        """
        sizes: list[int] = []
        volumes = self.head.log.volumes
        compact_queue = volumes.compact_queue

        async def counted(*arguments: Any, **options: Any) -> Any:
            if before is not None:
                await before()
            made = await compact_queue(*arguments, **options)
            sizes.append(sum(each.length for each in made))
            return made

        volumes.compact_queue = counted
        return sizes

    def counted_records(self) -> int:
        async def describe() -> int:
            async with self.log("admin") as log:
                return int((await log.describe_topic(TOPIC)).partitions[0].records)

        return self.run(describe(), "admin")


@pytest.mark.slow
def test_finished_tasks_are_removed_and_the_log_starts_at_the_oldest_waiting_task() -> None:
    with Kept(3) as world:
        world.fill(400)
        world.finish_but(3, 7, 215)
        world.until_left(3)
        assert all(world.replica(each).log.size_bytes < 4 * VALUE_BYTES for each in range(3))
        assert world.offsets() == [3, 7, 215]
        assert world.counted_records() == 3

        world.hand_over((world.leader() + 1) % 3)
        worker = Worker(world, world.leader(), "worker")
        tasks = worker.take(10, 5_000)
        assert tasks.taken == [3, 7, 215]
        assert worker.settle(3) == []
        world.until(lambda: world.head.machine.log_start == 7)
        assert worker.settle(7, 215) == []
        world.until_left(0)
        assert (world.head.machine.log_start, world.head.machine.volumes) == (400, ())


@pytest.mark.slow
@pytest.mark.parametrize("limit", [{}, {"retention_ms": None, "retention_bytes": 3 * SEGMENT_BYTES}])
def test_only_records_past_their_retention_are_removed(limit: dict[str, Any]) -> None:
    with Kept(**{"retention_ms": 200_000, **limit}) as world:
        world.fill(200)
        world.loop.run_for(150.0)
        world.fill(120)
        world.finish_but(0)
        world.loop.run_for(100.0)
        assert world.offsets() == [0, *range(200, 320)]


@pytest.mark.slow
def test_a_backlog_is_not_rewritten_whether_it_waits_or_is_worked_on() -> None:
    with Kept() as world:
        rewrites = world.count_rewrites()
        world.fill(200)
        world.loop.run_for(60.0)
        for first in range(0, 200, 10):
            world.finish(range(first, first + 10))
            world.loop.run_for(5.0)
        world.until_left(0)
        assert rewrites == []


def test_finished_tasks_before_a_waiting_task_are_removed_from_disk() -> None:
    with Kept() as world:
        world.fill(30)
        world.finish_but(29)
        world.until_left(1)
        assert (world.offsets(), world.counted_records()) == ([29], 1)


@pytest.mark.slow
def test_tasks_that_finish_one_by_one_are_rewritten_only_a_few_times() -> None:
    with Kept() as world:
        rewrites = world.count_rewrites()
        world.fill(160)
        world.finish(range(1, 160, 2))
        world.until_left(80)
        for offset in range(158, 0, -2):
            world.finish([offset])
            world.loop.run_for(8.0)
        world.until_left(1)
        assert sum(rewrites) < 3 * 160 * VALUE_BYTES
        assert len(rewrites) < 16
        count = len(rewrites)
        world.loop.run_for(120.0)
        assert len(rewrites) == count


@pytest.mark.slow
def test_few_finished_tasks_in_a_backlog_are_removed_by_the_next_sweep(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(queue_compaction, "SWEEP_MS", 200_000)
    with Kept(volume_bytes=SEGMENT_BYTES) as world:
        world.until(lambda: world.head.leader_time_ms() % 200_000 < 50_000, 200.0)
        rewrites = world.count_rewrites()
        world.fill(400)
        world.finish([5, 395])
        world.loop.run_for(60.0)
        assert rewrites == []
        world.until_left(398, 260.0)
        assert max(rewrites) < 6 * SEGMENT_BYTES, (
            "the periodic compaction should rewrite the queue in several small steps"
        )
        count = len(rewrites)
        world.loop.run_for(450.0)
        assert len(rewrites) == count
        assert world.offsets() == [each for each in range(400) if each not in (5, 395)]


@pytest.mark.slow
def test_a_task_stays_while_any_queue_keeps_it() -> None:
    with Kept() as world:
        world.alter(OPEN, "others")
        world.alter(OPEN, "readers", keeps=False)
        world.fill(120)
        world.finish_but(0, 50)
        world.finish_but(50, 90, group="others")
        world.until_left(3)
        assert world.offsets() == [0, 50, 90]
        world.alter(DELETE, "others")
        world.until_left(2)
        assert world.offsets() == [0, 50]


@pytest.mark.quick_cases("open")
@pytest.mark.parametrize("change", ["open", "move", "retention"])
def test_compaction_is_abandoned_if_its_tasks_are_needed_again_meanwhile(change: str) -> None:
    with Kept() as world:
        begun: list[bool] = []

        async def slowly() -> None:
            begun.append(True)
            await asyncio.sleep(5.0)

        rewrites = world.count_rewrites(slowly)
        world.fill(120)
        world.finish_but(0)
        world.until(lambda: bool(begun), 90.0)
        if change == "retention":
            world.run(world.log("admin").alter_topic(TOPIC, {"retention_ms": 3_600_000}), "admin")
        else:
            world.alter(*((OPEN, "late") if change == "open" else (MOVE,)))
        world.loop.run_for(60.0)
        assert len(rewrites) == 1
        assert world.offsets() == list(range(120))
        files = world.run(world.cluster.disks[0].list(replica_folder(world.head.replica_id)), broker_name(0))
        assert not [name for name in files if ".vol" in name]


def test_queue_opened_after_compaction_gets_the_remaining_tasks_and_drains() -> None:
    with Kept() as world:
        world.fill(120)
        world.finish_but(2, 77)
        world.until_left(2)
        done: list[int] = []

        async def work() -> None:
            async with world.log("late") as log, log.queue(TOPIC, group="late") as queue:
                async for task in queue:
                    async with task:
                        done.append(task.offset)

        world.start("late", work())
        queues = world.head.machine.queues.by_group
        world.until(lambda: "late" in queues and queues["late"].start == 120)
        assert done == [2, 77]


def test_open_transactions_delay_compaction_and_aborted_tasks_are_removed() -> None:
    with Kept(delete_retention_ms=16_000) as world:
        world.fill(40)
        world.written(world.dial(0), batch(b"40:", producer=7, sequence=0, transactional=True))
        world.end += 1
        world.fill(80)
        world.finish_but(0, 40)
        world.loop.run_for(40.0)
        assert world.head.log.start_offset == 40
        end_transaction(world, 0, 7, 0, commit=False)
        world.end += 1
        world.finish([121])
        world.until_left(1)
        assert world.offsets() == [0]
        world.until(lambda: not world.head.machine.aborted_in(0, 122))


def test_a_task_that_a_transaction_is_finishing_stays_until_that_commits() -> None:
    with Kept() as world:
        world.fill(120)
        world.finish_but(0, 60)
        assert Worker(world, 0, NO_WORKER).settle(60, producer=(7, 0)) == []
        world.until_left(2)
        end_transaction(world, 0, 7, 0, commit=False)
        assert Worker(world, 0, "worker").take(10).taken == [0, 60]


def test_in_a_compacted_topic_no_older_record_of_a_key_outlives_the_newest() -> None:
    settings = {"cleanup_policy": "compact,delete", "min_cleanable_dirty_ratio": 1.0}
    with Kept(**settings) as world:
        world.fill(120, lambda offset: b"again" if offset in (1, 100) else b"%d" % offset)
        world.finish_but(0, 1, 50)
        world.until_left(2)
        assert world.offsets() == [0, 50]


@pytest.mark.slow
def test_compressed_batches_lose_their_finished_tasks() -> None:
    with Kept() as world:
        world.fill(40, compression=Compression.ZSTD)
        world.finish_but(4, 6)
        world.until_left(2)
        assert world.offsets() == [4, 6]


@pytest.mark.slow
def test_returning_brokers_get_the_remaining_tasks_and_their_disks_verify() -> None:
    with Kept(3) as world:
        away = (world.leader() + 1) % 3
        world.cluster.cut_power(away)
        world.fill(200)
        world.finish_but(11, 150)
        world.until_left(2)
        world.restart_all()
        world.until(lambda: world.committed(away) == 200, 60.0)
        world.until_left(2)
        world.hand_over(away)
        assert world.offsets() == [11, 150]
        for broker_id in range(3):
            world.cluster.stop_broker(broker_id)
            report = world.run(verify(world.cluster.disks[broker_id]), "verifier")
            assert not report.problems


@pytest.mark.slow
@pytest.mark.parametrize("config", [None, ARCHIVE], ids=["plain", "archived"])
def test_tasks_survive_losing_the_only_replica_with_the_compacted_volumes(
    config: BrokerConfig | None,
) -> None:
    with Kept(3, config=config) as world:
        former = world.leader()
        replica = world.replica(former)
        world.fill(200)
        world.finish_but(11, 150)
        world.until(lambda: any(not each.is_archived for each in replica.log.volumes.listed), 90.0)
        world.cluster.cut_power(former)
        world.leader(but=former)
        assert {11, 150} <= set(world.offsets())
        world.until_left(2, 150.0)
        assert world.offsets() == [11, 150]


@pytest.mark.slow
@pytest.mark.parametrize("left", [(3, 150), tuple(range(0, 200, 2))], ids=["few", "many"])
def test_archive_drops_finished_tasks_too_and_keeps_archiving_new_ones(left: tuple[int, ...]) -> None:
    with Kept(3, config=ARCHIVE, volume_bytes=2 * SEGMENT_BYTES) as world:
        world.fill(200)
        world.finish_but(*left)
        world.until_left(len(left), 150.0)
        assert world.offsets() == list(left)
        assert world.head.log.size_bytes < 2 * SEGMENT_BYTES + VALUE_BYTES, (
            "a large backlog should stay in the archive instead of being copied to disk"
        )
        if len(left) == 2:
            world.cluster.store.is_away = True
            assert Worker(world, world.leader(), "worker").take(10).taken == [3, 150]
            world.cluster.store.is_away = False
        world.fill(80)
        world.until(lambda: world.head.machine.volumes[-1].end_offset == 280, 90.0)
        assert world.head.machine.volumes[-1].is_archived
        world.finish(range(200, 280))
        world.until_left(len(left), 150.0)
        assert world.offsets() == list(left)


def test_finished_tasks_are_removed_from_bundled_volumes() -> None:
    with Kept(config=ARCHIVE, volume_bytes=SEGMENT_BYTES) as world:
        world.fill(600)
        world.until(lambda: sum(each.is_bundle for each in world.head.machine.volumes) > 3, 90.0)
        world.finish_but(3, 250)
        world.until_left(2, 300.0)
        assert world.offsets() == [3, 250]


@pytest.mark.slow
def test_cluster_restored_from_the_archive_has_the_remaining_tasks() -> None:
    with Kept(config=ARCHIVE) as world:
        world.fill(120)
        world.finish_but(3, 70)
        world.until_left(2, 150.0)
        world.fill(20)
        with closing(world.cluster):
            world.cluster = go_on_elsewhere(world.cluster, 1)
        world.loop = world.cluster.loop
        assert world.offsets() == [3, 70, *range(120, 140)]
        assert Worker(world, world.leader(), "worker").take(3, 5_000).taken == [3, 70, 120]


def test_undecodable_batch_is_kept_whole_and_not_rewritten_repeatedly(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refuse(*_: Any) -> None:
        raise CorruptBatch("of an old release")

    monkeypatch.setattr("raftlog.storage.volumes.compaction.keys_of", refuse)
    with Kept() as world:
        rewrites = world.count_rewrites()
        world.fill(40)
        world.finish_but(0)
        world.until_left(BATCH)
        world.loop.run_for(60.0)
        assert len(rewrites) == 1
