"""Defines the names and layout of volume files.

::

    | header | frames … | index | trailer |

Each index item covers a *granule*, a run of consecutive frames (encoded log entries), and contains their
checksum. The trailer contains the checksum of the index, and :class:`~raftlog.model.volume.Volume` contains
that of the trailer. Any part can therefore be verified without reading the rest, which also detects data that
the disk wrote to the wrong place.

The frames are the log's BATCH frames. If compaction removed records from a batch, its frame has a new length
and CRC, but the rest of the frame header is unchanged. Offsets and indexes may therefore have gaps, and the
CRCs do not form a chain.
"""

import re
import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, TypeAlias

from raftlog.errors import DamagedData
from raftlog.model.volume import Volume
from raftlog.record.checksum import crc32c
from raftlog.record.frame import Buffer
from raftlog.storage.segments.index import from_big_endian, to_big_endian
from raftlog.storage.segments.segment import replica_folder

_SUFFIX: Final = ".vol"
UNFINISHED: Final = ".new"
"""The suffix added to the path of a volume file while it is being written or received."""
UNFINISHED_SUFFIX: Final = _SUFFIX + UNFINISHED
SYNC_BYTES: Final = 8 << 20
"""A volume file that is being written is synced after every this many bytes. The interval is large, because
each sync of a growing file delays the syncs of the journal (WAL), however little it has to write.
"""

_HEADER = struct.Struct(">8sHxx16sI")
_TRAILER = struct.Struct(">QIQQQQIQQq")
_CRC = struct.Struct(">I")
_MAGIC: Final = b"RLOGVOLM"
_VERSION: Final = 1
HEADER_BYTES: Final = _HEADER.size + _CRC.size
TRAILER_BYTES: Final = _TRAILER.size + _CRC.size


def volume_path(replica_id: int, volume: Volume) -> str:
    """Return the path of a volume file. It contains the content's SHA-256, so equal names imply equal
    content.
    """
    return f"{replica_folder(replica_id)}/{volume.base_offset:016x}-{volume.sha256.hex()}{_SUFFIX}"


def is_volume_name(name: str) -> bool:
    """Return whether this is the name of a volume file, finished or not."""
    return name.endswith((_SUFFIX, UNFINISHED_SUFFIX))


def begins_below(path: str, offset: int) -> bool:
    """Return whether this is the path of a finished volume file whose first offset is below ``offset``."""
    # Names begin with the offset as hexadecimal digits of a fixed width, so they sort like the offsets.
    return path.endswith(_SUFFIX) and path.rpartition("/")[2] < f"{offset:016x}"


def sha256_in_name(path: str) -> bytes:
    """Return the SHA-256 in the path of a volume file, or b"" if the name contains none."""
    digest = path.removesuffix(_SUFFIX).rpartition("-")[2]
    return bytes.fromhex(digest) if re.fullmatch("[0-9a-f]{64}", digest) else b""


def encode_header(topic_id: bytes, partition: int) -> bytes:
    """Encode the header of a volume file."""
    head = _HEADER.pack(_MAGIC, _VERSION, topic_id, partition)
    return head + _CRC.pack(crc32c(head))


class VolumeIndex:
    """A volume file's sparse index: four parallel arrays, with one item per granule (block of consecutive
    entries).

    Args:
        end: The file position at which the entries end, or 0 while the index is being built.
    """

    __slots__ = ("crcs", "end", "max_timestamp_before", "offsets", "positions")

    def __init__(self, end: int = 0) -> None:
        self.end = end
        self.positions = array("Q")
        self.offsets = array("Q")
        """For each block of entries in the index, the record offset at which the previous block ends. For the
        first block, this is the volume's base offset.
        """
        self.max_timestamp_before = array("q")
        """For each indexed block, the greatest timestamp in the volume before that block, or -1 if there is
        none.
        """
        self.crcs = array("Q")
        """The CRC-32C of each indexed block's bytes."""

    def slot_of_offset(self, offset: int) -> int:
        """Return the number of the granule (indexed block) with the first batch that ends after
        ``offset``.
        """
        return bisect_right(self.offsets, offset) - 1

    def slot_of_time(self, timestamp_ms: int) -> int:
        """Return the number of the granule (indexed block) in which timestamps first reach ``timestamp_ms``,
        or of the last one if they never do.
        """
        return max(0, bisect_left(self.max_timestamp_before, timestamp_ms) - 1)

    def slot_after(self, slot: int, position: int) -> int:
        """Return the number of the first index item after ``slot`` whose file position is at least
        ``position``. If there is none, return the number of items.
        """
        return bisect_left(self.positions, position, slot + 1)

    def extent(self, slot: int, bytes_max: int) -> tuple[int, int]:
        """Return the (position, size) of the file range to read, starting at item ``slot`` of the sparse
        index.

        The range consists of whole indexed blocks. It covers at least ``bytes_max`` bytes, or else the rest
        of the entries.
        """
        start = self.positions[slot]
        end = self._block_start(self.slot_after(slot, start + bytes_max))
        return start, end - start

    def _block_start(self, slot: int) -> int:
        """Return the file position of a block. After the last block, that is the position at which entries
        end.
        """
        return self.positions[slot] if slot < len(self.positions) else self.end

    def valid_bytes(self, slot: int, size: int, data: Buffer) -> int:
        """Return how many leading bytes of ``data`` pass their checksums, counting only whole indexed blocks.

        ``data`` is the result of reading ``size`` bytes from the start of block number ``slot``.
        """
        view = memoryview(data)
        start = self.positions[slot]
        at = 0
        while at < size:
            end = self._block_start(slot + 1) - start
            if end > len(data) or crc32c(view[at:end]) != self.crcs[slot]:
                break
            at = end
            slot += 1
        return at

    def encode(self) -> bytes:
        """Encode all arrays in big-endian order, one after another."""
        return b"".join(map(to_big_endian, self._arrays()))

    @classmethod
    def decode(cls, data: Buffer, end: int) -> VolumeIndex:
        """Decode an index that was written by :meth:`encode`."""
        index = cls(end)
        arrays = index._arrays()
        size = len(data) // len(arrays)
        for part, into in enumerate(arrays):
            from_big_endian(into, data[part * size : (part + 1) * size])
        return index

    def _arrays(self) -> tuple[array[int], ...]:
        return self.positions, self.offsets, self.max_timestamp_before, self.crcs


