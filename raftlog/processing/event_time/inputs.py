"""The source partitions that feed a partition's state, and how far each has been read."""

from collections import deque
from collections.abc import Iterable
from typing import Final

from raftlog.client.work.runner import Raised
from raftlog.processing.event_time.clock import InputClock
from raftlog.processing.stored_state.layout import InputProgress
from raftlog.record.lazy_records import LazyRecords
from raftlog.record.types import Record, TopicPartition


class Input:
    """The reading position and the clock of one source partition.

    A join has several inputs for each partition of its state, one for each source topic.

    Args:
        is_regrouped: whether an earlier stage of the same pipeline writes the topic.
        is_lazy: whether the waiting records stay undecoded, because the operator parses them in bulk.
    """

    def __init__(
        self,
        place: TopicPartition,
        saved: InputProgress,
        clock: InputClock,
        *,
        is_regrouped: bool,
        is_lazy: bool = False,
    ) -> None:
        self.place: Final = place
        self.is_regrouped: Final = is_regrouped
        self.clock: Final = clock
        self.waiting: Final[deque[Record] | LazyRecords] = LazyRecords() if is_lazy else deque()
        self.end = 0
        """The high watermark at the latest lookup."""
        self.is_end_known = False
        """Whether a lookup of the end has been applied since the partition was loaded."""
        self.stop: int | None = None
        """The offset at which a run with ``until`` stops reading."""
        self.last_advance: tuple[int, float] | None = None
        """For a regrouped input, its clock's limit, and when that was last seen to advance."""
        self.restore(saved)

    def restore(self, saved: InputProgress) -> None:
        """Return to a committed position, and drop the waiting records."""
        self.topic_id = saved.topic_id
        self.offset = saved.offset
        self.clock.restore(saved)
        self.waiting.clear()

        self.retried_count = 0
        """How many of the first waiting records are retried dead letters, which do not move the offset."""
        self.next_record_time: int | Raised | None = None
        """The time of the first waiting record, or why it has none. The value is None until it is needed."""
        self.later_times: dict[int, int | Raised | None] = {}
        """The event times of waiting records, by offset, that were extracted early to check for an outlier.
        """

        self.expects_more_records = False
        """Whether more records are about to arrive, so that a join must wait for them if none is waiting."""
        self.last_aligned_offset = saved.offset
        """The offset at which this input was last found not to be far ahead of a regrouped one."""
        self.has_unread = False
        """Whether the partition has more records to poll, beyond those in ``waiting``."""
        self.needs_successors = False
        """Whether the next record's timestamp is suspiciously far ahead, and more records must be polled to
        compare it with.
        """

    @property
    def has_caught_up(self) -> bool:
        """Whether all records up to the latest known end have been processed."""
        return not (self.expects_more_records or self.waiting)

    def receive(self, records: Iterable[Record], now_ms: int) -> None:
        """Append records that have been polled."""
        waiting = len(self.waiting)
        self.waiting.extend(records)
        self.needs_successors = False
        self.clock.note_active(now_ms, waiting, len(self.waiting) - waiting)

    def pass_records(self, count: int) -> None:
        """Mark the first ``count`` waiting records as processed. None of them may be a retried dead
        letter.
        """
        assert isinstance(self.waiting, LazyRecords), "only records that are parsed in bulk pass together"
        self.offset = self.waiting.offset_at(count - 1) + 1
        self.next_record_time = None
        self.waiting.remove(count)

    def add_retried(self, records: list[Record]) -> None:
        """Put retried dead letters ahead of the waiting records."""
        self.waiting.extendleft(reversed(records))
        self.retried_count = self.retried_count + len(records)
        self.next_record_time = None
