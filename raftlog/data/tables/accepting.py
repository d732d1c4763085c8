"""The argument ``accept=``, and the errors that a write to a table raises for what it does not name."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Literal, TypeAlias, get_args

from raftlog.errors import ConfigError, InvalidRecord

if TYPE_CHECKING:
    from raftlog.data.tables.findings import Findings

Risk: TypeAlias = Literal[
    "siblings",
    "missing-keys",
    "unmatched-keys",
    "debezium-nulls",
    "missed-tombstones",
    "late-start",
    "empty-structs",
]
"""A way in which a table can differ from its topic. See :func:`raftlog.write_iceberg`."""
Accept: TypeAlias = Risk | Collection[Risk]


def parse_accept(accept: Accept) -> frozenset[Risk]:
    """Validate the ``accept=`` argument of a write."""
    risks = list(accept) if isinstance(accept, Iterable) and not isinstance(accept, str) else [accept]
    if not all(risk in get_args(Risk) for risk in risks):
        raise ConfigError(
            f"accept must be one or a list of {', '.join(map(repr, get_args(Risk)))}, got {accept!r}"
        )
    return frozenset(risks)


def check_findings(table: str, findings: Findings, accepted: Collection[Risk]) -> None:
    """Raise InvalidRecord if the rows would make the table wrong in a way that is not accepted."""
    problem = f"cannot write the rows to {table}"
    if findings.dropped_siblings and "siblings" not in accepted:
        raise InvalidRecord(
            f"{problem}: a transformation has dropped {_listed(findings.dropped_siblings)}, the sibling "
            "columns with the values that do not fit their field's column",
            hint="return those columns too, or declare the types of the fields with schema= in the read",
        )
    if findings.unstored_columns and "empty-structs" not in accepted:
        raise InvalidRecord(
            f"{problem}: it cannot store {_listed(findings.unstored_columns)}, whose values have no fields, "
            "like an empty Protobuf message",
            hint="replace each such column in a transformation, with its is_valid() or with the length of a "
            "list, or pass accept='empty-structs' to omit it",
        )
    if findings.missing_keys and "missing-keys" not in accepted:
        raise InvalidRecord(
            f"{problem}: {findings.missing_keys} records have no key, and their topic has several "
            "partitions, so an older record could replace a newer one",
            hint="send each record with its key column as its key. If each row is written only once, or its "
            "records always go to one partition, pass accept='missing-keys'",
        )
    if findings.unmatched_keys and "unmatched-keys" not in accepted:
        raise InvalidRecord(
            f"{problem}: in {findings.unmatched_keys} rows, the record's key differs from the key column, so "
            "a tombstone would not delete them",
            hint="write with key='_key' to identify rows by the record's key, or read with key_schema= if "
            "the keys have fields. If the topic has no tombstones, pass accept='unmatched-keys'",
        )
    if findings.possibly_erased and "debezium-nulls" not in accepted:
        raise InvalidRecord(
            f"{problem}: Debezium's updates have null in {_listed(findings.possibly_erased)}, which it also "
            "sends for a large value of that type that has not changed",
            hint="run ALTER TABLE … REPLICA IDENTITY FULL in PostgreSQL, write the earlier events with "
            "accept='debezium-nulls', and send their rows again, for example with an incremental snapshot. "
            "If these columns never reach 2 kB, the nulls are real, so keep that argument",
        )


def _listed(columns: Iterable[str]) -> str:
    return ", ".join(map(repr, sorted(columns)))
