"""A snapshot from the leader replaces a replica's log safely, even if the broker crashes at any step."""

import random

import msgspec
import pytest

from raftlog.errors import DamagedData, StorageFailed
from raftlog.raft.types import ConfState, HardState
from raftlog.record.frame import FrameKind
from raftlog.storage.replica_log import ReplicaLog
from raftlog.storage.snapshot_file import LogSnapshot
from raftlog.storage.store import BrokerStore
from raftlog.storage.verify import verify_files
from simulator.environment.disk import CrashMode, SimDisk, replay
from tests.storage.storage_kit import (
    DISK_ID,
    SMALL,
    Writer,
    append,
    contents,
    grow,
    reopen,
    run,
    snapshot_at,
    spec,
    submit,
)

CHUNK = 700


async def leader(entries: int = 120) -> tuple[BrokerStore, ReplicaLog]:
    """Create a log of term 2 that has a snapshot at the end of each segment, and drop its first segments."""
    store = await BrokerStore.open(SimDisk(), SMALL, disk_id=DISK_ID)
    log = await store.create(spec(1))
    for _ in range(entries):
        (entry,) = await grow(
            store, log, 1, term=2, size=random.Random(log.last_index).choice((80, 300, 2500))
        )
        if log.is_segment_end(entry.index):
            log.save_snapshot(snapshot_at(log, entry.index))
    await store.flush()
    await log.drop_prefix(log.segments[3].base_index)
    assert log.first_index > 20
    assert log.first_index - 1 in log.snapshots
    return store, log


async def image(log: ReplicaLog) -> bytes:
    """Read the snapshot just before the log's first entry in chunks, and return its bytes."""
    data = b""
    total = 1
    while len(data) < total:
        part, total = await log.read_snapshot_chunk(log.first_index - 1, len(data), CHUNK)
        data += part
    return data


async def follower(disk: SimDisk) -> tuple[BrokerStore, ReplicaLog]:
    """Create a log of term 1 that diverges from the leader's. Eight entries are committed and flushed, and
    the uncommitted rest includes large ones.
    """
    store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
    other, log = await store.create_many([spec(7), spec(1)])
    await grow(store, other, 3)
    await grow(store, log, 8, size=600)
    await store.flush()
    await grow(store, log, 120, size=400, commit=False)
    await grow(store, log, 2, size=3000, commit=False)
    return store, log


async def take_over(log: ReplicaLog, source: ReplicaLog) -> LogSnapshot:
    snapshot = await log.save_received_snapshot(source.first_index - 1, await image(source))
    assert await log.install_snapshot(snapshot, lambda: True)
    return snapshot


async def copy_rest(store: BrokerStore, log: ReplicaLog, source: ReplicaLog) -> None:
    """Append the entries that follow the snapshot, as replication would."""
    while log.last_index < source.last_index:
        entries = await source.entries(log.last_index + 1, source.last_index + 1, 2000)
        await append(store, log, entries, HardState(2, 0, log.committed))
        log.set_committed(log.last_index)


@pytest.mark.slow
def test_the_log_continues_after_the_snapshot() -> None:
    async def main() -> None:
        _, source = await leader()
        disk = SimDisk()
        store, log = await follower(disk)
        first = source.first_index
        snapshot = await take_over(log, source)
        assert (snapshot.index, snapshot.data) == (first - 1, b"state at %d" % (first - 1))
        assert (log.first_index, log.last_index, log.flushed_index, log.durable_index) == (
            first,
            first - 1,
            first - 1,
            first - 1,
        )
        assert (log.start_offset, log.end_offset) == (source.start_offset, source.start_offset)
        assert log.hard_state.term == 1, "installing a snapshot should not change the term"
        await copy_rest(store, log, source)
        expected = await contents(source)
        assert await contents(log) == expected
        await store.flush()
        assert [s.path for s in log.segments] == [s.path for s in source.segments], (
            "the segments should begin at the same indexes as the leader's"
        )
        names = await disk.list("replicas/1")
        assert not [
            name for name in names if name.endswith((".seg", ".snap")) and int(name[:16], 16) < first - 1
        ]
        for clean in (True, False):
            store, disk = await reopen(store, disk, clean=clean)
            log = store.logs[1]
            assert log.snapshot is not None
            assert log.recovered.confs == ((first - 1, snapshot.conf),)
            assert await contents(log) == expected
            assert len(await contents(store.logs[7])) == 3
        await store.close()
        report = await verify_files(disk)
        assert not report.problems
        assert next(row for row in report.replicas if row.replica_id == 1).first_index == first

    run(main())


