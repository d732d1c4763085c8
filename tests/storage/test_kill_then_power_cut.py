"""A process is killed during a write, and the next process reads bytes that are only in the page cache. It
must sync them before it acknowledges them, because the power may still fail.
"""

import asyncio
from random import Random

import pytest

from raftlog.errors import StorageFailed
from raftlog.storage.store import BrokerStore
from simulator.environment.disk import CrashMode, SimDisk
from tests.storage.storage_kit import DISK_ID, SMALL, Writer, append, contents, grow, run, spec, submit


@pytest.mark.parametrize("size", [300, 5000], ids=["in the journal", "straight to the segment"])
def test_data_left_by_a_failed_sync_is_rewritten(size: int) -> None:
    """After a failed sync, the kernel marks pages as clean although the device never got them, so another
    sync does nothing. Recovery must therefore rewrite the data that it relies on.
    """

    async def scenario() -> None:
        disk = SimDisk(Random(1))
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec())
        await grow(store, log, 3, commit=False)
        disk.fail_sync()
        with pytest.raises(StorageFailed):
            await append(store, log, [Writer(log).entry(1, size=size)])

        disk = disk.kill()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = store.logs[1]
        assert log.last_index == 4, "recovery should find the entry in the page cache"
        # Write once more, so that the journal records that all earlier writes were synced.
        await append(store, log, [Writer(log).entry(2)])
        read = await contents(log)

        store = await BrokerStore.open(disk.crash(CrashMode.NONE), SMALL, disk_id=DISK_ID)
        assert await contents(store.logs[1]) == read

    run(scenario())


@pytest.mark.parametrize("size", [300, 5000], ids=["in the journal", "straight to the segment"])
@pytest.mark.parametrize("mode", [CrashMode.NONE, CrashMode.RANDOM])
def test_data_read_by_recovery_is_synced_before_it_is_acknowledged(size: int, mode: CrashMode) -> None:
    async def scenario() -> None:
        disk = SimDisk(Random(1))
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec())
        await grow(store, log, 3, commit=False)
        disk.latency = 1.0  # The write is visible immediately, but its sync takes a second.
        entry = Writer(log).entry(1, size=size)
        doomed = submit(store, log, [entry])
        for _ in range(100):
            await asyncio.sleep(0)
        assert any(bytes(entry.frame) in disk.content(path) for path in disk.paths())
        disk = disk.kill()
        assert not doomed.done(), "the process should have been killed before the sync"

        disk.latency = 0.0
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = store.logs[1]
        assert log.last_index == 4, "recovery should find the entry in the page cache"
        read = await contents(log)
        # Write once more, so that the journal records that all earlier writes were synced.
        await append(store, log, [Writer(log).entry(2)])
        read = await contents(log)

        store = await BrokerStore.open(disk.crash(mode), SMALL, disk_id=DISK_ID)
        assert await contents(store.logs[1]) == read

    run(scenario())
