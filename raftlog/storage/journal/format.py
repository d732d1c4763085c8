"""Encodes and decodes the journal (WAL): its file headers and its records.

A record has this layout (big endian)::

    0        4     8          16     17           25
    | length | crc | position | kind | replica id | body …

``length`` is the size of the whole record. ``crc`` is the CRC-32C of everything from ``position`` on.
``position`` is where the record starts in the concatenation of all journal files, not counting file headers.
A record is valid only at its own position, so stale records in a reused file are never mistaken for current
ones.
"""

import struct
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from typing import Final, NamedTuple

from raftlog.raft.types import Entry, HardState
from raftlog.record.checksum import crc32c
from raftlog.record.frame import FRAME_HEADER_BYTES, Buffer, FrameHeader
from raftlog.storage.segments.segment import Checkpoint, FrameLocation

JOURNAL_FOLDER: Final = "journal"
JOURNAL_VERSION: Final = 1
_MAGIC: Final = b"RLOGJRNL"

_FILE_HEADER = struct.Struct(">8sHxx16sQQ")
_U32 = struct.Struct(">I")
FILE_HEADER_BYTES: Final = _FILE_HEADER.size + _U32.size

_LENGTH_CRC = struct.Struct(">II")
_AFTER_CRC = struct.Struct(">QBQ")
_RECORD = struct.Struct(">IIQBQ")
RECORD_HEADER_BYTES: Final = _RECORD.size
_CRC_END: Final = _LENGTH_CRC.size
"""The position in a record at which the bytes that its CRC covers begin."""

_SYNC_MARK = struct.Struct(">Q")
_WHOLE_SYNC_MARK = struct.Struct(">QBQQ")
_HARD_STATE = struct.Struct(">QQQ")
_WHOLE_HARD_STATE = struct.Struct(">QBQQQQ")
"""The structs named ``_WHOLE_...`` pack a record's body together with the header fields that follow its CRC.
This saves one pack call for SYNC_MARK and HARD_STATE records, which occur in every write.
"""
_LOCATION = struct.Struct(">QQQ")
_CHECKPOINT = struct.Struct(">QQQQQIQQQ")
SYNC_MARK_BYTES: Final = RECORD_HEADER_BYTES + _SYNC_MARK.size
CHECKPOINT_BYTES: Final = RECORD_HEADER_BYTES + _CHECKPOINT.size
HARD_STATE_BYTES: Final = RECORD_HEADER_BYTES + _HARD_STATE.size
ENTRY_REF_BYTES: Final = RECORD_HEADER_BYTES + FRAME_HEADER_BYTES + _LOCATION.size
_RECORD_BYTES_MAX: Final = (1 << 26) + 256
"""The maximum length of a record: the largest log entry plus the record's header."""


class RecordKind(IntEnum):
    """The type of a journal (WAL) record, which determines the layout of its body."""

    SYNC_MARK = 1
    """The body is the synced position (u64): every journal byte below it was durable before this record was
    written. Every write starts with a SYNC_MARK. A synced write also ends with one, whose replica id is
    WRITE_END.
    """
    HARD_STATE = 2
    """The body is the replica's term, vote and commit index (u64 each)."""
    ENTRY = 3
    """The body is an encoded log entry. On replay, it replaces any different entry at the same index, and all
    entries after that one.
    """
    ENTRY_REF = 4
    """Refers to a large entry that was written directly to a segment. The body is the entry's frame header,
    followed by the segment's base index and base offset and the position in that segment (u64 each).
    """
    CHECKPOINT = 5
    """Records that a replica's entries are durable in its segments up to some index, so the journal no longer
    needs them.

    The body holds, in this order:

    - The replica's term, vote and commit index.
    - The index (u64), term (u64) and CRC (u32) of the last entry that is durable in the segments.
    - The record offset after that entry (u64), and its leader_time_ms (u64).
    - The base index of the first segment (u64).
    """
    RESET = 6
    """Like CHECKPOINT, but the log has been replaced by a snapshot from the leader and is now empty. The
    replica's earlier journal records no longer apply.
    """
    ENTRY_REF_AGAIN = 7
    """Like ENTRY_REF, this record points to a large entry that is stored in a segment. It also states that
    the entry had already been synced. If recovery finds that entry invalid, the cause is therefore corruption
    and not a torn write.
    """


