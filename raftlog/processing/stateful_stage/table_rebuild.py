"""Rebuilds the table of a join after compaction has removed tombstones that the join had not read.

The worker pauses reading the table's topic at the missing tombstones, and scans the topic for the keys that
it still has. A row whose key is not among them must have been deleted. The other rows are kept, because any
records that change them will still be read.

The deletions are committed like any other change of the state. The same transaction records in the group's
offsets that the tombstones are no longer needed (``consumer/missed_tombstones.py``).
"""

import asyncio
import logging
from contextlib import aclosing
from dataclasses import dataclass

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.consumer.compaction_check import compacted_beyond
from raftlog.client.consumer.core import ConsumerCore
from raftlog.client.consumer.missed_tombstones import MissedTombstones
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.net.rpc_records import OFFSET_LATEST
from raftlog.processing.calling.calls import Calls
from raftlog.processing.engine.operator import Operator
from raftlog.processing.event_time.inputs import Input
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.group_reader import GroupReader
from raftlog.processing.stateful_stage.progress_records import read_batches
from raftlog.processing.stored_state.layout import Progress
from raftlog.record.types import TopicPartition

log = logging.getLogger("raftlog.client")


@dataclass(slots=True)
class _Rebuild:
    """A rebuild of a join's table that is in progress, and has not deleted the stale rows yet."""

    missed: MissedTombstones
    keys: asyncio.Task[set[bytes]]
    is_at_gap: bool = True
    """Whether the input has reached the offset at which tombstones are missing. It is False after a rollback,
    until the input gets there again.
    """


@dataclass(frozen=True, slots=True)
class _Applied:
    """The information needed to undo a table's rebuild if its transaction aborts."""

    view: PartitionView
    needed_from: int
    saved: Progress


class TableRebuilds:
    """Rebuilds a join's table after compaction has removed tombstones that the worker had not yet read."""

    def __init__(
        self,
        cluster: ClusterClient,
        operator: Operator,
        calls: Calls,
        core: ConsumerCore,
        reader: GroupReader,
    ) -> None:
        self._cluster = cluster
        self._group = core.config.group
        self._operator = operator
        self._calls = calls
        self._tombstone_watch = core.tombstones
        self._reader = reader
        self._running: dict[PartitionState, _Rebuild] = {}
        self._applied: dict[PartitionState, _Applied] = {}

    def begin(self, part: PartitionState, missed: MissedTombstones) -> None:
        """Start rebuilding a join's table that has missed tombstones, by reading which keys its topic still
        has.
        """
        if part in self._running:
            self._running[part].is_at_gap = True
            return
        keys = asyncio.create_task(_read_keys(self._cluster, missed.view))
        keys.add_done_callback(lambda _: self._calls.changed.set())
        self._running[part] = _Rebuild(missed, keys)

    def holds_back(self, part: PartitionState, source: Input) -> bool:
        """Return whether reading this input must pause until its join table has been rebuilt."""
        return part in self._running and self._running[part].is_at_gap and source is part.table

    def apply_finished(self) -> None:
        """Delete the stale rows of each join table whose scan of its topic has finished. Call this only
        between batches.

        Raises:
            RaftlogError: The keys could not be read. The next poll of the input begins another rebuild.
        """
        for part, rebuild in list(self._running.items()):
            missed = rebuild.missed
            source = part.input_of(missed.place.topic)
            # Wait until the scan has ended, and all records before the missing tombstones are processed.
            if not (rebuild.is_at_gap and rebuild.keys.done()) or source.waiting:
                continue

            del self._running[part]
            count = self._delete_rows(part, source, keys_to_keep=rebuild.keys.result())

            # ``accept`` below moves the offset from which the reader needs tombstones past the missing ones.
            # An abort must undo that, so remember the offset as it was before the transaction's first
            # rebuild. ``part.saved`` is the progress of the last commit, and so identifies the transaction.
            if part not in self._applied or self._applied[part].saved is not part.saved:
                needed_from = self._tombstone_watch.needed_from(missed.view.topic_id, missed.view.index)
                self._applied[part] = _Applied(missed.view, needed_from, part.saved)

            self._tombstone_watch.accept(missed)
            part.is_changed = True
            log.warning(
                "group %s: %s, so the join has rebuilt its table, and has removed %d deleted keys. The times "
                "of those deletions are lost, so records from before them may have found no match. To "
                "prevent this, raise the topic's delete_retention_ms",
                self._group,
                missed,
                count,
            )
            self._reader.count_tombstones(missed, count)

    def _delete_rows(self, part: PartitionState, source: Input, keys_to_keep: set[bytes]) -> int:
        """Delete all rows except those with these keys, and return how many were deleted."""
        count = 0
        for key in sorted(part.store.keys_with_slots - keys_to_keep):
            # The key's real tombstone was removed by compaction, so the time of the deletion is unknown.
            # Assume the earliest possible time, just after the newest record read so far. That way, no record
            # is joined with a row that had already been deleted.
            count += self._operator.delete_row(part, key, source.clock.newest + 1, source.offset)
        return count

    def roll_back(self, part: PartitionState) -> None:
        """Reset the partition's table rebuild, if it has one, after the partition was rolled back to its last
        commit.
        """
        if part in self._running:
            self._running[part].is_at_gap = False
        applied = self._applied.pop(part, None)
        # If the table was rebuilt after the last commit, the rollback has undone the rebuild. Detect that
        # from ``part.saved``, which every commit replaces with a new object.
        if applied is not None and applied.saved is part.saved:
            self._tombstone_watch.set_needed_from(
                applied.view.topic_id, applied.view.index, applied.needed_from
            )

    def drop(self, part: PartitionState) -> None:
        """Forget a partition that the worker has given up."""
        self.roll_back(part)
        if (rebuild := self._running.pop(part, None)) is not None and not rebuild.keys.cancel():
            rebuild.keys.exception()  # the result no longer matters


async def _read_keys(cluster: ClusterClient, view: PartitionView) -> set[bytes]:
    """Return every key that has a record in the partition, even if that is a tombstone."""
    place = TopicPartition(view.topic, view.index)
    keys: set[bytes] = set()
    start = None
    end = await OffsetFinder(cluster).find(view, OFFSET_LATEST)

    while True:
        async with aclosing(read_batches(cluster, place, start, end)) as batches:
            async for records in batches:
                keys.update(record.key or b"" for record in records)
                await asyncio.sleep(0)  # buffered records need no wait, and heartbeats must still be sent

        # During the scan, compaction may have replaced a key's record with a newer one beyond ``end``. Read
        # further in that case, or the key would seem to be deleted.
        if not (further := await compacted_beyond(cluster, {view: end})):
            return keys
        start = end
        end = further[place]
