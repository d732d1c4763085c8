"""The store as a broker uses it: appends, group commit, reads, segments, snapshots, and new and deleted
replicas."""

import asyncio

import msgspec
import pytest

from raftlog.errors import DamagedData, DataDirLocked, ForeignDataDir, RaftlogError
from raftlog.raft.types import Append, ConfState, Entry
from raftlog.record.frame import FrameKind
from raftlog.storage import store as store_module
from raftlog.storage.config import StorageConfig
from raftlog.storage.manifest import Manifest, store_manifest
from raftlog.storage.snapshot_file import snapshot_path
from raftlog.storage.store import BrokerStore
from raftlog.storage.verify import verify_files
from simulator.environment.disk import SimDisk
from tests.storage.storage_kit import (
    DISK_ID,
    SMALL,
    Writer,
    append,
    contents,
    frames_in,
    grow,
    reopen,
    run,
    snapshot_at,
    spec,
    submit,
)


@pytest.mark.parametrize("clean", [True, False])
def test_round_trip(clean: bool) -> None:
    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        small, large = await store.create_many([spec(1), spec(2)])
        expected = {
            1: [bytes(e.frame) for e in await grow(store, small, 120)],
            2: [bytes(e.frame) for e in await grow(store, large, 12, size=3000)],
        }
        ends = {1: small.end_offset, 2: large.end_offset}
        for _ in range(3):
            store, disk = await reopen(store, disk, clean=clean)
            for replica_id, log in store.logs.items():
                assert await contents(log) == expected[replica_id]
                assert log.end_offset == ends[replica_id]
                assert log.hard_state.term == 1
                assert (log.first_index, log.start_offset) == (1, 0)
                log.set_committed(log.last_index)
            more = await grow(store, store.logs[1], 5)
            expected[1] += [bytes(e.frame) for e in more]
            ends[1] += 5
        await store.close()
        assert not (await verify_files(disk)).problems

    run(main())


def test_appends_that_wait_share_one_sync() -> None:
    async def main() -> None:
        disk = SimDisk()
        config = StorageConfig(journal_bytes=1 << 20, idle_sync_mark_seconds=60)
        store = await BrokerStore.open(disk, config, disk_id=DISK_ID)
        logs = await store.create_many([spec(n) for n in range(1, 9)])
        before = disk.commits
        futures = [submit(store, log, [Writer(log).entry(1)]) for log in logs]
        assert store.pending_bytes > 0
        assert store.oldest_pending_since is not None
        await asyncio.gather(*futures)
        assert disk.commits == before + 1
        assert store.pending_bytes == 0
        assert store.oldest_pending_since is None
        # All appends that arrive during a sync share the next one.
        disk.latency = 0.01
        first = submit(store, logs[0], [Writer(logs[0]).entry(1)])
        await asyncio.sleep(0.002)
        later = [submit(store, log, [Writer(log).entry(1)]) for log in logs for _ in range(3)]
        await asyncio.gather(first, *later)
        assert disk.commits == before + 3

    run(main())


def test_creating_many_replicas_costs_as_much_as_creating_one() -> None:
    async def main() -> None:
        disk = SimDisk()
        config = StorageConfig(idle_sync_mark_seconds=60)
        store = await BrokerStore.open(disk, config, disk_id=DISK_ID)
        await store.create(spec(1))
        before = disk.syncs
        await store.create(spec(2))
        one = disk.syncs - before
        await store.create_many([spec(n) for n in range(3, 53)])
        assert disk.syncs - before - one == one == 2

    run(main())


def test_callbacks_come_in_order_and_only_after_the_sync() -> None:
    async def main() -> None:
        disk = SimDisk(latency=0.001)
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        order: list[int] = []
        for n in range(20):
            entry = Writer(log).entry(1)
            syncs = disk.syncs
            store.append(log, Append(n, None, (entry,)), lambda error, n=n: order.append(n))
            store.start_write()
            assert log.last_index == n + 1, "the entry should be readable immediately"
            assert log.durable_index <= n
            if n % 7 == 0:
                await asyncio.sleep(0.0015)
                assert disk.syncs >= syncs
        await append(store, log)
        assert order == list(range(20))
        assert log.durable_index == 20

    run(main())


