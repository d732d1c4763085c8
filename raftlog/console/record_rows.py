"""Turns fetched record batches into rows for the Records page, filtering records and truncating large ones.

The functions in this module work on bytes that have already been fetched and do no I/O, so they can run in a
worker thread.
"""

from __future__ import annotations  # The class member `bytes` would hide the type of that name.

from contextlib import suppress
from math import inf
from typing import Final, NamedTuple

import msgspec

from raftlog.api.extension import Aborted, is_hidden, window_results
from raftlog.errors import CorruptBatch
from raftlog.record.batch import BatchHeader, Compression
from raftlog.record.codec import decode_batch, uncompressed
from raftlog.record.control import decode_marker
from raftlog.record.frame import BATCH, FRAME_HEADER_BYTES, iter_frames
from raftlog.record.types import Record
from raftlog.util.record_search import Filter, Pattern

PREVIEW_BYTES: Final = 4096
"""In the list of records, each key, value and header value is truncated to this many bytes."""
DETAIL_BYTES: Final = 1 << 20
"""In the detail view of a record, keys and values are truncated to this size. The rest can be downloaded."""
PREVIEW_HEADERS_MAX: Final = 50
"""The maximum number of headers per record in the list of records."""
_JS_INTEGER_MAX: Final = 2**53
"""The limit up to which JavaScript represents integers exactly."""
_EXCERPT_BYTES: Final = 400
_BYTES_BEFORE_MATCH: Final = 24
_CLOCK_SKEW_MAX_MS: Final = 60_000
_CONTROL_BYTES: Final = bytes({*range(32), 127} - set(b"\t\n\r\x1b"))
"""Control characters that are rare in text. ESC is not included, because it starts terminal colour codes."""
_CONTROL_FRACTION_MAX: Final = 0.1
"""Data with a larger fraction of control characters is shown as binary, even if it is valid UTF-8."""


class DisplayData(msgspec.Struct, omit_defaults=True):
    """A key, value or header value, prepared for display and possibly truncated."""

    size: int
    """The size of the data before truncation, in bytes."""
    text: str | None = None
    """The data, possibly truncated, if it is text."""
    bytes: bytes | None = None
    """The data, possibly truncated, if it is binary."""
    is_cut: bool = False
    """Whether the data was truncated."""
    excerpt: DisplayData | None = None
    """The part of the data that matches a search, unless the match is at the beginning."""


class BatchInfo(msgspec.Struct, omit_defaults=True):
    """Describes the batch in which a record was written."""

    offset: int
    records: int
    size: int
    """The size of the whole batch as stored in the log, in bytes."""
    plain_size: int
    """The size of the whole batch after decompression, in bytes."""
    compression: str
    producer_id: str = "-1"
    """The producer id as a string, because JavaScript cannot represent all 64-bit integers."""
    producer_epoch: int = -1
    sequence: int = -1
    is_transactional: bool = False


class Row(msgspec.Struct, omit_defaults=True):
    """One row in the list of records."""

    partition: int
    offset: int
    timestamp_ms: int
    merge_ms: int | None = None
    """The time by which the row is ordered among those of other partitions. A marker has none, because its
    timestamp comes from a broker, and may be far from those of the surrounding records.
    """
    exact_ms: str = ""
    """The timestamp as a string if it is too large for a JavaScript number, and otherwise empty."""
    key: DisplayData | None = None
    value: DisplayData | None = None
    windows: DisplayData | None = None
    """What this record stores of open windows, as JSON. Only records of a pipeline's
    state topic have them.
    """
    headers: list[tuple[str, DisplayData | None]] = []
    more_headers: int = 0
    """The number of headers that were omitted from ``headers``."""
    kind: str = ""
    """The kind of row, which is empty for an ordinary record.

    "aborted" and "open" are records of an aborted or open transaction. "commit" and "abort" are transaction
    markers. "unreadable" is a batch that cannot be decoded.
    """
    note: str = ""
    """The decoding error, if the row stands for an unreadable batch."""
    batch: BatchInfo | None = None


class Marker(NamedTuple):
    """The end of a transaction in one partition."""

    partition: int
    offset: int
    producer_id: str
    is_commit: bool


class SearchResult(msgspec.Struct):
    """The rows that matched a filter in one fetch response, and how far the search got."""

    rows: list[Row]
    """The matching rows, in offset order."""
    next: int
    """The offset after the last record that was scanned."""
    first_ms: int | None = None
    """The merge time (see ``Row.merge_ms``) of the first scanned record, or None if there is none."""
    last_ms: int | None = None
    """The merge time of the last scanned batch, or None if no data batch was scanned."""
    records: int = 0
    """The number of scanned records, whether they match or not. Hidden records are not counted."""
    markers: list[Marker] = []
    """The scanned transaction markers, if the records of open transactions are shown."""


