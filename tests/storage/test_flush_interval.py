"""With ``flush=interval``, entries are confirmed when they are written, and synced within the interval. These
tests also check what survives a kill and a power failure.
"""

import asyncio
from dataclasses import replace
from pathlib import Path
from random import Random

import msgspec
import pytest

from raftlog.errors import StorageFailed
from raftlog.raft.types import ConfState, Entry, HardState
from raftlog.record.frame import FrameKind
from raftlog.storage.config import ReplicaSpec
from raftlog.storage.manifest import load_manifest
from raftlog.storage.real_disk import RealDisk
from raftlog.storage.replica_log import ReplicaLog
from raftlog.storage.store import BrokerStore
from simulator.environment.disk import CrashMode, Op, SimDisk, replay
from tests.storage.storage_kit import (
    CALM,
    DISK_ID,
    INTERVAL_MS,
    Writer,
    append,
    contents,
    grow,
    loose,
    run,
    spec,
    submit,
)

SIZES = pytest.mark.parametrize("size", [300, 5000], ids=["in the journal", "straight to the segment"])


async def reopen(disk: SimDisk) -> tuple[BrokerStore, ReplicaLog]:
    store = await BrokerStore.open(disk, CALM, disk_id=DISK_ID)
    return store, store.logs[1]


async def three_entries(
    disk: SimDisk, wanted: ReplicaSpec | None = None
) -> tuple[BrokerStore, ReplicaLog, list[Entry]]:
    """Create a store whose replica 1 has three synced entries of term 1."""
    store = await BrokerStore.open(disk, CALM, disk_id=DISK_ID)
    log = await store.create(wanted or loose())
    entries = await grow(store, log, 3)
    await store.flush()
    assert disk.unsynced_bytes == 0
    return store, log, entries


@SIZES
def test_an_entry_is_confirmed_when_written_and_synced_within_the_interval(size: int) -> None:
    async def scenario() -> None:
        disk = SimDisk(latency=0.001)
        store, log, _ = await three_entries(disk)
        loop = asyncio.get_running_loop()
        began, syncs = loop.time(), disk.syncs
        await append(store, log, [Writer(log).entry(1, size=size)])
        assert disk.syncs == syncs, "the entry should be confirmed without a sync"
        assert disk.unsynced_bytes >= size
        assert loop.time() == began
        assert log.durable_index == 3, "the entry should not count as durable before it is synced"
        await asyncio.sleep(INTERVAL_MS / 1000 - 0.002)
        assert disk.syncs == syncs
        await asyncio.sleep(0.005)
        assert disk.unsynced_bytes == 0
        assert log.durable_index == 4
        syncs = disk.syncs
        await asyncio.sleep(10.0)
        assert disk.syncs == syncs, "an idle store should not sync"
        await store.close()

    run(scenario())


@pytest.mark.slow
def test_load_does_not_postpone_the_sync() -> None:
    async def scenario() -> None:
        disk = SimDisk(latency=0.001)
        store, log, _ = await three_entries(disk)
        other = await store.create(loose(2, interval_ms=5000))
        loop = asyncio.get_running_loop()
        synced_at, syncs = loop.time(), disk.syncs
        gaps = []
        for number in range(2000):
            target = log if number % 2 else other
            await append(store, target, [Writer(target).entry(1)])
            await asyncio.sleep(0.001)
            if disk.syncs != syncs:
                gaps.append(loop.time() - synced_at)
                synced_at, syncs = loop.time(), disk.syncs
        assert len(gaps) >= 9
        assert max(gaps) <= INTERVAL_MS / 1000 + 0.005, (
            "the store should sync at the shortest flush interval among the replicas with unsynced entries"
        )
        assert min(gaps) >= INTERVAL_MS / 1000 - 0.005, (
            "the store should not sync more often than the interval requires"
        )
        await store.close()

    run(scenario())


