"""Queue compaction: lets retention delete finished tasks even if an older task is still unfinished.

The log start offset cannot advance past an unfinished task of a queue that holds back retention. The expired
records after such a task are therefore rewritten to volumes (immutable record files). These contain only the
tasks that some such queue has not finished, at their original offsets::

    before    │ 7 ✓ ✓ ✓ ✓ │ ✓ ✓ 13 ✓ ✓ │ ✓ ✓ 19 20 21 …
                ▲ log start            ▲ records below have expired
    after     │ 7 13                   │ ✓ ✓ 19 20 21 …
                a volume                 segments

This module decides what to rewrite, and ``broker/partitions/task_compaction.py`` does the work. A volume or
segment is rewritten once a quarter of it can be removed. In total, at most three times its size is therefore
written, and an unprocessed backlog is never rewritten. A daily sweep rewrites every file from which anything
can be removed.
"""

from collections.abc import Sequence
from itertools import accumulate
from typing import Final, NamedTuple

from raftlog.broker.partitions.record_replica import RecordReplica
from raftlog.config import TopicConfig
from raftlog.model.runs import OFFSET_MAX, Runs
from raftlog.model.volume import Volume
from raftlog.record.gap import offsets_between
from raftlog.state.queues import QueueState
from raftlog.storage.segments.segment import Segment

GRACE_MS: Final = 10_000
"""How long an unfinished task must block retention before the finished tasks around it are compacted away.
Most tasks finish within this time, and retention can then delete whole segments as usual.
"""
SWEEP_MS: Final = 24 * 3_600_000
"""Interval, in log time, between sweeps that also rewrite files with only a few finished tasks."""
_KEPT_BYTES_PER_FREED_BYTE: Final = 3
_SMALL_BYTES: Final = 1 << 20
"""A volume file up to this size is merged into the next one when that is rewritten."""
_VOLUMES_PER_REWRITE_MAX: Final = 4
"""The approximate maximum output of one queue compaction, in full-size volume files. A larger rewrite would
need too much spare disk space, and would delay other partitions.
"""


class RemovableTasks(NamedTuple):
    """The offsets of finished tasks that may be removed, and the queues and settings from which they were
    computed.
    """

    offsets: Runs
    queues: Sequence[QueueState]
    settings: TopicConfig


class Rewrite(NamedTuple):
    """A plan to replace ``volumes`` and ``segments`` with new volume files. The volumes ``before`` and
    ``after`` them are kept.
    """

    before: Sequence[Volume]
    volumes: Sequence[Volume]
    segments: Sequence[Segment]
    after: Sequence[Volume] = ()


class _FileEstimate(NamedTuple):
    """Size estimates for one volume file or segment, assuming that all of its records have the same size."""

    base_offset: int
    end_offset: int
    kept_bytes: float
    freed_bytes: float
    download_bytes: int
    """The number of bytes that must be downloaded from the archive to rewrite this file."""

    @property
    def profit(self) -> float:
        return _KEPT_BYTES_PER_FREED_BYTE * self.freed_bytes - self.kept_bytes


class _Check(NamedTuple):
    time_ms: int
    expired_below: int
    kept_from: int


