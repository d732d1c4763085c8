"""Encodes warnings about a table's values (*findings*) in the metadata of the group's committed offsets.

Brokers cannot read an Iceberg or Delta table, so the health check and the metrics learn of wrong values from
this metadata. The findings follow the list of tables (``data/group_tables.py``), each with the Unix time when
it last occurred::

    tables:5f1c09aa77b2=0-120;found:possibly_erased@1767225600

A finding ends with "!" if the cluster's metadata has also stored it as a loss (``model/losses.py``). The
health check then reports that loss instead.

A warning that a table has too many versions may come next, such as ``;long-history:5f1c09aa77b2@1767225600``.
It has the digest of the table's name, and the time when a write last saw the problem. This warning is not a
loss, because it ends when the table is maintained.

``;upserts`` says that one of the tables upserts, so that the topic must not get more partitions.

If the topic was restored, ``;former:ID,ID`` at the end has the topic's earlier ids, newest first. A table
that is rolled back may store offsets for any of those ids.
"""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

TABLES_PREFIX: Final = "tables:"
TABLES_RESET: Final = "tables-reset"
"""The metadata that a reset leaves in place of a list of tables, so that a stream still checks them."""
KINDS: Final = (
    "possibly_erased",
    "sibling_values",
    "dropped_siblings",
    "unmatched_keys",
    "missed_tombstones",
)
"""The fields of ``WriteResult`` that are recorded."""
UPSERTS: Final = ";upserts"
_SEPARATOR: Final = ";found:"
_FINDING: Final = re.compile(rf"({'|'.join(KINDS)})@(\d{{1,12}})(!?)")
_LONG_HISTORY: Final = re.compile(r";long-history:([0-9a-f]{12})@(\d{1,12})")


_FORMER_IDS: Final = re.compile(r";former:([0-9a-f,]+)")
_FORMER_IDS_MAX: Final = 16
TABLE_RANGE: Final = re.compile(r"([0-9a-f]{12})=(\d+)-(\d+)(?:~(\d+))?(?:\^([0-9a-f]{32})\.(\d+))?")
"""Matches one table's entry in a committed offset's metadata: the digest of its name, and its range of
offsets.
"""


class LongHistory(NamedTuple):
    """Says that a table has so many versions that writes are slow."""

    table: str
    """The digest of the table's name."""
    seen_s: int

    def format(self) -> str:
        """Return this warning in the form in which it is appended to a committed offset's metadata."""
        return f";long-history:{self.table}@{self.seen_s}"


def parse_long_history(metadata: str) -> LongHistory | None:
    """Return the warning about a table with too many versions from a committed offset's metadata, or None."""
    match = _LONG_HISTORY.search(metadata) if metadata.startswith(TABLES_PREFIX) else None
    return None if match is None else LongHistory(match[1], int(match[2]))


def has_upserts(metadata: str) -> bool:
    """Return whether a committed offset's metadata says that the group upserts into a table."""
    return metadata.startswith(TABLES_PREFIX) and UPSERTS in metadata


def parse_former_ids(metadata: str) -> tuple[str, ...]:
    """Return the ids that the topic had before it was restored, newest first."""
    match = _FORMER_IDS.search(metadata)
    listed = match[1].split(",") if match else []
    # Release 1.3 had no ";former:" list. It stored the topic's earlier id in each table's entry of the
    # metadata string, so collect the ids from those entries too.
    in_ranges = [topic_id for *_, topic_id, _offset in TABLE_RANGE.findall(metadata) if topic_id]
    return tuple(dict.fromkeys([*listed, *in_ranges]))


def with_former_ids(metadata: str, ids: Sequence[str]) -> str:
    """Return a committed offset's metadata string, with its list of the topic's earlier ids replaced by
    ``ids``.
    """
    return _FORMER_IDS.sub("", metadata) + (f";former:{','.join(ids[:_FORMER_IDS_MAX])}" if ids else "")


def format_findings(findings: Mapping[str, int], unstored: Collection[str] = KINDS) -> str:
    """Encode the warnings about a table's values, for the metadata string of a committed offset.

    ``unstored`` has the kinds of warning that the cluster's metadata has not stored as a data-loss report.
    All other warnings get the suffix "!".
    """
    items = (f"{kind}@{at}{'' if kind in unstored else '!'}" for kind, at in findings.items())
    return _SEPARATOR + ",".join(items) if findings else ""


def parse_findings(metadata: Iterable[str], *, only_unstored: bool = False) -> dict[str, int]:
    """Return the latest time of each kind of finding in the metadata of these offsets."""
    latest: dict[str, int] = {}
    for text in metadata:
        if not text.startswith(TABLES_PREFIX):
            continue
        _, _, findings = text.partition(_SEPARATOR)
        for kind, at, is_stored in _FINDING.findall(findings):
            if not (only_unstored and is_stored):
                latest[kind] = max(int(at), latest.get(kind, 0))
    return latest
