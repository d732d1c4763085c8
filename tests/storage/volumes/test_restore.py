"""A damaged volume file is rebuilt from the valid parts of all its replicas."""

import random
from functools import partial

from raftlog.model.volume import Volume
from raftlog.record.frame import Buffer
from raftlog.storage.volumes.check import check_volume
from raftlog.storage.volumes.restore import restore_volume
from raftlog.storage.volumes.transfer import read_volume_chunk
from raftlog.storage.volumes.volume_file import is_volume_name, volume_path
from simulator.environment.disk import SimDisk
from tests.storage.storage_kit import run, spec
from tests.storage.volumes.volume_kit import Partition

ANSWER_BYTES = 1000


async def some_volume() -> tuple[Volume, bytes]:
    """Return a volume that has several granules, and the content of its file."""
    partition = await Partition.create(SimDisk(random.Random(1)))
    for number in range(60):
        await partition.write([(b"%d" % number, random.Random(number).randbytes(60))])
    await partition.compact()
    volume = partition.volumes[0]
    return volume, partition.disk.content(volume_path(1, volume))


class Peer:
    """Another replica, which serves its copy of a volume in small chunks."""

    def __init__(self, volume: Volume, content: bytes | None) -> None:
        self.disk = SimDisk()
        if content is not None:
            self.disk.put(volume_path(9, volume), content)
        self.sent = 0
        self.read = partial(self._read, volume)

    async def _read(self, volume: Volume, position: int, size: int) -> Buffer:
        data = await read_volume_chunk(self.disk, 9, volume, position, min(size, ANSWER_BYTES))
        self.sent += len(data)
        return data


def damaged(content: bytes, *positions: int) -> bytes:
    changed = bytearray(content)
    for position in positions:
        changed[position] ^= 4
    return bytes(changed)


def test_replicas_that_are_damaged_at_different_places_restore_one_another() -> None:
    async def main() -> None:
        volume, content = await some_volume()
        path, size = volume_path(1, volume), len(content)
        disk = SimDisk()
        disk.put(path, damaged(content, 5, 100, 900))
        peers = [
            Peer(volume, each) for each in (None, damaged(content, 400, size - 5), damaged(content, 1200))
        ]
        assert await restore_volume(disk, spec(), volume, [peer.read for peer in peers])
        assert disk.content(path) == content
        await check_volume(disk, path)

    run(main())


def test_only_what_is_damaged_is_transferred() -> None:
    async def main() -> None:
        volume, content = await some_volume()
        disk = SimDisk()
        disk.put(volume_path(1, volume), damaged(content, 700))
        peer = Peer(volume, content)
        assert await restore_volume(disk, spec(), volume, [peer.read])
        assert 0 < peer.sent < len(content)

    run(main())


def test_the_file_is_unchanged_if_no_replica_has_a_missing_part() -> None:
    async def main() -> None:
        volume, content = await some_volume()
        for change in (damaged(content, 700), damaged(content, 700, len(content) - 1), b"", None):
            disk = SimDisk()
            if change is not None:
                disk.put(volume_path(1, volume), change)
            before = {path: disk.content(path) for path in disk.paths()}
            peer = Peer(volume, damaged(content, 700))
            assert not await restore_volume(disk, spec(), volume, [peer.read])
            assert {path: disk.content(path) for path in disk.paths()} == before
            assert all(is_volume_name(path) for path in before)

    run(main())
