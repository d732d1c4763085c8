"""Proposes the deletion of what has expired in a partition: records, and the state of idle producers.

``retention.py`` has the rules, and explains why the leader also rolls old segments.
"""

from collections.abc import Callable
from typing import Final

from raftlog.broker.archiving.volumes.archiver import PartitionArchiving
from raftlog.broker.partitions.compaction import PartitionCompaction
from raftlog.broker.partitions.record_replica import RecordReplica, ignore_result
from raftlog.broker.partitions.retention import EXPIRY_INTERVAL_MS, Retention
from raftlog.broker.partitions.skipped_tasks import store_skipped_tasks
from raftlog.broker.partitions.volume_retention import VolumeRetention
from raftlog.broker.queues.custom_task_ids import TaskIdKeeper
from raftlog.record.frame import SEGMENT_END
from raftlog.state.partition import Command, ExpireProducers, KeepProducers, PartitionState, SetLogStart
from raftlog.state.task_ends import PERIOD_MS

_DELETED_SEGMENT_BYTES_MIN: Final = 1 << 20
"""A smaller segment is not rolled for a deletion, or frequent deletions would each create a file."""
_SEGMENT_CHECK_INTERVAL_MS_MAX: Final = 60_000


class PartitionExpiry:
    """Applies retention to a partition while this replica leads.

    Args:
        propose: proposes a command that was validated against the staged state.
    """

    def __init__(
        self,
        replica: RecordReplica,
        compaction: PartitionCompaction,
        archiving: PartitionArchiving,
        volume_retention: VolumeRetention,
        propose: Callable[[PartitionState, Command], None],
    ) -> None:
        self._replica = replica
        self._compaction = compaction
        self._archiving = archiving
        self._volume_retention = volume_retention
        self._propose_command = propose
        self._retention: Retention
        self._next_segment_check_ms = 0
        """When to next check whether the active segment is old enough to be rolled."""
        self._task_id_keeper = TaskIdKeeper()
        self._last_producer_expiry_ms = 0
        """The log time at which this leader last proposed to expire idle producers."""

    def configure(self, retention: Retention) -> None:
        """Apply the retention limits of new topic settings."""
        self._retention = retention
        self._next_segment_check_ms = 0

    @property
    def may_end_segment(self) -> bool:
        """Whether the active segment's age should be checked now, because rolling it would let its records be
        deleted, compacted or archived.
        """
        log = self._replica.log
        active_segment = self._replica.log.segments[-1]
        is_wanted = bool(active_segment.missing) or log.wants_segment_end or self._has_deleted_active_segment
        if self._replica.host.now_ms() < self._next_segment_check_ms and not is_wanted:
            return False

        can_be_rolled = log.end_offset > active_segment.base_offset and not active_segment.is_full
        return can_be_rolled and (
            self._retention.has_limit
            or self._replica.settings.is_compacted
            or self._archiving.should_archive_segments
            or is_wanted
        )

    @property
    def _has_deleted_active_segment(self) -> bool:
        """Whether all records of a large active segment are deleted. Only a roll frees its space."""
        is_large = self._replica.log.segments[-1].append_position >= _DELETED_SEGMENT_BYTES_MIN
        return is_large and self._replica.machine.log_start >= self._replica.log.end_offset

    def end_old_segment(self) -> None:
        """Roll the active segment if its first batch has reached the maximum segment age, or if all of its
        records have expired or were deleted. Also roll it if it is due for archiving, or if its file is
        damaged.
        """
        if not (self.may_end_segment and self._replica.host.is_in_contact_with_metadata_leader):
            return

        staged = self._replica.check_leading()
        age_ms = self._replica.settings.segment_ms_max
        retention_ms = self._retention.ms
        first_ms, last_ms = self._replica.log.newest_segment_times()
        if (
            first_ms < self._replica.leader_time_ago(age_ms)
            or (retention_ms is not None and last_ms < self._replica.leader_time_ago(retention_ms))
            or self._archiving.wants_segment_end(first_ms)
            # The segment has lost records. Readers can skip them only after it has been rolled and rewritten
            # as a volume file.
            or self._replica.log.segments[-1].missing
            or self._replica.log.wants_segment_end
            or self._has_deleted_active_segment
        ):
            self._replica.propose(staged, SEGMENT_END, b"", ignore_result)
            if self._has_deleted_active_segment:
                # A segment can be removed only once another follows it, which takes one more entry.
                self._propose_command(staged, SetLogStart(staged.log_start))
        else:  # Check rarely, so that thousands of idle partitions stay cheap.
            shortest_limit_ms = age_ms if retention_ms is None else min(age_ms, retention_ms)
            interval_ms = min(shortest_limit_ms // 16, _SEGMENT_CHECK_INTERVAL_MS_MAX)
            self._next_segment_check_ms = self._replica.host.now_ms() + interval_ms

    async def apply_retention(self) -> None:
        if not self._replica.host.is_in_contact_with_metadata_leader:
            return  # the metadata is stale, and the topic's retention may have been increased
        if not self._retention.has_limit:
            return

        settings = self._replica.settings
        start = await self._volume_retention.find_start(self._retention)
        staged = self._replica.check_leading()
        self._compaction.files.queue_compaction.note_expired(start, settings)
        start = staged.queues.deletable_below(start)
        await store_skipped_tasks(self._replica.host, staged.queues, start)

        staged = self._replica.check_leading()
        # Compute the deletable offset again. During the ``await`` above, a new task queue may have been
        # opened that needs the records which retention is about to delete.
        start = staged.queues.deletable_below(start)
        if start > staged.log_start:
            self._propose_command(staged, SetLogStart(start))

    def expire_producers(self) -> None:
        """Propose to forget the producers that have been idle for ``producer_expiry_ms``."""
        # Only the leader has a staged state.
        staged = self._replica.staged
        if staged is None or not staged.producers:
            return
        self._replica.check_serving()

        now_ms = self._replica.leader_time_ms()
        before_ms = self._replica.leader_time_ago(self._replica.host.config.producer_expiry_ms)
        is_due = now_ms - self._last_producer_expiry_ms >= EXPIRY_INTERVAL_MS
        # A task's caller-supplied id is stored as a producer, and must be kept while the task is unfinished.
        # Check that even if no expiry is due, because a full producer table also evicts its oldest entries.
        if staged.queues:
            self._keep_task_ids(staged, before_ms, is_expiry_due=is_due)

        if not is_due:
            return
        # The producers are ordered by last use, so the first one without an open transaction has been idle
        # for longest.
        without_transaction = (
            state
            for producer_id, state in staged.producers.items()
            if staged.transaction(producer_id) is None
        )
        idlest = next(without_transaction, None)
        if idlest is not None and idlest.last_time_ms < before_ms:
            self._last_producer_expiry_ms = now_ms
            self._propose_command(staged, ExpireProducers(before_ms))

    def _keep_task_ids(self, staged: PartitionState, before_ms: int, *, is_expiry_due: bool) -> None:
        """Protect the ids of unfinished and recently finished tasks from the expiry of producers.

        A task with a caller-supplied id is stored as a producer.
        """
        # The ids of the tasks that ended after this time are kept for longer. End times are only known to
        # within PERIOD_MS, so add that margin. Otherwise, a task that ended just before the cutoff could
        # seem to have ended after it.
        ended_after_ms = self._replica.wall_time_ms(before_ms) + PERIOD_MS
        task_ids = self._task_id_keeper.find_ids_to_refresh(
            staged, before_ms if is_expiry_due else None, ended_after_ms
        )
        if task_ids:
            self._propose_command(staged, KeepProducers(task_ids))
