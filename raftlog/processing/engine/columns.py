"""Parses a batch of records into one list for each field, so that aggregates and ``regroup`` can process them
in bulk.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from raftlog import serde as serdes
from raftlog.client.work.work import Work
from raftlog.errors import ConfigError, InvalidField
from raftlog.processing.stored_state.layout import WATERMARK_HEADER
from raftlog.record.fields import PARSE_ERRORS, Field, FieldReader
from raftlog.record.time_field import TimeField, are_milliseconds
from raftlog.record.types import Record


@dataclass(slots=True)
class Columns:
    """Consecutive records of one partition, parsed into columns.

    ``keys``, ``values``, ``times`` and each list in ``fields`` have one element for each record.
    """

    records: list[Record]
    keys: list[Any]
    values: list[Any]
    times: list[int]
    fields: list[list[Any]]
    """A column for each field that the parser was given."""
    irregular: list[int]
    """The sorted positions of the records that lack a key, have invalid fields, or hold watermarks."""
    value_bytes_max: int
    """The size of the longest value."""

    def position_of(self, record: Record) -> int:
        """Return the index of a record in ``records``, or ``len(records)`` if it comes after all of them."""
        return _position_in(self.records, record)

    def next_irregular(self, start: int) -> int:
        """Return the position of the next record from ``start`` on that cannot be processed in bulk, or the
        number of records if there is none.
        """
        index = bisect_left(self.irregular, start)
        return self.irregular[index] if index < len(self.irregular) else len(self.records)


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

    def parse(self, records: list[Record]) -> Columns:
        """Return the columns of these records.

        A record that cannot be processed in bulk still has its position in each column, and is listed as
        *irregular*.
        """
        keys = [record.key for record in records]
        values = [record.value for record in records]
        irregular = self._watermarks_and_keyless(records, keys)

        rows: list[Any] = []
        longest = 0
        # There is no decoder if nothing is needed from the values. Values that cannot be decoded are added to
        # ``irregular``.
        if self._decode is not None:
            longest = max(set(map(len, filter(None, values))), default=0)
            rows = _convert_all(self._decode, values, PARSE_ERRORS, irregular)

        times = self._event_times(records, rows, irregular)
        fields = [self._reader.column(rows, path) for path in self._paths]
        return Columns(
            records=records,
            keys=keys,
            values=values,
            times=times,
            fields=fields,
            irregular=sorted(irregular),
            value_bytes_max=longest,
        )

    def _watermarks_and_keyless(self, records: list[Record], keys: list[Any]) -> set[int]:
        """Return the positions of the watermark records, and of the records that lack a required key."""
        watermarks = [
            record for record in records if record.headers and record.headers[0][0] == WATERMARK_HEADER
        ]
        positions = {_position_in(records, record) for record in watermarks}

        if self._needs_keys and not all(keys):
            # Counting is faster than searching, so search only if the watermarks do not explain every
            # missing key.
            keyless_watermarks = sum(record.key is None for record in watermarks)
            if keys.count(None) > keyless_watermarks:
                positions.update(at for at, key in enumerate(keys) if key is None)
        return positions

    def _event_times(self, records: list[Record], rows: list[Any], irregular: set[int]) -> list[int]:
        """Return each record's time in milliseconds. Add the positions of invalid times to ``irregular``."""
        if self._time is None:
            return [record.timestamp_ms for record in records]

        times = self._reader.column(rows, self._time.field.path)
        present = [at for at in times if at is not None] if irregular else times
        if set(map(type, present)) == {int} and are_milliseconds(min(present), max(present)):
            return times
        return _convert_all(self._time.to_ms, times, (InvalidField, TypeError), irregular)


def _position_in(records: list[Record], record: Record) -> int:
    return bisect_left(records, record.offset, key=lambda other: other.offset)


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
