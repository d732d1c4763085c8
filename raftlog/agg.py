"""Named aggregates, which a window takes in place of a function::

    window = raftlog.windows.tumbling("1m", {"orders": agg.count(), "revenue": agg.sum("amount")})

``field`` names a field of the record's JSON value, or of the result of ``value_deserializer``. A dot selects
a nested field, as in "order.cents". All aggregates of a field skip null, as in SQL. A record in which a field
has the wrong type, or is missing without ``optional=True``, is invalid, and counts in none of the
window's aggregates. See docs/process/windows.md.
"""

from raftlog.errors import ConfigError
from raftlog.processing.aggregates import aggregates
from raftlog.processing.aggregates.aggregates import Aggregate

__all__ = [
    "Aggregate",
    "approx_distinct",
    "collect",
    "count",
    "distinct",
    "first",
    "last",
    "max",
    "mean",
    "min",
    "quantile",
    "sum",
]


def count(field: str | None = None, *, optional: bool = False) -> Aggregate:
    """Count the records, without parsing them.

    With ``field``, count only the records in which that field is a number, string or boolean.
    """
    if field == "*":
        raise ConfigError("field must be the name of a field, got '*'", hint="agg.count() counts all records")
    return aggregates.Count(field, optional)


def sum(field: str, *, optional: bool = False) -> Aggregate:
    """Add the numbers in a field, in their order of arrival. Integers stay exact.

    A number beyond 1e280 is invalid, because a sum of such numbers could overflow a float.
    """
    return aggregates.Sum(field, optional)


def mean(field: str, *, optional: bool = False) -> Aggregate:
    """Divide the sum of the numbers in a field by their count."""
    return aggregates.Mean(field, optional)


def min(field: str, *, optional: bool = False) -> Aggregate:
    """Keep the lowest number in a field."""
    return aggregates.Min(field, optional)


def max(field: str, *, optional: bool = False) -> Aggregate:
    """Keep the highest number in a field."""
    return aggregates.Max(field, optional)


def first(field: str, *, optional: bool = False) -> Aggregate:
    """Keep the field's value from the record with the lowest event time.

    The value may be a number, string or boolean. In a tie, the first record to arrive wins.
    """
    return aggregates.First(field, optional)


def last(field: str, *, optional: bool = False) -> Aggregate:
    """Keep the field's value from the record with the highest event time.

    The value may be a number, string or boolean. In a tie, the last record to arrive wins.
    """
    return aggregates.Last(field, optional)


def collect(field: str, *, optional: bool = False) -> Aggregate:
    """List the numbers, strings and booleans in a field, in order of event time and then of arrival.

    The list must fit into one record. For more than 8 MiB, raise ``max_message_bytes`` of the output topic
    and of the state topic. A session writes all its values again in each commit that changes it.
    """
    return aggregates.Collect(field, optional)


def distinct(field: str, *, optional: bool = False) -> Aggregate:
    """Count the different strings and integers in a field exactly. ``7`` and ``"7"`` are the same.

    The window keeps all values in memory, so use :func:`approx_distinct` if a key can have many thousands of
    them. A session writes all its values again in each commit that changes it.
    """
    return aggregates.Distinct(field, optional)


def approx_distinct(field: str, *, optional: bool = False) -> Aggregate:
    """Estimate the result of :func:`distinct`, with a standard error of 1%, in at most 16 KiB per window."""
    return aggregates.ApproxDistinct(field, optional)


def quantile(field: str, q: float, *, optional: bool = False) -> Aggregate:
    """Estimate the ``q``-quantile of the numbers in a field, within 1%.

    The quantile is the lowest number that is greater than or equal to a fraction ``q`` of the numbers.

    This is the definition of SQL's ``percentile_disc``. The result is a float.
    """
    return aggregates.Quantile(field, q, optional)