def test_an_empty_replica_installs_a_snapshot_and_can_serve_one() -> None:
    async def main() -> None:
        _, source = await leader()
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        await take_over(log, source)
        assert await image(log) == await image(source), (
            "the replica should serve the same snapshot bytes that it received"
        )
        store, disk = await reopen(store, disk, clean=False)
        log = store.logs[1]
        assert (log.recovered.first_index, log.recovered.last_index) == (
            source.first_index,
            log.first_index - 1,
        )
        assert log.recovered.prev_crc == source.prev_crc
        assert log.recovered.last_leader_time_ms == (source.first_index - 1) * 10
        await copy_rest(store, log, source)
        assert await contents(log) == await contents(source)

    run(main())


def test_an_invalid_or_unwanted_snapshot_changes_nothing() -> None:
    async def main() -> None:
        _, source = await leader()
        disk = SimDisk()
        store, log = await follower(disk)
        before = await contents(log)
        data = await image(source)
        for damaged in (data[:-1], data[:50] + b"?" + data[51:], b""):
            with pytest.raises(DamagedData):
                await log.save_received_snapshot(source.first_index - 1, damaged)
        with pytest.raises(DamagedData, match="index"):
            await log.save_received_snapshot(source.first_index, data)
        snapshot = await log.save_received_snapshot(source.first_index - 1, data)
        assert not await log.install_snapshot(snapshot, lambda: False)
        with pytest.raises(StorageFailed, match="no such snapshot"):
            await log.read_snapshot_chunk(3, 0, 100)
        assert await contents(log) == before
        store, disk = await reopen(store, disk, clean=False)
        assert await contents(store.logs[1]) == before

    run(main())


def test_earlier_appends_are_durable_before_a_snapshot_is_installed() -> None:
    """The store calls ``accept`` only after all pending writes have finished. Otherwise a late sync could
    confirm entries of the log that the snapshot has replaced.
    """

    async def main() -> None:
        _, source = await leader()
        store, log = await follower(SimDisk(latency=0.001))
        data = await image(source)
        last = submit(store, log, [Writer(log).entry(1)])

        def accept() -> bool:
            assert last.done()
            return True

        snapshot = await log.save_received_snapshot(source.first_index - 1, data)
        assert not last.done()
        assert await log.install_snapshot(snapshot, accept)

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("mode", [CrashMode.NONE, CrashMode.ALL, CrashMode.RANDOM])
def test_a_crash_at_every_step_leaves_the_old_log_or_the_new_one(mode: CrashMode) -> None:
    async def record() -> tuple[SimDisk, list[bytes], list[bytes], int]:
        _, source = await leader()
        disk = SimDisk(record=True)
        store, log = await follower(disk)
        old = await contents(log)
        disk.note("begin")
        await take_over(log, source)
        disk.note("installed")
        await copy_rest(store, log, source)
        await store.flush()
        new = await contents(source)
        assert await contents(log) == new
        return disk, old, new, source.first_index

    async def check(disk: SimDisk, old: list[bytes], new: list[bytes], first: int, installed: bool) -> bool:
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        assert not store.damaged
        assert not store.lost
        log = store.logs[1]
        found = await contents(log)
        if log.first_index == 1:
            assert not installed
            assert found == old
        else:
            assert (log.first_index, found) == (first, new[: len(found)])
            assert log.snapshot is not None
            assert first - 1 <= log.snapshot.index <= log.flushed_index
        assert len(await contents(store.logs[7])) == 3
        log.set_committed(log.recovered.hard_state.commit)
        await grow(store, log, 12, term=3, size=900)
        await store.close()
        assert not (await verify_files(disk.copy())).problems
        return log.first_index != 1

    async def main() -> None:
        disk, old, new, first = await record()
        assert disk.trace is not None
        trace = disk.trace
        begin = next(at for at, step in enumerate(trace) if step.note == "begin")
        done = next(at for at, step in enumerate(trace) if step.note == "installed")
        seen = set()
        ends = [*range(begin, done + 12), *range(done + 12, len(trace) + 1, 9)]
        for end in ends:
            crashed = replay(trace[:end], mode, random.Random(end))
            seen.add(await check(crashed, old, new, first, installed=end > done))
        assert seen == {False, True}

    run(main())


