"""The background flush writes in small parts, so that it does not delay the syncs of the journal (WAL)."""

import asyncio
import itertools
import random
from collections.abc import Sequence

import pytest

from raftlog.storage.config import StorageConfig
from raftlog.storage.disk import PART_BYTES, Write
from raftlog.storage.store import BrokerStore
from simulator.environment.disk import SimDisk
from tests.storage.storage_kit import DISK_ID, Writer, append, run, spec

FRAME_BYTES = 40 << 10
COUNT = 50


class SegmentDisk(SimDisk):
    """Records the time, the size and the ``sync`` flag of each write to a segment."""

    def __init__(self) -> None:
        super().__init__(random.Random(1))
        self.parts: list[tuple[float, int, bool]] = []

    async def write(self, writes: Sequence[Write], *, sync: bool = True) -> None:
        size = sum(len(buffer) for write in writes for buffer in write.buffers)
        self.parts.append((asyncio.get_running_loop().time(), size, sync))
        await super().write(writes, sync=sync)


@pytest.mark.parametrize("is_behind", [False, True])
def test_a_flush_writes_small_parts_and_syncs_the_last(is_behind: bool) -> None:
    """A journal sync has to wait for all data that was sent to the device before it."""

    async def main() -> None:
        disk = SegmentDisk()
        config = StorageConfig(reserve_bytes=0, flush_bytes=1 << 19 if is_behind else 16 << 20)
        store = await BrokerStore.open(disk, config, disk_id=DISK_ID)
        log = await store.create(spec(segment_bytes=128 << 20))
        writer = Writer(log)
        for _ in range(COUNT):
            await append(store, log, [writer.entry(1, size=FRAME_BYTES)])
        log.set_committed(COUNT)
        await store.flush()
        sizes = [size for _, size, _ in disk.parts]
        assert sum(sizes) >= COUNT * FRAME_BYTES
        assert max(sizes) <= PART_BYTES
        assert disk.parts[-1][2]
        assert [sync for _, _, sync in disk.parts].count(True) == 1, (
            "the flush should sync only once, because each sync delays the journal"
        )
        times = [time for time, _, _ in disk.parts]
        pauses = [after > before for before, after in itertools.pairwise(times)]
        assert all(pauses) if not is_behind else not pauses[0]
        await store.close()

    run(main())