@pytest.mark.slow
def test_a_background_flush_does_not_trigger_an_early_sync() -> None:
    """The journal writes a record of each flush to segments. That record needs an early sync only if an older
    journal file is waiting to be removed.
    """

    async def scenario() -> None:
        disk = SimDisk(latency=0.001)
        store = await BrokerStore.open(disk, replace(CALM, flush_bytes=1000), disk_id=DISK_ID)
        log = await store.create(loose())
        loop = asyncio.get_running_loop()
        synced_at, synced, gaps = loop.time(), disk.commits_done, []
        for _ in range(1000):
            await grow(store, log, 1)
            await asyncio.sleep(0.001)
            if disk.commits_done != synced:
                gaps.append(loop.time() - synced_at)
                synced_at, synced = loop.time(), disk.commits_done
        assert log.flushed_index > 500
        assert len(gaps) >= 4
        assert min(gaps[1:]) >= INTERVAL_MS / 1000 - 0.005
        await store.close()

    run(scenario())


def test_a_long_interval_is_honoured_if_nothing_else_needs_a_sync() -> None:
    async def scenario() -> None:
        disk = SimDisk()
        store, log, _ = await three_entries(disk, loose(interval_ms=5000))
        await append(store, log, [Writer(log).entry(1)])
        await asyncio.sleep(4.9)
        assert disk.unsynced_bytes
        await asyncio.sleep(0.2)
        assert not disk.unsynced_bytes
        await store.close()

    run(scenario())


@pytest.mark.parametrize(
    "what", ["term", "vote", "a configuration", "another replica that syncs", "a new replica", "a snapshot"]
)
def test_a_write_that_needs_a_sync_also_syncs_all_earlier_writes(what: str) -> None:
    async def scenario() -> None:
        disk = SimDisk(latency=0.01)
        store, log, _ = await three_entries(disk)
        strict = await store.create(spec(2))
        await append(store, log, [Writer(log).entry(1)])
        assert disk.unsynced_bytes
        if what == "term":
            await append(store, log, (), HardState(2, 0, 3))
        elif what == "vote":
            await append(store, log, (), HardState(1, 7, 3))
        elif what == "a configuration":
            payload = msgspec.msgpack.encode(ConfState((1, 2)))
            await append(store, log, [Writer(log).entry(1, kind=FrameKind.CONF, payload=payload)])
        elif what == "another replica that syncs":
            await append(store, strict, [Writer(strict).entry(1)])
        elif what == "a new replica":
            await store.create(spec(3))
        else:
            await store.flush()
        assert disk.unsynced_bytes == 0
        await append(store, log, [Writer(log).entry(max(1, log.hard_state.term))], log.hard_state)
        assert disk.unsynced_bytes, "an append without a new term or vote should not cause a sync"
        await store.close()

    run(scenario())


@SIZES
def test_a_killed_process_loses_nothing(size: int) -> None:
    async def scenario() -> None:
        disk = SimDisk()
        store, log, _ = await three_entries(disk)
        for _ in range(5):
            await append(store, log, [Writer(log).entry(1, size=size)])
        held = await contents(log)
        assert disk.unsynced_bytes
        disk = disk.kill()
        _, log = await reopen(disk)
        assert await contents(log) == held
        assert not log.amnesiac
        _, log = await reopen(disk.crash(CrashMode.NONE))
        assert await contents(log) == held, "recovery should have synced the entries that it read"

    run(scenario())


