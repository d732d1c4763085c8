"""A fast path for a ``regroup`` by fields, which computes the new keys of many records at once.

The outputs must be the same as with one call for each record. The fast path therefore stops before any record
that might fail, or whose timestamp might be an outlier.

One item holds the outputs of the whole run as lists (``OutputRun``), which the producer encodes directly.
"""

from __future__ import annotations

from itertools import chain
from typing import Any, Final

from raftlog.client.producer.headers import HEADER_BYTES
from raftlog.client.work.work import Work
from raftlog.errors import ConfigError
from raftlog.processing.item import OutputRun
from raftlog.processing.regroup_functions import CopyRecord
from raftlog.processing.state.columns import ColumnParser, Columns
from raftlog.record.encoding import encode_group_key
from raftlog.record.types import Headers


class Copier:
    """Rekeys many records at once for a ``regroup`` by fields. It runs no user code."""

    def __init__(self, parser: ColumnParser) -> None:
        self.parse: Final = parser.parse

    @classmethod
    def of(cls, function: object, work: Work) -> Copier | None:
        """Return a copier, or None if the records have to be processed one at a time."""
        if not isinstance(function, CopyRecord) or not function.fields:
            return None
        try:
            parser = ColumnParser.of(function.fields, work)
        except ConfigError:
            # The time field is nested inside a key field, or the other way round, so no record can be valid.
            # Disable this fast path, and let the record-by-record path report the error.
            return None
        return None if parser is None else cls(parser)

    @staticmethod
    def copy(columns: Columns, start: int, stop: int, time_max: int) -> OutputRun | None:
        """Compute the new keys for the records from index ``start`` up to ``stop``, and return the outputs.

        Stop early at a record whose time is negative or above ``time_max``. Return None if the first record
        has such a time.
        """
        times = columns.times
        for position in range(start, stop):
            if not 0 <= times[position] <= time_max:
                stop = position
                break
        if stop == start:
            return None
        records = columns.records[start:stop]
        keys = _keys_of([each[start:stop] for each in columns.fields])
        values, headers = [each.value for each in records], [each.headers for each in records]
        longest = columns.value_bytes_max + max(map(len, keys)) + _bytes_max_of(headers)
        return OutputRun(values, keys, times[start:stop], headers, longest)


def _keys_of(fields: list[list[Any]]) -> list[bytes]:
    """Return the new key of each record, by applying :func:`encode_group_key` to its fields."""
    if len(fields) == 1:
        if (types := set(map(type, fields[0]))) == {str}:
            return list(map(str.encode, fields[0]))
        if types == {int}:
            return [b"%d" % each for each in fields[0]]
    return list(map(encode_group_key, zip(*fields, strict=True)))


def _bytes_max_of(headers: list[Headers]) -> int:
    """Return an upper bound on the size of any one record's headers."""
    if not any(headers):
        return 0
    pairs = list(chain.from_iterable(headers))
    name_bytes = max(len(name.encode()) for name in {name for name, _ in pairs})
    value_bytes = max({len(value) for _, value in pairs if value}, default=0)
    return max(set(map(len, headers))) * (HEADER_BYTES + name_bytes + value_bytes)