class QueueCompaction:
    """Plans queue compaction on a partition's leader: chooses the files to rewrite without their finished
    tasks.

    Args:
        partition: the replica.
        volume_bytes: the size of a full volume file.
    """

    def __init__(self, partition: RecordReplica, volume_bytes: int) -> None:
        self._partition = partition
        self._volume_bytes = volume_bytes
        # The offset below which retention has last found the records expired, and the topic settings under
        # which it did.
        self._expiry_offset_and_config: tuple[int, TopicConfig | None] = 0, None
        self._last_check: _Check | None = None
        """The state at the last check that found no finished tasks worth removing, for comparison at the next
        check. The value is None while retention is not blocked by an unfinished task.
        """
        self._sweep_number: int | None = None
        """The log time of the last check divided by ``SWEEP_MS``. A new sweep starts when this number
        increases.
        """
        self._sweep_offset = OFFSET_MAX
        """The offset that the current daily sweep has reached, or OFFSET_MAX if no sweep is running."""
        self._unremovable_counts: dict[Volume, int] = {}
        """For each volume file, the number of finished tasks that queue compaction had to keep because their
        batches cannot be decoded.
        """

    def note_expired(self, offset: int, settings: TopicConfig) -> None:
        """Record the offset below which records have expired under these topic settings.

        Retention would delete those records if no queue had unfinished tasks among them.
        """
        _, previous_settings = self._expiry_offset_and_config
        if settings != previous_settings:
            self._last_check = None
        self._expiry_offset_and_config = offset, settings

    def retention_held_below(self) -> int:
        """Return the offset below which records have expired, if unfinished tasks keep retention from
        deleting them.

        Return 0 if retention is not being held back.
        """
        partition = self._partition
        expired, settings = self._expiry_offset_and_config
        kept_from = partition.check_serving().queues.kept_from
        is_held = kept_from is not None and kept_from < expired and settings == partition.settings
        return expired if is_held else 0

    def _queues_holding_retention(self) -> list[QueueState]:
        return [
            queue
            for queue in self._partition.check_serving().queues.by_group.values()
            if queue.protects_from_retention
        ]

    def find_finished(self, end: int = OFFSET_MAX) -> RemovableTasks | None:
        """Return the expired, finished tasks below ``end``, or None if no task is holding back retention."""
        end = min(end, self.retention_held_below())
        if not end:
            return None

        # A task may be removed only if every queue that holds back retention has finished it.
        queues = self._queues_holding_retention()
        done_in_all = None
        for queue in queues:
            done = queue.done.copy()
            done.add(0, queue.start)
            done.remove(end, OFFSET_MAX)
            done_in_all = done if done_in_all is None else done_in_all.common(done)
        return RemovableTasks(done_in_all or Runs(), queues, self._partition.settings)

    def is_still_removable(self, finished: RemovableTasks) -> bool:
        """Return whether the finished tasks that were chosen for removal may still be removed.

        A task queue that was created or reset since then may need those records again. Creating or resetting
        a queue replaces its state object, so an identity check detects both. In all other queues, finished
        tasks stay finished.
        """
        return finished.settings == self._partition.settings and all(
            any(queue is checked for checked in finished.queues) for queue in self._queues_holding_retention()
        )

    def choose(
        self, volumes: Sequence[Volume], segments: Sequence[Segment]
    ) -> tuple[Rewrite, RemovableTasks] | None:
        """Choose the files to rewrite without their finished tasks. Return the planned rewrite and the tasks
        that it removes, or None if no rewrite is due.

        Most tasks that hold back retention finish soon, and need no rewrite. A rewrite therefore takes two
        checks, at least ``GRACE_MS`` apart: the first notes which records have expired, and the second plans
        the rewrite if an unfinished task still keeps some of them from being deleted.

        Args:
            volumes: all of the partition's volume files.
            segments: the segments after them that may be converted to volumes. Only those that end by
                :meth:`retention_held_below` are needed.
        """
        partition = self._partition
        last_check = self._last_check
        # Records below this offset have expired, but unfinished tasks keep retention from deleting them. The
        # value is 0 if retention is not held back.
        expired_below = self.retention_held_below()
        # ``kept_from`` is the offset from which queues protect their unfinished tasks from retention, or None
        # if no queue does.
        kept_from = partition.check_serving().queues.kept_from
        now_ms = partition.host.now_ms()
        if kept_from is None or not expired_below:
            self._last_check = None
            return None
        if last_check is not None and now_ms - last_check.time_ms < GRACE_MS:
            return None

        if last_check is not None and kept_from < last_check.expired_below:
            planned = self._plan_since_check(volumes, segments, last_check, kept_from)
            if planned is not None:
                return planned

        # No rewrite is due. Remember this check for the next one, and end any sweep.
        self._last_check = _Check(now_ms, expired_below, kept_from)
        self._sweep_offset = OFFSET_MAX
        return None

    def _plan_since_check(
        self, volumes: Sequence[Volume], segments: Sequence[Segment], last_check: _Check, kept_from: int
    ) -> tuple[Rewrite, RemovableTasks] | None:
        """Plan the removal of the finished tasks that had already expired at the last check.

        That check is at least ``GRACE_MS`` ago. ``kept_from`` is the offset from which queues now protect
        their unfinished tasks from retention.
        """
        finished = self.find_finished(last_check.expired_below)
        if finished is None:
            return None
        self._start_sweep_if_due()

        # If retention is still advancing through the oldest file, it will soon delete that file anyway.
        # Do not count that space as a gain of the rewrite.
        counted_from = 0 if kept_from == last_check.kept_from else kept_from
        expired_segments = [segment for segment in segments if segment.end_offset <= last_check.expired_below]
        rewrite = self._plan(volumes, expired_segments, finished.offsets, counted_from)
        return None if rewrite is None else (rewrite, finished)

    def _start_sweep_if_due(self) -> None:
        """Once a day, start a sweep that rewrites every file from which anything can be removed."""
        sweep_number = self._partition.leader_time_ms() // SWEEP_MS
        if self._sweep_number is not None and sweep_number > self._sweep_number:
            self._sweep_offset = 0
        self._sweep_number = sweep_number

    def record_rewrite(
        self, volumes: Sequence[Volume], made: Sequence[Volume], finished: RemovableTasks
    ) -> None:
        """Update the counts of unremovable records after a rewrite. ``made`` is the subset of ``volumes``
        that it produced.
        """
        self._unremovable_counts = {
            volume: self._unremovable_counts[volume]
            for volume in volumes
            if volume in self._unremovable_counts
        }
        for volume in made:
            stayed = volume.record_count - _count_unfinished(volume, finished.offsets)
            if stayed > 0:
                self._unremovable_counts[volume] = stayed

    def _plan(
        self, volumes: Sequence[Volume], segments: Sequence[Segment], finished: Runs, counted_from: int
    ) -> Rewrite | None:
        """Choose the first run of consecutive files that are worth rewriting, plus any small volumes just
        before it.
        """
        estimates = [self._estimate_rewrite(volume, finished, counted_from) for volume in volumes]
        estimates += [self._estimate_rewrite(segment, finished, counted_from) for segment in segments]
        volume_count = len(volumes)
        first = next(
            (index for index in range(volume_count) if self._is_worth_rewriting(estimates[index])),
            volume_count,
        )

        # The first entry that is due for a rewrite may be a bundle (a group of volume files), which cannot be
        # rewritten directly. Return a plan that contains only the bundle. The caller then replaces the bundle
        # with its individual files, and plans again.
        if first < volume_count and volumes[first].is_bundle:
            return Rewrite(
                before=volumes[:first],
                volumes=volumes[first : first + 1],
                segments=(),
                after=volumes[first + 1 :],
            )

        end = self._find_end_of_run(volumes, estimates, first)
        if first == end:
            return None

        # Merge small volumes that precede the run into it, so that the number of files stays low.
        kept_bytes = sum(part.kept_bytes for part in estimates[first:end])
        while first and self._should_merge_volume(volumes[first - 1], estimates[first], kept_bytes):
            first -= 1
            kept_bytes += estimates[first].kept_bytes

        # A daily sweep is running. Record how far it has come.
        if self._sweep_offset < OFFSET_MAX:
            self._sweep_offset = max(self._sweep_offset, estimates[end - 1].end_offset)
        segment_count = max(end - volume_count, 0)
        return Rewrite(
            before=volumes[:first],
            volumes=volumes[first:end],
            segments=segments[:segment_count],
            after=volumes[end:],
        )

    def _find_end_of_run(
        self, volumes: Sequence[Volume], estimates: Sequence[_FileEstimate], first: int
    ) -> int:
        """Return the position after the last file of the rewrite that begins at position ``first``.

        ``estimates`` has an item for each volume, followed by one for each segment.
        """
        volume_count = len(volumes)
        # The run ends at a bundle or at a volume that is not due. Otherwise it continues into the segments.
        end = first
        while end < volume_count and not volumes[end].is_bundle and self._is_worth_rewriting(estimates[end]):
            end += 1
        if end == volume_count:
            end += self._count_segments_to_rewrite(estimates[volume_count:])
        if first == end:
            return end

        # Shorten the run if it needs too much disk space.
        limit = _VOLUMES_PER_REWRITE_MAX * self._volume_bytes
        sizes = accumulate(part.kept_bytes + part.download_bytes for part in estimates[first:end])
        return next((number for number, size in enumerate(sizes, first + 1) if size >= limit), end)

    def _estimate_rewrite(self, file: Volume | Segment, finished: Runs, counted_from: int) -> _FileEstimate:
        """Estimate how many bytes a rewrite of this file keeps and frees. Offsets without a record may count
        as unfinished, so the gain is a lower bound.
        """
        start = file.base_offset
        end = file.end_offset
        kept_count = _count_unfinished(file, finished)
        if isinstance(file, Volume):
            size = file.data_bytes
            record_count = file.record_count
            kept_count += self._unremovable_counts.get(file, 0)
            # An archived file has to be downloaded only if some of its records are kept.
            fetched = size if file.is_archived and kept_count else 0
        else:
            size = file.end_position
            record_count = offsets_between(start, end)
            fetched = 0

        if kept_count >= record_count:
            return _FileEstimate(
                start, end, kept_bytes=size if record_count else 0, freed_bytes=0, download_bytes=fetched
            )
        # Finished tasks below ``counted_from`` are no gain, because retention is about to delete them anyway.
        freed_count = min(record_count - kept_count, finished.count(max(start, counted_from), end))
        return _FileEstimate(
            start,
            end,
            kept_bytes=size * kept_count / record_count,
            freed_bytes=size * freed_count / record_count,
            download_bytes=fetched,
        )

    def _is_worth_rewriting(self, part: _FileEstimate) -> bool:
        return part.freed_bytes > 0 and (part.profit >= 0 or part.end_offset > self._sweep_offset)

    def _count_segments_to_rewrite(self, segments: Sequence[_FileEstimate]) -> int:
        """Return how many of the oldest segments should be rewritten to remove their finished tasks.

        Only a prefix of the log can be rewritten. A segment that frees no space is therefore included if the
        segments after it free enough.
        """
        best_profit = 0.0
        best_count = 0
        for count, profit in enumerate(accumulate(estimate.profit for estimate in segments), 1):
            last = segments[count - 1]
            if last.freed_bytes > 0 and (profit >= best_profit or last.end_offset > self._sweep_offset):
                best_profit = max(best_profit, profit)
                best_count = count
        return best_count

    def _should_merge_volume(self, volume: Volume, following: _FileEstimate, kept_bytes: float) -> bool:
        """Return whether a volume file is small enough to be merged with the files after it, which are being
        rewritten.

        ``kept_bytes`` is the size of that rewrite's output. Only volumes up to twice that size are merged,
        which keeps the number of volumes small while each record is copied only a few times.
        """
        if volume.end_offset != following.base_offset:
            return True  # The volume file overlaps the next segment, so the two must be rewritten together.
        limit = _SMALL_BYTES if volume.is_archived else max(_SMALL_BYTES, 2 * kept_bytes)
        is_small = volume.length <= limit and volume.length < self._volume_bytes
        return is_small and not (volume.is_lost or volume.is_bundle)


def _count_unfinished(part: Volume | Segment, finished: Runs) -> int:
    """Return how many offsets of a volume file or segment are not in ``finished``.

    Offset ranges that the partition skipped after losing records are not counted.
    """
    return offsets_between(
        finished.count(part.base_offset, part.end_offset), part.end_offset - part.base_offset
    )
