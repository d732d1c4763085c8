"""Keeps the partitions of a stage, and the inputs of a partition, close to each other in event time.

If a stage forwards its watermarks, the next stage closes windows by the lowest one, so it keeps everything
that other partitions send beyond that time in memory. A join does the same with its inputs. Three rules limit
the distance when old records are replayed:

- *An idle partition catches up.* Its own watermark advances only in real time, so an open window there would
  hold back the whole next stage for the window's full length. A worker that may rest (``forwarding``) also
  needs all its partitions to have the same watermark.
- *A partition that is far ahead waits.* All partitions are polled at the same number of records a second, so
  a sparse one would run ahead without limit. It waits only for a partition that is behind, has a backlog and
  is advancing, so nothing waits in a circle, or for a partition that is quiet, failing or without an owner.
  Partitions are compared by their positions, which outliers do not raise (see ``clock.Replay``).
- *An input that is far ahead waits for a regrouped one.* A join reads its inputs in the order of event time,
  but an internal topic is often empty for a moment although the previous stage has a backlog. While that
  stage is far behind and advancing, its topic counts as having unread records.

The watermarks of other workers are read from the progress records that they commit to the state topic. The
status reports that the coordinator keeps are not used, because they may be left over from before a rewind.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from math import inf
from typing import Final

from raftlog.client.work.work import Work
from raftlog.errors import RaftlogError
from raftlog.model.stateful import FOREVER, NEVER
from raftlog.processing.event_time.clock import combined
from raftlog.processing.event_time.forwarding import may_rest
from raftlog.processing.event_time.inputs import Input
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.stateful_stage.topic import StateTopic

log = logging.getLogger("raftlog.client")

READ_S: Final = 5.0
"""The time between two reads of the other workers' progress."""
_BACKLOG_READ_S: Final = 1.0
"""With a backlog, that time is this long for every ten partitions that are read, up to ``READ_S``."""
LIVE_MS: Final = 600_000
"""A partition whose records are younger than this never waits. Otherwise a restart of a few minutes would
hold back a live partition, with its early results, until another one has replayed its whole history.
"""
AHEAD_MS: Final = 60_000
"""The lead in event time that a partition may always have."""
ADVANCING_S: Final = 10.0
"""A partition or an input is waited for only if it was seen to advance within this time."""


def _seen_again(seen: tuple[int, float], position: int, now: float) -> tuple[int, float]:
    """Return the new position, and when it was last seen to advance, given the previous such pair."""
    before, advanced_at = seen
    return position, now if position > before else advanced_at


def _must_keep_reading(part: PartitionState) -> bool:
    """Return whether a partition is loading a join's table, or needs later records to judge an outlier."""
    return any(source.clock.load_until or source.needs_successors for source in part.inputs)


def _slowest_regrouped_input(part: PartitionState, now: float) -> Input:
    """Record how far each regrouped input has come, and when it last advanced. Return the slowest."""
    regrouped = [source for source in part.inputs if source.is_regrouped]
    for source in regrouped:
        # Loading the partition counts as an advance. Otherwise the other inputs would be read to their
        # ends while the previous stage is still starting.
        source.last_advance = _seen_again(source.last_advance or (NEVER, now), source.clock.limit, now)
    return min(regrouped, key=lambda candidate: candidate.clock.limit)


