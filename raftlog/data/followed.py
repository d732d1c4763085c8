"""What a group knows of the tables that it follows.

Each table says itself how far it is. But one that has no offsets, because it was made anew, does not say
where it has to begin, and a stream knows no tables. So the metadata of the group's offsets name them::

    tables:5f1c09aa77b2=0-120,c3d41e0b96f8=100-110       a digest of its name = where it began - where it was

Whoever else commits for the group leaves none of that, by which a reset is told from following.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakSet

from raftlog.data.groups import committed_rows

if TYPE_CHECKING:
    from raftlog import Log
    from raftlog.data.spans import Offsets

TABLES_MAX: Final = 64
"""A group remembers the tables that it has followed last."""
_PREFIX: Final = "tables:"
_TABLE: Final = re.compile(r"([0-9a-f]{12})=(\d+)-(\d+)")


class Extent(NamedTuple):
    """The offsets of a partition that a table has."""

    origin: int
    position: int


@dataclass(frozen=True, slots=True)
class Followed:
    """A group in one partition."""

    offset: int
    tables: Mapping[str, Extent] = field(default_factory=dict)
    """By :func:`digest_of` their names; the last one was written last."""

    def with_table(self, offset: int, table: str, extent: Extent) -> Followed:
        """At another offset, and with news of a table."""
        others = [each for each in self.tables.items() if each[0] != table]
        return Followed(offset, dict([*others, (table, extent)][-TABLES_MAX:]))

    def to_commit(self) -> tuple[int, str]:
        """The offset and its metadata."""
        tables = ",".join(f"{name}={each.origin}-{each.position}" for name, each in self.tables.items())
        return self.offset, tables and _PREFIX + tables


def digest_of(table: str) -> str:
    """What a group calls a table."""
    return hashlib.sha256(table.encode(errors="surrogatepass")).hexdigest()[:12]


def followed_by(log: Log, group: str, places: Sequence[Any]) -> dict[Any, Followed]:
    """A group in those of the partitions where it has committed. Raises as :func:`committed_rows`."""
    found = {}
    for name, row in committed_rows(log, group, places).items():
        tables = _TABLE.findall(row.metadata) if row.metadata.startswith(_PREFIX) else []
        extents = {table: Extent(int(origin), int(position)) for table, origin, position in tables}
        found[name] = Followed(row.offset, extents)
    return found


def nearest_ahead(followed: Mapping[Any, Followed], starts: Mapping[Any, int]) -> dict[Any, int] | None:
    """The positions of the table that is least ahead of these offsets; None: no table is ahead."""
    tables = {table for each in followed.values() for table in each.tables}
    found = []
    for table in sorted(tables):
        known = {name: each.tables[table].position for name, each in followed.items() if table in each.tables}
        positions = {name: max(start, known.get(name, start)) for name, start in starts.items()}
        if positions != starts:
            found.append(positions)
    return min(found, key=lambda positions: sum(positions.values()), default=None)


_last_reads: Final[dict[str, tuple[str, dict[str, dict[Any, int]]]]] = {}


def tables_of_read(group: str, read: str) -> dict[str, dict[Any, int]]:
    """The tables to which this process has written a read of a group, and where each of them began. Whoever
    writes adds to it. Only the last read of each group is remembered."""
    if group not in _last_reads or _last_reads[group][0] != read:
        _last_reads[group] = (read, {})
    return _last_reads[group][1]


class OpenBatch:
    """The batch of a stream, until the next one is asked for. More tables may get it until then.

    Writes find it by group and offsets, because rows that were materialized do not say where they come from.
    """

    def __init__(self, group: str, offsets: Offsets) -> None:
        self.group = group
        self.offsets = offsets
        self.reached: dict[str, Mapping[Any, int]] = {}
        """Where each table goes on that was given the batch."""
        _open.add(self)

    def close(self) -> dict[Any, int]:
        """Returns where the next batch begins: with the table that is furthest behind."""
        _open.discard(self)
        return {
            name: min((each.get(name, end) for each in self.reached.values()), default=end)
            for name, end in self.offsets.items()
        }


_open: Final[WeakSet[OpenBatch]] = WeakSet()


def open_batches(group: str, offsets: Offsets) -> list[OpenBatch]:
    """The batches of this process's streams that these offsets are of."""
    return [
        each
        for each in _open.copy()
        if each.group == group
        and each.offsets.topic_ids.items() <= offsets.topic_ids.items()
        and each.offsets.items() <= offsets.items()
    ]
