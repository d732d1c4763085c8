"""Records which tables (Iceberg, Delta or Parquet) a consumer group's pipeline writes to. The list is kept in
the metadata string of the group's committed offsets.

Each table stores its own offsets, and the group's committed offsets only mirror (*follow*) them. That is not
enough in two cases. A table that was recreated has no offsets, and so cannot say where it must start. Also, a
stream does not know which tables its batches go to. The metadata of the group's offsets therefore lists the
tables, each as ``digest of its name=first offset-last known position``::

    tables:5f1c09aa77b2=0-120~900,c3d41e0b96f8=100-110

An entry can have two suffixes. "~offset" is the offset from which the table must see all tombstones, and is
present only while the table has not reached it. "^topic id.offset" appears after a topic has been restored,
and gives the same position in the old topic, which is what the table itself still stores.

Any other commit for the group drops this metadata. That is how raftlog distinguishes an offset reset from a
commit that mirrors a table.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakSet

from raftlog.api.extension import client_of
from raftlog.client.admin.losses import store_loss
from raftlog.data.groups import committed_rows
from raftlog.model.table_findings import (
    KINDS,
    TABLE_RANGE,
    TABLES_PREFIX,
    TABLES_RESET,
    UPSERTS,
    LongHistory,
    format_findings,
    has_upserts,
    parse_findings,
    parse_former_ids,
    parse_long_history,
    with_former_ids,
)

if TYPE_CHECKING:
    from raftlog.api.extension import Log, TombstoneWatch
    from raftlog.data.spans import Offsets
    from raftlog.data.write_result import WriteResult

TABLES_MAX: Final = 64
"""The maximum number of tables that a group's offset metadata lists. The most recently written ones are
kept.
"""


class TableRange(NamedTuple):
    """The range of a partition's offsets that has been written to a table. It starts at ``origin`` and ends
    just before ``position``.
    """

    origin: int
    position: int
    needs_tombstones_from: int = 0
    """The offset from which the table must see all tombstones to stay correct. See ``missed_tombstones``."""
    before_restore: tuple[str, int] | None = None
    """If the topic was restored, its old id and the old offset that corresponds to ``position``."""

    def __str__(self) -> str:
        text = f"{self.origin}-{self.position}"
        if self.needs_tombstones_from > self.position:
            text += f"~{self.needs_tombstones_from}"
        if self.before_restore is not None:
            topic_id, offset = self.before_restore
            text += f"^{topic_id}.{offset}"
        return text


@dataclass(frozen=True, slots=True)
class GroupProgress:
    """A group's committed offset in one partition, together with the tables that are listed in its
    metadata.
    """

    offset: int
    tables: Mapping[str, TableRange] = field(default_factory=dict)
    """The offset range in each table, keyed by :func:`digest_of` the table's name. The most recently written
    is last.
    """
    findings: Mapping[str, int] = field(default_factory=dict)
    """The Unix time at which each kind of finding last occurred. See ``model/table_findings.py``."""
    unstored: frozenset[str] = frozenset()
    """The kinds of warning about wrong table values whose latest occurrence could not be stored in the
    cluster's metadata.
    """
    long_history: LongHistory | None = None
    former_ids: tuple[str, ...] = ()
    """The ids that the topic had before it was restored, newest first."""
    has_upserts: bool = False
    """Whether any write of the group has upserted."""
    had_tables: bool = False
    """Whether a reset has erased a list of tables."""

    def with_history(self, table: str, is_long: bool, now_s: int) -> GroupProgress:
        """Return a copy that sets or clears the warning that ``table`` has too many versions.

        If ``is_long`` is False, an existing warning about a different table is kept.
        """
        if is_long:
            return replace(self, long_history=LongHistory(table, now_s))
        is_cleared = self.long_history is not None and self.long_history.table == table
        return replace(self, long_history=None) if is_cleared else self

    def with_table(self, offset: int, table: str, extent: TableRange) -> GroupProgress:
        """Return a copy with a new committed offset, and with the range of ``table`` added or updated."""
        others = [(name, known) for name, known in self.tables.items() if name != table]
        newest = [*others, (table, extent)][-TABLES_MAX:]
        return replace(self, offset=offset, tables=dict(newest))

    def with_findings(self, found: Mapping[str, bool], now_s: int) -> GroupProgress:
        """Return a copy that also records a table write's warnings about wrong values.

        ``found`` is the result of :func:`store_findings`.
        """
        unstored = self.unstored.difference(found).union(kind for kind in found if not found[kind])
        return replace(self, findings={**self.findings, **dict.fromkeys(found, now_s)}, unstored=unstored)

    def to_commit(self) -> tuple[int, str]:
        """Return the offset and the metadata string to commit."""
        if not self.tables:
            return self.offset, ""

        tables = ",".join(f"{name}={extent}" for name, extent in self.tables.items())
        findings = format_findings(self.findings, self.unstored)
        history = "" if self.long_history is None else self.long_history.format()
        upserts = UPSERTS if self.has_upserts else ""
        metadata = TABLES_PREFIX + tables + findings + history + upserts
        return self.offset, with_former_ids(metadata, self.former_ids)


def digest_of(table: str) -> str:
    """Return the short hash that identifies a table in a group's offset metadata."""
    return hashlib.sha256(table.encode(errors="surrogatepass")).hexdigest()[:12]


