"""What the page Records shows of record batches: the records that are wanted, cut to what a list needs.

Everything here works on bytes that were fetched, without waiting, so it can run in a thread.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec

from raftlog.client.extension import Aborted, is_hidden
from raftlog.errors import CorruptBatch
from raftlog.record.batch import BatchHeader, Compression
from raftlog.record.codec import decode_batch, uncompressed
from raftlog.record.control import decode_marker
from raftlog.record.frame import BATCH, FRAME_HEADER_BYTES, iter_frames
from raftlog.record.search import Filter
from raftlog.record.types import Record

PREVIEW_BYTES: Final = 4096
"""A list has so much of each key, value and header."""
WHOLE_BYTES: Final = 1 << 20
"""A single record is shown up to this size. More of it can be downloaded."""
PREVIEW_HEADERS: Final = 50
"""A list has so many headers of a record."""
_EXACT_MAX: Final = 2**53
"""JavaScript rounds larger numbers."""
MARKERS: Final = frozenset({"commit", "abort"})
"""The kinds of rows that are no records. Their times are those of brokers, and may be far from those of the
records around them."""
_CONTROL: Final = bytes({*range(32), 127} - set(b"\t\n\r\x1b"))
"""Bytes that text rarely has. Escape is none of them, for it begins what colours text in a terminal."""
_CONTROL_SHARE_MAX: Final = 0.1
"""With a larger share of them it is no text, even if it is valid UTF-8."""


class Data(msgspec.Struct, omit_defaults=True):
    """A key, a value or the value of a header."""

    size: int
    """Of the whole, in bytes."""
    text: str | None = None
    """Its beginning, if that is text."""
    bytes: bytes | None = None
    """Its beginning, if that is no text."""
    is_cut: bool = False
    """Whether there is more."""


class BatchInfo(msgspec.Struct, omit_defaults=True):
    """The batch that a record was written in."""

    offset: int
    records: int
    size: int
    """Of the whole batch in the log, in bytes."""
    plain_size: int
    """Of the whole batch without compression."""
    compression: str
    producer_id: str = "-1"
    """A text, because JavaScript cannot hold all of these numbers."""
    producer_epoch: int = -1
    sequence: int = -1
    is_transactional: bool = False


class Row(msgspec.Struct, omit_defaults=True):
    """One line of the list."""

    partition: int
    offset: int
    timestamp_ms: int
    exact_ms: str = ""
    """The same as text, if it is too large for a number in JavaScript."""
    key: Data | None = None
    value: Data | None = None
    headers: list[tuple[str, Data | None]] = []
    more_headers: int = 0
    """How many are left out."""
    kind: str = ""
    """Empty: an ordinary record. "aborted" or "open": a record of such a transaction. "commit" or "abort":
    the marker that ends a transaction. "unreadable": a batch that cannot be decoded."""
    note: str = ""
    """Why a batch is unreadable."""
    batch: BatchInfo | None = None


class Found(msgspec.Struct):
    """What a range of frames has."""

    rows: list[Row]
    """In the order of their offsets."""
    next: int
    """The offset after the last record that was looked at."""
    first_ms: int | None = None
    """The time of the first record; None: there is none."""
    last_ms: int | None = None
    """The time of the last one."""


class _Entry(NamedTuple):
    """A record that is wanted, a marker or an unreadable batch."""

    offset: int
    header: BatchHeader
    plain_size: int
    kind: str
    record: Record | None = None
    note: str = ""


def find_rows(
    frames: memoryview,
    aborted: Aborted,
    partition: int,
    first: int,
    end: int,
    wanted: Filter,
    *,
    rows_max: int,
    newest: bool = False,
    stable: int | None = None,
    size_max: int = PREVIEW_BYTES,
) -> Found:
    """Find the wanted records in a range of frames.

    Args:
        frames: as the leader has sent them.
        aborted: the aborted transactions in them.
        partition: its number.
        first: the offset from which on records are wanted.
        end: the offset up to which they are wanted, without it.
        wanted: which of them.
        rows_max: return at most so many.
        newest: if there are more, return the last ones, and not the first ones.
        stable: also show markers, and the records of aborted and open transactions. Transactions from this
            offset on are open. None: show what consumers get.
        size_max: cut keys, values and headers there.

    Raises:
        CorruptFrame: a frame is damaged.
    """
    found = Found([], first)
    entries: list[_Entry] = []
    for frame, at in iter_frames(frames):
        if frame.kind != BATCH:
            continue
        batch = frames[at + FRAME_HEADER_BYTES : at + frame.length]
        header = BatchHeader.parse(batch)
        if header.next_offset <= first:
            continue
        if header.base_offset >= end:
            found.next = end
            break
        found.next = min(header.next_offset, end)
        if not header.is_control:
            found.first_ms = header.first_timestamp if found.first_ms is None else found.first_ms
            found.last_ms = header.max_timestamp
        more = _entries(batch, header, aborted, wanted, stable)
        if header.base_offset < first or header.next_offset > end:
            more = [each for each in more if first <= each.offset < end]
        entries += more
        if len(entries) > rows_max:
            if not newest:
                found.next = entries[rows_max].offset
                del entries[rows_max:]
                break
            del entries[:-rows_max]
    found.rows = [_row(each, partition, size_max) for each in entries]
    return found


def _entries(
    batch: memoryview, header: BatchHeader, aborted: Aborted, wanted: Filter, stable: int | None
) -> list[_Entry]:
    """The entries of one batch that are wanted."""
    offset = header.base_offset
    try:
        if header.is_control:
            if stable is None or wanted:
                return []
            kind = "commit" if decode_marker(batch, header).commit else "abort"
            return [_Entry(offset, header, header.size, kind)]
        kind = "aborted" if aborted and is_hidden(header, aborted) else ""
        if stable is None:
            if kind:
                return []
        elif header.is_transactional and offset >= stable:
            kind = "open"
        plain = uncompressed(batch, header)
        if wanted and not wanted.may_match(bytes(plain)):
            return []
        return [
            _Entry(record.offset, header, len(plain), kind, record)
            for record in decode_batch(plain, "", 0, check=False)
            if not wanted or wanted.matches(record.key, record.value)
        ]
    except CorruptBatch as error:
        return [_Entry(offset, header, header.size, "unreadable", note=error.message)]


def _row(entry: _Entry, partition: int, size_max: int) -> Row:
    header, record = entry.header, entry.record
    row = Row(partition, entry.offset, header.first_timestamp, kind=entry.kind, note=entry.note)
    if record is not None:
        row.timestamp_ms = record.timestamp_ms
        if abs(row.timestamp_ms) > _EXACT_MAX:
            row.exact_ms = str(row.timestamp_ms)
        row.key, row.value = data_of(record.key, size_max), data_of(record.value, size_max)
        row.headers = [(name, data_of(value, size_max)) for name, value in record.headers[:PREVIEW_HEADERS]]
        row.more_headers = max(len(record.headers) - PREVIEW_HEADERS, 0)
    compression = header.compression
    row.batch = BatchInfo(
        header.base_offset,
        header.record_count,
        header.size,
        entry.plain_size,
        Compression(compression).name.lower() if compression <= Compression.ZSTD else str(compression),
        str(header.producer_id),
        header.producer_epoch,
        header.base_sequence,
        header.is_transactional,
    )
    return row


def record_at(frames: memoryview, offset: int) -> Record | None:
    """Return the record at an offset, whatever became of its transaction; None: there is none.

    Raises:
        CorruptFrame, CorruptBatch: it is damaged.
    """
    for frame, at in iter_frames(frames):
        batch = frames[at + FRAME_HEADER_BYTES : at + frame.length]
        if frame.kind != BATCH or BatchHeader.parse(batch).next_offset <= offset:
            continue
        records = decode_batch(batch, "", 0, check=False)
        return next((record for record in records if record.offset == offset), None)
    return None


def data_of(given: bytes | None, size_max: int = PREVIEW_BYTES) -> Data | None:
    """Tell text from bytes, and cut both at ``size_max``."""
    if given is None:
        return None
    head = given[:size_max]
    is_cut = len(head) < len(given)
    controls = len(head) - len(head.translate(None, _CONTROL))
    if 0 not in head and controls <= len(head) * _CONTROL_SHARE_MAX:
        text = _decoded(head, is_cut)
        if text is not None:
            return Data(len(given), text, is_cut=is_cut)
    return Data(len(given), bytes=head, is_cut=is_cut)


def _decoded(head: bytes, is_cut: bool) -> str | None:
    """The text; None: it is no UTF-8."""
    try:
        return head.decode()
    except UnicodeDecodeError as error:
        if is_cut and error.end == len(head) and error.reason == "unexpected end of data":
            return head[: error.start].decode()  # the last character was cut
        return None
