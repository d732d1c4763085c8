"""A fast path for a ``regroup`` by fields, which computes the new keys of many records at once.

The outputs must be the same as with one call for each record. The fast path therefore stops before any record
that might fail, or whose timestamp might be an outlier.

One item holds the outputs of the whole run as lists (``OutputRun``), which the producer encodes directly.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import TYPE_CHECKING, Any

from raftlog.client.producer.headers import HEADER_BYTES
from raftlog.processing.engine.columns import Run
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.item import OutputRun
from raftlog.record.encoding import encode_group_key
from raftlog.record.types import Headers

if TYPE_CHECKING:
    from raftlog.processing.engine.step import Step


def copy_run(step: Step, part: PartitionState, run: Run, key_count: int) -> bool:
    """Rekey a run by its first ``key_count`` fields, and return whether that was possible."""
    copies = copies_of(step, part, run, key_count, range(len(run)))
    if copies is not None:
        run.finish(part)
        step.add_run(part, len(run), copies)
    return copies is not None


def copies_of(
    step: Step, part: PartitionState, run: Run, key_count: int, positions: Sequence[int]
) -> OutputRun | None:
    """Return the outputs for a run's records at these positions, or None if one may be too large."""
    records = run.records() if len(positions) == len(run) else list(map(run.record, positions))
    keys = keys_of([[column[at] for at in positions] for column in run.fields[:key_count]])
    values = [record.value for record in records]
    headers = [record.headers for record in records]
    longest = max(map(len, values)) + max(map(len, keys)) + _bytes_max_of(headers)
    if longest > step.call.output_bytes_max:
        step.leave_to_single_calls(part, run)
        return None
    times = run.times if len(positions) == len(run) else run.times[positions]
    return OutputRun(values, keys, times.tolist(), headers, longest)


def keys_of(fields: Sequence[Sequence[Any]]) -> list[bytes]:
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
