"""Scans the entries in a segment file to rebuild the segment's in-memory state."""

import re
from typing import Final

from raftlog.errors import CorruptFrame
from raftlog.record.frame import (
    FRAME_BYTES_MAX,
    FRAME_HEADER_BYTES,
    FRAME_VERSION,
    FrameKind,
    frame_length,
    parse_frame,
)
from raftlog.storage.disk import DiskFile
from raftlog.storage.segments.damage import BrokenLog
from raftlog.storage.segments.segment import Segment
from raftlog.storage.unreadable import describe_bad_frame, join_reads

_SCAN_BYTES = 4 << 20
ANY_FRAME: Final = re.compile(
    rb"(?s)(?=[\x00-\x07].{11}[\x00-%c]%c\x00{4}.{4}\x00\x00)" % (max(FrameKind), FRAME_VERSION)
)
"""Matches bytes that look like the header of a log entry. It is used to find the next entry after a damaged
range. The pattern checks these fields:
length < 2^27 | crc | prev_crc | kind | version | term < 2^32 | index < 2^48.
"""


async def scan_frames(
    file: DiskFile, segment: Segment, upto_index: int, *, read_bytes: int = _SCAN_BYTES
) -> None:
    """Read the entries that ``segment`` does not cover yet, and add them to it. Stop at ``upto_index``, or at
    the end of the segment or the file.

    Args:
        read_bytes: The number of bytes to read at a time.

    Raises:
        BrokenLog: An entry is invalid.
    """
    position = segment.end_position
    pending = b""
    while segment.last_index < upto_index and position < segment.full_at_position:
        wanted = read_bytes
        if len(pending) >= FRAME_HEADER_BYTES:
            wanted = max(wanted, min(frame_length(pending), FRAME_BYTES_MAX))
        more = await file.read(position + len(pending), wanted - len(pending))
        data = join_reads(pending, more)
        at = _add_complete_frames(segment, data, position, upto_index, is_last_read=len(data) < wanted)
        if at == 0 and not more:
            break
        position += at
        pending = data[at:]


def _add_complete_frames(
    segment: Segment, data: bytes, position: int, upto_index: int, *, is_last_read: bool
) -> int:
    """Add the entries that are completely contained in ``data`` to the segment, and return their total
    size.
    """
    frame_start = 0
    while segment.last_index < upto_index and position + frame_start < segment.full_at_position:
        unread = len(data) - frame_start
        lacks_header = unread < FRAME_HEADER_BYTES
        is_incomplete = lacks_header or unread < min(frame_length(data, frame_start), FRAME_BYTES_MAX)
        # An incomplete entry is left for the next read. If ``is_last_read`` says that there is none, it is
        # reported as damage below.
        if is_incomplete and not is_last_read:
            break

        try:
            header = parse_frame(data, frame_start)
        except CorruptFrame as error:
            raise BrokenLog.at(segment, describe_bad_frame(data, frame_start, str(error))) from error
        if (header.index, header.prev_crc) != (segment.last_index + 1, segment.last_crc):
            raise BrokenLog.at(
                segment,
                "the frame does not follow the one before: its index or previous checksum does not match",
            )

        segment.advance(header, header.length, data, frame_start)
        frame_start += header.length
    return frame_start
