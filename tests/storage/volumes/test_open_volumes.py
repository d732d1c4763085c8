"""Removed volume files are closed, because an open file would keep its disk space."""

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

from raftlog.storage.disk import Disk, DiskFile
from raftlog.storage.real_disk import RealDisk
from tests.storage.volumes.volume_kit import CONFIG, Partition


class SlowDisk(RealDisk):
    """A disk that compacts in this process, and does not finish opening a file until ``may_open`` is set."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.may_open = asyncio.Event()
        self.may_open.set()
        self.is_opening = asyncio.Event()

    async def open(self, path: str, *, create: bool = False, allocate: int = 0) -> DiskFile:
        file = await super().open(path, create=create, allocate=allocate)
        self.is_opening.set()
        await self.may_open.wait()
        return file

    async def run_in_subprocess(
        self, work: Callable[[Disk, bytes], Awaitable[bytes]], request: bytes
    ) -> bytes:
        return await work(self, request)


def open_volumes(folder: Path) -> list[str]:
    """Return the volume files under ``folder`` that this process has open, including removed ones."""
    found = []
    for each in os.listdir("/proc/self/fd"):
        # The descriptor of the listing itself is already closed.
        with contextlib.suppress(FileNotFoundError):
            found.append(os.readlink(f"/proc/self/fd/{each}"))
    return [path for path in found if path.startswith(str(folder)) and ".vol" in path]


async def compacted(folder: Path) -> Partition[SlowDisk]:
    """Create a partition whose log is served from volumes."""
    partition = await Partition.create(SlowDisk(folder), replace(CONFIG, reserve_bytes=0))
    await write(partition)
    assert await partition.log.volumes.replace(partition.volumes, 0)
    return partition


async def write(partition: Partition[SlowDisk]) -> None:
    """Write a new value for every key, and compact the partition."""
    for number in range(20):
        await partition.write([(b"%d" % number, b"value")])
    await partition.compact()


def test_a_removed_replica_closes_its_volumes(tmp_path: Path) -> None:
    async def main() -> None:
        partition = await compacted(tmp_path)
        await partition.log.volumes.read(0, 1)
        assert open_volumes(tmp_path)
        await partition.store.remove(partition.log.spec.replica_id, 1)
        assert not open_volumes(tmp_path)
        await partition.store.close()

    asyncio.run(main())


def test_a_volume_that_is_replaced_while_a_read_opens_it_is_closed(tmp_path: Path) -> None:
    async def main() -> None:
        partition = await compacted(tmp_path)
        disk, volumes = partition.disk, partition.log.volumes
        await write(partition)
        disk.is_opening.clear()
        disk.may_open.clear()
        reading = asyncio.create_task(volumes.read(0, 1))
        await disk.is_opening.wait()
        assert await volumes.replace(partition.volumes, 0)
        disk.may_open.set()
        assert await reading
        assert not open_volumes(tmp_path)
        await partition.store.close()

    asyncio.run(main())
