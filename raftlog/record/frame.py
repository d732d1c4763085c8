"""The log frame: the encoding of one Raft entry, which is identical in the journal (WAL), in segments and on
the wire.

Layout (big endian, 38 bytes of header, then the payload)::

    0        4     8          12    13       14     22      30              38
    | length | crc | prev_crc | kind | version | term | index | leader_time_ms | payload …

``length`` is the size of the whole frame, including this field. ``crc`` is the CRC-32C of everything after
it, including ``prev_crc``, which is the CRC of the previous frame. The CRCs therefore form a chain: if two
logs have the same CRC at some index, they are almost certainly identical up to that index. A damaged range
can be repaired from any peer, because the following frame verifies the repaired bytes.

The Raft core, storage, brokers and clients import this module. It does no I/O.
"""

import struct
from collections.abc import Callable, Iterator
from enum import IntEnum
from typing import Final, TypeAlias

from raftlog.errors import CorruptFrame
from raftlog.record.checksum import crc32c

Buffer: TypeAlias = bytes | bytearray | memoryview

_HEADER = struct.Struct(">IIIBBQQQ")
_LENGTH_CRC = struct.Struct(">II")
_AFTER_CRC = struct.Struct(">IBBQQQ")

_CRC_END: Final = _LENGTH_CRC.size
"""The position in a frame at which the bytes that its CRC covers begin."""
FRAME_HEADER_BYTES: Final = _HEADER.size  # 38 bytes
FRAME_VERSION: Final = 1
FRAME_BYTES_MAX: Final = 64 * 1024 * 1024
"""The maximum size of a log frame. Larger frames are rejected everywhere, so that a corrupt length field
cannot make a reader allocate more memory.
"""
FIRST_PREV_CRC: Final = 0
"""The ``prev_crc`` of the first frame of a log (index 1)."""


class FrameKind(IntEnum):
    """The type of a log entry's payload. Clients skip every kind except BATCH."""

    NOOP = 0
    """An empty entry, which a new leader commits first (Raft section 8)."""
    BATCH = 1
    """One Kafka RecordBatch v2 with base offset and leader epoch set."""
    COMMAND = 2
    """One command for the Raft group's state machine (a msgpack array of type, version and fields)."""
    CONF = 3
    """A Raft configuration (encoded ConfState)."""
    SEGMENT_END = 4
    """An empty entry which signals that the next frame starts a new segment."""


NOOP: Final = int(FrameKind.NOOP)
BATCH: Final = int(FrameKind.BATCH)
COMMAND: Final = int(FrameKind.COMMAND)
CONF: Final = int(FrameKind.CONF)
SEGMENT_END: Final = int(FrameKind.SEGMENT_END)
# The frame kinds as plain integers, for code that runs once per batch. Looking up an enum member is too slow
# there.


def encode_frame(
    prev_crc: int, kind: int, term: int, index: int, leader_time_ms: int, payload: Buffer, head: bytes = b""
) -> bytes:
    """Encode a log frame, copying the payload only once. ``head`` is an optional prefix of the payload, held
    in a separate buffer.
    """
    after = _AFTER_CRC.pack(prev_crc, kind, FRAME_VERSION, term, index, leader_time_ms)
    length = FRAME_HEADER_BYTES + len(head) + len(payload)
    if length > FRAME_BYTES_MAX:
        raise ValueError(f"frame of {length} bytes is above the limit of {FRAME_BYTES_MAX}")
    after += head
    crc = crc32c(payload, crc32c(after))
    return b"".join((_LENGTH_CRC.pack(length, crc), after, payload))


def frame_length(buffer: Buffer, position: int = 0) -> int:
    """Return the length in bytes of the frame at ``position``, without validating it."""
    length: int = int.from_bytes(buffer[position : position + 4], "big")
    return length


