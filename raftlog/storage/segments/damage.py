"""Describes damage in segments and snapshots precisely enough for peers to repair it.

Each frame (encoded entry) contains the CRC of the previous one. Any peer may therefore supply missing frames,
and the CRCs prove them correct: the frames must follow the last valid entry, and lead to an entry whose CRC
is already known. Such an entry is called an *anchor*::

    our file   | 7 | 8 | 9 | ### these bytes are invalid ### | 14 | 15 | …
                         ^ the next frame must follow          ^ 14 contains the crc of 13,
                           this crc                              so 13 is an anchor

Damage to the journal (WAL), the manifest or the identity cannot be repaired in this way, because terms and
votes may have been lost with it.
"""

from collections.abc import Collection
from typing import TypeAlias

from raftlog.errors import DamagedData
from raftlog.storage.config import ReplicaSpec
from raftlog.storage.segments.segment import Segment, replica_folder

Anchor: TypeAlias = tuple[int, int]
"""(index, CRC) of an entry whose checksum is known, so that it can validate repaired entries before it."""


class BrokenLog(DamagedData):
    """The checksum chain of a replica's log is broken within data that had been synced.

    Attributes:
        segment: Describes the segment up to its last valid entry. The next entry belongs at its
            ``end_position``.
        anchors: The later entries whose CRCs are known.
    """

    segment: Segment
    anchors: frozenset[Anchor]

    @classmethod
    def at(cls, segment: Segment, what: str, anchors: Collection[Anchor] = ()) -> BrokenLog:
        """Create the error for a log that is broken at the current end of ``segment``."""
        spec = segment.spec
        error = cls(
            f"{segment.path}: {what} at byte {segment.end_position}: entry {segment.last_index + 1} of "
            f"{spec.topic}-{spec.partition} is needed from another replica",
            path=segment.path,
            position=segment.end_position,
            replica_id=spec.replica_id,
        )
        error.segment = segment
        error.anchors = frozenset(anchors)
        return error

    def with_anchors(self, anchors: Collection[Anchor]) -> BrokenLog:
        """Add entries whose CRCs the caller knows, and return this error."""
        self.anchors |= frozenset(anchors)
        return self


class BrokenSnapshot(DamagedData):
    """A log starts after a snapshot, but none of the snapshots that it could use is valid.

    Attributes:
        indexes: A snapshot at any of these indexes would repair the log.
    """

    indexes: tuple[int, ...]

    @classmethod
    def at(cls, spec: ReplicaSpec, indexes: Collection[int]) -> BrokenSnapshot:
        """Create the error for a replica that needs one of the snapshots at ``indexes``."""
        error = cls(
            f"replica {spec.replica_id} of {spec.topic}-{spec.partition}: its log begins after a snapshot, "
            "and all its snapshots are corrupt or missing",
            path=replica_folder(spec.replica_id),
            replica_id=spec.replica_id,
        )
        error.indexes = tuple(sorted(set(indexes), reverse=True))
        return error