@pytest.mark.slow_cases("4-CrashMode.NONE-in the journal", "4-CrashMode.RANDOM-straight to the segment")
@SIZES
@pytest.mark.parametrize("mode", CrashMode)
@pytest.mark.parametrize("seed", range(5))
def test_a_power_cut_loses_the_last_interval_at_most(seed: int, mode: CrashMode, size: int) -> None:
    async def scenario() -> None:
        disk = SimDisk(Random(seed), latency=0.001)
        store, log, _ = await three_entries(disk)
        loop = asyncio.get_running_loop()
        confirmed: list[tuple[float, bytes]] = []
        while len(confirmed) < 50:
            entry = Writer(log).entry(1, size=size)
            await append(store, log, [entry])
            confirmed.append((loop.time(), bytes(entry.frame)))
            await asyncio.sleep(0.011)
        now = loop.time()
        store, log = await reopen(disk.crash(mode))
        found = (await contents(log))[3:]
        frames = [frame for _, frame in confirmed]
        assert found == frames[: len(found)]
        old = [frame for at, frame in confirmed if now - at > INTERVAL_MS / 1000 + 0.002]
        assert len(old) > 20
        assert len(found) >= len(old)
        assert log.amnesiac
        await store.close()

    run(scenario())


@pytest.mark.parametrize("mode", [CrashMode.NONE, CrashMode.RANDOM])
@pytest.mark.parametrize("seed", range(20))
def test_a_lost_truncation_restores_the_old_log_completely(seed: int, mode: CrashMode) -> None:
    """A power failure may undo an unsynced truncation, and recovery then needs the old entries. The store
    must therefore leave them intact until the truncation is synced.
    """

    async def scenario() -> None:
        random = Random(seed)
        disk = SimDisk(random)
        store, log, _ = await three_entries(disk)
        await grow(store, log, 4, size=random.choice([300, 5000]), commit=False)
        # A new term is synced, together with all earlier writes.
        await append(store, log, (), HardState(2, 0, 3))
        synced = await contents(log)
        fresh = Writer(log).entry(2, index=random.randint(4, 7), size=5000)
        await append(store, log, [fresh])
        for _ in range(3):
            await append(store, log, [Writer(log).entry(2, size=random.choice([300, 5000]))])
        log.set_committed(log.last_index)
        await store._flusher.flush_all()
        assert log.flushed_index == fresh.index - 1, "unsynced entries should not be flushed to segments"
        written = await contents(log)
        _, log = await reopen(disk.crash(mode))
        found = await contents(log)
        assert found in (synced, written[: len(found)]), (len(found), len(synced))
        assert len(found) >= fresh.index - 1

    run(scenario())


@pytest.mark.slow
def test_journal_files_roll_and_are_removed_with_few_syncs() -> None:
    async def scenario() -> None:
        disk = SimDisk(Random(3))
        config = replace(CALM, journal_bytes=8 << 10)
        store = await BrokerStore.open(disk, config, disk_id=DISK_ID)
        log = await store.create(loose(interval_ms=60_000))
        await grow(store, log, 500, size=200)
        await store.flush()
        assert len(store._journal.files) <= 3
        held = await contents(log)
        store = await BrokerStore.open(disk.crash(CrashMode.NONE), config, disk_id=DISK_ID)
        found = await contents(store.logs[1])
        assert found == held
        await store.close()

    run(scenario())


@pytest.mark.quick_cases(*range(2))
@pytest.mark.parametrize("seed", range(10))
def test_a_journal_file_begins_only_after_the_previous_one_is_synced(seed: int) -> None:
    """A new file's header declares that the previous file is synced. If that were false, recovery would
    mistake a torn write for damage.
    """

    async def scenario() -> None:
        disk = SimDisk(record=True)
        config = replace(CALM, journal_bytes=8 << 10)
        store = await BrokerStore.open(disk, config, disk_id=DISK_ID)
        log = await store.create(loose(interval_ms=60_000))
        await grow(store, log, 100, size=200)
        await store.close()
        trace = disk.trace or []
        seen: set[str] = set()
        for count, step in enumerate(trace, 1):
            if step.op is Op.WRITE and step.path.startswith("journal/") and step.path not in seen:
                seen.add(step.path)
                torn = replay(trace[:count], CrashMode.RANDOM, Random(seed))
                after = await BrokerStore.open(torn, config, disk_id=DISK_ID)
                assert not after.damaged
        assert len(seen) > 3

    run(scenario())


