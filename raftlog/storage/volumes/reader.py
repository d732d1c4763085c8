"""Reads encoded log entries from volume files, using their sparse indexes.

All data is verified before it is returned (see ``volume_file``). A read stops before any damage, and fails if
the damage is at its start.
"""

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, TypeAlias

from raftlog.errors import ArchiveUnavailable, DamagedData
from raftlog.model.volume import Volume
from raftlog.record.frame import Buffer, frame_length
from raftlog.storage.config import StorageConfig
from raftlog.storage.disk import Disk, ReadableFile
from raftlog.storage.segments.segment import batch_base_offset, batch_fields
from raftlog.storage.volumes.bundles import decode_bundle
from raftlog.storage.volumes.transfer import read_volume_chunk
from raftlog.storage.volumes.volume_file import VolumeIndex, read_index, volume_path

_CACHED_BUNDLES_MAX: Final = 128
"""How many decoded bundle files (lists of archived volumes) to cache. Each takes about 100 KB of memory."""


@dataclass(frozen=True, slots=True)
class OpenVolume:
    """An open volume file together with its index."""

    file: ReadableFile
    index: VolumeIndex
    is_archived: bool


def damaged_frames(path: str, position: int) -> DamagedData:
    """Return the error for a block of a volume file whose checksum is wrong."""
    what = f"{path}: the frames at byte {position} are corrupt"
    return DamagedData(what, path=path, position=position)


OpenArchived: TypeAlias = Callable[[int, Volume], ReadableFile]
"""Takes a replica id and a volume, and returns a file object for the archived copy. It sends no request to
the archive yet.
"""


async def open_volume(
    disk: Disk, replica_id: int, volume: Volume, open_archived: OpenArchived | None = None
) -> OpenVolume:
    """Open a volume file and load its index.

    Raises:
        DamagedData: The file is missing, or its index or trailer is damaged.
        ArchiveUnavailable: The volume is in the archive, which cannot be reached.
    """
    path = volume_path(replica_id, volume)
    if volume.is_archived:
        if open_archived is None:
            raise ArchiveUnavailable(f"{path} is in the archive, but this broker has no archive configured")
        file: ReadableFile = open_archived(replica_id, volume)
    else:
        try:
            file = await disk.open(path)
        except FileNotFoundError as error:
            raise DamagedData(f"{path}: the file is missing", path=path, position=0) from error

    try:
        index = await read_index(file.read, path, volume.length, volume.crc)
        return OpenVolume(file, index, volume.is_archived)
    except BaseException:
        file.close()
        raise


