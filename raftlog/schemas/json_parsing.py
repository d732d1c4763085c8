"""Parses many JSON values at once with pyarrow, one of which may be anything.

pyarrow reads a stream of objects, and would not notice that one value has two of them and the next has none.
So each value is put into a list of its own: ``{"":[VALUE]}``. Then a value that is not exactly one object
breaks the syntax or gives another number of items, and row i is always value i.

pyarrow refuses all values if one is wrong. The parser finds out which, and parses the others without them.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import pyarrow.compute as pc
import pyarrow.json

from raftlog.record.arrow import Booleans, Integers, np, pa
from raftlog.schemas.searching import mark_refused, parts_of

BYTES_MAX: Final = 64 * 1024 * 1024
"""How much is parsed at once, unless one value is larger."""
_WRONG_ROW: Final = re.compile(r" in row (\d+)$")
_BYTES: Final = pa.large_binary()


class JsonParser:
    """Parses objects.

    Args:
        kind: what to read.
        more_fields: allow other fields, which are left out.
        finish: converts what was parsed. Where a time has more digits than it has in ``kind``, all times have
            nanoseconds. Raises pyarrow.ArrowInvalid if an item is wrong.
    """

    def __init__(
        self, kind: pa.StructType, more_fields: bool, finish: Callable[[pa.StructArray], pa.StructArray]
    ) -> None:
        kinds = [kind] if (fine := with_fine_times(kind)) == kind else [kind, fine]
        self._finish = finish
        self._options = [
            pyarrow.json.ParseOptions(
                explicit_schema=pa.schema([("", pa.list_(each))]),
                unexpected_field_behavior="ignore" if more_fields else "error",
            )
            for each in kinds
        ]

    def parse(self, values: pa.BinaryArray) -> pa.StructArray:
        """Parse values, which are bytes without nulls. Null in the result: pyarrow refuses this value or one
        near it, or it is ``null``."""
        column = values.cast(_BYTES)
        parts = []
        left = [(0, len(column))]
        while left:
            start, end = left.pop()
            some = column.slice(start, end - start)
            if end - start > 1 and some.nbytes > BYTES_MAX:
                left += parts_of(start, end)
            else:
                parts.append(self._parse(some))
        return parts[0] if len(parts) == 1 else pa.concat_arrays(parts)

    def _parse(self, values: pa.LargeBinaryArray) -> pa.StructArray:
        # pyarrow would not say in which row an empty value is
        refused = _not_text(values) | (pc.binary_length(values).to_numpy() == 0)
        while True:
            lines = _lines(values, refused)
            found = self._attempt(lines, 0, len(values))
            if isinstance(found, pa.Array):
                return found
            mark_refused(partial(self._attempt, lines), refused)

    def _attempt(self, lines: _Lines, start: int, end: int) -> pa.StructArray | int | None:
        """Parse these values. Returns the first wrong one if there is any, or None if it is not known."""
        first, last = int(lines.ends[start]), int(lines.ends[end])
        data = lines.data.slice(first, last - first)
        # one block, so that nothing is cut: newlines within values are only space then
        whole = pyarrow.json.ReadOptions(use_threads=False, block_size=last - first + 1)
        for options in self._options:
            try:
                table = pyarrow.json.read_json(pa.BufferReader(data), whole, options)
                lists = table.column(0).combine_chunks()
                lists = lists if isinstance(lists, pa.Array) else pa.concat_arrays(lists.chunks)
                if len(lists) != end - start or (np.diff(lists.offsets.to_numpy()) != 1).any():
                    return None
                return self._finish(lists.flatten())
            except pa.ArrowInvalid as error:
                wrong = _WRONG_ROW.search(str(error))
                if wrong is not None:
                    return min(int(wrong[1]), end - start - 1)
                if "JSON to timestamp" not in str(error):
                    return None
        return None


class _Lines(NamedTuple):
    """All values, each in its list."""

    data: pa.Buffer
    ends: Integers
    """Where each begins, and where the last one ends."""


def _lines(values: pa.LargeBinaryArray, left_out: Booleans) -> _Lines:
    if left_out.any():
        values = pc.if_else(pa.array(left_out), pa.scalar(b"null", _BYTES), values)
    before, after, nothing = (pa.scalar(each, _BYTES) for each in (b'{"":[', b"]}\n", b""))
    joined = pc.binary_join_element_wise(before, values, after, nothing)
    _, ends, data = joined.buffers()
    return _Lines(data, np.frombuffer(ends, np.int64)[joined.offset : joined.offset + len(joined) + 1])


def _not_text(values: pa.LargeBinaryArray) -> Booleans:
    """Which values are not UTF-8, which pyarrow's parser does not check."""
    broken = np.zeros(len(values), bool)
    left = [(0, len(values))]
    while left:
        start, end = left.pop()
        try:
            values.slice(start, end - start).cast(pa.large_string())
        except pa.ArrowInvalid:
            if end - start == 1:
                broken[start] = True
            else:
                left += parts_of(start, end)
    return broken


def with_fine_times(kind: pa.DataType) -> pa.DataType:
    """The same type, with nanoseconds in timestamps: programs in Go write them."""
    if pa.types.is_timestamp(kind):
        return pa.timestamp("ns", kind.tz)
    if pa.types.is_struct(kind):
        fields = (kind.field(number) for number in range(kind.num_fields))
        return pa.struct([pa.field(each.name, with_fine_times(each.type)) for each in fields])
    if pa.types.is_list(kind):
        return pa.list_(pa.field("item", with_fine_times(kind.value_type)))
    return kind