def test_a_segment_removed_by_a_truncation_needs_no_sync(tmp_path: Path) -> None:
    async def scenario() -> None:
        disk = RealDisk(tmp_path)
        store = await BrokerStore.open(disk, CALM, disk_id=DISK_ID)
        log = await store.create(loose(interval_ms=60_000))
        await grow(store, log, 3)
        for _ in range(2):
            await append(store, log, [Writer(log).entry(1, size=5000)])
        assert len(log.segments) == 2
        fresh = Writer(log).entry(2, index=4)
        await append(store, log, [fresh], HardState(2, 0, 3))
        assert len(log.segments) == 1
        assert store.fault is None
        await store.close()
        assert store.fault is None

    asyncio.run(scenario())


def test_a_truncation_on_a_full_disk_removes_no_file_that_a_retried_write_needs() -> None:
    async def scenario() -> None:
        disk = SimDisk(Random(1))
        store, log, _ = await three_entries(disk)
        other = await store.create(spec(2))
        for _ in range(2):
            await append(store, log, [Writer(log).entry(1, size=5000)])
        assert len(log.segments) == 2
        disk.capacity = disk.used_bytes
        full = asyncio.Event()
        store.on_fault = lambda fault: full.set()
        waits = submit(store, other, [Writer(other).entry(1, size=5000)])
        await full.wait()
        fresh = Writer(log).entry(2, index=4)
        replaced = submit(store, log, [fresh], HardState(2, 0, 3))
        assert len(log.segments) == 1
        disk.capacity = None
        await asyncio.gather(waits, replaced)
        assert store.fault is None
        _, log = await reopen(disk.crash(CrashMode.NONE))
        assert (await contents(log))[3:] == [bytes(fresh.frame)]

    run(scenario())


def test_amnesia_lasts_until_it_is_cured() -> None:
    async def scenario() -> None:
        disk = SimDisk()
        store, log, _ = await three_entries(disk)
        await store.create(spec(2))
        disk = disk.crash()
        store, log = await reopen(disk)
        assert log.amnesiac
        assert not store.logs[2].amnesiac, (
            "a replica that syncs before it confirms should not be marked as possibly missing entries"
        )
        disk = disk.kill()
        store, log = await reopen(disk)
        assert log.amnesiac, "the replica should still be marked as possibly missing entries after a kill"
        await store.close()
        store, log = await reopen(disk)
        assert log.amnesiac, (
            "the replica should still be marked as possibly missing entries after a clean stop"
        )
        await log.clear_amnesia()
        assert not log.amnesiac
        disk = disk.kill()
        store, log = await reopen(disk)
        assert not log.amnesiac
        await store.close()
        _, log = await reopen(disk.crash())
        assert not log.amnesiac, (
            "a power failure after a clean stop should not mark the replica as possibly missing entries"
        )

    run(scenario())


def test_a_removed_replica_is_remembered_no_longer() -> None:
    async def scenario() -> None:
        disk = SimDisk()
        await three_entries(disk)
        disk = disk.crash()
        store, _ = await reopen(disk)
        await store.remove(1, 1)
        manifest = await load_manifest(disk)
        assert manifest is not None
        assert manifest.amnesiac == ()
        await store.close()

    run(scenario())


@SIZES
def test_a_sync_on_a_full_disk_fails_the_store_and_leaves_it_readable(size: int) -> None:
    """The next start writes the unsynced entries again, so that they survive a later power failure."""

    async def scenario() -> None:
        disk = SimDisk(Random(1))
        store, log, _ = await three_entries(disk)
        for _ in range(20):  # These entries reach journal pages that have no disk blocks yet.
            await append(store, log, [Writer(log).entry(1, size=300)])
        await append(store, log, [Writer(log).entry(1, size=size)])
        held = await contents(log)
        disk.reject_syncs(True)
        with pytest.raises(StorageFailed):
            await append(store, log, (), HardState(2, 1, 3))
        await asyncio.sleep(0.01)
        disk.reject_syncs(False)
        disk = disk.kill()
        _, log = await reopen(disk)
        assert await contents(log) == held
        assert log.amnesiac, "the failed sync should mark the replica as possibly missing entries"
        _, log = await reopen(disk.crash(CrashMode.NONE))
        assert await contents(log) == held

    run(scenario())


