"""Polls the consumer of a ``log.process`` worker, and adapts the worker to its place in the group."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftlog.client.admin.losses import store_loss
from raftlog.client.consumer.aio_consumer import Consumer
from raftlog.client.consumer.bounded_read import BoundedRead
from raftlog.client.consumer.missed_tombstones import MissedTombstones
from raftlog.client.work.work import Work
from raftlog.errors import RaftlogError, StateMismatch
from raftlog.model.losses import SKIPPED
from raftlog.processing.calling.calls import Calls
from raftlog.processing.stored_state.layout import block_header_in
from raftlog.record.gap import offsets_between
from raftlog.record.types import Record, TopicPartition

log = logging.getLogger("raftlog.client")

SESSION_TIMEOUT_MAX_MS: Final = 1_800_000


def advice_for_more_partitions(work: Work, count: int | str) -> str:
    """Return how to get this many partitions, as the end of a sentence that offers fewer workers first."""
    if work.regrouped:
        return f"or pass partitions={count} to the regroup that the group reads"
    if work.config.state is not None:
        return (
            f"or read raftlog.regroup({work.source[0]!r}, partitions={count}) in place of the topic, which "
            "needs one rewind. See *Give a pipeline more partitions* in docs/operate/scale.md"
        )
    if work.stages or work.config.is_stateful:
        return "or add partitions to the source"
    return "add partitions, or pass order='key' or order='none', with which workers share partitions"


class GroupReader:
    """Polls a worker's consumer without waiting, and wakes the loop when there is more to poll.

    Create it before the consumer is started, so that no check after joining is missed.
    """

    def __init__(self, consumer: Consumer, work: Work, calls: Calls) -> None:
        self._work = work
        self._may_warn_of_no_partition = work.config.state is not None
        self._may_meet_blocks = bool(work.regrouped) and not work.config.is_stateful
        self._consumer = consumer
        self._calls = calls
        self._wake = calls.changed.set
        self._cancel_arrival_wakeup: Callable[[], object] = lambda: None
        self._skipped_to: dict[TopicPartition, int] = {}
        """Where the last skip in each partition ended. A batch that is tried again skips the same offsets."""
        self._unreported_skipped = 0
        self._read = BoundedRead(consumer._core) if work.until_end else None
        consumer._core.in_group.member.after_joining = calls.after_joining
        consumer._core.missing_records.is_processor = True
        consumer._core.on_skipped = self._count_skipped
        consumer._core.on_missed_tombstones = self.skip_tombstones

    def skip_tombstones(self, missed: MissedTombstones) -> None:
        """Let the consumer continue after compaction has removed tombstones that it had not read yet.

        Each offset in the affected range is counted as a skipped record.

        Raises:
            OffsetOutOfRange: The program has not allowed that with ``auto_offset_reset``.
        """
        self._consumer._core.continue_without(missed)
        self.count_tombstones(missed, len(missed.offsets))

    def count_tombstones(self, missed: MissedTombstones, count: int) -> None:
        """Report ``count`` records as skipped, because compaction has removed unread tombstones."""
        self._count_skipped(missed.place, missed.offsets.stop - count, missed.offsets.stop)

    def _count_skipped(self, place: TopicPartition, start: int, end: int) -> None:
        start = max(start, self._skipped_to.get(place, 0))
        if start < end:
            self._skipped_to[place] = end
            self._calls.note_skipped(offsets_between(start, end))
            self._unreported_skipped += offsets_between(start, end)

    async def _report_skipped_to_cluster(self) -> None:
        core = self._consumer._core
        report = self._calls.report
        count = self._unreported_skipped
        if await store_loss(core._cluster, core.in_group.member.group, SKIPPED, count):
            report.skipped_stored = report.skipped_stored.plus(count, asyncio.get_running_loop().time())
        # More records may have been skipped during the request, so subtract only those that it reported.
        self._unreported_skipped -= count

    async def poll(self, room: int, *, is_lazy: bool = False) -> list[Any]:
        """Return up to ``room`` buffered records, or with ``is_lazy`` a ``LazyRecords`` for each partition.

        Even without room, follow the group's rebalances.
        """
        consumer = self._consumer
        # Cancel the wake-up that the previous poll has registered for the arrival of records.
        self._cancel_arrival_wakeup()
        # The user's function runs on another thread, where a call that holds the interpreter's lock delays
        # the heartbeats. Lengthen the group session if that has happened.
        if not self._calls.caller.is_on_worker_loop:
            self._lengthen_session_after_stall()

        # Read the count of arrivals before the poll, so that records which arrive during the poll also wake
        # the worker's loop.
        arrivals_before = consumer._core.arrival_count
        records: list[Any]
        if is_lazy:
            records = await consumer._poll(0.0, partial(consumer._core.take_lazily, room))
            self._keep_taken()
        elif room > 0:
            records = await consumer.poll(0.0, room)
        else:
            # This poll takes no records, because it collects them with ``list[Record]``, which returns an
            # empty list.
            records = await consumer._poll(0.0, list[Record])
        self._cancel_arrival_wakeup = consumer._core.when_arrived(arrivals_before, self._wake)

        # A rebalance may have changed the worker's share of the partitions, and so its share of the rate
        # limit.
        self._share_rate_limit()
        if self._may_warn_of_no_partition:
            self._warn_if_no_partition_assigned()

        # If the consumer has skipped records that were deleted before it read them, report the loss to the
        # cluster now. If the worker committed past the gap first and then crashed, the loss would go
        # unnoticed.
        if self._unreported_skipped:
            await self._report_skipped_to_cluster()
        return self._without_blocks(records)

    def _without_blocks(self, records: list[Any]) -> list[Any]:
        """Return the records, or raise StateMismatch if a stage without state would receive a block."""
        if self._may_meet_blocks and (header := next(filter(None, map(block_header_in, records)), None)):
            raise StateMismatch(
                f"topic {header.topic!r} holds records that were aggregated for the open windows of "
                f"{header.window}, but group {self._work.group} no longer has that window",
                hint="run the version with that window once with until='end'",
            )
        return records

    def poll_buffered(self, room: int) -> list[Record]:
        """Return up to ``room`` buffered records, or none if the group is rebalancing."""
        core = self._consumer._core
        records = []
        if room > 0 and not core.needs_update and not self._unreported_skipped:
            with suppress(RaftlogError):  # the next regular poll meets the same error, and raises it
                records = core.take(room)
            self._keep_taken()
        return self._without_blocks(records)

    def _keep_taken(self) -> None:
        """Prevent the consumer from putting back the records that it has just handed over."""
        self._consumer._core.assignment.positions_before_take = None

    def may_end(self, *, has_read_share: bool) -> bool:
        """Return whether a run with ``until="end"`` is over. See :meth:`BoundedRead.may_end`."""
        return self._read is not None and self._read.may_end(has_read_own_partitions=has_read_share)

    def _warn_if_no_partition_assigned(self) -> None:
        """Warn once if the group has no partition for this worker, which may not belong to a pool."""
        core = self._consumer._core
        if core.in_group.member.has_full_assignment and not core.in_group.member.target:
            self._may_warn_of_no_partition = False
            log.warning(
                "group %s: this worker is idle, because the group has more workers than partitions. Run "
                "fewer workers, %s",
                self._work.group,
                advice_for_more_partitions(self._work, "N"),
            )

    def _share_rate_limit(self) -> None:
        """Give the worker the same share of the rate limit as it has of the partitions."""
        core = self._consumer._core
        rate = self._calls.rate
        if rate is not None and (owned_count := len(core.assignment.partitions)):
            topics = core._cluster.cache.topics
            total_count = sum(len(topics[name].partitions) for name in core.topics if name in topics)
            rate.share = owned_count / max(total_count, owned_count)

    def _lengthen_session_after_stall(self) -> None:
        """Lengthen the session if a call has held the interpreter's lock for most of it.

        No heartbeat is sent during such a call. The worker would lose its partitions before it could commit
        the result, and would repeat the call for ever.
        """
        member = self._consumer._core.in_group.member
        stall_ms = int(self._calls.running.stall_s * 1000)
        if member.session_timeout_ms // 2 < stall_ms and member.session_timeout_ms < SESSION_TIMEOUT_MAX_MS:
            member.session_timeout_ms = min(3 * stall_ms, SESSION_TIMEOUT_MAX_MS)
            log.warning(
                "group %s: the worker could not send heartbeats for %.0f s during a call, which probably "
                "held the interpreter's lock. The call may be repeated. The worker has raised "
                "session_timeout_ms to %d: set that in consumer= to avoid the repetition",
                member.group,
                stall_ms / 1000,
                member.session_timeout_ms,
            )