class _Entry(NamedTuple):
    """A matching record, a transaction marker or an unreadable batch, before it is converted to a row."""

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
    record_filter: Filter,
    *,
    rows_max: int,
    newest: bool = False,
    last_stable_offset: int | None = None,
    size_max: int = PREVIEW_BYTES,
    now_ms: float = inf,
) -> SearchResult:
    """Find the records that match a filter in fetched frames (encoded log entries).

    Args:
        frames: The frames as the leader sent them.
        aborted: The aborted transactions that overlap the frames.
        partition: The partition's index.
        first: The first offset to include.
        end: The offset at which to stop (exclusive).
        record_filter: The filter that records must match.
        rows_max: The maximum number of rows to return.
        newest: Whether to return the last matches instead of the first if there are more than ``rows_max``.
        last_stable_offset: The last stable offset, from which transactions count as open. If it is given, the
            result also includes markers and the records of aborted and open transactions. If it is None,
            markers and aborted records are skipped, as they are for consumers.
        size_max: The size in bytes to which keys, values and header values are truncated.
        now_ms: The current time. Later timestamps are not used to order rows.

    Raises:
        CorruptFrame: A frame is corrupt.
    """
    result = SearchResult([], first)
    entries: list[_Entry] = []
    log_times: dict[int, int] = {}  # by the base offset of each batch
    for frame, at in iter_frames(frames):
        if frame.kind != BATCH:
            continue
        batch = frames[at + FRAME_HEADER_BYTES : at + frame.length]
        header = BatchHeader.parse(batch)
        if header.next_offset <= first:
            continue
        if header.base_offset >= end:
            result.next = end
            break

        result.next = min(header.next_offset, end)
        log_time_ms = frame.leader_time_ms
        shows_hidden = last_stable_offset is not None
        if not header.is_control:
            if result.first_ms is None:
                result.first_ms = _merge_time(header.first_timestamp, log_time_ms, now_ms)
            result.last_ms = _merge_time(header.max_timestamp, log_time_ms, now_ms)
            if shows_hidden or not is_hidden(header, aborted):
                result.records += min(header.record_count, result.next - max(header.base_offset, first))
        elif shows_hidden:
            with suppress(CorruptBatch):  # The marker then gets a row that says so.
                is_commit = decode_marker(batch, header).commit
                result.markers.append(
                    Marker(partition, header.base_offset, str(header.producer_id), is_commit)
                )

        batch_entries = _entries(batch, header, aborted, record_filter, last_stable_offset)
        if header.base_offset < first or header.next_offset > end:
            batch_entries = [entry for entry in batch_entries if first <= entry.offset < end]
        entries += batch_entries
        log_times[header.base_offset] = log_time_ms

        # There are too many matches. When reading forwards, keep the first ones, and resume at the first one
        # left out. Otherwise keep only the last ones, and continue.
        if len(entries) > rows_max:
            if not newest:
                result.next = entries[rows_max].offset
                del entries[rows_max:]
                break
            del entries[:-rows_max]

    for entry in entries:
        row = _row(entry, partition, size_max, record_filter.pattern)
        if entry.record is not None:
            row.merge_ms = _merge_time(row.timestamp_ms, log_times[entry.header.base_offset], now_ms)
        result.rows.append(row)
    return result


def _merge_time(timestamp_ms: int, log_time_ms: int, now_ms: float) -> int:
    """Return a record's timestamp or, if that is missing or in the future, roughly when it was written."""
    is_plausible = 0 <= timestamp_ms <= now_ms + _CLOCK_SKEW_MAX_MS
    return timestamp_ms if is_plausible else log_time_ms


def _entries(
    batch: memoryview,
    header: BatchHeader,
    aborted: Aborted,
    record_filter: Filter,
    last_stable_offset: int | None,
) -> list[_Entry]:
    """Return the entries of one batch that should be shown: its matching records, its transaction marker, or
    a note that it is unreadable.

    ``last_stable_offset`` is the last stable offset, from which transactions count as open. None hides
    markers and aborted records, as for a consumer. An empty filter is false, and matches everything.
    """
    offset = header.base_offset
    try:
        if header.is_control:
            if last_stable_offset is None or record_filter:
                return []
            kind = "commit" if decode_marker(batch, header).commit else "abort"
            return [_Entry(offset, header, header.size, kind)]

        is_aborted = bool(aborted) and is_hidden(header, aborted)
        if is_aborted and last_stable_offset is None:
            return []
        kind = "aborted" if is_aborted else ""
        if last_stable_offset is not None and header.is_transactional and offset >= last_stable_offset:
            kind = "open"

        return _matching_entries(batch, header, record_filter, kind)
    except CorruptBatch as error:
        return [_Entry(offset, header, header.size, "unreadable", note=error.message)]


