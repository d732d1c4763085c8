"""Feeds ``log.process`` from a consumer group, so that workers share partitions.

Calls may finish in any order, but only each partition's finished prefix is written and committed. Outputs
therefore keep their partition's order, and a committed offset never passes an unfinished call. With a
backlog, the commit of finished records may be deferred (see ``transaction_budget``).
"""

import asyncio
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from itertools import chain, groupby, islice, takewhile
from operator import attrgetter
from typing import Final

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.consumer.aio_consumer import Consumer
from raftlog.client.consumer.offsets import UNKNOWN_TERM
from raftlog.client.producer.aio_producer import Producer
from raftlog.client.work.work import Work
from raftlog.errors import ProcessingFailed, RaftlogError, WorkerDied
from raftlog.processing.calling.calls import Calls
from raftlog.processing.group_reader import GroupReader
from raftlog.processing.item import Item
from raftlog.processing.source_protocol import POLL_S, RejectedOutput
from raftlog.processing.sources.crash_counts import CrashCounts
from raftlog.processing.stored_state.layout import is_watermark
from raftlog.processing.transaction_budget import TransactionBudget
from raftlog.record.types import Record, TopicPartition

ROUND_S: Final = 1.0
"""A worker with a backlog keeps reading one partition for its share of this time, and for at most a quarter
of it, before it moves on to the next.

Outputs often keep their key, and thus their partition number. A transaction that writes to the same
partitions as the previous one needs two rounds of replication, and any other transaction about twice as many.
"""
IDLE_COMMIT_S: Final = 2.0
"""How often an idle worker checks whether its positions have moved without a record."""
_PLACE_OF: Final = attrgetter("topic", "partition")
_IS_DONE: Final = attrgetter("is_done")


