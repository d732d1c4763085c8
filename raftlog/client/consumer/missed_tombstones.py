"""Detects that compaction has removed tombstones which a reader had not reached yet.

A fetch from the compacted part of a partition says where the removed tombstones end. A reader below that
offset has not necessarily missed anything, because it needs only the tombstones of values that it has seen,
and compaction removes a deleted value long before its tombstone. Each reader therefore remembers how far
compaction had come when it began, and *needs* tombstones only from that offset on::

    offsets    0 ……… position ……… needed from ……… end of the removed tombstones ………
                                  └──────────── missed ────────────┘

Until its position has passed that offset, a group stores the offset as a *note* in the metadata of its
commits. A group that restarts during its first read thus raises no false alarm.
"""

from __future__ import annotations

import re
from typing import Final, TypeVar

from msgspec.structs import replace

from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.net.rpc import FetchedPartition, GroupOffset, OffsetCommitRequest, StageOffsetsRequest
from raftlog.record.types import TopicPartition

_Commit = TypeVar("_Commit", bound=OffsetCommitRequest | StageOffsetsRequest)

_NOTE_PREFIX: Final = "raftlog.tombstones-from:"
_NOTE: Final = re.compile(re.escape(_NOTE_PREFIX) + r"([0-9]{1,19})")


class MissedTombstones(Exception):
    """Compaction has removed at least one unread tombstone at these offsets. Users never get this error."""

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
        """The message for a reader that continues without the tombstones."""
        return (
            f"{self}, so keys that were read earlier may have been deleted. If you keep a copy of the topic, "
            "rebuild it from the beginning. To prevent this, raise the topic's delete_retention_ms"
        )


def raise_missed(missed: MissedTombstones) -> None:
    """Raise ``missed``. Readers that reload the topic after missing tombstones use this as
    ``on_missed_tombstones``.
    """
    raise missed


class TombstoneWatch:
    """Tracks the offset from which one reader needs the tombstones of each partition."""

    def __init__(self) -> None:
        self.is_enabled = True
        """Whether to check for missed tombstones. It is False for a reader that only inspects records and
        keeps no state.
        """
        self._needed_from: dict[tuple[bytes, int], int] = {}

    def needed_from(self, topic_id: bytes, partition: int) -> int:
        """Return the offset below which removed tombstones do not concern the reader."""
        return self._needed_from.get((topic_id, partition), 0)

    def set_needed_from(self, topic_id: bytes, partition: int, offset: int) -> None:
        """Set the offset that :meth:`needed_from` returns."""
        self._needed_from[topic_id, partition] = offset

    def check(
        self, view: PartitionView, offset: int, row: FetchedPartition, *, is_new_read: bool = False
    ) -> MissedTombstones | None:
        """Return the tombstones that compaction removed before a reader at ``offset`` got them, according to
        a fetch response, or None.

        Args:
            is_new_read: Whether the reader begins here. That is assumed at the start of the partition.
        """
        if row.tombstones is None or not self.is_enabled:
            return None
        needed_from = self.needed_from(view.topic_id, view.index)
        if is_new_read or offset <= row.log_start:
            needed_from = max(needed_from, row.tombstones.unneeded_below, row.tombstones.end)
            self.set_needed_from(view.topic_id, view.index, needed_from)
            return None
        missed = range(max(offset, needed_from), row.tombstones.end)
        return MissedTombstones(view, missed) if missed else None

    def accept(self, missed: MissedTombstones) -> None:
        """Let the reader continue without these tombstones."""
        self.set_needed_from(missed.view.topic_id, missed.view.index, missed.offsets.stop)

    def note_for(self, topic_id: bytes, partition: int, offset: int) -> str:
        """Return the commit metadata that stores from which offset the reader needs tombstones. It is empty
        once the reader has passed that offset.
        """
        needed_from = self.needed_from(topic_id, partition)
        return f"{_NOTE_PREFIX}{needed_from}" if needed_from > offset else ""

    def add_notes(self, request: _Commit) -> _Commit:
        """Return the commit request with metadata that says from which offsets the reader needs tombstones.
        Metadata that the user has set takes precedence.
        """
        if not self._needed_from:
            return request
        offsets = [
            replace(each, metadata=each.metadata or self.note_for(each.topic_id, each.partition, each.offset))
            for each in request.offsets
        ]
        return replace(request, offsets=offsets)

    def take_note(self, committed: GroupOffset) -> GroupOffset:
        """Load from a committed offset's metadata which tombstones the reader needs, and return the offset
        without that metadata.
        """
        note = _NOTE.fullmatch(committed.metadata)
        if note is None:
            return committed
        key = committed.topic_id, committed.partition
        self.set_needed_from(*key, max(int(note[1]), self.needed_from(*key)))
        return replace(committed, metadata="")
