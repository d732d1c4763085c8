"""Parses many JSON values at once with pyarrow, even if some of them are malformed.

pyarrow reads a stream of objects, and would not notice if one value contained two objects and the next
contained none. Each value is therefore wrapped in its own list: ``{"":[VALUE]}``. A value that is not exactly
one object then breaks the syntax or gives a list of another length, so row i is always value i.

pyarrow rejects the whole input if one value is invalid. The parser finds the invalid values, and parses the
rest without them.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import pyarrow.compute as pc
import pyarrow.json

from raftlog.record.arrow import Booleans, Integers, np, pa
from raftlog.schemas.invalid_rows import mark_rejected_rows, parts_of

BYTES_MAX: Final = 64 * 1024 * 1024
"""The maximum number of bytes that are parsed at once, unless a single value is larger."""
_ROW_IN_ERROR: Final = re.compile(r" in row (\d+)$")
_BYTES: Final = pa.large_binary()


class JsonParser:
    """Parses JSON objects in bulk.

    Args:
        kind: The struct type to parse into.
        more_fields: Whether to allow unknown fields, which are dropped.
        finish: Converts the parsed array, and raises pyarrow.ArrowInvalid if an item is invalid. If any
            timestamp is more precise than ``kind`` allows, it receives all timestamps in nanoseconds.
    """

    def __init__(
        self, kind: pa.StructType, more_fields: bool, finish: Callable[[pa.StructArray], pa.StructArray]
    ) -> None:
        # The second type is tried if a timestamp has more digits than the first one allows.
        with_nanoseconds = with_nanosecond_timestamps(kind)
        kinds = [kind] if with_nanoseconds == kind else [kind, with_nanoseconds]
        self._finish = finish
        self._parse_options = [
            pyarrow.json.ParseOptions(
                explicit_schema=pa.schema([("", pa.list_(candidate))]),
                unexpected_field_behavior="ignore" if more_fields else "error",
            )
            for candidate in kinds
        ]

    def parse(self, values: pa.BinaryArray) -> pa.StructArray:
        """Parse values, none of which may be null.

        A row of the result is null if pyarrow rejected that value or one near it, or if the value is JSON's
        ``null``.
        """
        column = values.cast(_BYTES)
        parts = []
        ranges = [(0, len(column))]
        while ranges:
            start, end = ranges.pop()
            part = column.slice(start, end - start)
            if end - start > 1 and part.nbytes > BYTES_MAX:
                ranges += parts_of(start, end)
            else:
                parts.append(self._parse(part))
        return parts[0] if len(parts) == 1 else pa.concat_arrays(parts)

    def _parse(self, values: pa.LargeBinaryArray) -> pa.StructArray:
        # Exclude empty values up front, because pyarrow would not report their row.
        refused = _invalid_utf8_mask(values) | (pc.binary_length(values).to_numpy() == 0)
        while True:
            lines = _lines(values, refused)
            outcome = self._try_parse_rows(lines, 0, len(values))
            if isinstance(outcome, pa.Array):
                return outcome
            mark_rejected_rows(partial(self._try_parse_rows, lines), refused)

    def _try_parse_rows(self, lines: _Lines, start: int, end: int) -> pa.StructArray | int | None:
        """Parse rows ``start`` to ``end - 1``, and return the array.

        On failure, return the index of the first invalid row relative to ``start``, or None if that is
        unknown.
        """
        # pyarrow would not notice a value that contains two objects, or none. ``lines`` therefore holds each
        # value wrapped in its own JSON list, and ``bounds`` has the byte positions between the values.
        first = int(lines.bounds[start])
        last = int(lines.bounds[end])
        data = lines.data.slice(first, last - first)
        # Use a single block, so that pyarrow does not split at newlines. Newlines within values are then only
        # whitespace.
        read_options = pyarrow.json.ReadOptions(use_threads=False, block_size=last - first + 1)

        # Further options read timestamps with more digits. They are tried only if a timestamp caused the
        # error.
        for options in self._parse_options:
            try:
                table = pyarrow.json.read_json(pa.BufferReader(data), read_options, options)
                lists = table.column(0).combine_chunks()
                if not isinstance(lists, pa.Array):
                    lists = pa.concat_arrays(lists.chunks)
                # Each row must be a list of exactly one object.
                if len(lists) != end - start or (np.diff(lists.offsets.to_numpy()) != 1).any():
                    return None
                return self._finish(lists.flatten())
            except pa.ArrowInvalid as error:
                # pyarrow gives the row and the cause only in the text of its error.
                row_match = _ROW_IN_ERROR.search(str(error))
                if row_match is not None:
                    return min(int(row_match[1]), end - start - 1)
                if "JSON to timestamp" not in str(error):
                    return None
        return None


class _Lines(NamedTuple):
    """A buffer that holds all values, each wrapped in its own JSON list."""

    data: pa.Buffer
    bounds: Integers
    """The start offset of each value in ``data``, followed by the end offset of the last one."""


def _lines(values: pa.LargeBinaryArray, left_out: Booleans) -> _Lines:
    if left_out.any():
        values = pc.if_else(pa.array(left_out), pa.scalar(b"null", _BYTES), values)
    before, after, nothing = (pa.scalar(text, _BYTES) for text in (b'{"":[', b"]}\n", b""))
    joined = pc.binary_join_element_wise(before, values, after, nothing)
    _, ends, data = joined.buffers()
    return _Lines(data, np.frombuffer(ends, np.int64)[joined.offset : joined.offset + len(joined) + 1])


def _invalid_utf8_mask(values: pa.LargeBinaryArray) -> Booleans:
    """Return a mask of the values that are not valid UTF-8, which pyarrow's parser does not check."""
    broken = np.zeros(len(values), bool)
    ranges = [(0, len(values))]
    while ranges:
        start, end = ranges.pop()
        try:
            values.slice(start, end - start).cast(pa.large_string())
        except pa.ArrowInvalid:
            if end - start == 1:
                broken[start] = True
            else:
                ranges += parts_of(start, end)
    return broken


def with_nanosecond_timestamps(kind: pa.DataType) -> pa.DataType:
    """Return the type with all timestamps changed to nanosecond precision, which Go programs write."""
    if pa.types.is_timestamp(kind):
        return pa.timestamp("ns", kind.tz)
    if pa.types.is_struct(kind):
        fields = (kind.field(number) for number in range(kind.num_fields))
        return pa.struct([pa.field(field.name, with_nanosecond_timestamps(field.type)) for field in fields])
    if pa.types.is_list(kind):
        return pa.list_(pa.field("item", with_nanosecond_timestamps(kind.value_type)))
    return kind