class PartitionSource:
    """A :class:`~raftlog.processing.source_protocol.Source` that reads a consumer group's partitions, and
    marks records as processed by committing their offsets.
    """

    def __init__(self, cluster: ClusterClient, work: Work, calls: Calls) -> None:
        self._cluster = cluster
        self._work = work
        self._config = work.config
        self._calls = calls
        self._regrouped_topics = work.regrouped
        self._consumer: Consumer
        self._reader: GroupReader
        self._crash_counts: CrashCounts | None = None
        self._pending: dict[tuple[str, int], deque[Item[Record]]] = {}
        """The records of each partition that are polled but not yet collected, in order."""
        self._deferred: dict[tuple[str, int], list[Item[Record]]] = {}
        """The finished records that wait for the next commit. They precede the pending ones."""

        self._budget = TransactionBudget(work.config)
        self._may_defer = False
        """False while the source is told to take no records, and while a rebalance is pending."""
        self._has_backlog = False
        """Whether the latest poll has left no *room*, which is ``batch_records`` minus the pending
        records.
        """
        self._deadline_timer: asyncio.TimerHandle | None = None

        self._awaiting_attempt_count: deque[Item[Record]] = deque()
        """The pending records that are not submitted yet, because their attempts must be counted first."""
        self._running_alone: list[Item[Record]] = []
        """The uncommitted records that have the worker to themselves, because one may kill the process."""
        self._paused_behind_slow_call: set[tuple[str, int]] = set()
        """The partitions that are paused and take no room, because they wait for one slow call."""
        self._had_room_at = 0.0
        """When the worker last made progress, had room for records, or had no use for more."""
        self._last_collected_partitions: set[tuple[str, int]] = set()
        """The partitions of the items that were collected last."""

        self._committed: dict[TopicPartition, tuple[int, int]] = {}
        """The offsets that this worker has committed, each with its term, for partitions that it has owned
        ever since. They need not be committed again.
        """
        self._offsets_in_commit: dict[TopicPartition, tuple[int, int]] = {}
        """The offsets included in the latest commit."""
        self._polled_up_to: dict[TopicPartition, int] = {}
        """The offset after the last record that was polled from each partition."""
        self._idle_commit_at = 0.0
        self._has_unreported_poll = False
        """Whether ``on_step`` has yet to be told of a batch that was polled during the last commit."""
        self._move_on_at = 0.0
        """The time after which the next poll no longer begins with the partition that was read last."""

    async def open(self, stack: AsyncExitStack) -> None:
        """Create the consumer, and register its cleanup on ``stack``."""
        work = self._work
        config = work.consumer_config(
            on_revoked=partial(self._give_up, is_lost=False), on_lost=partial(self._give_up, is_lost=True)
        )
        self._consumer = Consumer(self._cluster, work.source, config)
        self._reader = GroupReader(self._consumer, work, self._calls)
        await stack.enter_async_context(self._consumer)
        stack.push_async_exit(self._close)

        if work.finds_crashes:
            self._crash_counts = CrashCounts(self._consumer, work)

        if work.until_end:
            core = self._consumer._core
            # The previous stage has finished, but its last transaction may not be visible to consumers yet.
            # Read its output topic up to the high watermark instead of the last stable offset, so that the
            # records of that transaction are not missed.
            core.assignment.internal_topics = self._regrouped_topics
            core.assignment.is_stopping = lambda: self._calls.is_stop_requested
            core.poll_stop_offsets = await core.assignment.end_offsets()

    async def _close(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if error is None:
            await self._commit_passed_offsets()

    async def _commit_passed_offsets(self) -> None:
        """Commit the positions that have only passed transaction markers, aborted records or deleted records.

        If the group stayed before those offsets, its next worker would report them as skipped records once
        retention has deleted them. No output belongs to them, so the commit needs no transaction.
        """
        if self._config.semantics == "at-most-once":
            return

        moved = {}
        for place, partition in self._consumer._core.assignment.partitions.items():
            committed = partition.committed
            if place in self._committed:
                committed, _ = self._committed[place]
            position = partition.position or 0
            last_record_end = self._polled_up_to.get(place, 0)
            # The position has moved on, although every record that was polled is committed.
            if committed is not None and last_record_end <= committed < position:
                moved[place] = position

        if moved:
            if self._crash_counts is not None:
                self._crash_counts.note_commit(moved)
            with suppress(RaftlogError):  # the next commit includes these positions
                await self._consumer.commit({**moved}, IDLE_COMMIT_S)  # type: ignore[dict-item]
                self._committed |= {place: (offset, UNKNOWN_TERM) for place, offset in moved.items()}

    async def _give_up(self, partitions: Sequence[TopicPartition], *, is_lost: bool) -> None:
        for place in partitions:
            self._committed.pop(place, None)
            self._polled_up_to.pop(place, None)
            self._paused_behind_slow_call.discard(place)
        if self._config.semantics != "at-most-once":
            self._discard(partitions)  # the new owner reads these records again
        if self._crash_counts is not None:
            await self._crash_counts.release(partitions, is_lost=is_lost)

    def _discard(self, partitions: Sequence[tuple[str, int]]) -> None:
        for place in partitions:
            self._deferred.pop(place, None)
        self._calls.discard([item for place in partitions for item in self._pending.pop(place, ())])
        self._awaiting_attempt_count = deque(
            item for item in self._awaiting_attempt_count if not item.is_discarded
        )
        self._running_alone = [item for item in self._running_alone if not item.is_discarded]

    @property
    def _pending_count(self) -> int:
        return sum(map(len, self._pending.values()))

    def _room(self) -> int:
        """Return how many more records ``batch_records`` leaves room for."""
        blocked_count = sum(len(self._pending.get(place, ())) for place in self._paused_behind_slow_call)
        return self._records_max - self._pending_count + blocked_count

    @property
    def _records_max(self) -> int:
        """The limit for pending records. Those that a series of batches finishes during a commit do not
        count, up to the size of a transaction. A fast model would otherwise wait for most of each commit.
        """
        return self._config.batch_records + min(self._calls.finished_ahead, self._budget.ahead_max)

    def _pause_or_resume_slow_partitions(self) -> None:
        """Pause a partition whose finished records fill the room behind a slow call while threads are idle,
        and resume those whose slow calls have ended.
        """
        now = asyncio.get_running_loop().time()
        if self._paused_behind_slow_call:
            self._resume_unblocked()

        if (
            self._last_collected_partitions
            or self._room() > 0
            or not self._calls.is_starved
            or self._awaiting_attempt_count
        ):
            self._had_room_at = now
        elif now - self._had_room_at >= POLL_S:
            self._pause_most_blocked()

    def _resume_unblocked(self) -> None:
        """Resume the paused partitions whose slow calls have ended."""
        resumed = [
            place
            for place in self._paused_behind_slow_call
            if place in self._last_collected_partitions or place not in self._pending
        ]
        if resumed:
            self._paused_behind_slow_call.difference_update(resumed)
            self._consumer._core.resume([sorted(resumed)])

    def _pause_most_blocked(self) -> None:
        """Pause the partition that has the most finished records behind an unfinished call, if any has."""
        core = self._consumer._core
        finished_counts = {}
        for place, pending in self._pending.items():
            is_owned = place in core.assignment.partitions
            if is_owned and not pending[0].is_done and place not in self._paused_behind_slow_call:
                finished_counts[place] = sum(map(_IS_DONE, pending))

        if any(finished_counts.values()):
            place = max(finished_counts, key=finished_counts.__getitem__)
            self._paused_behind_slow_call.add(place)
            core.pause([[place]])

    async def take(self, *, is_stopping: bool) -> None:
        """Poll for as many records as there is room for, and submit them."""
        # With a backlog, the commit of finished records is *deferred*, so that more batches share its
        # transaction. That must not delay a stop, or a change of the assignment (``needs_update``).
        self._may_defer = not (is_stopping or self._consumer._core.needs_update)
        if self._deferred:
            # Until the commit, only collect() takes records. A poll could follow a rebalance, which would
            # waste the deferred work, and counting an attempt could commit an offset past it.
            return

        if not self._pending:
            self._budget.begin()
        # Pause the partitions that are stuck behind a slow call, so that their records leave room for others.
        self._pause_or_resume_slow_partitions()
        records = await self._reader.poll(0 if is_stopping else self._room())
        items = self._add_pending(records)
        # Call the ``on_step`` hook, unless ``collect`` is going to, for a batch that was polled during the
        # last commit.
        if items and not self._has_unreported_poll:
            self._work.note_step("polled")

        await self._commit_if_idle()

        if self._crash_counts is None:
            self._calls.submit(items)
        elif not is_stopping:
            # The worker looks for records that kill the process, so each attempt must be counted before its
            # call.
            self._awaiting_attempt_count.extend(items)
            await self._submit_counted(self._crash_counts)

    async def _commit_if_idle(self) -> None:
        """Commit the offsets that were passed without records, once a whole interval has had no records."""
        now = asyncio.get_running_loop().time()
        if self._pending:
            self._idle_commit_at = now + IDLE_COMMIT_S
        elif now >= self._idle_commit_at:
            self._idle_commit_at = now + IDLE_COMMIT_S
            await self._commit_passed_offsets()

    def take_ahead(self) -> None:
        """Submit up to ``batch_records`` buffered records, while those before them are being committed."""
        # Polling in at-most-once mode takes a commit of its own, and so does counting an attempt.
        if self._config.semantics == "at-most-once" or self._awaiting_attempt_count or self._running_alone:
            return
        if not self._may_repeat_crash(self._last_collected_partitions) and self._take_buffered():
            self._has_unreported_poll = True

    def _take_buffered(self) -> int:
        """Fill the room with records that the consumer has already fetched, and return their number."""
        records = self._reader.poll_buffered(self._room())
        items = self._add_pending(records)
        if items:
            counts = self._crash_counts
            if counts is None or all(counts.is_cleared(TopicPartition(*place)) for place in self._pending):
                self._calls.submit(items)
            else:
                self._awaiting_attempt_count.extend(items)
        return len(items)

    def _may_repeat_crash(self, places: Iterable[tuple[str, int]]) -> bool:
        """Return whether each batch of these partitions must be committed before the next one starts."""
        counts = self._crash_counts
        return counts is not None and self._budget.is_enabled and any(map(counts.may_have_crashed, places))

    def _add_pending(self, records: list[Record]) -> list[Item[Record]]:
        """Append polled records to the pending ones of their partitions, and return them as items."""
        items: list[Item[Record]] = []
        if self._regrouped_topics and any(map(is_watermark, records)):
            # Hide raftlog's own control records, such as watermarks, from the user's function. The internal
            # topic of a ``regroup`` contains control records even if the pipeline does not use event time.
            records = [
                record
                for record in records
                if not (is_watermark(record) and record.topic in self._regrouped_topics)
            ]
            # Dropping the control records has left room in the batch, so wake the loop to poll again.
            self._calls.changed.set()

        for place, run in groupby(records, _PLACE_OF):
            run_items = list(map(Item, run))
            self._pending.setdefault(place, deque()).extend(run_items)
            self._polled_up_to[TopicPartition(*place)] = run_items[-1].record.offset + 1
            items += run_items

        # Keep reading the same partition for a while, because a transaction is cheaper if it writes to the
        # same partitions as the previous one.
        if records:
            self._stay_on(TopicPartition(*_PLACE_OF(records[-1])))
        self._has_backlog = self._room() <= 0
        return items

    def _stay_on(self, place: TopicPartition) -> None:
        """Make the next poll begin with this partition, unless its turn is over. See ``ROUND_S``."""
        now = asyncio.get_running_loop().time()
        assignment = self._consumer._core.assignment
        if now < self._move_on_at:
            assignment.read_next(place)
        else:
            self._move_on_at = now + ROUND_S / max(len(assignment.round_robin), 4)

    async def _submit_counted(self, counts: CrashCounts) -> None:
        """Submit the held records, after counting the attempt that would be blamed if the process died.

        A *suspect* is a partition in which several workers have died without progress. Its records run by
        themselves, and are kept in ``_running_alone`` meanwhile.
        """
        # ``held`` has the records that are polled but not submitted yet. They are part of ``_pending``, which
        # has all records that are not collected for a commit yet.
        held = self._awaiting_attempt_count
        calls = self._calls

        if held and not self._running_alone and self._has_no_suspects(counts):
            # In this common case, everything can be submitted at once.
            calls.submit(list(held))
            held.clear()

        calls.submit(await self._take_held_up_to_suspect(counts))
        # A worker that waits for a failed call makes no progress. Undo its counts, so that its records are
        # not blamed if it is killed.
        if calls.is_waiting:
            await counts.undo_attempts()

    async def _take_held_up_to_suspect(self, counts: CrashCounts) -> list[Item[Record]]:
        """Remove and return the held records before the first one of a suspect partition.

        If the worker has nothing else to do, submit that suspect's records by themselves.
        """
        held = self._awaiting_attempt_count
        calls = self._calls
        ready = []
        while held and not self._running_alone:
            record = held[0].record
            place = TopicPartition(record.topic, record.partition)
            if not await counts.is_suspect(place, record.offset):
                ready.append(held.popleft())
                continue
            are_others_collected = self._pending_count == len(held)
            # A suspect's records must have the worker to themselves.
            if are_others_collected and calls.is_idle:
                await self._submit_alone(counts, place)
            break
        return ready

    def _has_no_suspects(self, counts: CrashCounts) -> bool:
        """Return whether the attempt at each pending partition is counted, and none of them is a suspect."""
        return all(counts.is_cleared(TopicPartition(*place)) for place in self._pending)

    async def _submit_alone(self, counts: CrashCounts, place: TopicPartition) -> None:
        """Submit the next records of a partition in which workers keep dying, with no other call beside them.

        They run in small groups until one group crashes, and then one at a time. Each crash then counts as a
        failed call of its record.
        """
        held = self._awaiting_attempt_count
        offset = self._awaiting_attempt_count[0].record.offset
        size = counts.group_size(place)
        if size > 1:
            group = takewhile(lambda item: _PLACE_OF(item.record) == place, islice(held, size))
            size = len(list(group))
            await counts.count_group(place, offset, size)
        else:
            if not self._may_call_after_crashes(held[0], counts.crashes_at(place, offset)):
                return
            await counts.count_record(place, offset)

        self._running_alone = [held.popleft() for _ in range(size)]
        first = self._running_alone[0]
        if not first.is_dead:
            self._calls.submit(self._running_alone, may_wait=False)
        elif (limit_error := self._calls.outcomes.count_dead_letter(first)) is not None:
            self._calls.error = self._calls.error or limit_error

    def _may_call_after_crashes(self, item: Item[Record], crashes: int) -> bool:
        """Count the deaths of workers as a record's failures, and return whether its delay is over.

        The worker's log and status name the record during the delay. It may also become a dead letter.
        """
        calls = self._calls
        now = asyncio.get_running_loop().time()
        if crashes > item.attempts:
            item.attempts = crashes - 1
            died = WorkerDied(f"{crashes} workers died while they processed this record")
            try:
                calls.hold_failed(item, died)
            except ProcessingFailed as error:  # ``on_error`` is "raise".
                calls.error = calls.error or error
        if calls.error is not None or not calls.policy.is_due(item, now):
            return False
        calls.policy.failing.pop(item, None)
        return True

    def collect(self) -> list[Item[Record]] | None:
        """Remove and return the finished prefix of each partition, for the next commit.

        Return None if nothing has finished, or if the commit is deferred so that more of a backlog can share
        its transaction.
        """
        # Tell the ``on_step`` hook of a batch that was polled during the last commit.
        if self._has_unreported_poll:
            self._has_unreported_poll = False
            self._work.note_step("polled")
        self._move_finished()
        self._last_collected_partitions = set(self._deferred)
        if not self._deferred:
            return None

        # With a backlog, this polls further records for the same transaction, and the commit waits for them.
        if self._extend_transaction():
            # Wake the loop when the commit may be deferred no longer.
            if self._deadline_timer is None:
                loop = asyncio.get_running_loop()
                self._deadline_timer = loop.call_at(self._budget.deadline, self._on_deadline)
            return None

        if self._deadline_timer is not None:
            self._deadline_timer.cancel()
            self._deadline_timer = None
        self._budget.note_writing()
        deferred = self._deferred
        self._deferred = {}
        return list(chain.from_iterable(deferred.values()))

    def _on_deadline(self) -> None:
        self._deadline_timer = None  # if the timer has run early, collect() sets another
        self._calls.changed.set()

    def _extend_transaction(self) -> bool:
        """Take further records for the same transaction if possible. Return whether the commit must wait."""
        calls = self._calls
        if not self._may_defer or calls.is_winding_down or calls.policy.oldest_failing() is not None:
            return False
        looks_for_crash = bool(self._awaiting_attempt_count or self._running_alone)
        if looks_for_crash or not self._budget.has_room() or self._may_repeat_crash(self._deferred):
            return False
        if self._has_backlog and self._take_buffered():
            # Records that do not fill the room end the backlog, and belong to the next transaction.
            self._has_unreported_poll = not self._has_backlog
        return self._has_backlog and not self._awaiting_attempt_count

    def _move_finished(self) -> None:
        """Move each partition's finished prefix to the deferred records, up to ``batch_records`` in all."""
        # A worker that is stopping commits everything that has finished, so it has no limit.
        room = None if self._calls.is_winding_down else self._records_max
        self._calls.finished_ahead = 0

        for place, pending in list(self._pending.items()):
            finished = list(islice(takewhile(_IS_DONE, pending), room))
            if not finished:
                continue
            if room is not None:
                room -= len(finished)
            self._deferred.setdefault(place, []).extend(finished)
            if self._crash_counts is not None:
                self._crash_counts.note_finished(place, len(finished))
            self._budget.spend(finished)
            if len(finished) == len(pending):
                del self._pending[place]
            else:
                for _ in finished:
                    pending.popleft()

        # ``_running_alone`` holds the records that run by themselves because they may kill the process. Once
        # they are done, others may start again.
        if all(map(_IS_DONE, self._running_alone)):
            self._running_alone = []

    def _choose_offsets_to_commit(self) -> None:
        """Choose the offsets to commit: that of the first pending record, or else the consumer's position."""
        self._offsets_in_commit = {}
        for place, position in self._consumer._positions_for_commit().items():
            if pending := self._pending.get(place):
                # Otherwise a commit would only clear the attempt count.
                if place in self._last_collected_partitions:
                    self._offsets_in_commit[place] = pending[0].record.offset, UNKNOWN_TERM
            elif self._committed.get(place) != position:
                self._offsets_in_commit[place] = position
        if self._crash_counts is not None:
            self._crash_counts.note_commit(self._offsets_in_commit)

    async def send_results(self, producer: Producer, done: Sequence[Item[Record]]) -> RejectedOutput | None:
        """Do nothing, because only the tasks of a queue have results."""
        return None

    def note_rejected(self, item: Item[Record], error: RaftlogError) -> None:
        """Do nothing, because the calls are independent of each other."""

    def finish_in_transaction(self, producer: Producer, done: Sequence[Item[Record]]) -> None:
        """Add the offsets to the producer's open transaction. They are sent with the commit itself, and the
        consumer is not polled before then.
        """
        self._choose_offsets_to_commit()
        producer._manager.stage(self._consumer._member, self._offsets_in_commit)

    async def finish(self, done: Sequence[Item[Record]]) -> None:
        """Commit the offsets in at-least-once mode, and note that they are committed."""
        if self._config.semantics == "at-least-once":
            self._choose_offsets_to_commit()
            await self._consumer.commit(
                {place: offset for place, (offset, _) in self._offsets_in_commit.items()}
            )
        self._committed |= self._offsets_in_commit
        self._budget.note_committed()

    async def give_back(self, left: Sequence[Item[Record]], pause_s: float) -> None:
        """Discard all uncommitted work, sleep for ``pause_s`` seconds, and rewind to the committed offsets.
        In at-most-once mode, only sleep.
        """
        rewinds = self._config.semantics != "at-most-once"
        if rewinds:
            self._discard([*self._pending, *self._deferred])
            self._budget.note_failed()
            self._calls.finished_ahead = 0
            self._has_unreported_poll = False
        await asyncio.sleep(pause_s)
        if rewinds:
            await self._consumer.seek_to_committed()

    async def is_over(self) -> bool:
        """Return whether all records are committed, up to the end offsets that the partitions had when the
        consumer was opened, and the owners of the other partitions are alive.
        """
        is_idle = not (self._pending or self._deferred)
        return self._reader.may_end(has_read_share=is_idle and self._consumer._core.assignment.all_stopped())
