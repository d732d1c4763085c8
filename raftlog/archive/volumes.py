"""Names the volumes (immutable files of older records) in an archive, and reads them without a broker.

::

    volumes/<topic id>/<partition>/<base offset>-<sha256>.vol

Each object is identical to the volume's file on a broker's disk (:mod:`raftlog.storage.volumes.volume_file`).
One request fetches the index. Each further request fetches any number of consecutive *granules*, the blocks
of frames to which the index points.
"""

import asyncio
import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from hashlib import sha256
from typing import Final, NamedTuple, TypeAlias

from raftlog.archive.bucket import Bucket, missing_object_error
from raftlog.errors import CorruptBatch
from raftlog.model.volume import Volume
from raftlog.record.batch import iter_batches
from raftlog.record.control import is_aborted
from raftlog.record.find_time import find_time
from raftlog.record.frame import Buffer
from raftlog.storage.volumes.bundles import decode_bundle, position_of
from raftlog.storage.volumes.reader import damaged_frames
from raftlog.storage.volumes.volume_file import TRAILER_BYTES, VolumeIndex, read_index

VOLUMES: Final = "volumes"
_NAME: Final = re.compile(r"([0-9a-f]{16})-([0-9a-f]{64})\.vol")
_VERIFY_CHUNK_BYTES: Final = 4 << 20
_CONCURRENT_READS: Final = 32
_SMALL_BYTES: Final = 1 << 20
"""A volume file up to this size is read with a single request."""
_BYTES_PER_INDEX_BYTE: Final = 1024
"""Used to estimate the size of a volume file's index. Each index item takes 32 bytes and normally covers at
least 32 KiB of data. If the index is larger, reading it takes one more request.
"""
_SEARCH_BYTES: Final = 1 << 20
_PREFETCH_BYTES_MAX: Final = 8 << 20
"""The maximum amount of record data to prefetch together with the index. It keeps the reader busy until the
next request completes.
"""
_MARGIN_BYTES: Final = 1 << 20
"""The margin to read around the estimated position of the wanted records. Batches are rarely larger than
this.
"""


def volumes_folder(topic_id: bytes, partition: int) -> str:
    """Return the archive folder that holds a partition's volume files."""
    return f"{VOLUMES}/{topic_id.hex()}/{partition:08x}"


def volume_name(topic_id: bytes, partition: int, volume: Volume) -> str:
    """Return the object name of a volume file. The name contains the content's SHA-256, so writing the object
    twice is harmless.
    """
    folder = volumes_folder(topic_id, partition)
    return f"{folder}/{volume.base_offset:016x}-{volume.sha256.hex()}.vol"


def parse_volume_name(name: str) -> tuple[int, bytes] | None:
    """Return (base offset, SHA-256) from the object name of a volume file, or None if the name is not a
    volume's.
    """
    match = _NAME.fullmatch(name.rpartition("/")[2])
    if match is None:
        return None
    base_offset, digest = match.groups()
    return int(base_offset, 16), bytes.fromhex(digest)


def base_offset_in_name(name: str) -> int | None:
    """Extract the base offset from the name of an archived volume file, or of a marker object that belongs to
    such a file. Return None for any other name.
    """
    match = _NAME.match(name, name.rfind("/") + 1)
    return None if match is None else int(match[1], 16)


async def read_bundle(bucket: Bucket, topic_id: bytes, partition: int, bundle: Volume) -> tuple[Volume, ...]:
    """Read a bundle (a file that lists many volumes) from the archive, and return its volumes.

    Raises:
        DamagedData: The bundle is missing or damaged.
        ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
    """
    name = volume_name(topic_id, partition, bundle)
    try:
        return decode_bundle(bundle, await bucket.read(name), f"{bucket.url}/{name}")
    except FileNotFoundError as error:
        raise missing_object_error(error, name) from error