def read_group_tables(log: Log, group: str, places: Sequence[Any]) -> dict[Any, GroupProgress]:
    """Return a consumer group's committed offset in each given partition, with the output tables that the
    offset's metadata lists. Partitions without a committed offset are omitted.

    Raises the same errors as :func:`committed_rows`.
    """
    progress = {}
    for name, row in committed_rows(log, group, places).items():
        # Each match is one table's entry: the hash of its name, the first offset written to it, its position,
        # the offset from which it needs all tombstones, and its topic id and position from before a restore.
        # The last three may be empty.
        tables = TABLE_RANGE.findall(row.metadata) if row.metadata.startswith(TABLES_PREFIX) else []
        extents = {
            table: TableRange(
                int(origin), int(position), int(needed or 0), (topic_id, int(old)) if old else None
            )
            for table, origin, position, needed, topic_id, old in tables
        }

        # Findings are a table write's warnings about wrong values. The unstored ones could not be saved in
        # the cluster's metadata.
        unstored = frozenset(parse_findings([row.metadata], only_unstored=True))
        progress[name] = GroupProgress(
            offset=row.offset,
            tables=extents,
            findings=parse_findings([row.metadata]),
            unstored=unstored,
            long_history=parse_long_history(row.metadata),
            former_ids=parse_former_ids(row.metadata),
            has_upserts=has_upserts(row.metadata),
            # A reset of the group replaces its list of tables with this marker.
            had_tables=row.metadata == TABLES_RESET,
        )
    return progress


def store_findings(log: Log, group: str, result: WriteResult) -> dict[str, bool]:
    """Store a table write's warnings about wrong values in the cluster's metadata, for the health check.

    Return a dict that maps each kind of warning to whether it was stored successfully.
    """
    client = client_of(log)
    kinds = [kind for kind in KINDS if getattr(result, kind)]
    return {kind: client.io.call(store_loss(client.cluster, group, kind)) for kind in kinds}


def nearest_table_ahead(
    followed: Mapping[Any, GroupProgress], starts: Mapping[Any, int]
) -> dict[Any, int] | None:
    """Return the offsets of the output table that is least far ahead of the offsets ``starts``.

    Return None if no table has progressed beyond ``starts``.
    """
    tables = {table for progress in followed.values() for table in progress.tables}
    ahead = []
    for table in sorted(tables):
        known = {
            name: progress.tables[table].position
            for name, progress in followed.items()
            if table in progress.tables
        }
        positions = {name: max(start, known.get(name, start)) for name, start in starts.items()}
        if positions != starts:
            ahead.append(positions)
    return min(ahead, key=lambda positions: sum(positions.values()), default=None)


_last_reads: Final[dict[str, tuple[str, dict[str, dict[Any, int]]]]] = {}


def tables_written_from_read(group: str, read: str) -> dict[str, dict[Any, int]]:
    """Return the output tables to which this process has already written a given Dataset, each with the
    offsets at which its rows started.

    ``read`` is the id of the read that created the Dataset. Writers add their table to the returned dict.
    Only the most recent read of each group is remembered.
    """
    last_read, tables = _last_reads.get(group, (None, {}))
    if last_read != read:
        tables = {}
        _last_reads[group] = (read, tables)
    return tables


class OpenBatch:
    """Tracks the output tables to which a stream's current micro-batch has been written. The batch stays open
    until the user requests the next one.

    A write finds its batch by consumer group and offsets, because a materialized Dataset no longer refers to
    its source.
    """

    def __init__(self, group: str, offsets: Offsets, tombstones: TombstoneWatch | None = None) -> None:
        self.group = group
        self.tombstones = tombstones
        """Tracks which tombstones the group still needs to read. This information is stored with the offsets
        when a write commits them.
        """
        self.offsets = offsets
        self.offsets_by_table: dict[str, Mapping[Any, int]] = {}
        """For each table that has received this batch, the offsets at which its next write must start. The
        key is a hash of the table's name.
        """
        _open_batches.add(self)

    def close(self) -> dict[Any, int]:
        """Close the batch, and return the offsets at which the next batch starts.

        In each partition, that is the offset of the table that is furthest behind.
        """
        _open_batches.discard(self)
        return {
            name: min((reached.get(name, end) for reached in self.offsets_by_table.values()), default=end)
            for name, end in self.offsets.items()
        }


_open_batches: Final[WeakSet[OpenBatch]] = WeakSet()


def open_batches(group: str, offsets: Offsets) -> list[OpenBatch]:
    """Return the current micro-batches of this process's streams that were read for ``group`` and end at
    ``offsets``.
    """
    return [
        batch
        for batch in _open_batches.copy()
        if batch.group == group
        and batch.offsets.topic_ids.items() <= offsets.topic_ids.items()
        and batch.offsets.items() <= offsets.items()
    ]
