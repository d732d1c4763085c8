"""A fast path for a ``regroup`` by fields, which computes the new keys of many records at once.

The outputs must be the same as with one call for each record. The fast path therefore stops before any record
that might fail, or whose timestamp might be an outlier.

One item holds the outputs of the whole run as lists (``OutputRun``), which the producer encodes directly.
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Any

from raftlog.client.producer.headers import HEADER_BYTES
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.item import Item, OutputRun
from raftlog.record.encoding import encode_group_key
from raftlog.record.types import Headers

if TYPE_CHECKING:
    from raftlog.processing.engine.step import Step


def copy_run(step: Step, part: PartitionState) -> bool:
    """Rekey as many waiting records as possible at once, and return whether there was at least one."""
    # The records from ``start`` to ``stop`` have all been parsed successfully.
    regular_run = step.columns(part)
    if regular_run is None:
        return False
    columns, start, stop = regular_run

    source = part.inputs[0]
    times = columns.times
    # End the run before the first time that is invalid or may be an outlier.
    time_max = step.time_max(source)
    for position in range(start, stop):
        if not 0 <= times[position] <= time_max:
            stop = position
            break
    if stop == start:
        return False

    records = columns.records[start:stop]
    keys = _keys_of([column[start:stop] for column in columns.fields])
    headers = [record.headers for record in records]
    longest = columns.value_bytes_max + max(map(len, keys)) + _bytes_max_of(headers)
    if longest > step.call.output_bytes_max:
        # An output may be too large for the sink, so these records get the check of each single output.
        step.no_bulk_until_offset[part] = records[-1].offset
        return False

    run = OutputRun(
        values=columns.values[start:stop],
        keys=keys,
        times=times[start:stop],
        headers=headers,
        longest=longest,
    )
    # Advance the watermark and the input's offset, as one call for each record would have done.
    part.note_time(source, max(run.times))
    source.clock.note_run(run.times)
    source.pass_records(len(run))
    step.add(Item(records[-1], outputs=run, size=len(run)), len(run))
    return True


def _keys_of(fields: list[list[Any]]) -> list[bytes]:
    """Return the new key of each record, by applying :func:`encode_group_key` to its fields."""
    if len(fields) == 1:
        if (types := set(map(type, fields[0]))) == {str}:
            return list(map(str.encode, fields[0]))
        if types == {int}:
            return [b"%d" % number for number in fields[0]]
    return list(map(encode_group_key, zip(*fields, strict=True)))


def _bytes_max_of(headers: list[Headers]) -> int:
    """Return an upper bound on the size of any one record's headers."""
    if not any(headers):
        return 0

    pairs = list(chain.from_iterable(headers))
    name_bytes = max(len(name.encode()) for name in {name for name, _ in pairs})
    value_bytes = max({len(value) for _, value in pairs if value}, default=0)
    headers_per_record = max(set(map(len, headers)))
    return headers_per_record * (HEADER_BYTES + name_bytes + value_bytes)