ENTRY: Final = int(RecordKind.ENTRY)
WRITE_END: Final = 1
_SYNC_MARK_KIND: Final = int(RecordKind.SYNC_MARK)
_HARD_STATE_KIND: Final = int(RecordKind.HARD_STATE)
# The record kinds as plain integers, because looking up an enum member is too slow for the hot path.


@dataclass(frozen=True, slots=True)
class FileHeader:
    """The header of a journal (WAL) file."""

    disk_id: bytes
    sequence: int
    base: int
    """The journal position of the file's first record. Everything below this position is durable."""


def journal_path(sequence: int) -> str:
    """Return the path of the journal file with this sequence number."""
    return f"{JOURNAL_FOLDER}/{sequence:016x}.log"


def parse_journal_name(name: str) -> int | None:
    """Return the sequence number in a journal file's name, or None if the name is not a journal file's."""
    stem, dot, suffix = name.partition(".")
    if suffix != "log" or not dot or len(stem) != 16:
        return None
    try:
        return int(stem, 16)
    except ValueError:
        return None


def encode_file_header(header: FileHeader) -> bytes:
    """Encode the header of a journal file."""
    head = _FILE_HEADER.pack(_MAGIC, JOURNAL_VERSION, header.disk_id, header.sequence, header.base)
    return head + _U32.pack(crc32c(head))


def decode_file_header(data: Buffer) -> FileHeader | None:
    """Decode the header of a journal file, or return None if it is invalid."""
    if len(data) < FILE_HEADER_BYTES:
        return None
    magic, version, disk_id, sequence, base = _FILE_HEADER.unpack_from(data)
    (crc,) = _U32.unpack_from(data, _FILE_HEADER.size)
    if magic != _MAGIC or version != JOURNAL_VERSION or crc32c(data[: _FILE_HEADER.size]) != crc:
        return None
    return FileHeader(disk_id, sequence, base)


def record_head(position: int, kind: int, replica_id: int, body: Buffer) -> bytes:
    """Return the header of a record. The caller must write ``body`` directly after it."""
    after_crc = _AFTER_CRC.pack(position, kind, replica_id)
    return _LENGTH_CRC.pack(RECORD_HEADER_BYTES + len(body), crc32c(body, crc32c(after_crc))) + after_crc


def _record(position: int, kind: int, replica_id: int, body: bytes) -> bytes:
    return record_head(position, kind, replica_id, body) + body


def encode_sync_mark(position: int, synced: int, replica_id: int = 0) -> bytes:
    after_crc = _WHOLE_SYNC_MARK.pack(position, _SYNC_MARK_KIND, replica_id, synced)
    return _LENGTH_CRC.pack(SYNC_MARK_BYTES, crc32c(after_crc)) + after_crc


def encode_hard_state(position: int, replica_id: int, state: HardState) -> bytes:
    after_crc = _WHOLE_HARD_STATE.pack(
        position, _HARD_STATE_KIND, replica_id, state.term, state.vote, state.commit
    )
    return _LENGTH_CRC.pack(HARD_STATE_BYTES, crc32c(after_crc)) + after_crc


def encode_entry_ref(
    position: int, replica_id: int, entry: Entry, place: FrameLocation, *, synced: bool = False
) -> bytes:
    """Encode an ENTRY_REF record, or an ENTRY_REF_AGAIN record if ``synced`` is set."""
    body = bytes(entry.frame[:FRAME_HEADER_BYTES]) + _LOCATION.pack(*place)
    kind = RecordKind.ENTRY_REF_AGAIN if synced else RecordKind.ENTRY_REF
    return _record(position, kind, replica_id, body)


def encode_checkpoint(
    position: int, replica_id: int, checkpoint: Checkpoint, kind: RecordKind = RecordKind.CHECKPOINT
) -> bytes:
    """Encode a CHECKPOINT or RESET record."""
    state = checkpoint.hard_state
    body = _CHECKPOINT.pack(
        state.term,
        state.vote,
        state.commit,
        checkpoint.index,
        checkpoint.term,
        checkpoint.crc,
        checkpoint.offset,
        checkpoint.leader_time_ms,
        checkpoint.first_index,
    )
    return _record(position, kind, replica_id, body)