async def unbundle_all(
    bucket: Bucket, topic_id: bytes, partition: int, entries: Sequence[Volume], log_start: int
) -> tuple[Volume, ...]:
    """Return a partition's individual volume files, by replacing each bundle in ``entries`` with its files.

    A bundle is one entry that stands for many volume files. Files that retention has deleted are omitted.

    Raises the same errors as :func:`read_bundle`.
    """

    async def unbundle(entry: Volume) -> Sequence[Volume]:
        return await read_bundle(bucket, topic_id, partition, entry) if entry.is_bundle else (entry,)

    if not any(entry.is_bundle for entry in entries):
        return tuple(entries)
    volumes: list[Volume] = []
    for start in range(0, len(entries), _CONCURRENT_READS):
        for unbundled in await asyncio.gather(*map(unbundle, entries[start : start + _CONCURRENT_READS])):
            volumes += unbundled
    return tuple(volumes[position_of(volumes, log_start) :])


async def is_volume_intact(bucket: Bucket, topic_id: bytes, partition: int, volume: Volume) -> bool:
    """Read a whole volume file from the archive, and return whether it exists and is intact.

    Raises:
        ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
    """
    name = volume_name(topic_id, partition, volume)
    digest = sha256()
    try:
        for start in range(0, volume.length, _VERIFY_CHUNK_BYTES):
            digest.update(await bucket.read(name, start, _VERIFY_CHUNK_BYTES))
    except FileNotFoundError:
        return False
    return digest.digest() == volume.sha256


Aborted: TypeAlias = tuple[int, int, int]
"""(producer id, first offset, offset of the marker) of an aborted transaction."""


class GranuleRange(NamedTuple):
    """A range of consecutive granules (indexed blocks) of a volume file, which is read with one request."""

    slot: int
    """The position of the first granule (indexed block) in the volume's index."""
    position: int
    size: int
    end_offset: int
    """The record offset after the last record in this range."""


class _PrefetchedObject:
    """An archive object of which some byte ranges have been prefetched.

    Args:
        known: (position, bytes) of each prefetched range.
    """

    def __init__(self, bucket: Bucket, name: str, known: Sequence[tuple[int, Buffer]]) -> None:
        self.path = f"{bucket.url}/{name}"
        self._bucket = bucket
        self._name = name
        self._known_ranges = known

    def prefetched_end(self, position: int) -> int:
        """Return the end of the prefetched range that contains ``position``, or ``position`` itself if none
        does.
        """
        for start, data in self._known_ranges:
            if start <= position < start + len(data):
                return start + len(data)
        return position

    async def read(self, position: int, size: int) -> Buffer:
        """Read a byte range, from prefetched data if possible."""
        for start, data in self._known_ranges:
            if start <= position and position + size <= start + len(data):
                return memoryview(data)[position - start : position - start + size]
        return await self._bucket.read(self._name, position, size)


