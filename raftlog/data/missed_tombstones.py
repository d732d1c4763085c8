"""Detects that compaction has removed tombstones which a Ray Data pipeline had not read.

``client/consumer/missed_tombstones.py`` explains how the detection works. Ray's read tasks do not know what
the pipeline has read before, so the check runs in the driver. It makes one small fetch at the start of each
offset range of a compacted topic.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any, Final

from raftlog.api.extension import (
    LOOKUP_TIMEOUT_S,
    READ_UNCOMMITTED,
    UNKNOWN_TERM,
    MissedTombstones,
    TombstoneWatch,
    client_of,
)
from raftlog.config import is_compacted
from raftlog.data.groups import committed_rows
from raftlog.data.reading import fetch
from raftlog.errors import OffsetOutOfRange
from raftlog.model.table_findings import TABLES_PREFIX
from raftlog.record.types import TopicPartition
from raftlog.util.commands import shell_command

if TYPE_CHECKING:
    from raftlog.api.extension import Log
    from raftlog.data.spans import Offsets


class TombstoneCheck:
    """Checks the reads of one group, or of one table, for missed tombstones."""

    def __init__(self, log: Log) -> None:
        self.watch: Final = TombstoneWatch()
        self._client = client_of(log)
        self._starts_at_risk: dict[TopicPartition, int] = {}
        """The partitions in which the current read resumes inside the compacted part of the log, and so could
        miss tombstones. Each value is the read's start offset.
        """

    def before_read(self, offsets: Offsets, resumed: Collection[TopicPartition]) -> list[MissedTombstones]:
        """Return the tombstones that a read of these offset ranges will miss, because compaction has removed
        them.

        Each range of missed tombstones is reported only once.

        Args:
            resumed: The partitions in which the read continues an earlier one.
        """
        starts = {name: start for name, start in offsets.starts.items() if start < offsets.get(name, start)}
        return self._client.io.call(self._check(starts, resumed))

    def after_read(self) -> list[MissedTombstones]:
        """Return the tombstones that compaction removed during the read, and that the read may therefore have
        missed.
        """
        starts = self._starts_at_risk
        return self._client.io.call(self._check(starts, starts)) if starts else []

    async def _check(
        self, starts: Mapping[TopicPartition, int], resumed: Collection[TopicPartition]
    ) -> list[MissedTombstones]:
        """Return the tombstones that compaction has removed from the reads that begin at ``starts``.

        ``resumed`` has the partitions in which the read continues an earlier one. Those that may still lose
        tombstones during the read are stored in ``_starts_at_risk``, so that :meth:`after_read` checks them
        again.
        """
        cluster = self._client.cluster
        all_missed: list[MissedTombstones] = []
        self._starts_at_risk = {}

        async def check(name: TopicPartition, start: int) -> None:
            view = await cluster.partition(*name, timeout=LOOKUP_TIMEOUT_S)
            # Fetch as little as possible, because only the response's information about tombstones is needed.
            fetched = await fetch(
                cluster, view, start, last_term=UNKNOWN_TERM, isolation=READ_UNCOMMITTED, bytes_max=1
            )
            row = fetched.row
            assert row is not None, "a fetch from a broker has its response"
            # The broker sets ``row.tombstones`` only if the read starts in the compacted part of the log,
            # where compaction may remove further tombstones while the read runs. A new read, or one from the
            # start of the log, is not at risk, because it has not yet seen the values that they delete.
            if row.tombstones is not None and name in resumed and start > row.log_start:
                self._starts_at_risk[name] = start
            if missed := self.watch.check(view, start, row, is_new_read=name not in resumed):
                # Accept the loss, so that it is reported only once.
                self.watch.accept(missed)
                all_missed.append(missed)

        topics = {name.topic for name in starts}
        compacted_topics = {
            topic
            for topic in topics
            if is_compacted((await cluster.topic(topic, timeout=LOOKUP_TIMEOUT_S)).config)
        }
        await asyncio.gather(
            *(check(name, start) for name, start in starts.items() if name.topic in compacted_topics)
        )
        return all_missed


class GroupTombstoneCheck:
    """Raises OffsetOutOfRange when a consumer group's reads miss tombstones that compaction has removed.

    If the group writes to tables, each table write does this check instead, because each table has its own
    offsets.

    Args:
        places: The partitions that the group reads.
    """

    def __init__(self, log: Log, group: str, places: Collection[TopicPartition]) -> None:
        self._group = group
        self._cluster_name = client_of(log).cluster.name
        self._check = TombstoneCheck(log)
        self.watch: Final = self._check.watch
        topics = client_of(log).cluster.cache.topics
        compacted = [
            name for name in places if name.topic in topics and is_compacted(topics[name.topic].config)
        ]

        rows = committed_rows(log, group, compacted) if compacted else {}
        for row in rows.values():
            self.watch.take_note(row)
        self._resumed: set[Any] = set(rows)
        self.has_tables = any(row.metadata.startswith(TABLES_PREFIX) for row in rows.values())

    def before_read(self, offsets: Offsets) -> None:
        """Raise if compaction has removed tombstones from the ranges that are about to be read."""
        if not self.has_tables:
            self._raise_for(self._check.before_read(offsets, self._resumed))
            self._resumed.update(offsets)

    def after_read(self) -> None:
        """Raise if compaction has removed tombstones from the ranges while they were being read."""
        if not self.has_tables:
            self._raise_for(self._check.after_read())

    def with_notes(self, rows: Mapping[Any, tuple[int, str]], read: Offsets) -> dict[Any, tuple[int, str]]:
        """Return the (offset, metadata) pairs to commit.

        Empty metadata is filled in with the offset from which the group must see all tombstones.
        """
        return {
            name: (
                offset,
                metadata or self.watch.note_for(read.topic_ids[name.topic], name.partition, offset),
            )
            for name, (offset, metadata) in rows.items()
        }

    def _raise_for(self, found: list[MissedTombstones]) -> None:
        if not found:
            return
        missed = min(found, key=lambda each: each.place)
        reset = shell_command(
            "raftlog groups reset", self._group, missed.place.topic, to="earliest", cluster=self._cluster_name
        )
        raise OffsetOutOfRange(
            f"{missed}, so keys that group {self._group!r} has read earlier may have been deleted",
            topic=missed.place.topic,
            partition=missed.place.partition,
            hint=f"discard your copy of the topic, and read it again after {reset}. To prevent this, raise "
            "the topic's delete_retention_ms",
        )