def test_a_waiter_for_the_next_write_is_not_completed_by_the_current_one() -> None:
    """The host starts the next write from the callback of the current one. A task that waits for the next
    write must not be woken before that write is durable.
    """

    async def main() -> None:
        disk = SimDisk(latency=0.01)
        store = await BrokerStore.open(disk, StorageConfig(idle_sync_mark_seconds=60.0), disk_id=DISK_ID)
        log = await store.create(spec(1))
        settled: list[int] = []

        def go_on(_: BaseException | None) -> None:
            settled.append(disk.commits_done)
            store.start_write()

        before = disk.commits
        store.append(log, Append(1, None, (Writer(log).entry(1),)), go_on)
        store.start_write()
        submit(store, log, [Writer(log).entry(1)])
        await store._journal.checkpoint([log])
        assert settled[0] == before + 1
        assert disk.commits_done == before + 2
        await store.close()

    run(main())


def test_a_callback_that_raises_does_not_stop_the_store() -> None:
    async def main() -> None:
        raised: list[object] = []
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: raised.append(context["exception"])
        )
        store = await BrokerStore.open(SimDisk(), SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))

        def bad(error: BaseException | None) -> None:
            raise ValueError("the host's bug")

        store.append(log, Append(1, None, (Writer(log).entry(1),)), bad)
        store.start_write()
        await append(store, log, [Writer(log).entry(1)])
        assert [type(error) for error in raised] == [ValueError]

    run(main())


def test_idle_mark_covers_the_last_write() -> None:
    """An idle journal appends a mark that says that its last write was synced. With that mark, recovery can
    tell later damage to the write from a torn write.
    """

    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        await append(store, log, [Writer(log).entry(1)])
        before = disk.commits
        await asyncio.sleep(SMALL.idle_sync_mark_seconds * 6)
        assert disk.commits == before + 1, "an idle journal should write only one sync mark"

    run(main())


# -- segments and snapshots ----------------------------------------------------------------------------------


def test_segments_of_replicas_hold_equal_ranges() -> None:
    """The same frames produce the same segment files, regardless of when they are flushed."""

    async def main() -> None:
        contents_of = []
        for step in (1, 3, 50):
            disk = SimDisk()
            store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
            log = await store.create(spec(1))
            for n in range(50):
                entry = Writer(log).entry(1, size=(100, 700, 2600)[n % 3])
                await append(store, log, [entry])
                if n % step == 0:
                    log.set_committed(entry.index)
                    await store.flush()
            log.set_committed(50)
            await store.flush()
            await store.close()
            names = [p for p in disk.paths() if p.endswith(".seg")]
            contents_of.append([(name, disk.content(name)) for name in names])
        assert contents_of[0] == contents_of[1] == contents_of[2]
        assert len(contents_of[0]) > 5

    run(main())


