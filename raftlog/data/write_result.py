"""The result of writing a Dataset to a topic or a table."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from raftlog.record.types import TopicPartition


@dataclass(frozen=True, kw_only=True)
class WriteResult:
    """Reports the ways in which a successful write may differ from what you expect.

    In the usual case, all fields are empty or 0. Most can be set only if the write's ``accept`` names their
    problem. A write to a topic sets only ``uncommitted_group``. Nested columns
    are named by their paths, such as "address.zip__text".
    """

    uncommitted_group: str | None = None
    """The consumer group for which the Dataset was read, if the write had ``commit=None``. After a crash, the
    same rows may be written again.
    """
    sibling_values: Mapping[str, int] = field(default_factory=dict)
    """The number of values that went to each sibling column, such as ``price__double``, because they do not
    fit the column of their field. A query that uses only ``price`` misses them.
    """
    dropped_siblings: frozenset[str] = frozenset()
    """The sibling columns that a transformation received but did not return, although it kept their field.
    Any values in them were not stored.
    """
    possibly_erased: Mapping[str, int] = field(default_factory=dict)
    """For each column, the number of Debezium updates whose null may stand for an unchanged large value. The
    null was stored. ``REPLICA IDENTITY FULL`` prevents this.
    """
    unmatched_keys: int = 0
    """The number of upserted rows whose record key differs from their key column. A later tombstone would not
    delete these rows.
    """
    missed_tombstones: Mapping[TopicPartition, range] = field(default_factory=dict)
    """The offset range in each partition from which compaction removed tombstones before they were applied to
    the table. Rows that should have been deleted may stay in the table, until you drop it and run the
    pipeline again.
    """
    skipped: Mapping[TopicPartition, range] = field(default_factory=dict)
    """The offsets of earlier records that the table will never get. Either the table is new and starts
    after those records, or retention has deleted them and the group was reset.
    """
    already_written: Mapping[TopicPartition, range] = field(default_factory=dict)
    """The offsets that were not written again, because the table already has their records. This happens
    after a crash, and after a reset of the group.
    """
    unfit_records: int = 0
    """The number of records that do not fit the schema. They are either dead letters of the stream's batch,
    or rows with null fields and a reason in ``_error``. Rows count only if they still have that column.
    """
    long_history: bool = False
    """True if the table has so many versions that writes are slow. ``keep_history=`` deletes the old ones.
    Only a write with ``commit=`` checks this.
    """
