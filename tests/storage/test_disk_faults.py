"""When a disk is full, fails or flips bits, the store acknowledges only durable data and never returns wrong
data.
"""

import asyncio
import random
from functools import partial

import pytest

from raftlog.errors import DamagedData, RaftlogError, StorageFailed, StorageFull
from raftlog.raft.types import HardState
from raftlog.storage.identity import Identity, store_identity
from raftlog.storage.journal.files import JournalFile, JournalFiles
from raftlog.storage.journal.format import SYNC_MARK_BYTES
from raftlog.storage.store import BrokerStore
from raftlog.storage.verify import verify_files
from simulator.environment.disk import CrashMode, SimDisk
from tests.storage.storage_kit import (
    DISK_ID,
    SMALL,
    Writer,
    append,
    contents,
    grow,
    run,
    snapshot_at,
    spec,
    submit,
)

# -- a full device -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [200, 3000], ids=["through the journal", "straight to the segment"])
def test_writes_wait_on_a_full_disk_and_complete_when_space_is_freed(size: int) -> None:
    """Writes wait while the store reports StorageFull, and reads still work. Once there is room, the waiting
    writes become durable in order.
    """

    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        expected = [bytes(e.frame) for e in await grow(store, log, 30, size=size)]
        faults: list[RaftlogError | None] = []
        cleared = asyncio.Event()

        def on_fault(fault: RaftlogError | None) -> None:
            faults.append(fault)
            if fault is None:
                cleared.set()

        store.on_fault = on_fault
        await store.flush()  # Flush first, so that the journal is what runs out of space.
        disk.capacity = disk.used_bytes
        order: list[int] = []

        def note(n: int, _: object) -> None:
            order.append(n)

        futures = []
        while store.fault is None:
            entry = Writer(log).entry(1, size=size)
            expected.append(bytes(entry.frame))
            futures.append(submit(store, log, [entry], HardState(1, 0, 0)))
            futures[-1].add_done_callback(partial(note, len(futures)))
            await asyncio.sleep(0.0005)
        assert isinstance(store.fault, StorageFull)
        assert store.fault.retriable
        assert not futures[-1].done()
        assert store.oldest_pending_since is not None
        assert await contents(log) == expected, "reads should still work on a full disk"
        disk.capacity = None
        await asyncio.gather(*futures)
        assert order == list(range(1, len(futures) + 1))
        await cleared.wait()
        assert store.fault is None
        assert [type(fault) for fault in faults] == [StorageFull, type(None)]
        await grow(store, log, 5, size=size)
        disk = disk.crash(CrashMode.NONE)
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        assert (await contents(store.logs[1]))[: len(expected)] == expected

    run(main())


def test_a_replica_can_be_removed_from_a_full_device() -> None:
    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        for log in await store.create_many([spec(1), spec(2)]):
            await grow(store, log, 30)
        await store.flush()
        disk.capacity = disk.used_bytes
        await store.remove(1, 70)
        assert disk.used_bytes < disk.capacity
        store = await BrokerStore.open(disk.crash(CrashMode.NONE), SMALL, disk_id=DISK_ID)
        assert list(store.logs) == [2]
        assert not store.lost

    run(main())


def test_lazy_flush_on_a_full_device_loses_nothing() -> None:
    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        await grow(store, log, 20, commit=False)
        disk.capacity = disk.used_bytes
        log.set_committed(20)
        with pytest.raises(StorageFull):
            await store.flush()
        assert log.flushed_index < 20
        assert len(await contents(log)) == 20
        disk.capacity = None
        await store.flush()
        assert log.flushed_index == 20
        await store.close()
        assert not (await verify_files(disk)).problems

    run(main())


def test_closing_a_full_store_fails_the_waiting_writes() -> None:
    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        await grow(store, log, 3)
        await store.flush()
        disk.capacity = disk.used_bytes
        futures = []
        while store.fault is None:
            futures.append(submit(store, log, [Writer(log).entry(1, size=1000)]))
            await asyncio.sleep(0.0005)
        await store.close()
        with pytest.raises(StorageFailed):
            await futures[-1]
        disk.capacity = None
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        assert not store.was_clean
        assert store.logs[1].last_index >= 3

    run(main())