class Peers:
    """Compares a worker's partitions with each other, and with those of the group's other workers."""

    def __init__(self, work: Work, topic: StateTopic, parts: Mapping[int, PartitionState]) -> None:
        self._work = work
        self._topic = topic
        self._parts = parts
        self._peer_watermarks: dict[int, tuple[int, bool]] = {}
        """For each partition of another worker, its watermark and whether it is idle. The values are
        discarded after one use.
        """
        self._reading: asyncio.Task[None] | None = None
        self._seen: dict[int, tuple[int, float]] = {}
        """For each partition, its position, and when that was last seen to advance."""
        self._peers_with_backlog: set[int] = set()
        """The partitions of other workers that had a backlog at the latest read."""
        self._own_positions_at_reads = deque[dict[int, int]]([{}], maxlen=3)
        """The committed positions of this worker's partitions at the latest reads, oldest first."""

    def align(self, now_ms: int) -> None:
        """Make each partition that is far ahead in a replay wait for the slowest one. Call this between two
        steps.

        This updates ``has_backlog`` and ``waits_for_partition`` of the worker's partitions. A partition's
        *position* is the event time that it has reached. Only a stage that forwards watermarks is aligned,
        because the next stage must keep the lead in memory.
        """
        work = self._work
        parts = self._parts
        now = asyncio.get_running_loop().time()
        if (time := work.config.event_time) is None or not time.forward:
            return

        self._update_backlogs(now_ms, now)

        own_backlogged = [index for index, part in parts.items() if part.has_backlog]
        if own_backlogged and len(parts) < self._topic.partitions:
            self._start_reading_peers()
        own_position, own_slowest = self._slowest(own_backlogged, now)
        peer_position, peer_slowest = self._slowest(self._peers_with_backlog - parts.keys(), now)

        for index, part in parts.items():
            part.waits_for_partition = None
            if not part.has_backlog or _must_keep_reading(part):
                continue

            if part.position > own_position + AHEAD_MS:
                part.waits_for_partition = own_slowest
            # The progress of other workers is outdated, so compare it with an even older position of this
            # partition, from up to three reads of that progress ago. Otherwise workers that advance equally
            # fast would keep waiting for each other.
            earlier = min(part.position, self._own_positions_at_reads[0].get(index, NEVER))
            if earlier > peer_position + AHEAD_MS:
                part.waits_for_partition = peer_slowest

    def _update_backlogs(self, now_ms: int, now: float) -> None:
        """Note each partition's position, and whether it is replaying a backlog of old records."""
        for index, part in self._parts.items():
            self._note_position(index, part.position, now)
            has_backlog = any(map(self._has_backlog, part.inputs))
            part.has_backlog = has_backlog and self._is_replaying(part.position, now_ms)

    def follow_replays(self, part: PartitionState, now_ms: int) -> None:
        """Begin or end the replay of each input, after a poll has updated its ``expects_more_records``."""
        for source in part.inputs:
            if source.has_caught_up or not self._is_replaying(source.clock.limit, now_ms):
                source.clock.end_replay()
            elif self._has_backlog(source):
                source.clock.begin_replay()

    def align_inputs(self, part: PartitionState, now_ms: int) -> None:
        """Make the partition wait for its slowest regrouped input, if another input is far ahead of that.

        A *regrouped* input is written by an earlier stage, and may be empty for a moment although that stage
        has a backlog. Inputs are compared by ``clock.limit``, the event time up to which each lets the
        partition advance.
        """
        work = self._work
        # With ``until``, the previous stages have already ended, so their topics receive nothing more.
        if work.until_end or work.config.event_time is None or not work.regrouped:
            return

        now = asyncio.get_running_loop().time()
        slowest = _slowest_regrouped_input(part, now)
        assert slowest.last_advance is not None, "finding the slowest input records its last advance"
        # Finding the slowest input has also stored its present limit, and the time when that last rose.
        lowest, advanced_at = slowest.last_advance

        is_any_far_ahead = False
        for source in part.inputs:
            if source.clock.limit <= lowest + AHEAD_MS or not self._is_replaying(source.clock.limit, now_ms):
                # ``last_aligned_offset`` is the offset at which the input was last found not to be far ahead.
                source.last_aligned_offset = source.offset
                continue
            # An input may lead by a batch of records, so that a few old ones are joined without delay.
            lead = max(source.end, source.offset) - source.last_aligned_offset
            if source.waiting and lead > work.config.batch_records:
                is_any_far_ahead = True

        # Waiting helps only if the slowest input has advanced recently.
        part.waits_for_input = is_any_far_ahead and now - advanced_at < ADVANCING_S
        # This is what makes the partition wait: a join does not continue while an empty input expects more
        # records.
        slowest.expects_more_records |= part.waits_for_input

    def _has_backlog(self, source: Input) -> bool:
        end = source.end if source.stop is None else source.stop
        return end - source.offset > self._work.config.batch_records

    def _is_replaying(self, position: int, now_ms: int) -> bool:
        return position + (self._work.lateness_ms or 0) <= now_ms - LIVE_MS

    def _note_position(self, index: int, position: int, now: float) -> None:
        self._seen[index] = _seen_again(self._seen.get(index, (FOREVER, -inf)), position, now)

    def _slowest(self, indexes: Iterable[int], now: float) -> tuple[int, int | None]:
        """Return the lowest position of the advancing ones among these partitions, and its partition."""
        advancing = []
        for index in indexes:
            position, advanced_at = self._seen[index]
            if now - advanced_at < ADVANCING_S:
                advancing.append((position, index))
        return min(advancing, default=(FOREVER, None))

    def advance_idle_partitions(self, now_ms: int) -> None:
        """Advance the watermarks of idle partitions to the lowest watermark of the group's active partitions.

        If all partitions are idle, advance them to the highest watermark.
        """
        time = self._work.config.event_time
        if time is None or not time.forward or time.idle_ms is None or time.lateness_ms is None:
            return
        # The watermarks that were read from the other workers are used only once.
        others = self._peer_watermarks
        self._peer_watermarks = {}

        # A watermark must stay below this time, because records with later times may still arrive.
        present_ms = now_ms - time.lateness_ms - time.idle_ms
        behind = self._idle_partitions_to_advance(present_ms)
        if not behind:
            return

        known = others | {index: (part.watermark, part.is_idle) for index, part in self._parts.items()}
        if len(known) < self._topic.partitions:
            self._start_reading_peers()
            return

        target = min(_combined_watermark(known.values()), present_ms)
        for part in behind:
            part.follow_peers(target)

    def _idle_partitions_to_advance(self, present_ms: int) -> list[PartitionState]:
        """Return the idle partitions whose watermarks are below ``present_ms``, and are worth advancing."""
        behind = [part for part in self._parts.values() if part.is_idle and part.watermark < present_ms]
        # A worker *rests* by no longer telling the next stage that its idle partitions are still empty. That
        # needs the same watermark in all partitions, so all are advanced. If the worker may not rest, advance
        # only those in which a timer, such as an open window, waits for the watermark.
        if not may_rest(self._work, self._parts.values(), self._topic.partitions):
            behind = [part for part in behind if part.store.first_timer(FOREVER) is not None]
        return behind

    def _start_reading_peers(self) -> None:
        if self._reading is None or self._reading.done():
            self._reading = asyncio.create_task(self._read_others())

    async def _read_others(self) -> None:
        """Read the watermarks and backlogs of the other workers' partitions from their progress records.

        Then sleep, because no further read starts while this task is running.
        """
        watermarks = {}
        backlogged = set()
        # Remember this worker's own positions at each read, so that :meth:`align` can compare values of a
        # similar age.
        self._own_positions_at_reads.append(
            {index: part.saved.position for index, part in self._parts.items()}
        )
        try:
            for index in [other for other in range(self._topic.partitions) if other not in self._parts]:
                progress = await self._topic.last_progress(index)
                watermarks[index] = (
                    (NEVER, False) if progress is None else (progress.watermark, progress.is_idle)
                )
                # Check the owner again, because this worker may have taken over the partition during the
                # read.
                if progress is not None and progress.has_backlog and index not in self._parts:
                    self._note_position(index, progress.position, asyncio.get_running_loop().time())
                    backlogged.add(index)
        except RaftlogError as error:
            log.info("group %s: cannot read the watermarks of other workers: %s", self._work.group, error)
        else:
            self._peer_watermarks = watermarks
            self._peers_with_backlog = backlogged

        await asyncio.sleep(self._pause_after_reading_s(len(watermarks)))

    def _pause_after_reading_s(self, partitions_read: int) -> float:
        """Return how long to wait before the other workers' progress is read again."""
        if not any(part.has_backlog for part in self._parts.values()):
            return READ_S
        # A backlog needs fresher positions, so read more often, but less so if there are many partitions.
        return min(READ_S, _BACKLOG_READ_S * max(partitions_read / 10, 1))

    def close(self) -> None:
        """Stop reading."""
        if self._reading is not None:
            self._reading.cancel()


def _combined_watermark(partitions: Collection[tuple[int, bool]]) -> int:
    """Combine the watermarks of partitions, given as (watermark, is idle). An idle one sets no limit."""
    limits = [FOREVER if is_idle else mark for mark, is_idle in partitions]
    return combined([mark for mark, _ in partitions], limits)