class VolumeReader:
    """Reads the volume files of all replicas of a broker, and limits how many are open.

    Args:
        on_damage: Called with the replica id and the volume whenever damage is found.
    """

    def __init__(self, disk: Disk, config: StorageConfig, on_damage: Callable[[int, Volume], None]) -> None:
        self._disk = disk
        self._on_damage = on_damage
        self._open_max = config.index_cache_entries
        self.open_archived: OpenArchived | None = None
        """Opens volume files in the archive. The value is None if the broker has no archive."""
        self.on_archived_damage: Callable[[int, Volume], None] = lambda replica_id, volume: None
        """Called with the replica id and the volume when damage is found in a volume file in the archive."""
        self._open_volumes: OrderedDict[str, OpenVolume] = OrderedDict()
        self._bundles: OrderedDict[bytes, tuple[Volume, ...]] = OrderedDict()
        """A cache of recently read bundles, which are index files that each describe many volumes. It maps a
        bundle's SHA-256 to its volumes.
        """

    def try_read_bundle(self, bundle: Volume) -> tuple[Volume, ...] | None:
        """Return the volumes in a bundle (a file that lists many volumes), or None if they are not in
        memory.
        """
        volumes = self._bundles.get(bundle.sha256)
        if volumes is not None:
            self._bundles.move_to_end(bundle.sha256)
        return volumes

    async def read_bundle(self, replica_id: int, bundle: Volume) -> tuple[Volume, ...]:
        """Return the volumes in a bundle (a file that lists many volumes).

        Raises:
            DamagedData: The bundle's file is missing or damaged.
        """
        volumes = self.try_read_bundle(bundle)
        if volumes is not None:
            return volumes

        data = await read_volume_chunk(self._disk, replica_id, bundle, position=0, size=bundle.length)
        path = volume_path(replica_id, bundle)
        try:
            if not data:
                raise DamagedData(
                    f"{path} is absent: this replica has yet to fetch it", path=path, position=0
                )
            volumes = decode_bundle(bundle, data, path)
        except DamagedData:
            self._on_damage(replica_id, bundle)
            raise

        self._bundles[bundle.sha256] = volumes
        if len(self._bundles) > _CACHED_BUNDLES_MAX:
            self._bundles.popitem(last=False)
        return volumes

    def try_read(
        self, replica_id: int, volume: Volume, offset: int, bytes_max: int
    ) -> list[memoryview] | None:
        """Return the volume's encoded entries, starting with the first batch that ends after ``offset``, or
        None if reading would block.

        All entries are batches, and their offsets and indexes may have gaps. The last batch of a volume ends
        at ``volume.end_offset``, so any offset below that yields at least one entry.

        Args:
            bytes_max: A soft limit on the size of the result.

        Raises:
            DamagedData: The file is damaged at that offset.
        """
        opened = self._open_volumes.get(volume_path(replica_id, volume))
        if opened is None:
            return None
        self._open_volumes.move_to_end(volume_path(replica_id, volume))

        slot = opened.index.slot_of_offset(offset)
        start, size = opened.index.extent(slot, bytes_max)
        data = opened.file.try_read(start, size)
        if data is None:
            return None
        valid_bytes = self._check(replica_id, volume, opened, slot=slot, size=size, data=data)
        return _frames_from(data, valid_bytes, offset)

    async def read(self, replica_id: int, volume: Volume, offset: int, bytes_max: int) -> list[memoryview]:
        """Read like :meth:`try_read`, but wait for the disk or the archive if necessary."""
        opened = await self._open(replica_id, volume)
        slot = opened.index.slot_of_offset(offset)
        start, size = opened.index.extent(slot, bytes_max)
        data = await opened.file.read(start, size)
        valid_bytes = self._check(replica_id, volume, opened, slot=slot, size=size, data=data)
        return _frames_from(data, valid_bytes, offset)

    async def find_time(self, replica_id: int, volume: Volume, timestamp_ms: int) -> int | None:
        """Return the base offset of the first batch with a timestamp of at least ``timestamp_ms``, or None if
        there is none.

        Raises:
            DamagedData: The file is damaged at that position.
        """
        if not volume.record_count or volume.max_timestamp < timestamp_ms:
            return None

        opened = await self._open(replica_id, volume)
        slot = opened.index.slot_of_time(timestamp_ms)
        start, size = opened.index.extent(slot, 1)
        data = await opened.file.read(start, size)
        valid_bytes = self._check(replica_id, volume, opened, slot=slot, size=size, data=data)

        at = 0
        while at < valid_bytes:
            _, max_timestamp = batch_fields(data, at)
            if max_timestamp >= timestamp_ms:
                return batch_base_offset(data, at)
            at += frame_length(data, at)
        return None

    def _check(
        self, replica_id: int, volume: Volume, opened: OpenVolume, slot: int, size: int, data: Buffer
    ) -> int:
        """Return the length of the valid prefix of ``data``, and report any damage. Raise DamagedData if the
        first indexed block is invalid.
        """
        valid = opened.index.valid_bytes(slot, size, data)
        if valid < size:
            self._report(replica_id, volume)
        if not valid:
            error = damaged_frames(opened.file.path, opened.index.positions[slot])
            error.details["offsets"] = _find_corrupt_offsets(volume, opened.index, slot, data)
            raise error
        return valid

    async def _open(self, replica_id: int, volume: Volume) -> OpenVolume:
        """Return an open volume file with its index, from the cache if possible. The least recently used
        files are closed when there are too many.
        """
        path = volume_path(replica_id, volume)
        opened = self._open_volumes.get(path)
        if opened is None:
            try:
                opened = await open_volume(self._disk, replica_id, volume, self.open_archived)
            except DamagedData:
                self._report(replica_id, volume)
                raise

            other = self._open_volumes.get(path)
            if other is not None:  # A concurrent read opened the volume first.
                opened.file.close()
                opened = other

            self._open_volumes[path] = opened
            while len(self._open_volumes) > self._open_max:
                _, least_recent = self._open_volumes.popitem(last=False)
                least_recent.file.close()
        self._open_volumes.move_to_end(path)
        return opened

    def _report(self, replica_id: int, volume: Volume) -> None:
        report = self.on_archived_damage if volume.is_archived else self._on_damage
        report(replica_id, volume)

    def close_volume(self, replica_id: int, volume: Volume) -> None:
        """Close the file of a volume that is about to be removed or replaced."""
        opened = self._open_volumes.pop(volume_path(replica_id, volume), None)
        if opened is not None:
            opened.file.close()

    def close_archived(self) -> None:
        """Close all open volume files that are in the archive."""
        for path in [path for path, opened in self._open_volumes.items() if opened.is_archived]:
            self._open_volumes.pop(path).file.close()

    def close(self) -> None:
        """Close all files."""
        while self._open_volumes:
            _, opened = self._open_volumes.popitem()
            opened.file.close()


def _find_corrupt_offsets(volume: Volume, index: VolumeIndex, slot: int, data: Buffer) -> list[int]:
    """Return the start and end offset of the corrupt blocks with which ``data`` begins, at item ``slot``."""
    following = slot + 1
    while following < len(index.positions):
        position, size = index.extent(following, 1)
        at = position - index.positions[slot]
        if at + size > len(data) or index.valid_bytes(following, size, memoryview(data)[at : at + size]):
            return [index.offsets[slot], index.offsets[following]]
        following += 1
    return [index.offsets[slot], volume.end_offset]


def _frames_from(data: Buffer, end: int, offset: int) -> list[memoryview]:
    """Return the encoded entries in ``data[:end]``, starting with the first batch that ends after
    ``offset``.
    """
    at = 0
    while at < end:
        next_offset, _ = batch_fields(data, at)
        if next_offset > offset:
            return [memoryview(data)[at:end]]
        at += frame_length(data, at)
    return []
