"""Parses many JSON values at once with pyarrow, even if some of them are malformed.

pyarrow reads a stream of objects, and would not notice if one value contained two objects and the next
contained none. Each value is therefore wrapped in its own list: ``{"":[VALUE]}``. A value that is not exactly
one object then breaks the syntax or gives a list of another length, so row i is always value i.

pyarrow rejects the whole input if one value is invalid. msgspec then finds the values with bad syntax or a
wrong type, with one call for each, and pyarrow parses the rest without them. Other invalid values, such as
bad dates, are found by searching (``invalid_rows.py``).
"""

import re
from collections.abc import Callable
from functools import cached_property, partial
from typing import Annotated, Any, Final, NamedTuple

import msgspec
import pyarrow.compute as pc
import pyarrow.json

from raftlog.record.arrow import Booleans, Integers, np, pa
from raftlog.schemas.invalid_rows import mark_rejected_rows, parts_of, ranges_of

BYTES_MAX: Final = 64 * 1024 * 1024
"""The maximum number of bytes that are parsed at once, unless a single value is larger."""
BLOCK_ROWS: Final = 4096
"""The most values that are parsed at once. pyarrow scans all of them before it reports an error."""
_UNUSABLE_IN_NAMES: Final = re.compile(r'["\\\x00-\x1f]')
"""Matches the characters that msgspec does not allow in field names."""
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
        self._kind = kind
        self._more_fields = more_fields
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
        ranges = ranges_of(len(column), BLOCK_ROWS)
        # A block that follows one with invalid values probably has some too, so msgspec checks it first.
        expects_errors = False
        while ranges:
            start, end = ranges.pop()
            part = column.slice(start, end - start)
            if end - start > 1 and part.nbytes > BYTES_MAX:
                ranges += parts_of(start, end)
            else:
                parts.append(self._parse(part, expects_errors=expects_errors))
                expects_errors = parts[-1].null_count > 0
        return parts[0] if len(parts) == 1 else pa.concat_arrays(parts)

    def _parse(self, values: pa.LargeBinaryArray, *, expects_errors: bool) -> pa.StructArray:
        # Exclude empty values up front, because pyarrow would not report their row.
        rejected = _invalid_utf8_mask(values) | (pc.binary_length(values).to_numpy() == 0)
        if not expects_errors:
            outcome = self._try_parse_rows(_lines(values, rejected), 0, len(values))
            if isinstance(outcome, pa.Array):
                return outcome

        self._mark_malformed(values, rejected)
        while True:
            lines = _lines(values, rejected)
            outcome = self._try_parse_rows(lines, 0, len(values))
            if isinstance(outcome, pa.Array):
                return outcome
            mark_rejected_rows(partial(self._try_parse_rows, lines), rejected)

    def _mark_malformed(self, values: pa.LargeBinaryArray, rejected: Booleans) -> None:
        """Set ``rejected`` to true for the values that have bad syntax or a wrong type.

        msgspec need not agree with pyarrow, because each rejected value is decoded again on the slow path.
        """
        check = self._check_value
        for row, value in enumerate(values.to_numpy(zero_copy_only=False).tolist()):
            try:
                check(value)
            except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
                rejected[row] = True

    @cached_property
    def _check_value(self) -> Callable[[bytes], Any]:
        return msgspec.json.Decoder(_msgspec_type(self._kind, self._more_fields)).decode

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


def _msgspec_type(kind: pa.DataType, more_fields: bool) -> Any:
    """Return a msgspec type that accepts about the same JSON as pyarrow does for this Arrow type."""
    kinds = pa.types
    if kinds.is_struct(kind):
        usable = [field for field in kind if not _UNUSABLE_IN_NAMES.search(field.name)]
        # A JSON key need not be a valid identifier, so the fields get numbered names and are renamed.
        names = {f"f{number}": field.name for number, field in enumerate(usable)}
        fields = [
            (name, _msgspec_type(field.type, more_fields), None)
            for name, field in zip(names, usable, strict=True)
        ]
        is_closed = not more_fields and len(usable) == kind.num_fields
        return (
            msgspec.defstruct("Row", fields, rename=names, forbid_unknown_fields=is_closed, gc=False) | None
        )
    if kinds.is_list(kind):
        return list[_msgspec_type(kind.value_type, more_fields)] | None  # type: ignore[misc]
    if kinds.is_signed_integer(kind):
        limit = 2 ** (kind.bit_width - 1)
        return Annotated[int, msgspec.Meta(ge=-limit, le=limit - 1)] | None
    if kinds.is_unsigned_integer(kind):
        return int | None
    if kinds.is_floating(kind):
        return float | None
    if kinds.is_boolean(kind):
        return bool | None
    return str | None if kinds.is_string(kind) or kinds.is_timestamp(kind) else Any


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
