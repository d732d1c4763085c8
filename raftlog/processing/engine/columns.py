"""Parses a batch of records into one list for each field, so that aggregates and ``regroup`` can process them
in bulk.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from functools import cached_property
from itertools import accumulate, chain
from typing import Any, Final

import msgspec

from raftlog import serde as serdes
from raftlog.client.work.work import Work
from raftlog.errors import ConfigError, InvalidField
from raftlog.model.time_field import TimeField, are_milliseconds
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.stored_state.layout import WATERMARK_HEADER
from raftlog.record.fields import PARSE_ERRORS, Field, FieldReader
from raftlog.record.lazy_records import Piece, Raw
from raftlog.record.types import Record
from raftlog.util.lazy_numpy import np


class Columns:
    """Consecutive records of one partition. ``times``, and each list in ``fields``, has an element for each.

    Args:
        first: the number of records that had left the input before these.
    """

    def __init__(self, pieces: list[Piece | list[Record]], first: int, field_count: int) -> None:
        self.pieces: Final = pieces
        self.first: Final = first
        self.keys: Final[list[Any]] = []
        """The records' keys, if the stage has state."""
        self.times: Any = None
        self.fields: Final[list[list[Any]]] = [[] for _ in range(field_count)]
        self.irregular: list[int] = []
        """The sorted positions of the records that lack a key, have invalid fields, or hold watermarks."""
        self._period_count = 0
        self._starts = [0, *accumulate(map(len, pieces))]

    def __len__(self) -> int:
        return self._starts[-1]

    def record(self, position: int) -> Record:
        """Return the record at this position."""
        index = bisect_right(self._starts, position) - 1
        record: Record = self.pieces[index][position - self._starts[index]]
        return record

    @cached_property
    def records(self) -> list[Record]:
        """All records. Creating them together is several times as fast as calling :meth:`record` for each."""
        return list(
            chain.from_iterable(each if isinstance(each, list) else each.records() for each in self.pieces)
        )

    def add_irregular(self, positions: Iterable[int]) -> None:
        """Mark records as irregular."""
        self.irregular = sorted({*self.irregular, *positions})

    def next_irregular(self, start: int) -> int:
        """Return the position of the next irregular record from ``start`` on, or the number of records."""
        index = bisect_left(self.irregular, start)
        return self.irregular[index] if index < len(self.irregular) else len(self)

    def period_count(self, period_ms: int) -> int:
        """Return how many periods of this length have a record. The length must be the same in each call."""
        self._period_count = self._period_count or len(np.unique_values(self.times // period_ms))
        return self._period_count

    def longer_than(self, size: int) -> list[int]:
        """Return the positions of the records whose key and value are larger than this together."""
        return [
            position
            for piece, start in zip(self.pieces, self._starts, strict=False)
            if isinstance(piece, list) or len(piece.data) > size
            for position, record in enumerate(piece, start)
            if len(record.key or b"") + len(record.value or b"") > size
        ]


class Run:
    """The records from ``start`` on of some columns, up to ``stop`` or the first unusual time."""

    def __init__(
        self, columns: Columns, start: int, stop: int, part: PartitionState, now_ms: int, time_max: int
    ) -> None:
        watermarks = part.inputs[0].clock.watermarks_met(columns.times[start:stop], now_ms, time_max)
        rows = slice(start, start + len(watermarks))
        is_whole = len(watermarks) == len(columns)

        self.columns: Final = columns
        self._start = start
        self.remaining: Final = len(columns) - start
        """How many parsed records there are from the run's start on."""
        self.watermarks: Final = np.maximum(watermarks, part.watermark)
        """An array with the partition's watermark just before each record."""
        self.times: Final = columns.times[rows]
        self.keys: Final = columns.keys if is_whole else columns.keys[rows]
        self.fields: Final = columns.fields if is_whole else [column[rows] for column in columns.fields]

    def __len__(self) -> int:
        return len(self.times)

    def record(self, position: int) -> Record:
        """Return the record at this position of the run."""
        return self.columns.record(self._start + position)

    def records(self) -> list[Record]:
        """Return all records of the run."""
        return self.columns.records[self._start : self._start + len(self)]

    def finish(self, part: PartitionState) -> None:
        """Advance the watermark and the input's offset, as one call for each record would have done."""
        source = part.inputs[0]
        part.note_time(source, int(self.times.max()))
        source.clock.note_run(self.times)
        source.pass_records(len(self))


class ColumnParser:
    """Extracts the event time and other fields from JSON records in one pass, without running user code."""

    def __init__(
        self, fields: Sequence[Field], time: TimeField | None, *, checks_all: bool, needs_keys: bool
    ) -> None:
        self._needs_keys = needs_keys
        self._paths = [field.path for field in fields]
        self._time = time
        time_fields = [] if time is None else [time.field]
        self._reader = FieldReader([*fields, *time_fields])

        row_type: Any = self._reader.row_type
        self._decode: Callable[[Any], Any] | None = None
        # Parse the whole value instead of only the needed fields, so that invalid UTF-8 anywhere in it is
        # rejected, as the user's deserializer would do.
        if checks_all:
            self._decode = lambda value: msgspec.convert(msgspec.json.decode(value), row_type)
        elif self._reader.fields:
            self._decode = msgspec.json.Decoder(row_type).decode

    @classmethod
    def of(cls, fields: Sequence[Field] | None, work: Work) -> ColumnParser | None:
        """Return a parser for these fields, or None if the records must be processed one at a time.

        ``fields`` is None if the operator cannot process columns. ``work`` holds the arguments of
        ``log.process``.
        """
        config = work.config
        if fields is None or config.event_time is None or len(work.source) > 1:
            return None

        # After a ``regroup``, the event time is already the record's timestamp, and need not be extracted. A
        # timestamp function or a deserializer of the user's needs a call for each record.
        time = None if work.regrouped else config.event_time.timestamp
        if not (time is None or isinstance(time, TimeField)):
            return None
        if config.value_deserializer not in (None, serdes.json.deserialize):
            return None

        try:
            parser = cls(
                fields,
                time,
                checks_all=config.value_deserializer is not None,
                needs_keys=config.state is not None,
            )
        except ConfigError:
            # The time field is nested inside another field, or the other way round, so no record can be
            # valid. The call for each record reports that.
            return None
        # Without a row type, the fields cannot be decoded in one pass.
        return None if parser._reader.row_type is None else parser

    def parse(self, pieces: list[Piece | list[Record]], first: int) -> Columns:
        """Return the columns of these records. One that cannot be processed in bulk is *irregular*."""
        columns = Columns(pieces, first, len(self._paths))
        times = []
        irregular = []
        start = 0
        for piece in pieces:
            failed: set[int] = set()
            rows, timestamps = self._rows_of(piece, columns.keys, failed)
            times.append(timestamps if self._time is None else self._event_times(self._time, rows, failed))
            for column, path in zip(columns.fields, self._paths, strict=True):
                column += self._reader.column(rows, path, are_complete=not failed)
            irregular += [start + position for position in failed]
            start += len(piece)

        if not all(columns.keys):
            irregular += [position for position, key in enumerate(columns.keys) if key is None]
        columns.times = np.concatenate(times)
        columns.add_irregular(irregular)
        return columns

    def _rows_of(
        self, piece: Piece | list[Record], keys: list[Any], failed: set[int]
    ) -> tuple[list[Any], Any]:
        """Return the decoded values and the timestamps of a piece, and append its keys if they are needed."""
        decode = self._decode
        needs_keys = self._needs_keys
        rows: list[Any] = []
        deltas: list[int] = []
        if isinstance(piece, list):
            source: Any = nullcontext(
                [Raw(each.timestamp_ms, each.key, each.value, each.headers) for each in piece]
            )
        else:
            source = piece.parser()

        with source as raws:
            for raw in raws:  # This is the only loop in Python over all records.
                deltas.append(raw.timestamp or 0)
                if needs_keys:
                    keys.append(raw.key)
                try:
                    if raw.headers and raw.headers[0][0] == WATERMARK_HEADER:
                        raise ValueError
                    if decode is not None:
                        rows.append(decode(raw.value))
                except PARSE_ERRORS:
                    failed.add(len(deltas) - 1)
                    rows.append(None)
                    if isinstance(piece, Piece):
                        piece.keep(len(deltas) - 1, raw)

        timestamps = np.fromiter(deltas, np.int64, len(deltas))
        if isinstance(piece, Piece):
            timestamps += piece.first_timestamps[piece.start : piece.stop]
        return rows, timestamps

    def _event_times(self, time: TimeField, rows: list[Any], failed: set[int]) -> Any:
        """Return an array of the records' times, in which the invalid ones are -1 and added to ``failed``."""
        times = self._reader.column(rows, time.field.path, are_complete=not failed)
        if set(map(type, times)) != {int} or not are_milliseconds(min(times), max(times)) or min(times) < 0:
            converted = _convert_all(time.to_ms, times, (InvalidField, TypeError), failed)
            times = [-1 if at is None or at < 0 else at for at in converted]
        return np.fromiter(times, np.int64, len(times))


def _convert_all(
    convert: Callable[[Any], Any], values: list[Any], errors: tuple[type[Exception], ...], failed: set[int]
) -> list[Any]:
    """Return the result of ``convert`` for each value.

    If a conversion raises one of ``errors``, its result is None, and its index is added to ``failed``.
    """
    results: list[Any] = []
    conversions = map(convert, values)
    while True:
        try:
            # If a conversion raises, ``extend`` keeps the results so far, and the next call resumes after the
            # failed value.
            results.extend(conversions)
        except errors:
            failed.add(len(results))
            results.append(None)
        else:
            return results