@dataclass(frozen=True, slots=True)
class Trailer:
    """The trailer at the end of a volume file. Undocumented fields have the same meaning as in
    :class:`Volume`.
    """

    index_position: int
    """The file position at which the entries end and the index starts."""
    index_crc: int
    base_offset: int
    end_offset: int
    last_index: int
    last_term: int
    last_crc: int
    record_count: int
    tombstone_count: int
    max_timestamp: int

    def encode(self) -> bytes:
        data = _TRAILER.pack(
            self.index_position,
            self.index_crc,
            self.base_offset,
            self.end_offset,
            self.last_index,
            self.last_term,
            self.last_crc,
            self.record_count,
            self.tombstone_count,
            self.max_timestamp,
        )
        return data + _CRC.pack(crc32c(data))

    def volume(self, length: int, sha256: bytes, crc: int) -> Volume:
        """Return the description of the volume file that ends with this trailer and has the given length and
        checksums.
        """
        return Volume(
            base_offset=self.base_offset,
            end_offset=self.end_offset,
            last_index=self.last_index,
            last_term=self.last_term,
            last_crc=self.last_crc,
            length=length,
            sha256=sha256,
            crc=crc,
            record_count=self.record_count,
            tombstone_count=self.tombstone_count,
            max_timestamp=self.max_timestamp,
        )


def encode_trailer(volume: Volume, index: VolumeIndex) -> bytes:
    """Encode the trailer of a volume file from its description and index."""
    trailer = Trailer(
        index_position=index.end,
        index_crc=crc32c(index.encode()),
        base_offset=volume.base_offset,
        end_offset=volume.end_offset,
        last_index=volume.last_index,
        last_term=volume.last_term,
        last_crc=volume.last_crc,
        record_count=volume.record_count,
        tombstone_count=volume.tombstone_count,
        max_timestamp=volume.max_timestamp,
    )
    return trailer.encode()


def decode_trailer(data: Buffer, path: str, position: int) -> tuple[Trailer, int]:
    """Decode the trailer of a volume file, and return it together with its CRC. ``data`` was read at
    ``position``.

    Raises:
        DamagedData: The trailer is corrupt.
    """
    if len(data) == TRAILER_BYTES:
        crc = _CRC.unpack_from(data, _TRAILER.size)[0]
        if crc32c(data[: _TRAILER.size]) == crc:
            return Trailer(*_TRAILER.unpack_from(data)), crc
    raise DamagedData(f"{path}: the volume file's trailer is corrupt", path=path, position=position)


ReadPart: TypeAlias = Callable[[int, int], Awaitable[Buffer]]
"""A function that takes (position, size) and returns up to that many bytes of a volume file."""


async def read_index(read: ReadPart, path: str, length: int, crc: int | None = None) -> VolumeIndex:
    """Read the index at the end of a volume file.

    Args:
        path: The file's path, for error messages.
        length: The file's length.
        crc: The expected CRC of the trailer, or None if it is unknown.

    Raises:
        DamagedData: The index or the trailer is corrupt.
    """
    at = max(0, length - TRAILER_BYTES)
    trailer, trailer_crc = decode_trailer(await read(at, TRAILER_BYTES), path, at)
    arrays = await read(trailer.index_position, at - trailer.index_position)

    if crc not in (None, trailer_crc) or crc32c(arrays) != trailer.index_crc:
        what = f"{path}: the index is corrupt"
        raise DamagedData(what, path=path, position=trailer.index_position)
    return VolumeIndex.decode(arrays, trailer.index_position)