def test_a_failed_sync_makes_the_replica_amnesiac() -> None:
    async def scenario() -> None:
        disk = SimDisk()
        store, log, _ = await three_entries(disk)
        await append(store, log, [Writer(log).entry(1)])
        disk.fail_sync()
        await asyncio.sleep(1.0)
        assert isinstance(store.fault, StorageFailed)
        with pytest.raises(StorageFailed):
            await submit(store, log, [Writer(log).entry(1)])
        await store.close()
        _, log = await reopen(disk.kill())
        assert log.amnesiac

    run(scenario())


@pytest.mark.quick_cases(*range(3))
@pytest.mark.parametrize("seed", range(12))
def test_a_torn_write_commits_nothing_that_was_about_to_be_replaced(seed: int) -> None:
    """A follower replaces entries with ones that its leader has already committed. In the journal, the new
    commit index precedes the new entries, and the power may fail between the two.
    """

    async def scenario() -> None:
        disk = SimDisk(Random(seed), latency=0.01)
        store, log, _ = await three_entries(disk, spec())
        old = await grow(store, log, 2, commit=False)
        fresh = Writer(log).entry(2, index=4, size=1500)
        submit(store, log, [fresh], HardState(2, 0, 4))
        log.set_committed(4)
        await asyncio.sleep(0.005)
        _, log = await reopen(disk.crash(CrashMode.PREFIX))
        commit = log.recovered.hard_state.commit
        assert commit <= 3 or log.tail.at(4).crc == fresh.crc
        assert log.tail.at(4).crc in (old[0].crc, fresh.crc)

    run(scenario())


@pytest.mark.quick_cases(*range(3))
@pytest.mark.parametrize("seed", range(12))
def test_a_torn_checkpoint_commits_nothing_that_was_about_to_be_replaced(seed: int) -> None:
    async def scenario() -> None:
        disk = SimDisk(Random(seed), latency=0.01)
        config = replace(CALM, journal_bytes=4 << 10)
        store = await BrokerStore.open(disk, config, disk_id=DISK_ID)
        log = await store.create(spec())
        await grow(store, log, 3)
        await store.flush()
        old = await grow(store, log, 2, size=800, commit=False)
        await append(store, log, (), HardState(2, 0, 3))
        sequence = store._journal.sequence
        fresh = Writer(log).entry(2, index=4, size=1900)
        submit(store, log, [fresh])
        log.set_committed(4)
        await asyncio.sleep(0.005)
        after = await BrokerStore.open(disk.crash(CrashMode.PREFIX), config, disk_id=DISK_ID)
        assert sequence == 1, "the journal should be in its first file until the last append"
        log = after.logs[1]
        commit = log.recovered.hard_state.commit
        assert commit <= 3 or log.tail.at(4).crc == fresh.crc
        assert log.tail.at(4).crc in (old[0].crc, fresh.crc)

    run(scenario())


def test_removing_a_replica_loses_no_entries_of_other_replicas() -> None:
    """The removed replica's last frame is in a segment and is not synced. Once the segment is deleted,
    recovery must not mistake the missing frame for the torn end of the journal, because other replicas have
    synced entries after it.
    """

    async def scenario() -> None:
        disk = SimDisk(latency=0.001)
        store, log, _ = await three_entries(disk)
        other = await store.create(spec(2))
        await append(store, log, [Writer(log).entry(1, size=5000)])
        acknowledged = submit(store, other, [Writer(other).entry(1)])
        await store.remove(1, 0)
        await acknowledged
        again = await BrokerStore.open(disk.kill(), CALM, disk_id=DISK_ID)
        assert again.logs[2].last_index == 1
        await again.close()
        await store.abort()

    run(scenario())
