"""Detects that compaction has removed tombstones which a reader had not reached yet.

A fetch response for the compacted part of a partition includes the offset at which the removed tombstones
end. A reader below that offset has not necessarily missed anything. It needs only the tombstones of values
that it has seen, and compaction removes a deleted value long before the value's tombstone. Each reader
therefore remembers how far compaction had progressed when the reader started, and *needs* tombstones only
from that offset on::

    offsets    0 ……… position ……… needed from ……… end of the removed tombstones ………
                                  └──────────── missed ────────────┘

Until a group's position has passed the "needed from" offset, the group stores that offset in the metadata of
its commits, as a *note*. This prevents a false alarm if the group restarts during its first read.
"""

import re
from typing import Final, TypeVar

from msgspec.structs import replace

from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.net.rpc_groups import GroupOffset, OffsetCommitRequest, StageOffsetsRequest
from raftlog.net.rpc_records import FetchedPartition
from raftlog.record.types import TopicPartition

_Commit = TypeVar("_Commit", bound=OffsetCommitRequest | StageOffsetsRequest)

_NOTE_PREFIX: Final = "raftlog.tombstones-from:"
_NOTE: Final = re.compile(re.escape(_NOTE_PREFIX) + r"([0-9]{1,19})")


class MissedTombstones(Exception):
    """Signals that compaction has removed at least one unread tombstone in a range of offsets.

    This exception is internal, and never reaches users.
    """

    def __init__(self, view: PartitionView, offsets: range) -> None:
        super().__init__(
            f"compaction has removed tombstones of {view} between offsets {offsets.start} and "
            f"{offsets.stop - 1} before they were read"
        )
        self.view: Final = view
        self.place: Final = TopicPartition(view.topic, view.index)
        self.offsets: Final = offsets

    @property
    def warning(self) -> str:
        """The warning to log if the reader continues although it has missed the tombstones."""
        return (
            f"{self}, so keys that were read earlier may have been deleted. If you keep a copy of the topic, "
            "rebuild it from the beginning. To prevent this, raise the topic's delete_retention_ms"
        )


def raise_missed(missed: MissedTombstones) -> None:
    """Raise ``missed``.

    This is the ``on_missed_tombstones`` callback of readers that respond by reloading the whole topic.
    """
    raise missed


class TombstoneWatch:
    """Detects when compaction has removed tombstones that one reader still needed.

    For each partition, it tracks the offset from which the reader must see every tombstone.
    """

    def __init__(self) -> None:
        self.is_enabled = True
        """Whether to check for missed tombstones. It is False for a reader that only inspects records and
        keeps no state.
        """
        self._needed_from: dict[tuple[bytes, int], int] = {}

    def needed_from(self, topic_id: bytes, partition: int) -> int:
        """Return the offset from which the reader must see every tombstone. Earlier ones may safely be
        removed.
        """
        return self._needed_from.get((topic_id, partition), 0)

    def set_needed_from(self, topic_id: bytes, partition: int, offset: int) -> None:
        """Set the offset that :meth:`needed_from` returns."""
        self._needed_from[topic_id, partition] = offset

    def check(
        self, view: PartitionView, offset: int, row: FetchedPartition, *, is_new_read: bool = False
    ) -> MissedTombstones | None:
        """Check a fetch response for tombstones that compaction removed before a reader at ``offset`` got
        them.

        Return the missed tombstones, or None if there are none.

        Args:
            is_new_read: Whether the reader starts at ``offset``, instead of resuming an earlier read. A read
                from the start of the partition always counts as new.
        """
        if row.tombstones is None or not self.is_enabled:
            return None

        needed_from = self.needed_from(view.topic_id, view.index)
        if is_new_read or offset <= row.log_start:
            # A reader that starts here has seen no value yet, so it needs none of the tombstones that are
            # already gone.
            needed_from = max(needed_from, row.tombstones.unneeded_below, row.tombstones.end)
            self.set_needed_from(view.topic_id, view.index, needed_from)
            return None

        missed = range(max(offset, needed_from), row.tombstones.end)
        return MissedTombstones(view, missed) if missed else None

    def accept(self, missed: MissedTombstones) -> None:
        """Stop reporting these missed tombstones, so that the reader can continue."""
        self.set_needed_from(missed.view.topic_id, missed.view.index, missed.offsets.stop)

    def note_for(self, topic_id: bytes, partition: int, offset: int) -> str:
        """Return the metadata string to commit with ``offset``, which records the value of
        :meth:`needed_from`.

        The string is empty once the reader has reached that value, because it no longer matters then.
        """
        needed_from = self.needed_from(topic_id, partition)
        return f"{_NOTE_PREFIX}{needed_from}" if needed_from > offset else ""

    def add_notes(self, request: _Commit) -> _Commit:
        """Return a copy of a commit request that also records from which offsets the reader needs tombstones.

        The information goes into each offset's metadata string, unless the user has set that string.
        """
        if not self._needed_from:
            return request
        offsets = [
            replace(row, metadata=row.metadata or self.note_for(row.topic_id, row.partition, row.offset))
            for row in request.offsets
        ]
        return replace(request, offsets=offsets)

    def take_note(self, committed: GroupOffset) -> GroupOffset:
        """Restore the value of :meth:`needed_from` from a committed offset's metadata, if it is stored there.

        Return the committed offset with that internal metadata removed.
        """
        note = _NOTE.fullmatch(committed.metadata)
        if note is None:
            return committed
        noted_offset = int(note[1])
        needed_from = max(noted_offset, self.needed_from(committed.topic_id, committed.partition))
        self.set_needed_from(committed.topic_id, committed.partition, needed_from)
        return replace(committed, metadata="")
