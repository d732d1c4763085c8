"""Checks the value of each named aggregate against plain Python, by the table in the manual's reference."""

import math
from collections.abc import Sequence
from typing import Any

from raftlog import agg
from tests.processing.oracles.events import Event, text_of

FIELDS = {
    "records": ("count", None),
    "tags": ("count", "tag"),
    "sum": ("sum", "x"),
    "cents": ("sum", "order.cents"),
    "mean": ("mean", "x"),
    "min": ("min", "x"),
    "max": ("max", "x"),
    "first": ("first", "tag"),
    "last": ("last", "tag"),
    "distinct": ("distinct", "user"),
    "approx_distinct": ("approx_distinct", "user"),
    "p75": ("quantile", "x"),
    "bits": ("sum", "bit"),
    "ids": ("sum", "id"),
    "newest": ("max", "id"),
}
"""Maps the name of an aggregate to its function in ``raftlog.agg``, and its field."""
ORDINARY = tuple(name for name, (_, field) in FIELDS.items() if field not in ("bit", "id"))


def aggregate_of(name: str) -> Any:
    function, field = FIELDS[name]
    if field is None:
        return agg.count()
    if function == "quantile":
        return agg.quantile(field, 0.75)
    return getattr(agg, function)(field, optional=field == "order.cents")


def is_right(name: str, found: Any, members: Sequence[Event], *, adds_in_order: bool) -> bool:
    """Return whether an aggregate may have this value in a window, given its events in the order of writing.

    With ``adds_in_order``, even the last digits of a sum of floats are determined.
    """
    function, field = FIELDS[name]
    present = [(event, value) for event in members if (value := _value_of(event, field)) is not None]
    values = [value for _, value in present]

    if function == "count":
        return _is_same(found, len(values))
    if function in ("distinct", "approx_distinct"):
        exact = len(set(map(text_of, values)))
        error_max = 0 if function == "distinct" or exact < 2 else 2 + 0.04 * exact
        return type(found) is int and abs(found - exact) <= error_max
    if not values or found is None:
        return not values and found is None

    if function in ("sum", "mean"):
        return _is_sum(found, values, len(values) if function == "mean" else None, adds_in_order)
    if function in ("min", "max"):
        extreme = min(values) if function == "min" else max(values)
        return found == extreme and any(_is_same(found, value) for value in values)
    if function == "quantile":
        exact = sorted(values)[math.ceil(0.75 * len(values)) - 1]
        return type(found) is float and abs(found - exact) <= 0.0101 * abs(exact)

    # The order of arrival breaks ties, and it is determined only within a partition.
    time_ms = (min if function == "first" else max)(event.time_ms for event, _ in present)
    ordered = reversed(present) if function == "first" else present
    winners = {(event.topic, event.partition): value for event, value in ordered if event.time_ms == time_ms}
    return any(_is_same(found, value) for value in winners.values())


def _value_of(event: Event, field: str | None) -> Any:
    if field is None:
        return True
    if field == "order.cents":
        return (event.fields.get("order") or {}).get("cents")
    return event.fields[field]


def _is_same(found: Any, expected: Any) -> bool:
    return type(found) is type(expected) and found == expected


def _is_sum(found: Any, values: list[Any], divisor: int | None, adds_in_order: bool) -> bool:
    total = 0
    for value in values:  # The built-in sum would compensate for rounding errors.
        total += value
    if adds_in_order or type(total) is int:
        return _is_same(found, total if divisor is None else total / divisor)
    exact = math.fsum(values) / (divisor or 1)
    return type(found) is float and abs(found - exact) <= 1e-12 * sum(map(abs, values)) / (divisor or 1)