def _matching_entries(
    batch: memoryview, header: BatchHeader, record_filter: Filter, kind: str
) -> list[_Entry]:
    """Return an entry of this kind for each record of the batch that matches the filter."""
    plain = uncompressed(batch, header)
    # Search the batch's raw bytes first, which is much cheaper than decoding its records.
    if record_filter and not record_filter.may_match(bytes(plain)):
        return []
    return [
        _Entry(record.offset, header, len(plain), kind, record)
        for record in decode_batch(plain, "", 0, check=False)
        if not record_filter or record_filter.matches(record.key, record.value, record.headers)
    ]


def _row(entry: _Entry, partition: int, size_max: int, pattern: Pattern | None) -> Row:
    """Convert an entry to a row for the browser, truncating keys, values and headers to ``size_max`` bytes.

    The entry has no record if it is a transaction marker or an unreadable batch.
    """
    header = entry.header
    record = entry.record
    row = Row(partition, entry.offset, header.first_timestamp, kind=entry.kind, note=entry.note)
    if record is not None:
        row.timestamp_ms = record.timestamp_ms
        if abs(row.timestamp_ms) > _JS_INTEGER_MAX:
            row.exact_ms = str(row.timestamp_ms)
        row.key = _with_excerpt(record.key, size_max, pattern)
        row.value = _with_excerpt(record.value, size_max, pattern)
        row.windows = to_display_data(window_results(record), size_max)
        row.headers = [
            (name, to_display_data(value, size_max)) for name, value in record.headers[:PREVIEW_HEADERS_MAX]
        ]
        row.more_headers = max(len(record.headers) - PREVIEW_HEADERS_MAX, 0)

    # ZSTD is the highest known codec. Show an unknown one by its number.
    if header.compression <= Compression.ZSTD:
        compression = Compression(header.compression).name.lower()
    else:
        compression = str(header.compression)
    row.batch = BatchInfo(
        offset=header.base_offset,
        records=header.record_count,
        size=header.size,
        plain_size=entry.plain_size,
        compression=compression,
        producer_id=str(header.producer_id),
        producer_epoch=header.producer_epoch,
        sequence=header.base_sequence,
        is_transactional=header.is_transactional,
    )
    return row


def _with_excerpt(given: bytes | None, size_max: int, pattern: Pattern | None) -> DisplayData | None:
    """Prepare a key or value for display, and add the part that matches if a row would not show it."""
    shown = to_display_data(given, size_max)
    if shown is None or given is None or pattern is None:
        return shown
    position = pattern.find(given)
    if position is not None and position > 2 * _BYTES_BEFORE_MATCH:
        start = position - _BYTES_BEFORE_MATCH
        while start < position and given[start] & 0xC0 == 0x80:  # Do not begin within a UTF-8 character.
            start += 1
        shown.excerpt = to_display_data(given[start:], _EXCERPT_BYTES)
    return shown


def record_at(frames: memoryview, offset: int) -> Record | None:
    """Return the record at ``offset``, even if its transaction is open or aborted, or None if there is none.

    Raises:
        CorruptFrame, CorruptBatch: The frame or batch that holds the record is corrupt.
    """
    for frame, at in iter_frames(frames):
        batch = frames[at + FRAME_HEADER_BYTES : at + frame.length]
        if frame.kind != BATCH or BatchHeader.parse(batch).next_offset <= offset:
            continue
        records = decode_batch(batch, "", 0, check=False)
        return next((record for record in records if record.offset == offset), None)
    return None


def to_display_data(given: bytes | None, size_max: int = PREVIEW_BYTES) -> DisplayData | None:
    """Truncate data to ``size_max`` bytes, and classify it as text or binary."""
    if given is None:
        return None
    head = given[:size_max]
    is_cut = len(head) < len(given)
    controls = len(head) - len(head.translate(None, _CONTROL_BYTES))
    if 0 not in head and controls <= len(head) * _CONTROL_FRACTION_MAX:
        text = _decode_utf8(head, is_cut)
        if text is not None:
            return DisplayData(len(given), text, is_cut=is_cut)
    return DisplayData(len(given), bytes=head, is_cut=is_cut)


def _decode_utf8(head: bytes, is_cut: bool) -> str | None:
    """Decode ``head`` as UTF-8, or return None if it is not valid UTF-8."""
    try:
        return head.decode()
    except UnicodeDecodeError as error:
        if is_cut and error.end == len(head) and error.reason == "unexpected end of data":
            # Truncating the data split its last character, so drop that character.
            return head[: error.start].decode()
        return None