class FrameHeader:
    """A parsed log frame header. ``crc`` is the stored value, which :func:`parse_frame` verifies."""

    __slots__ = ("crc", "index", "kind", "leader_time_ms", "length", "prev_crc", "term", "version")

    def __init__(self, buffer: Buffer, position: int = 0) -> None:
        (
            self.length,
            self.crc,
            self.prev_crc,
            self.kind,
            self.version,
            self.term,
            self.index,
            self.leader_time_ms,
        ) = _HEADER.unpack_from(buffer, position)

    def encode(self) -> bytes:
        """Encode the header to bytes."""
        return _HEADER.pack(
            self.length,
            self.crc,
            self.prev_crc,
            self.kind,
            self.version,
            self.term,
            self.index,
            self.leader_time_ms,
        )

    def __repr__(self) -> str:
        return (
            f"FrameHeader(index={self.index}, term={self.term}, kind={self.kind}, length={self.length}, "
            f"crc={self.crc:08x}, prev_crc={self.prev_crc:08x})"
        )


def parse_frame(buffer: Buffer, position: int = 0, *, check: bool = True) -> FrameHeader:
    """Parse and validate the header of the frame at ``position``. The CRC is verified only if ``check`` is
    True.

    Raises:
        CorruptFrame: the frame is truncated, or has an impossible length, an unknown version or a wrong CRC.
    """
    left = len(buffer) - position
    if left < FRAME_HEADER_BYTES:
        raise CorruptFrame(
            f"the log frame is truncated: its header needs {FRAME_HEADER_BYTES} bytes, but only {left} "
            "bytes are left"
        )

    header = FrameHeader(buffer, position)
    if not FRAME_HEADER_BYTES <= header.length <= FRAME_BYTES_MAX:
        raise CorruptFrame(
            f"impossible frame length {header.length}: expected {FRAME_HEADER_BYTES} to "
            f"{FRAME_BYTES_MAX} bytes"
        )
    if header.length > left:
        raise CorruptFrame(
            f"the log frame is truncated: its header says {header.length} bytes, but only {left} are left"
        )
    if header.version != FRAME_VERSION:
        raise CorruptFrame(
            f"unsupported log frame version {header.version}; this release reads {FRAME_VERSION}"
        )

    if check:
        body = memoryview(buffer)[position + _CRC_END : position + header.length]
        actual = crc32c(body)
        if actual != header.crc:
            raise CorruptFrame(
                f"checksum mismatch: the log frame at index {header.index} has crc {actual:08x}, but its "
                f"header says {header.crc:08x}"
            )
    return header


def iter_frames(buffer: Buffer, *, check: bool = True) -> Iterator[tuple[FrameHeader, int]]:
    """Yield (header, position) for each frame of a contiguous range.

    Raises:
        CorruptFrame: at the first frame that is truncated or corrupt.
    """
    position = 0
    end = len(buffer)
    while position < end:
        header = parse_frame(buffer, position, check=check)
        yield header, position
        position += header.length


def split_frames[T](
    buffer: memoryview, make: Callable[[int, int, int, int, int, int, Buffer], T], *, copy: bool
) -> list[T]:
    """Split a buffer into verified log frames.

    This is faster than :func:`iter_frames` because it creates no header objects, which matters because it
    runs for every replicated batch.

    Args:
        buffer: the frames.
        make: creates the result for one frame from its index, term, kind, leader_time_ms, prev_crc and crc,
            and the whole frame.
        copy: whether ``make`` gets a copy of the frame, instead of a view of the buffer.

    Raises:
        CorruptFrame: a frame is truncated or corrupt.
    """
    results: list[T] = []
    position = 0
    end = len(buffer)
    while position < end:
        # For speed, this repeats the checks of ``parse_frame`` instead of calling it.
        if end - position >= FRAME_HEADER_BYTES:
            length, crc, prev_crc, kind, version, term, index, time_ms = _HEADER.unpack_from(buffer, position)
            after = position + length
            if FRAME_HEADER_BYTES <= length <= FRAME_BYTES_MAX and after <= end and version == FRAME_VERSION:
                frame = buffer[position:after]
                if crc32c(frame[_CRC_END:]) == crc:
                    data = frame.tobytes() if copy else frame
                    results.append(make(index, term, kind, time_ms, prev_crc, crc, data))
                    position = after
                    continue

        parse_frame(buffer, position)  # The frame is invalid, so this raises CorruptFrame with the reason.
        raise AssertionError(f"split_frames rejected the frame at {position}, but parse_frame accepted it")
    return results
