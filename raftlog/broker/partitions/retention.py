"""Retention: the leader decides which records to delete and proposes that, and every replica then deletes
them.

::

    segments   [0 ……… 900) [900 …… 1800) [1800 ……            900 = SetLogStart proposed by the leader
                    ▲ dropped once SetLogStart(900) is applied and there is a snapshot at its end

A segment is deleted when its newest batch is older than ``retention_ms``, or when the later segments hold at
least ``retention_bytes``. Age is measured in log time (the replicated clock), because record timestamps can
be off by years. Only sealed segments are deleted or compacted, so the leader rolls the active segment with a
SEGMENT_END entry once it is old. Otherwise a partition with little or no traffic would keep it forever.

If a topic is also compacted, its volume files are deleted by the same rules. Because compaction merges old
records with new ones, time-based retention also advances the log start within a volume, and the next
compaction removes the records below it.

The leader also proposes to expire producers that have been idle for a long time. Raft groups that need only
their latest state (the metadata and the coordinators) delete the log below their newest snapshot without a
proposal.
"""

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, Self

from raftlog.config import TopicConfig
from raftlog.storage.segments.ranges import count_beyond_size, count_older, sum_bytes
from raftlog.storage.segments.segment import Segment

EXPIRY_INTERVAL_MS: Final = 3 * 60_000
"""Minimum interval, in log time, between a leader's proposals to expire idle producers."""


class StoredVolume(NamedTuple):
    """The properties of a volume file or sealed segment that retention needs."""

    end_offset: int
    bytes: int
    last_batch_ms: int
    """The log time of the last batch in the file."""


@dataclass(frozen=True, slots=True)
class Retention:
    """A topic's retention limits. A limit of None means that nothing is deleted for that reason.

    Args:
        ms: keep entries younger than this, measured in log time.
        bytes: keep this many of each partition's newest bytes.
    """

    ms: int | None = None
    bytes: int | None = None

    @classmethod
    def of(cls, config: TopicConfig) -> Self:
        """Build the limits from a topic's settings. As in Kafka, a topic whose cleanup policy is only
        "compact" has none.
        """
        if not config.has_retention:
            return cls()
        return cls(config.retention_ms, config.retention_bytes)

    @property
    def has_limit(self) -> bool:
        """Whether retention may delete anything."""
        return self.ms is not None or self.bytes is not None

    def start_offset(
        self, segments: Sequence[Segment], expired_before_ms: int | None, volumes: Sequence[StoredVolume] = ()
    ) -> int | None:
        """Return the offset below which whole segments and volume files can be deleted, or None if all must
        be kept.

        Args:
            segments: the log's segments, oldest first. Unsealed segments are always kept.
            expired_before_ms: the log time before which batches are expired, or None if there is no age
                limit.
            volumes: the volume files that precede the segments, oldest first.
        """
        if expired_before_ms is None and self.bytes is None:
            return None

        remaining_bytes = sum_bytes(segments) + sum(volume.bytes for volume in volumes)
        deletable_end = None
        for volume in volumes:
            remaining_bytes -= volume.bytes
            is_old = expired_before_ms is not None and volume.last_batch_ms < expired_before_ms
            exceeds_size_limit = self.bytes is not None and remaining_bytes >= self.bytes
            if not (is_old or exceeds_size_limit):
                return deletable_end
            deletable_end = volume.end_offset

        deletable_segments = max(
            0 if expired_before_ms is None else count_older(segments, expired_before_ms),
            0 if self.bytes is None else count_beyond_size(segments, self.bytes),
        )
        return segments[deletable_segments - 1].end_offset if deletable_segments else deletable_end


def last_index_below(segments: Sequence[Segment], offset: int) -> int:
    """Return the last log index of the segments that contain only records below ``offset``, or 0 if there are
    none.
    """
    following = bisect_right(segments, offset, key=lambda segment: segment.base_offset) - 1
    return segments[following].base_index - 1 if following > 0 else 0
