"""Thinning: retention removes finished tasks also behind one that is not.

The log start cannot pass a task that a queue keeps. So what retention would remove behind it is rewritten to
volumes that have only the tasks which some such queue has not finished, at their offsets::

    before    │ 7 ✓ ✓ ✓ ✓ │ ✓ ✓ 13 ✓ ✓ │ ✓ ✓ 19 20 21 …
                ▲ log start            ▲ retention is over below
    after     │ 7 13                   │ ✓ ✓ 19 20 21 …
                a volume                 segments

This module decides what to rewrite, and ``compaction.py`` does it. A part is rewritten when a quarter of it
goes, so in the end no more than three times its size is written, and a backlog not at all. Once a day any
part is from which something goes.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from typing import Final, NamedTuple

from raftlog.broker.partitions.record_replica import RecordReplica
from raftlog.config import TopicConfig
from raftlog.record.gap import offsets_between
from raftlog.record.runs import OFFSET_MAX, Runs
from raftlog.record.volume import Volume
from raftlog.state.queues import QueueState
from raftlog.storage.segments.segment import Segment

THINNING_LEVEL: Final = 7
"""The feature level from which on all brokers go on archiving behind volumes that replicas have."""
GRACE_MS: Final = 10_000
"""A task has to hold back retention for so long. Most are finished by then, and the log start follows."""
SWEEP_MS: Final = 24 * 3_600_000
"""So often, in leader time, also those parts are rewritten from which little goes."""
_KEPT_PER_GAINED: Final = 3
_SMALL_BYTES: Final = 1 << 20
"""A volume of this size is merged with the next one when that is rewritten."""
_VOLUMES_AT_ONCE: Final = 4
"""One rewrite ends when it would write so many full volumes: it needs that room, and others wait."""


class Finished(NamedTuple):
    """The records that may go, and from what that follows."""

    offsets: Runs
    queues: Sequence[QueueState]
    settings: TopicConfig


class Rewrite(NamedTuple):
    """New volumes replace ``volumes`` and ``segments``. Those ``before`` and ``after`` them stay."""

    before: Sequence[Volume]
    volumes: Sequence[Volume]
    segments: Sequence[Segment]
    after: Sequence[Volume] = ()


class _Part(NamedTuple):
    """A volume or a segment. Its bytes are taken to be spread evenly over its records."""

    base_offset: int
    end_offset: int
    kept_bytes: float
    gained_bytes: float
    fetched_bytes: int
    """What has to come from the archive to rewrite it."""

    @property
    def profit(self) -> float:
        return _KEPT_PER_GAINED * self.gained_bytes - self.kept_bytes


class _Look(NamedTuple):
    time_ms: int
    expired: int
    kept_from: int


class Thinning:
    """What the leader of a partition knows of that.

    Args:
        partition: the replica.
        volume_bytes: size of a full volume.
    """

    def __init__(self, partition: RecordReplica, volume_bytes: int) -> None:
        self._partition = partition
        self._volume_bytes = volume_bytes
        self._expired: tuple[int, TopicConfig | None] = 0, None
        self._look: _Look | None = None
        """The last one that found nothing to do, while tasks hold back retention."""
        self._sweeps: int | None = None
        """How many times ``SWEEP_MS`` had passed then."""
        self._swept = OFFSET_MAX
        """How far the present sweep has come."""
        self._unremovable: dict[Volume, int] = {}
        """How many finished records have stayed in volumes, because their batches do not decode."""

    def note_expired(self, offset: int, settings: TopicConfig) -> None:
        """By these settings, retention would remove the records below this offset if no queue kept them."""
        if settings != self._expired[1]:
            self._look = None
        self._expired = offset, settings

    def _held_below(self) -> int:
        """Up to which offset tasks hold back retention; 0: they do not."""
        partition, (expired, settings) = self._partition, self._expired
        kept_from = partition.check_serving().queues.kept_from
        is_held = kept_from is not None and kept_from < expired and settings == partition.settings
        return expired if is_held and partition.host.feature_level >= THINNING_LEVEL else 0

    def _keeping_queues(self) -> list[QueueState]:
        return [each for each in self._partition.check_serving().queues.by_group.values() if each.keeps]

    def find_finished(self, end: int = OFFSET_MAX) -> Finished | None:
        """The records below ``end`` that may go; None: no task holds back retention."""
        end = min(end, self._held_below())
        if not end:
            return None
        queues, found = self._keeping_queues(), None
        for queue in queues:
            done = queue.done.copy()
            done.add(0, queue.start)
            done.remove(end, OFFSET_MAX)
            found = done if found is None else found.common(done)
        return Finished(found or Runs(), queues, self._partition.settings)

    def still_holds(self, finished: Finished) -> bool:
        """Whether these records may still go. A queue that is opened or moved is a new one, and may have
        them as tasks. In all others, what was finished stays so."""
        return finished.settings == self._partition.settings and all(
            any(queue is known for known in finished.queues) for queue in self._keeping_queues()
        )

    def choose(
        self, volumes: Sequence[Volume], segments: Sequence[Segment]
    ) -> tuple[Rewrite, Finished] | None:
        """What to rewrite now; None: nothing.

        Args:
            volumes: all of the partition.
            segments: those behind them that may become volumes.
        """
        partition, look, expired = self._partition, self._look, self._held_below()
        kept_from, now_ms = partition.check_serving().queues.kept_from, partition.host.now_ms()
        if kept_from is None or not expired:
            self._look = None
            return None
        if look is not None and now_ms - look.time_ms < GRACE_MS:
            return None
        finished = self.find_finished(look.expired) if look is not None and kept_from < look.expired else None
        if look is not None and finished is not None:
            sweeps = partition.leader_time_ms() // SWEEP_MS
            if self._sweeps is not None and sweeps > self._sweeps:
                self._swept = 0
            self._sweeps = sweeps
            # While the log start moves on, it will soon have passed the part in which it is.
            counted_from = 0 if kept_from == look.kept_from else kept_from
            old = [each for each in segments if each.end_offset <= look.expired]
            rewrite = self._plan(volumes, old, finished.offsets, counted_from)
            if rewrite is not None:
                return rewrite, finished
        self._look, self._swept = _Look(now_ms, expired, kept_from), OFFSET_MAX
        return None

    def note_made(self, volumes: Sequence[Volume], made: Sequence[Volume], finished: Finished) -> None:
        """The partition has these volumes now, of which some were just made."""
        self._unremovable = {each: self._unremovable[each] for each in volumes if each in self._unremovable}
        for volume in made:
            stayed = volume.record_count - _count_left(volume, finished.offsets)
            if stayed > 0:
                self._unremovable[volume] = stayed

    def _plan(
        self, volumes: Sequence[Volume], segments: Sequence[Segment], finished: Runs, counted_from: int
    ) -> Rewrite | None:
        """The first parts that follow one another and are worth it, with small volumes before them."""
        parts = [self._measure(each, finished, counted_from) for each in volumes]
        parts += [self._measure(each, finished, counted_from) for each in segments]
        count = len(volumes)
        first = next((number for number in range(count) if self._is_due(parts[number])), count)
        end = next((number for number in range(first, count) if not self._is_due(parts[number])), None)
        if end is None:
            end = count + self._count_due(parts[count:])
        if first == end:
            return None
        limit = _VOLUMES_AT_ONCE * self._volume_bytes
        sizes = accumulate(part.kept_bytes + part.fetched_bytes for part in parts[first:end])
        end = next((number for number, size in enumerate(sizes, first + 1) if size >= limit), end)
        kept_bytes = sum(part.kept_bytes for part in parts[first:end])
        while first and self._is_merged(volumes[first - 1], parts[first], kept_bytes):
            first -= 1
            kept_bytes += parts[first].kept_bytes
        if self._swept < OFFSET_MAX:
            self._swept = max(self._swept, parts[end - 1].end_offset)
        return Rewrite(volumes[:first], volumes[first:end], segments[: max(end - count, 0)], volumes[end:])

    def _measure(self, part: Volume | Segment, finished: Runs, counted_from: int) -> _Part:
        """Offsets without a record may count as unfinished, so at least so many records go."""
        start, end, left = part.base_offset, part.end_offset, _count_left(part, finished)
        if isinstance(part, Volume):
            size, count = part.length, part.record_count
            left += self._unremovable.get(part, 0)
            fetched = size if part.is_archived and left else 0
        else:
            size, count, fetched = part.end_position, offsets_between(start, end), 0
        if left >= count:
            return _Part(start, end, size if count else 0, 0, fetched)
        gone = min(count - left, finished.count(max(start, counted_from), end))
        return _Part(start, end, size * left / count, size * gone / count, fetched)

    def _is_due(self, part: _Part) -> bool:
        return part.gained_bytes > 0 and (part.profit >= 0 or part.end_offset > self._swept)

    def _count_due(self, segments: Sequence[_Part]) -> int:
        """How many of the first segments to rewrite. A log has no holes, so those from which nothing goes are
        copied if enough goes behind them."""
        best, found = 0.0, 0
        for count, profit in enumerate(accumulate(each.profit for each in segments), 1):
            last = segments[count - 1]
            if last.gained_bytes > 0 and (profit >= best or last.end_offset > self._swept):
                best, found = max(best, profit), count
        return found

    def _is_merged(self, volume: Volume, following: _Part, kept_bytes: float) -> bool:
        """Whether to rewrite a volume with what follows it, of which so much stays. As it is at most twice as
        large, few volumes come about, and a record is copied a few times only."""
        if volume.end_offset != following.base_offset:
            return True  # it ends within a segment
        limit = _SMALL_BYTES if volume.is_archived else max(_SMALL_BYTES, 2 * kept_bytes)
        return not volume.is_lost and volume.length <= limit and volume.length < self._volume_bytes


def _count_left(part: Volume | Segment, finished: Runs) -> int:
    """How many of its offsets are not finished, outside of gaps."""
    return offsets_between(
        finished.count(part.base_offset, part.end_offset), part.end_offset - part.base_offset
    )