def decode_sync_mark(body: Buffer) -> int:
    synced: int = _SYNC_MARK.unpack(body)[0]
    return synced


def decode_hard_state(body: Buffer) -> HardState:
    return HardState(*_HARD_STATE.unpack(body))


def decode_entry_ref(body: Buffer) -> tuple[FrameHeader, FrameLocation]:
    return FrameHeader(body), FrameLocation(*_LOCATION.unpack_from(body, FRAME_HEADER_BYTES))


def decode_checkpoint(body: Buffer) -> Checkpoint:
    term, vote, commit, *flushed = _CHECKPOINT.unpack(body)
    return Checkpoint(HardState(term, vote, commit), *flushed)


class Record(NamedTuple):
    """A valid record read from a journal (WAL) file."""

    position: int
    kind: int
    replica_id: int
    body: memoryview


def scan_records(
    data: memoryview, base: int, *, end: int | None = None, check: bool = True
) -> Iterator[Record]:
    """Yield the records of one journal file, stopping at the first invalid one.

    Args:
        data: The whole content of the file.
        base: The journal position of the file's first record.
        end: The journal position at which to stop.
        check: If True, verify the CRCs.
    """
    at = FILE_HEADER_BYTES
    position_minus_at = base - FILE_HEADER_BYTES
    stop = len(data) if end is None else end - position_minus_at
    while at + RECORD_HEADER_BYTES <= stop:
        length, crc, position, kind, replica_id = _RECORD.unpack_from(data, at)
        if position != at + position_minus_at or not RECORD_HEADER_BYTES <= length <= _RECORD_BYTES_MAX:
            return
        next_at = at + length
        if next_at > stop or (check and crc32c(data[at + _CRC_END : next_at]) != crc):
            return
        yield Record(position, kind, replica_id, data[at + RECORD_HEADER_BYTES : next_at])
        at = next_at


def record_begins(data: Buffer, at: int, position: int) -> bool:
    """Return whether the bytes at ``at`` look like the start of a record with this journal position. The CRC
    is not checked.
    """
    if at + RECORD_HEADER_BYTES > len(data):
        return False
    _, _, stored_position, _, _ = _RECORD.unpack_from(data, at)
    return bool(stored_position == position)


_RECORD_BYTES_BY_KIND: Final = {
    RecordKind.SYNC_MARK: SYNC_MARK_BYTES,
    RecordKind.HARD_STATE: HARD_STATE_BYTES,
}
_ZEROS: Final = bytes(256 * 1024)


def find_records(data: bytes, start: int, wanted: RecordKind) -> Iterator[tuple[int, Record]]:
    """Search ``data`` from ``start`` for records of kind ``wanted`` (SYNC_MARK or HARD_STATE) with a valid
    CRC, even among invalid bytes.

    Yields (file position, record). The caller must check whether the record's journal position is plausible.
    """
    length = _RECORD_BYTES_BY_KIND[wanted]
    pattern = _U32.pack(length)
    end = _end_of_content(data, start)
    at = data.find(pattern, start, end)
    while at >= 0:
        if at + length <= len(data):
            _, crc, position, kind, replica_id = _RECORD.unpack_from(data, at)
            if kind == wanted and crc32c(data[at + _CRC_END : at + length]) == crc:
                body = memoryview(data)[at + RECORD_HEADER_BYTES : at + length]
                yield at, Record(position, kind, replica_id, body)
        at = data.find(pattern, at + 1, end)


def _end_of_content(data: bytes, start: int) -> int:
    """Return a position after which ``data`` contains only zeros.

    Most of a journal file is preallocated and unwritten, and comparing whole blocks with zeros is much faster
    than searching them.
    """
    end = len(data)
    block_bytes = len(_ZEROS)
    while end - block_bytes >= start and data[end - block_bytes : end] == _ZEROS:
        end -= block_bytes
    return end