class FullAtTheIndex(SimDisk):
    """A disk that, while ``full`` is set, has no room for the index files of segments."""

    full = False

    async def replace_file(self, path: str, data: bytes) -> None:
        if self.full and path.endswith(".idx"):
            raise StorageFull("no room")
        await super().replace_file(path, data)


def test_a_segment_whose_index_did_not_fit_is_sealed_later_and_can_be_dropped() -> None:
    async def main() -> None:
        disk = FullAtTheIndex()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        disk.full = True
        for _ in range(100):
            (entry,) = await grow(store, log, 1)
            if log.is_segment_end(entry.index):
                log.save_snapshot(snapshot_at(log, entry.index))
        with pytest.raises(StorageFull):
            await store.flush()
        disk.full = False
        await store.flush()
        assert log.flushed_index == log.last_index
        assert len(log.segments) > 2
        await log.drop_prefix(log.last_index)
        assert log.first_index > 1, "the prefix should have been dropped"
        assert all(segment.sealed for segment in log.segments[:-1])
        await store.close()

    run(main())


# -- a failing device ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("fault", ["sync", "write"])
def test_a_failed_write_or_sync_fails_the_store_for_good(fault: str) -> None:
    """The store never retries, because the kernel drops the pages after a failed sync, and the next sync
    would report success.
    """

    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        expected = [bytes(e.frame) for e in await grow(store, log, 5)]
        faults: list[RaftlogError | None] = []
        store.on_fault = faults.append
        if fault == "sync":
            disk.fail_sync()
        else:
            disk.fail_write()
        futures = [submit(store, log, [Writer(log).entry(1)]) for _ in range(3)]
        for result in await asyncio.gather(*futures, return_exceptions=True):
            assert isinstance(result, StorageFailed)
        assert isinstance(store.fault, StorageFailed)
        assert faults == [store.fault]
        with pytest.raises(StorageFailed):  # The device works again, but the store stays failed.
            await append(store, log, [Writer(log).entry(1)])
        with pytest.raises(StorageFailed):
            await store.create(spec(2))
        assert (await contents(log))[:5] == expected, "reads should still work after the failure"
        await store.close()
        store = await BrokerStore.open(disk.crash(CrashMode.NONE), SMALL, disk_id=DISK_ID)
        assert (await contents(store.logs[1]))[:5] == expected
        assert set(store.logs) == {1}

    run(main())


def test_a_failed_lazy_flush_fails_the_store() -> None:
    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        failed = asyncio.Event()
        store.on_fault = lambda fault: failed.set()
        await grow(store, log, 20)
        disk.fail_write()
        log.save_snapshot(snapshot_at(log, 20))
        await failed.wait()
        assert isinstance(store.fault, StorageFailed)
        with pytest.raises(StorageFailed):
            await append(store, log, [Writer(log).entry(1)])

    run(main())