def test_a_full_segment_is_sealed_even_if_nothing_follows() -> None:
    """The broker stops with a full segment and no snapshot at its end. The next start must still recognize
    that the segment is complete.
    """

    async def main() -> None:
        store = await BrokerStore.open(disk := SimDisk(), SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        while not log.is_segment_end(log.last_index):
            await grow(store, log, 1)
        await store.flush()
        store, disk = await reopen(store, disk)
        assert store.logs[1].is_segment_end(store.logs[1].last_index)
        await store.close()

    run(main())


def test_snapshot_at_each_segment_end_is_written_once_synced() -> None:
    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        ends = []
        for entry in [*range(100)]:
            made = (await grow(store, log, 1, commit=False))[0]
            if log.is_segment_end(made.index):
                ends.append(made.index)
                log.save_snapshot(snapshot_at(log, made.index))
                assert log.flushed_index <= made.index
            assert entry + 1 == made.index
        assert len(ends) >= 3
        assert [i for i in range(1, 101) if log.is_segment_end(i)] == ends
        await store.flush()
        assert log.snapshots == ends
        assert [i for i in range(1, 101) if log.is_segment_end(i)] == ends, (
            "the segment ends should still be known after a flush"
        )
        store, disk = await reopen(store, disk, clean=False)
        found = store.logs[1].snapshot
        assert found is not None
        assert (found.index, found.data) == (ends[-1], b"state at %d" % ends[-1])

    run(main())


def test_a_damaged_snapshot_falls_back_to_an_older_one() -> None:
    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        ends: list[int] = []
        while len(ends) < 2:
            made = (await grow(store, log, 1))[0]
            if log.is_segment_end(made.index):
                ends.append(made.index)
                log.save_snapshot(snapshot_at(log, made.index))
                await store.flush()
        await store.close()
        newest = snapshot_path(1, ends[1])
        disk.flip(newest, 40)
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        found = store.logs[1].snapshot
        assert found is not None
        assert found.index == ends[0]
        await store.close()
        assert [problem.path for problem in (await verify_files(disk)).problems] == [newest]

    run(main())


def test_a_snapshot_replaces_older_ones_within_segments() -> None:
    """Snapshots at the ends of segments are kept, because the log can start after them."""

    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        ends, saved = [], []
        for index in range(1, 101):
            made = (await grow(store, log, 1))[0]
            if log.is_segment_end(index):
                ends.append(index)
            if log.is_segment_end(index) or index % 7 == 0:
                saved.append(index)
                log.save_snapshot(snapshot_at(log, made.index))
                await store.flush()
        newest = saved[-1]
        assert len(ends) >= 3
        assert newest not in ends
        assert log.snapshots == [*ends, newest]
        left = [path for path in disk.paths() if path.endswith(".snap")]
        assert left == [snapshot_path(1, index) for index in log.snapshots]
        store, disk = await reopen(store, disk, clean=False)
        found = store.logs[1].snapshot
        assert found is not None
        assert found.index == newest

    run(main())


def test_drop_prefix_drops_whole_segments_below_a_snapshot() -> None:
    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        entries = await grow(store, log, 35)
        await store.flush()
        await log.drop_prefix(60)
        assert len(log.segments) > 1
        assert log.first_index == 1, "nothing should be dropped without a snapshot that covers it"
        while len(entries) < 100:
            entries += await grow(store, log, 1)
            if log.is_segment_end(len(entries)):
                log.save_snapshot(snapshot_at(log, len(entries)))
        await store.flush()
        await log.drop_prefix(80)
        first = log.first_index
        assert 50 < first <= 81
        assert log.start_offset == first - 1
        assert log.prev_crc == entries[first - 2].crc
        expected = await contents(log)
        assert [bytes(e.frame) for e in entries[first - 1 :]] == expected
        for clean in (False, True):
            store, disk = await reopen(store, disk, clean=clean)
            log = store.logs[1]
            assert (log.first_index, log.prev_crc) == (first, entries[first - 2].crc)
            assert await contents(log) == expected
            assert log.recovered.terms == ((first, 1),)
            assert frames_in(await log.read(0, 100, 1))[0] == first
        await store.close()
        report = await verify_files(disk)
        assert not report.problems
        assert len([p for p in disk.paths() if p.endswith(".seg")]) == len(log.segments)

    run(main())


def test_drop_prefix_keeps_a_segment_of_which_nothing_is_flushed_yet() -> None:
    """The second segment's entries are only in the journal. Judged by its flushed data, the segment ends at
    the same index as the first, but it must not be dropped with the first (simulator seed 4100579).
    """

    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        entries = await grow(store, log, 1)
        while not log.is_segment_end(len(entries)):
            entries += await grow(store, log, 1)
        border = len(entries)
        log.save_snapshot(snapshot_at(log, border))
        await store.flush()
        while len(log.segments) < 3:
            entries += await grow(store, log, 1, commit=False)
        await log.drop_prefix(border)
        assert log.first_index == border + 1
        assert [bytes(e.frame) for e in entries[border:]] == await contents(log)
        await store.close()

    run(main())


def test_configurations_are_recovered_and_rolled_back() -> None:
    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        first, second = ConfState((1, 2)), ConfState((1, 2, 3))

        def conf(state: ConfState, term: int = 1, index: int | None = None) -> Entry:
            payload = msgspec.msgpack.encode(state)
            return Writer(log).entry(term, index=index, kind=FrameKind.CONF, payload=payload)

        await append(store, log, [conf(first)])
        await grow(store, log, 60)
        await append(store, log, [conf(second)])
        expected = [(0, ConfState((1,))), (1, first), (62, second)]
        assert log.confs == expected
        store, disk = await reopen(store, disk, clean=False)
        log = store.logs[1]
        assert list(log.recovered.confs) == expected
        log.set_committed(61)
        await append(store, log, [Writer(log).entry(2, index=62)])
        assert log.confs == expected[:2]
        assert log.conf_at(62) == first
        assert log.conf_at(0) == ConfState((1,))

    run(main())


def test_terms_are_recovered() -> None:
    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        await grow(store, log, 40, term=1)
        await grow(store, log, 30, term=3)
        await grow(store, log, 5, term=4, commit=False)
        for clean in (False, True):
            store, disk = await reopen(store, disk, clean=clean)
            log = store.logs[1]
            assert log.recovered.terms == ((1, 1), (41, 3), (71, 4))
            assert log.last_index == 75
            assert log.last_leader_time_ms == 750
            assert log.hard_state.term == 4
            assert [e.index for e in log.tail.entries] == list(range(log.flushed_index + 1, 76))

    run(main())


# -- replicas and the directory ------------------------------------------------------------------------------


def test_a_replica_can_be_removed() -> None:
    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        gone, kept = await store.create_many([spec(1), spec(2)])
        await grow(store, gone, 60)
        await grow(store, kept, 60)
        late = submit(store, gone, [Writer(gone).entry(1, size=4000)])
        await store.remove(1, 70)
        await late
        await store.remove(99, 12)
        assert not [p for p in disk.paths() if p.startswith("replicas/1/")]
        for clean in (False, True):
            store, disk = await reopen(store, disk, clean=clean)
            assert list(store.logs) == [2]
            assert store.metadata_index == 70, (
                "the store should remember the metadata index of the removal, so that older metadata cannot "
                "recreate the replica"
            )
            assert not store.lost
            assert len(await contents(store.logs[2])) == 60
        assert not [p for p in disk.paths() if p.startswith("replicas/1/")]

    run(main())


def test_a_replica_without_data_counts_as_lost_and_not_as_empty() -> None:
    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        await store.create(spec(1))
        await store.close()
        other = SimDisk()
        await store_manifest(other, Manifest(DISK_ID, (spec(1), spec(2))))
        store = await BrokerStore.open(other, SMALL, disk_id=DISK_ID)
        assert store.logs == {}
        assert set(store.lost) == {1, 2}
        await store.remove(2, 1)
        store, other = await reopen(store, other)
        assert set(store.lost) == {1}

    run(main())


def test_locked_and_foreign_directories_are_refused() -> None:
    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        await grow(store, log, 3)
        with pytest.raises(DataDirLocked):
            await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        await store.close()
        with pytest.raises(ForeignDataDir):
            await BrokerStore.open(disk, SMALL, disk_id=b"e" * 16)
        await disk.rename("MANIFEST", "aside")
        with pytest.raises(DamagedData, match="MANIFEST is missing"):
            await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        await disk.rename("aside", "MANIFEST")
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        assert store.fault is None

    run(main())


def test_a_reboot_without_a_clean_stop_is_noticed() -> None:
    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, disk_id=DISK_ID)
        assert not store.rebooted
        disk = disk.kill()
        store = await BrokerStore.open(disk, disk_id=DISK_ID)
        assert not store.rebooted, "a killed process should not count as a reboot"
        disk = disk.crash()
        store = await BrokerStore.open(disk, disk_id=DISK_ID)
        assert store.rebooted
        await store.close()
        disk = disk.crash()
        store = await BrokerStore.open(disk, disk_id=DISK_ID)
        assert not store.rebooted, "a reboot after a clean stop should not be reported"

    run(main())


def test_append_after_close_is_refused() -> None:
    async def main() -> None:
        store = await BrokerStore.open(SimDisk(), SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        entry = Writer(log).entry(1)
        await store.close()
        with pytest.raises(RaftlogError):
            await append(store, log, [entry])
        await store.close()

    run(main())


def test_recovery_after_a_clean_stop_rereads_little_data(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main(least: int, most: int) -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        await grow(store, log, 100)
        store, disk = await reopen(store, disk)
        log = store.logs[1]
        assert least <= len(log.tail.entries) <= most
        assert log.hard_state.commit == 100
        await grow(store, log, 1)
        assert len(await contents(log)) == 101

    run(main(1, 100))  # A clean stop leaves the entries in the journal if there are only a few.
    monkeypatch.setattr(store_module, "_RECOVERY_READ_BYTES_MAX", 0)
    run(main(0, 0))
