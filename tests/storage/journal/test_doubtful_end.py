"""The last write of a journal (WAL) may be torn, or it may have been synced and damaged later. Recovery must
handle both cases.
"""

from random import Random

import pytest

from raftlog.errors import DamagedData
from raftlog.raft.types import HardState
from raftlog.storage.journal.scan import scan_journal
from raftlog.storage.manifest import load_manifest
from raftlog.storage.store import BrokerStore
from simulator.environment.disk import CrashMode, SimDisk
from tests.storage.storage_kit import CALM, DISK_ID, Writer, append, grow, run, spec, submit


async def synced(random: Random | None = None) -> tuple[SimDisk, str, int, int]:
    """Create a store whose last write synced an entry with a new term and vote.

    Return the disk, the journal's path, and the start and end positions of that write.
    """
    disk = SimDisk(random)
    store = await BrokerStore.open(disk, CALM, disk_id=DISK_ID)
    log = await store.create(spec(1))
    await store.create(spec(2))
    await grow(store, log, 3)
    before = store._journal.position
    await append(store, log, [Writer(log).entry(5, size=700)], HardState(5, 7, 3))
    path = disk.paths()[-1]
    (file,) = (await scan_journal(disk, DISK_ID)).files
    assert path == file.path
    return disk, path, file.size - (file.end - before), file.size


@pytest.mark.slow
@pytest.mark.parametrize("how", ["killed", "power cut"])
def test_one_flipped_bit_leaves_every_replica_in_doubt(how: str) -> None:
    async def scenario() -> None:
        disk, path, start, end = await synced()
        for at in range(start, end, 7):
            after = disk.kill() if how == "killed" else disk.crash(CrashMode.NONE)
            disk._dead = False
            after.flip(path, at, 1 << at % 8)
            store = await BrokerStore.open(after, CALM, disk_id=DISK_ID)
            log, other = store.logs[1], store.logs[2]
            assert (log.hard_state.term, log.hard_state.vote) == (5, 7), (
                "the term and the vote should survive the damage"
            )
            assert log.last_index == 4 or (log.amnesiac and log.is_doubtful)
            assert other.amnesiac is log.amnesiac
            again = await BrokerStore.open(after.kill(), CALM, disk_id=DISK_ID)
            assert again.logs[1].amnesiac is log.amnesiac, (
                "the replica should remember after another restart whether it may have lost entries"
            )
            assert again.logs[1].hard_state == log.hard_state

    run(scenario())


def test_a_torn_write_leaves_no_replica_in_doubt() -> None:
    """The write reaches the device up to a sector boundary, which recovery can distinguish from damage."""

    async def scenario() -> None:
        disk = SimDisk(latency=0.01)
        store = await BrokerStore.open(disk, CALM, disk_id=DISK_ID)
        log = await store.create(spec(1))
        await grow(store, log, 3)
        submit(store, log, [Writer(log).entry(1, size=1900)])
        for seed in range(20):
            disk.random.seed(seed)
            store = await BrokerStore.open(disk.crash(CrashMode.PREFIX), CALM, disk_id=DISK_ID)
            disk._dead = False
            assert store.logs[1].last_index in (3, 4)
            assert not store.logs[1].amnesiac

    run(scenario())


def test_after_a_clean_stop_nothing_may_be_missing() -> None:
    async def scenario() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, CALM, disk_id=DISK_ID)
        await grow(store, await store.create(spec(1)), 3)
        await store.close()
        manifest = await load_manifest(disk)
        assert manifest is not None
        file = (await scan_journal(disk, DISK_ID)).files[-1]
        assert manifest.journal_end == file.end
        shorter = disk.crash()
        shorter.put(file.path, disk.content(file.path)[: file.size - 60])
        with pytest.raises(DamagedData, match="missing"):
            await BrokerStore.open(shorter, CALM, disk_id=DISK_ID)

    run(scenario())


def test_an_older_copy_of_a_directory_that_was_in_use_is_refused() -> None:
    async def scenario() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, CALM, disk_id=DISK_ID)
        log = await store.create(spec(1))
        await grow(store, log, 3)
        copy = disk.copy()
        await grow(store, log, 3)
        copy.inherit_memory(disk)
        with pytest.raises(DamagedData, match="missing"):
            await BrokerStore.open(copy, CALM, disk_id=DISK_ID)

    run(scenario())


class Killed(Exception):
    """Simulates the death of the process."""


def test_a_start_that_truncates_the_journal_may_be_killed_at_any_step() -> None:
    """Recovery is killed while it truncates a damaged write. The next start may no longer see the damage, but
    must still report that the replica may have lost an acknowledged entry.
    """

    async def scenario() -> None:
        steps, is_over = 0, False
        while not is_over:
            disk, path, start, end = await synced()
            after = disk.kill()
            after.flip(path, (start + end) // 2)
            left = steps

            def log(_: object) -> None:
                nonlocal left
                left -= 1
                if left < 0:
                    raise Killed

            after._log = log  # type: ignore[method-assign]
            try:
                await BrokerStore.open(after, CALM, disk_id=DISK_ID)
                is_over = True
            except Killed:
                steps += 1
            again = await BrokerStore.open(after.kill(), CALM, disk_id=DISK_ID)
            assert again.logs[1].is_doubtful, (
                f"the possible loss of an entry should still be known after a kill at step {steps}"
            )
            assert (again.logs[1].hard_state.term, again.logs[1].hard_state.vote) == (5, 7)
        assert steps > 3

    run(scenario())