def test_a_store_that_fails_while_the_journal_begins_a_file_writes_no_more(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A new journal file begins with a checkpoint of each log. After the failure, those checkpoints would
    refer to appends that were never written (simulator seed 67).
    """

    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        begun, go_on = asyncio.Event(), asyncio.Event()
        create = JournalFiles.create

        async def slow(self: JournalFiles, base: int) -> JournalFile:
            begun.set()
            await go_on.wait()
            return await create(self, base)

        monkeypatch.setattr(JournalFiles, "create", slow)
        while not begun.is_set():
            submit(store, log, [Writer(log).entry(1, size=500)], HardState(1, 0, 0))
            await asyncio.sleep(0)
        commits = disk.commits
        store._journal.fail(StorageFailed("a segment"))
        go_on.set()
        for _ in range(20):
            await asyncio.sleep(0)
        assert disk.commits == commits
        await store.abort()

    run(main())


@pytest.mark.parametrize("pauses", range(5))
def test_a_truncation_while_large_frames_are_placed_closes_no_file_under_the_journal(pauses: int) -> None:
    """The journal writes large frames directly to their segments, which it opens one by one. A truncation in
    the meantime must not close a file that the write still uses.
    """

    async def main() -> None:
        disk = SimDisk(read_latency=0.002)
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log, other = await store.create_many([spec(1), spec(2, partition=1)])
        kept = [bytes(entry.frame) for entry in await grow(store, log, 2)]
        writer = Writer(log)
        large = [writer.entry(1, size=3000)]
        for index in range(4, 8):
            large.append(writer.entry(1, size=3000, previous=large[-1], index=index))
        told = [submit(store, log, large), submit(store, other, [Writer(other).entry(1, size=3000)])]
        await asyncio.sleep(0.001 + 0.002 * pauses)
        before = log.segments[1:]
        assert len(before) == 2
        fresh = writer.entry(2, index=3)
        told.append(submit(store, log, [fresh]))
        await asyncio.gather(*told)
        assert store.fault is None
        assert [segment.file for segment in before] == [None, None], (
            "the files of the truncated segments should be closed"
        )
        store = await BrokerStore.open(disk.crash(CrashMode.NONE), SMALL, disk_id=DISK_ID)
        assert await contents(store.logs[1]) == [*kept, bytes(fresh.frame)]
        assert store.logs[2].last_index == 1
        await store.close()

    run(main())


@pytest.mark.parametrize("name", ["rename", "file_size"], ids=["the journal's next file", "a full segment"])
def test_a_missing_file_fails_the_store_with_an_error(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    async def missing(*_: object) -> int:
        raise FileNotFoundError(2, "No such file or directory")

    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        monkeypatch.setattr(disk, name, missing)

        async def work() -> None:
            while True:
                await grow(store, log, 5)
                log.save_snapshot(snapshot_at(log, log.last_index))

        with pytest.raises(StorageFailed):
            await asyncio.wait_for(work(), 3)
        assert isinstance(store.fault, StorageFailed)
        await store.abort()

    run(main())


# -- bit rot -------------------------------------------------------------------------------------------------


async def _filled() -> tuple[SimDisk, dict[int, list[bytes]]]:
    """Return the disk of a crashed broker and the frames of its logs.

    The disk has every kind of file, and its journal has entries that are in no segment yet.
    """
    disk = SimDisk()
    await store_identity(disk, Identity("cluster", "name", 1, DISK_ID, 1, b"secret", 1))
    store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
    first, second = await store.create_many([spec(1), spec(2)])
    await grow(store, first, 33)
    first.save_snapshot(snapshot_at(first, 33))
    await grow(store, first, 7)
    await grow(store, second, 4, size=2500)
    await store.flush()
    await grow(store, first, 12, commit=False, term=2)
    await grow(store, second, 3, size=2500, commit=False, term=2)
    expected = {1: await contents(first), 2: await contents(second)}
    # Wait until the idle journal records that its last write was synced.
    await asyncio.sleep(SMALL.idle_sync_mark_seconds * 3)
    return disk.crash(CrashMode.NONE), expected


@pytest.mark.slow
def test_any_flipped_bit_is_detected_or_harmless() -> None:
    """Flip one bit at a time, in every file. The store must fail to open, report the replica as damaged, fail
    the read, or return all data correctly.
    """

    async def main() -> None:
        pristine, expected = await _filled()
        assert not (await verify_files(pristine.copy())).problems
        rng = random.Random(7)
        outcomes: dict[str, int] = {}
        for path in pristine.paths():
            size = len(pristine.content(path))
            places = {*range(0, min(size, 30), 3), *(rng.randrange(size) for _ in range(8))}
            for position in sorted(places):
                disk = pristine.copy()
                disk.flip(path, position, 1 << rng.randrange(8))
                reported = (await verify_files(disk.copy())).problems
                outcome = await _try(disk, expected)
                outcomes[outcome] = outcomes.get(outcome, 0) + 1
                suffix = path.rpartition(".")[2]
                if outcome != "right":
                    assert reported, (path, position, outcome)
                elif suffix in ("seg", "idx", "snap") or path in ("MANIFEST", "IDENTITY"):
                    # The store read the data correctly, because it did not need the damaged index or old
                    # snapshot. ``verify`` must still report the damage.
                    assert reported or suffix == "seg", (path, position)
        assert outcomes["right"] > 20
        assert outcomes["refused"] > 20
        assert outcomes["damaged"] + outcomes["read failed"] > 20

    run(main())


async def _try(disk: SimDisk, expected: dict[int, list[bytes]]) -> str:
    try:
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
    except RaftlogError:
        return "refused"
    outcome = "damaged" if store.damaged else "right"
    assert not store.lost
    for replica_id, log in store.logs.items():
        try:
            found = await contents(log)
        except DamagedData:
            outcome = "read failed"
            continue
        assert found == expected[replica_id], "the log has wrong data, or has lost entries without an error"
    await store.close()
    return outcome


def test_a_flip_in_the_last_write_may_count_as_a_torn_tail_until_a_mark_covers_it() -> None:
    async def main() -> None:
        for marked in (False, True):
            disk = SimDisk()
            store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
            log = await store.create(spec(1))
            expected = [bytes(e.frame) for e in await grow(store, log, 3, commit=False)]
            path = next(p for p in disk.paths() if p.startswith("journal/"))
            last = len(disk.content(path)) - SYNC_MARK_BYTES - 20
            if marked:
                await asyncio.sleep(SMALL.idle_sync_mark_seconds * 3)
            disk = disk.crash(CrashMode.NONE)
            disk.flip(path, last)
            before = disk.content(path)
            if not marked:
                store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
                assert await contents(store.logs[1]) == expected[:2]
                assert store.logs[1].is_doubtful
                continue
            with pytest.raises(DamagedData) as caught:
                await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
            assert caught.value.path == path
            assert 0 < caught.value.position <= last
            assert disk.content(path) == before, (
                "recovery should not truncate data that the journal has recorded as synced"
            )

    run(main())


def test_a_missing_journal_file_is_noticed() -> None:
    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        quiet, busy = await store.create_many([spec(1), spec(2)])
        await grow(store, quiet, 1, commit=False)
        files: list[str] = []
        while len(files) < 3:
            await grow(store, busy, 1)
            files = [p for p in disk.paths() if p.startswith("journal/")]
        await store.create(spec(3))
        disk = disk.crash(CrashMode.NONE)
        for missing in (files[1], files[-1]):
            copy = disk.copy()
            await copy.remove(missing)
            with pytest.raises(DamagedData, match="missing"):
                await BrokerStore.open(copy, SMALL, disk_id=DISK_ID)

    run(main())


def test_a_missing_or_truncated_segment_damages_only_its_replica() -> None:
    async def main() -> None:
        pristine, expected = await _filled()
        segments = [p for p in pristine.paths() if p.startswith("replicas/1/") and p.endswith(".seg")]
        for n, path in enumerate(segments):
            for change in ("remove", "cut"):
                disk = pristine.copy()
                if change == "remove":
                    await disk.remove(path)
                else:
                    disk.put(
                        path, disk.content(path)[:-1] if n < len(segments) - 1 else disk.content(path)[:100]
                    )
                store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
                assert set(store.damaged) == {1}, (path, change)
                assert set(store.logs) == {2}
                assert await contents(store.logs[2]) == expected[2]
                await grow(store, store.logs[2], 2, term=3)
                await store.close()
                assert any("replicas/1" in problem.path for problem in (await verify_files(disk)).problems)

    run(main())


def test_a_missing_index_is_rebuilt() -> None:
    async def main() -> None:
        disk, expected = await _filled()
        for path in [p for p in disk.paths() if p.endswith(".idx")]:
            await disk.remove(path)
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        assert await contents(store.logs[1]) == expected[1]
        assert (await store.logs[1].read(0, 10, 1))[0]
        assert [p for p in disk.paths() if p.endswith(".idx")]

    run(main())


def test_reads_work_despite_a_damaged_index() -> None:
    """An index is checked when a read first needs it. If it is damaged, the frames provide the same
    information.
    """

    async def main() -> None:
        disk, expected = await _filled()
        indexes = [p for p in disk.paths() if p.startswith("replicas/1/") and p.endswith(".idx")]
        for path in indexes:
            disk.flip(path, len(disk.content(path)) - 5)
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        assert await contents(store.logs[1]) == expected[1]
        assert b"".join(await store.logs[1].read(0, 1, 1)) == expected[1][0]
        await store.close()
        assert {p.path for p in (await verify_files(disk)).problems} >= set(indexes[:1])

    run(main())