class ArchivedVolume:
    """A volume file in the archive whose index has been loaded.

    Args:
        volume: The volume's description, from the partition's state.
    """

    def __init__(self, content: _PrefetchedObject, volume: Volume, index: VolumeIndex) -> None:
        self._object = content
        self._volume = volume
        self._index = index

    @classmethod
    async def open(
        cls,
        bucket: Bucket,
        topic_id: bytes,
        partition: int,
        volume: Volume,
        wanted: tuple[int, int] | None = None,
    ) -> ArchivedVolume:
        """Open a volume file in the archive by reading its index.

        Args:
            wanted: The range of record offsets [start, end) that the caller will read first. The bytes that
                probably contain them are fetched together with the index.

        Raises:
            FileNotFoundError: The archive does not have the volume, or no longer has it.
            DamagedData: The volume is damaged.
            ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
        """
        name = volume_name(topic_id, partition, volume)
        length = volume.length
        # The index is at the end of the file. Read as much of the end as the index probably takes.
        size = length if length <= _SMALL_BYTES else length // _BYTES_PER_INDEX_BYTE + 2 * TRAILER_BYTES
        places = [(length - size, size)]
        if wanted is not None and size < length:
            places.append(_estimate_byte_range(volume, *wanted))

        read = await asyncio.gather(*(bucket.read(name, *place) for place in places))
        content = _PrefetchedObject(
            bucket, name, [(at, data) for (at, _), data in zip(places, read, strict=True)]
        )
        return cls(content, volume, await read_index(content.read, content.path, length, volume.crc))

    def parts(self, start: int, end: int, bytes_max: int) -> Iterator[GranuleRange]:
        """Yield the byte ranges that hold the records at offsets [start, end), each of about ``bytes_max``
        bytes.
        """
        index = self._index
        slot = index.slot_of_offset(max(start, self._volume.base_offset))
        stop = max(bisect_left(index.offsets, end), slot + 1)
        while slot < stop:
            position = index.positions[slot]
            after = min(index.slot_after(slot, position + bytes_max), stop)
            known = bisect_right(index.positions, self._object.prefetched_end(position)) - 1
            # End the range with the prefetched data, so that it needs no request.
            if slot < known < after:
                after = known

            is_last = after == len(index.positions)
            size = (index.end if is_last else index.positions[after]) - position
            end_offset = self._volume.end_offset if is_last else index.offsets[after]
            yield GranuleRange(slot, position, size, end_offset)
            slot = after

    async def read(self, part: GranuleRange) -> Buffer:
        """Read and verify the log frames in a range of the volume. Raises the same errors as :meth:`open`."""
        data = await self._object.read(part.position, part.size)
        if self._index.valid_bytes(part.slot, part.size, data) < part.size:
            raise damaged_frames(self._object.path, part.position)
        return data

    async def find_time(self, timestamp_ms: int, start: int) -> int | None:
        """Return the offset of the first record at or after ``start`` whose timestamp is at least
        ``timestamp_ms``, or None if there is none. Raises the same errors as :meth:`open`.
        """
        first = max(start, self._index.offsets[self._index.slot_of_time(timestamp_ms)])
        for part in self.parts(first, self._volume.end_offset, _SEARCH_BYTES):
            offset = find_time_in(await self.read(part), timestamp_ms, start)
            if offset is not None:
                return offset
        return None


def find_time_in(
    frames: Buffer, timestamp_ms: int, start: int, aborted: Sequence[Aborted] = ()
) -> int | None:
    """Search log frames for the first record at or after offset ``start`` whose timestamp is at least
    ``timestamp_ms``. Return its offset, or None if there is none. Batches of aborted transactions are
    skipped.
    """
    for _, header, batch in iter_batches(frames, check=False):
        if header.max_timestamp < timestamp_ms or header.next_offset <= start or header.is_control:
            continue
        if is_aborted(header, aborted):
            continue
        try:
            found = find_time(batch, timestamp_ms, start)
        # An old release wrote this batch, and it cannot be decoded. Return its offset anyway: reading from
        # there raises an error that explains how to continue.
        except CorruptBatch:
            return max(header.base_offset, start)
        if found is not None:
            offset, _ = found
            return offset
    return None


def _estimate_byte_range(volume: Volume, start: int, end: int) -> tuple[int, int]:
    """Estimate (position, size) of the bytes that hold the records at offsets [start, end), assuming that all
    records have about the same size. The size is capped at ``_PREFETCH_BYTES_MAX``.
    """
    record_bytes = volume.length / max(volume.end_offset - volume.base_offset, 1)
    skipped = int(max(start - volume.base_offset, 0) * record_bytes)
    position = max(skipped - _MARGIN_BYTES, 0)
    wanted = int((end - max(start, volume.base_offset)) * record_bytes) + skipped - position + _MARGIN_BYTES
    return position, min(wanted, _PREFETCH_BYTES_MAX, volume.length - position)