def test_old_journal_files_are_not_needed_any_more() -> None:
    """Uncommitted entries prevent the removal of journal files, until a snapshot replaces those entries."""

    async def main() -> None:
        _, source = await leader()
        store, log = await follower(SimDisk())
        assert len(store._journal.files) > 2
        await take_over(log, source)
        await store.flush()
        assert len(store._journal.files) <= 2

    run(main())


def test_a_prefix_is_dropped_only_below_a_valid_snapshot() -> None:
    async def main() -> None:
        store = await BrokerStore.open(disk := SimDisk(), SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        while len(log.segments) < 6:
            (entry,) = await grow(store, log, 1, size=500)
            if log.is_segment_end(entry.index):
                log.save_snapshot(snapshot_at(log, entry.index))
        await store.flush()
        ends = [segment.last_index for segment in log.segments[:-1]]
        disk.flip(f"replicas/1/{ends[3]:016x}.snap", 30)
        await log.drop_prefix(ends[3])
        assert log.first_index == ends[2] + 1, (
            "the log should start after the third snapshot, because the fourth is damaged"
        )
        await log.drop_prefix(ends[4] - 1)
        assert log.first_index == ends[2] + 1
        await log.drop_prefix(ends[4])
        assert log.first_index == ends[4] + 1
        expected = await contents(log)
        store, disk = await reopen(store, disk, clean=False)
        assert await contents(store.logs[1]) == expected

    run(main())


def test_the_configuration_before_the_first_entry_is_known_after_recovery() -> None:
    """Recovery loads the newest snapshot, but the configuration changed before that snapshot. The
    configuration at the start of the log must therefore come from an older snapshot.
    """

    async def main() -> None:
        store, log = await leader()
        first = log.first_index
        newer = ConfState((1, 2, 3))
        payload = msgspec.msgpack.encode(newer)
        (changed,) = [Writer(log).entry(2, kind=FrameKind.CONF, payload=payload)]
        await append(store, log, [changed])
        while True:
            (entry,) = await grow(store, log, 1, term=2, size=900)
            if log.is_segment_end(entry.index):
                log.save_snapshot(snapshot_at(log, entry.index))
                break
        disk = store._disk
        assert isinstance(disk, SimDisk)
        for damaged in (False, True):
            store, disk = await reopen(store, disk)
            log = store.logs[1]
            assert log.snapshot is not None
            assert log.snapshot.index > changed.index > first
            if damaged:
                assert log.recovered.confs == ((log.snapshot.index, newer),)
            else:
                assert log.recovered.confs == ((first - 1, ConfState((1,))), (changed.index, newer))
                disk.flip(f"replicas/1/{first - 1:016x}.snap", 30)
        await store.close()

    run(main())


def test_a_snapshot_of_another_timeline_is_ignored() -> None:
    """The power fails after a snapshot is received, but before it is installed. All other replicas are then
    lost, and this replica continues with different entries. The leftover snapshot does not match them, so
    recovery must not load it.
    """

    async def main() -> None:
        other = await BrokerStore.open(SimDisk(), SMALL, disk_id=DISK_ID)
        source = await other.create(spec(1, segment_bytes=1 << 20))
        await grow(other, source, 10, term=1, size=100)
        source.save_snapshot(snapshot_at(source, 10))
        await other.flush()
        data, total = await source.read_snapshot_chunk(10, 0, 1 << 20)
        assert len(data) == total

        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1, segment_bytes=1 << 20))
        await grow(store, log, 5, term=1, size=100)
        await log.save_received_snapshot(10, data)
        store, disk = await reopen(store, disk, clean=False)
        log = store.logs[1]
        assert log.last_index == 5
        await grow(store, log, 10, term=1 << 20, size=300)
        await store.flush()
        store, disk = await reopen(store, disk)
        log = store.logs[1]
        assert log.snapshot is None
        await store.close()

    run(main())
