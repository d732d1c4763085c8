"""Joins for ``log.process``, which combine records of two topics that have the same key::

    log.process(["orders", "payments"], "paid-orders", "match",
                raftlog.joins.interval(combine, before=0, after="1h"),
                event_time=raftlog.EventTime(lateness="10s"))

The first source topic is the *left* side, and the second is the *right* side. See docs/process/joins.md.
"""

from collections.abc import Callable
from typing import Any, Literal

from raftlog.model.stateful import span_ms
from raftlog.processing.joins.operators import AsOfJoin, IntervalJoin, Join
from raftlog.record.types import Record
from raftlog.util.units import Span

__all__ = ["Join", "as_of", "interval"]


def interval(
    combine: Callable[[Record[Any], Any], Any],
    *,
    before: Span,
    after: Span,
    how: Literal["inner", "left"] = "inner",
) -> Join:
    """Return a join of each left record with every right record that is close to it in event time.

    A pair is written as soon as both of its records have arrived, with the later of their timestamps. A
    record that is older than the watermarks of both topics is late.

    The join keeps a record until the watermark passes the time of its last possible match, and frees the
    records of one batch together. A left join keeps right records for ``after`` longer, and
    forwards a watermark that is ``after`` behind its own, so that its outputs are not late in a next stage.
    Swapping the topics, or changing ``before``, ``after`` or ``how``, raises StateMismatch.

    Serializers and ``EventTime(timestamp=...)`` apply to both topics. Outputs keep the key, and with
    ``inherit_metadata=True`` the headers of the left record.

    If ``combine`` fails for a pair, the record that arrived second fails, and none of its pairs are written.
    If ``combine`` fails for an unmatched left record that you skip, that record becomes a dead letter with a
    ``dead.offset`` of -1, which is its only copy and cannot be retried.

    Args:
        combine: Called with the left and the right record. It returns outputs, like any function of
            ``log.process``.
        before: How much older than the left record the right record may be, such as "5m" or 0.
        after: How much newer than the left record the right record may be. Both bounds are inclusive.
        how: With "left", ``combine`` is also called with None as the right record, for each left record that
            has no match when the watermark passes its bound. That output has the left record's timestamp.

    Raises:
        ConfigError: An argument is invalid.
    """
    return IntervalJoin(combine, how, span_ms(before, "before", 0), span_ms(after, "after", 0))


def as_of(combine: Callable[[Record[Any], Any], Any], *, how: Literal["inner", "left"] = "inner") -> Join:
    """Return a join of each left record with the value that a table had at that record's event time.

    The right topic is the table. Each of its records replaces the value of its key from its event time on,
    and a record whose value is None deletes the key. A left record is joined when the watermarks of both
    topics have passed it, and the output has its timestamp. If the table rarely changes, set
    ``EventTime(idle=...)``, so that the table does not hold the join back.

    Of several rows with the same key and time, the last one counts. A ``timestamp`` function must handle
    tombstones, whose value is None. With the name of a field, a tombstone keeps its record's timestamp.

    The join keeps each key's current value, and the records that the watermark has not passed. At the first
    start, that includes every version in the table's topic. Serializers work as in :func:`interval`, and a
    failure is treated like that of an unmatched record there.

    Args:
        combine: Called with the left record and the table's record. It returns outputs, like any function of
            ``log.process``.
        how: With "left", ``combine`` is also called with None as the table's record, if the table had no
            value for the key at that time.

    Raises:
        ConfigError: An argument is invalid.
    """
    return AsOfJoin(combine, how)
