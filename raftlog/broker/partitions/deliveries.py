"""Who works on which task of a queue, as the leader of one partition knows it.

This is the leader's memory only. It avoids that two workers do the same, and nothing that has to be right
depends on it: what is finished is in the log (``raftlog/state/queues.py``). A task goes through these sets::

    unlooked --look--> free --give--> leased --settle--> finished, in the log
                        ^                |
                        +--- paused <----+--- it has failed, its worker is gone, or it took too long

Markers of transactions, aborted records and what compaction has removed take offsets, too. Those are *gone*,
and finished with the tasks beside them.

A new leader does not know who has what. It holds back the older tasks until workers have told it
(:meth:`Deliveries.claim`), and for as long as they still do.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from heapq import heappop, heappush
from itertools import chain
from typing import Any, Final, NamedTuple, Protocol

from raftlog.broker.partitions.key_order import KeyOrder
from raftlog.broker.partitions.record_replica import RecordReplica
from raftlog.broker.partitions.time_limits import OUTDATED_MAX, TimeLimits
from raftlog.broker.replication.replica import Done
from raftlog.errors import Busy, DamagedData, RaftlogError, TaskLost
from raftlog.net.rpc import CommittedBefore
from raftlog.net.rpc_queues import DELAYED, FINISHED, NO_WORKER, RUNNING, WAITING
from raftlog.record.batch import BatchHeader
from raftlog.record.frame import BATCH, FRAME_HEADER_BYTES, Buffer, frame_length
from raftlog.record.gap import is_gap, offsets_between
from raftlog.record.record_keys import keys_of
from raftlog.record.runs import OFFSET_MAX, PackedRuns, Runs
from raftlog.state.queues import QueueState, SettleTasks, StageTasks
from raftlog.state.transactions import Identity
from raftlog.storage.segments.segment import batch_base_offset, batch_fields, is_marker
from raftlog.storage.volumes.replica_volumes import VolumeFrames

logger = logging.getLogger("raftlog.broker")

CLAIM_MS: Final = 2_000
"""A new leader gives out older tasks when nobody has claimed any for this long."""
CLAIM_MS_MAX: Final = 30_000
"""It waits no longer than this, even if some still do."""
GAPS_MAX: Final = 100_000
"""With so many gaps between finished tasks, and tasks that have failed, only the oldest ones are given
out. With twice as many, the first failure of further tasks is not counted."""
FILL_MAX: Final = 10_000
"""So many tasks a worker gets beyond those that it wants, because they are in the same batch."""
_READ_BYTES: Final = 256 << 10
_COUNTED_MAX: Final = 10_000
_TIMER_S_MAX: Final = 3600.0
_KIND_AT: Final = 12


class Given(NamedTuple):
    """What a worker gets of one partition."""

    tasks: Runs
    frames: list[Buffer]
    """With the batches that have these tasks, and what else is in them."""
    failed: list[tuple[int, int]]
    """(offset, how often it has failed) for those that have."""
    is_suspect: bool = False
    """The only task here may have killed its last worker."""


class Terms(NamedTuple):
    """How workers get tasks that leave more to the broker than ours do."""

    attempts_max: int
    """With so many attempts a task is finished."""
    fills: bool = False
    """They may get more tasks than they want: the rest of the last batch."""
    exceeds: bool = True
    """They may get more bytes than they want: a first batch that is larger. They never get a second one that
    does not fit."""
    write_dead_letters: Callable[[Runs], None] | None = None
    """Takes over the tasks that had all attempts, as the worker ``DEAD_LETTER_WRITER``, and finishes them."""


DEAD_LETTER_WRITER: Final = "dead letters"


ERROR: Final = "error"
LOST_WORKER: Final = "worker"
TIME_LIMIT: Final = "time"
"""Why attempts have failed, for metrics."""


class Counts(Protocol):
    """Counts how tasks have ended."""

    finished: int
    failed: dict[str, int]


class QueueNews(Protocol):
    """Hears what happens to the tasks of a queue."""

    @property
    def ended(self) -> Counts:
        """Counts how they have ended."""

    def wake(self) -> None:
        """There may be tasks to give out."""

    def lost(self, worker: str, partition: int, tasks: Runs) -> None:
        """These are not the worker's any more."""

    def count_of_lost(self, worker: str, tasks: int) -> int:
        """Of how many of so many tasks that a worker has lost the attempt is counted."""


class Deliveries:
    """The tasks of one queue in one partition, during one leadership.

    Args:
        replica: the leader.
        group: of the queue.
        claims_below: other leaders may have given out tasks below this offset.
        since_ms: when this one began to serve.
        news: of whom workers ask for tasks.
        end_before: writes the marker of a producer's previous transaction, if that is open here.

    Attributes:
        leases: worker -> the tasks that it has.
        keys: the order of tasks with the same key; None: there is none.
    """

    def __init__(
        self,
        replica: RecordReplica,
        group: str,
        claims_below: int,
        since_ms: int,
        news: QueueNews,
        *,
        end_before: Callable[[Identity, CommittedBefore], None],
    ) -> None:
        self.group: Final = group
        self.partition: Final = replica.log.spec.partition
        self.leases: dict[str, Runs] = {}
        self._replica = replica
        self._news = news
        self._end_before = end_before
        self._is_closed = False
        queue = self._queue
        self._start = queue.start
        """Nothing below is known here any more."""
        self._free = Runs()
        self._unlooked = Runs([(queue.start, OFFSET_MAX)]).without(queue.done)
        self._gone = Runs()
        self._leased = Runs()
        self._suspects = Runs()
        """Tasks that may have killed a worker. They are given out alone, so that they take no others with
        them."""
        self._attempts_max: dict[str, int] = {}
        """Worker -> with how many attempts its tasks are finished, for those who leave that to the broker. 0:
        somebody writes dead letters for them."""
        self._in_transactions = queue.staged.copy()
        """What open transactions finish, as far as that is committed."""
        self.keys: KeyOrder | None = None
        self._paused: dict[int, int] = {}
        """Offset -> when it may be given out."""
        self._limits = TimeLimits()
        self._cancelling = Runs()
        """Those of ``_in_transactions`` that are finished by somebody who does not have them."""
        self._due: list[tuple[int, int]] = []
        """(time, offset) of pauses; outdated ones are ignored."""
        self._timer: asyncio.TimerHandle | None = None
        self._settling = Runs()
        self._returning: dict[int, tuple[int, int]] = {}
        self._answers: list[tuple[str, Runs, PackedRuns, Done]] = []
        """(worker, what it has finished, what was refused, who waits) for the next command."""
        self._claims_below = claims_below
        self._claims_end_max = since_ms + CLAIM_MS_MAX
        self._claims_end = since_ms + CLAIM_MS
        if claims_below:
            self._set_timer()

    @property
    def _queue(self) -> QueueState:
        """The queue as this leader has decided, committed or not."""
        staged = self._replica.check_leading()
        return staged.queues.queue(self.group)

    def close(self, error: RaftlogError) -> None:
        """The leadership is over, or the queue begins anew. Whoever waits gets the error."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        answers, self._answers = self._answers, []
        for *_, answered in answers:
            answered(None, error)

    # -- look ------------------------------------------------------------------------------------------------

    @property
    def available(self) -> int:
        """About how many tasks may be given out now. More than 0 if there is one."""
        end = self._replica.machine.last_stable_offset
        is_full = self.keys is not None and self.keys.is_full
        unlooked = 0 if is_full else sum(b - a for a, b in self._unlooked.within(self._held_below, end))
        return self._free.size + offsets_between(0, unlooked)

    @property
    def _held_below(self) -> int:
        """Tasks below are not given out yet. If they have an order, the later ones have to wait, too."""
        return OFFSET_MAX - 1 if self._claims_below and self.keys is not None else self._claims_below

    async def _look(self, wanted: int) -> None:
        """Find tasks, until so many are free or all committed records were looked at."""
        replica = self._replica
        while self._free.size < wanted and not self._is_closed:
            if len(self._paused) >= GAPS_MAX or (self.keys is not None and self.keys.is_full):
                return
            end = replica.machine.last_stable_offset
            start = next((first for first, _ in self._unlooked.within(self._held_below, end)), None)
            if start is None:
                return
            try:
                found = await self._read(start)
            except DamagedData:
                if not self._skip_missing(start):
                    raise
            else:
                if not self._is_closed and not self._sort(start, found, end):
                    return

    async def _read(self, offset: int) -> list[Buffer]:
        replica = self._replica
        found = replica.log.try_read(offset, replica.node.applied, _READ_BYTES)
        return await replica.read(offset, _READ_BYTES) if found is None else found

    def _skip_missing(self, offset: int) -> bool:
        """Pass over records that nobody has any more: nobody can do these tasks, and others can be done."""
        lost = self._replica.log.missing_ranges()
        if offset < self._replica.log.start_offset:  # the archive lacks a volume
            volumes = self._replica.find_volumes(offset, offset + 1)
            lost += [(volume.base_offset, volume.end_offset) for volume in volumes]
        for first, end in lost:
            if first <= offset < end:
                self._unlooked.remove(first, end)
                return True
        return False

    def _sort(self, start: int, found: list[Buffer], end: int) -> bool:
        """Find out which offsets from ``start`` on are tasks. Returns False if there is no batch."""
        is_clean = isinstance(found, VolumeFrames)
        aborted = [] if is_clean else self._replica.machine.aborted_in(start, end)
        position, tasks = start, Runs()
        for buffer, at in _batches(found):
            base = batch_base_offset(buffer, at)
            following, _ = batch_fields(buffer, at)
            if base >= end:
                break
            if following <= position:
                continue
            if base > position:
                self._gone.add(position, base)
                position = base
            if is_marker(buffer, at) or is_gap(buffer, at) or (aborted and _is_aborted(buffer, at, aborted)):
                self._gone.add(position, following)
            else:
                tasks.add(position, following)
                if self.keys is not None:
                    self._line_up(self.keys, buffer, at, position)
            position = following
        self._unlooked.remove(start, position)
        queue = self._queue
        returned = queue.returned
        if returned:
            now_ms, leader_ms = self._replica.host.now_ms(), self._replica.leader_time_ms()
            for offset in _among(returned, tasks):
                if offset not in self._paused:
                    self._suspects.add(offset, offset + 1)
                    self._pause(offset, now_ms + returned[offset][1] - leader_ms)
        self._offer(tasks)
        return position > start

    def _line_up(self, keys: KeyOrder, buffer: Buffer, at: int, position: int) -> None:
        """Let the tasks of a batch join the lines of their keys."""
        batch = memoryview(buffer)[at + FRAME_HEADER_BYTES : at + frame_length(buffer, at)]
        queue = self._queue
        for offset, key in keys_of(batch, BatchHeader.parse(batch)):
            if offset >= position and key is not None and not queue.is_done(offset):
                keys.add(offset, key)

    def _offer(self, tasks: Runs) -> None:
        """Let those of the tasks be given out that nobody has, and that need not wait."""
        queue, keys, paused = self._queue, self.keys, self._paused
        found = Runs(tasks.within(queue.start, OFFSET_MAX))
        for taken in (queue.done, queue.staged, self._leased, self._settling):
            if taken:
                found = found.without(taken)
        if keys is not None:
            found.subtract(keys.waiting_among(found))
        for offset in _among(paused, found):
            found.remove(offset, offset + 1)
        self._free.update(found)

    # -- give ------------------------------------------------------------------------------------------------

    def give_new(self, worker: str, frame: Buffer, first: int, end: int, limit_ms: int) -> bool:
        """Give a worker all records of a batch that was just committed. ``limit_ms`` is as for :meth:`give`.

        Returns:
            False if this takes a closer look: there are older tasks, or they may have to wait for others, or
            are none.
        """
        machine = self._replica.machine
        queue = machine.queues.by_group.get(self.group)
        if (
            queue is None
            or queue.run_count >= GAPS_MAX
            or self.keys is not None
            or self._free
            or next(iter(self._unlooked))[0] < first
            or machine.last_stable_offset < end
            or is_marker(frame, 0)
            or is_gap(frame)
        ):
            return False
        self._unlooked.remove(first, end)
        self.leases.setdefault(worker, Runs()).add(first, end)
        self._leased.add(first, end)
        if limit_ms:
            self._limit(Runs([(first, end)]), limit_ms)
        return True

    async def give(
        self,
        worker: str,
        room: int,
        bytes_max: int,
        limit_ms: int,
        terms: Terms | None = None,
    ) -> Given | None:
        """Give tasks to a worker: the oldest that nobody has. None: there are none.

        Args:
            worker: its id.
            room: the most tasks that it gets.
            bytes_max: soft limit for the records.
            limit_ms: for how long it may have them; 0: there is no limit.
            terms: None: those of our own workers, who decide themselves what becomes of failed tasks.

        Raises:
            NotLeader: the leadership has ended meanwhile.
            StorageFailed, DamagedData: the records cannot be read now.
        """
        await self._look(room)
        if self._is_closed:
            return None
        self.flush()  # the attempts of tasks that were just given back count
        attempts_max = 0 if terms is None else terms.attempts_max
        write_dead_letters = None if terms is None else terms.write_dead_letters
        if write_dead_letters is not None:
            self._hand_over_spent(attempts_max, write_dead_letters)
        picked = self._pick(room, attempts_max)
        if not picked:
            return None
        if terms is not None:
            self._attempts_max[worker] = attempts_max if write_dead_letters is None else 0
        own = self.leases.setdefault(worker, Runs())
        own.update(picked)
        self._leased.update(picked)
        frames: list[Buffer] = []
        covered, is_read = Runs(), False
        try:
            frames = await self._read_tasks(picked, covered, bytes_max, terms)
            queue = self._queue  # raises if another broker leads by now
            is_read = True
            if terms is not None and terms.fills and frames and self.leases.get(worker) is own:
                rest = self._pick_rest(picked, frames[-1], attempts_max)
                for tasks in (picked, covered, own, self._leased):
                    tasks.update(rest)
        finally:
            if not self._is_closed:
                removed = covered.common(self._gone)
                self._let_go(worker, removed)
                self.take_back(worker, picked.without(covered if is_read else removed))
        if self.leases.get(worker) is not own:
            return None  # it has gone meanwhile, and others may have these tasks
        given = covered.without(self._gone).common(own)
        failed = [(offset, queue.attempts(offset)) for offset in _among(queue.returned, given)]
        self._limit(given, limit_ms)
        return Given(given, frames, failed, bool(given.common(self._suspects))) if given else None

    def _hand_over_spent(self, attempts_max: int, write_dead_letters: Callable[[Runs], None]) -> None:
        queue = self._queue
        spent = Runs.of(
            each for each in _among(queue.returned, self._free) if queue.attempts(each) >= attempts_max
        )
        if spent:
            self._free.subtract(spent)
            self._leased.update(spent)
            self.leases.setdefault(DEAD_LETTER_WRITER, Runs()).update(spent)
            write_dead_letters(spent)

    def _pick(self, room: int, attempts_max: int) -> Runs:
        """Take the first free tasks; of those that may have killed a worker, only one."""
        queue, picked = self._queue, Runs()
        end = OFFSET_MAX
        if queue.run_count >= GAPS_MAX:
            end = max(queue.done.end, max(queue.returned, default=0) + 1)
        for start, following in self._free.within(0, end):
            suspect = self._find_suspect(start, following, attempts_max)
            if suspect is not None:
                if suspect == start and not picked:
                    picked.add(start, start + 1)
                    break
                following = suspect
            picked.add(start, min(following, start + room - picked.size))
            if suspect is not None or picked.size >= room:
                break
        self._free.subtract(picked)
        return picked

    def _find_suspect(self, start: int, end: int, attempts_max: int) -> int | None:
        """The first of these tasks that is given out alone. If the broker counts the attempts, that is one
        with a single attempt left: its worker's other tasks must not be lost with it."""
        if not attempts_max:
            return next((first for first, _ in self._suspects.within(start, end)), None)
        queue = self._queue
        failed = _among(queue.returned, Runs([(start, end)]))
        return next((each for each in failed if queue.attempts(each) >= attempts_max - 1), None)

    def _pick_rest(self, picked: Runs, last: Buffer, attempts_max: int) -> Runs:
        """Take the free tasks behind these that are in the last batch, too."""
        start, end = picked.end, min(batch_fields(last, 0)[0], picked.end + FILL_MAX)
        if start >= end or self._find_suspect(start - 1, start, attempts_max) is not None:
            return Runs()
        suspect = self._find_suspect(start, end, attempts_max)
        rest = Runs(self._free.within(start, end if suspect is None else suspect))
        self._free.subtract(rest)
        return rest

    async def measure(self) -> int:
        """How many bytes there are from the first free task on, as far as one read reaches."""
        await self._look(1)
        first = next(iter(self._free), None)
        if first is None or self._is_closed:
            return 0
        batches = _batches(await self._read(first[0]))
        return sum(frame_length(buffer, at) - FRAME_HEADER_BYTES for buffer, at in batches)

    async def _read_tasks(
        self, picked: Runs, covered: Runs, bytes_max: int, terms: Terms | None
    ) -> list[Buffer]:
        """Read the batches that have these tasks, and add to ``covered`` which ones were read."""
        frames: list[Buffer] = []
        size = 0
        while size < bytes_max or not frames:
            start = next((first for first, _ in picked.without(covered)), None)
            if start is None:
                break
            found = await self._read(start)
            position = start
            for buffer, at in _batches(found):
                base, (following, _) = batch_base_offset(buffer, at), batch_fields(buffer, at)
                if following <= position:
                    continue
                if base > position:  # compaction has removed what was there
                    removed = Runs(picked.within(position, base))
                    self._gone.update(removed)
                    covered.update(removed)
                if picked.overlaps(max(base, position), following):
                    length = frame_length(buffer, at)
                    is_too_much = size + length > bytes_max and (frames or not terms or not terms.exceeds)
                    if terms is not None and is_too_much:
                        return frames
                    frames.append(memoryview(buffer)[at : at + length])
                    covered.update(Runs(picked.within(max(base, position), following)))
                    size += length
                position = following
                if position >= picked.end or size >= bytes_max:
                    break
            if position == start:
                raise Busy(f"{self._replica.name}: the record at offset {start} cannot be read now")
        return frames

    def take_back(self, worker: str, tasks: Runs) -> None:
        """A worker did not get these tasks, or has not begun them."""
        own = self.leases.get(worker)
        if own is None or not tasks:
            return
        tasks = tasks.common(own)
        own.subtract(tasks)
        if not own:
            del self.leases[worker]
        self._release(tasks)

    def _let_go(self, worker: str, removed: Runs) -> None:
        """Compaction has removed these tasks since they were looked at. They are finished with those beside
        them, and hold up no others of their keys."""
        own = self.leases.get(worker)
        if own is None or not removed:
            return
        own.subtract(removed)
        if not own:
            del self.leases[worker]
        self._leased.subtract(removed)
        self._suspects.subtract(removed)
        if self.keys is not None:
            self._offer(self.keys.finish(removed))
        self._news.wake()

    def _release(self, tasks: Runs) -> None:
        """Nobody has these tasks any more."""
        self._leased.subtract(tasks)
        self._limits.remove(tasks)
        self._offer(tasks)
        self._news.wake()

    # -- workers ---------------------------------------------------------------------------------------------

    def claim(self, worker: str, held: Sequence[tuple[int, PackedRuns]], limit_ms: int) -> Runs:
        """A worker says what it has. That counts if it is the next attempt of the task, so a worker that was
        replaced cannot take it back. The time limit begins anew.

        Returns:
            What it has lost.

        Raises:
            ValueError: these are no sets of offsets.
        """
        queue, end = self._queue, self._replica.machine.next_offset
        own = self.leases.get(worker, Runs())
        ranges: dict[int, list[tuple[int, int]]] = {}
        for attempt, packed in held:
            ranges.setdefault(attempt, []).extend(Runs.unpack(packed))
        by_attempt = {attempt: Runs(sorted(each)) for attempt, each in ranges.items()}
        named = Runs(sorted(chain.from_iterable(ranges.values())))
        tasks = Runs(named.within(queue.start, end)).without(queue.done).without(own)
        failed = _among(queue.returned, tasks)
        claimed = tasks.common(by_attempt.get(1, Runs())).without(Runs.of(failed))
        claimed.update(
            Runs.of(each for each in failed if each in by_attempt.get(queue.attempts(each) + 1, ()))
        )
        claimed = claimed.without(self._leased)
        lost = tasks.without(claimed)
        lost.update(Runs(named.within(end, OFFSET_MAX)))
        if claimed:
            self.leases.setdefault(worker, own).update(claimed)
            self._leased.update(claimed)
            self._free.subtract(claimed)
            self._limit(claimed, limit_ms)
        now_ms = self._replica.host.now_ms()
        if self._claims_below:
            self._claims_end = min(now_ms + CLAIM_MS, self._claims_end_max)
        return lost

    def end_leases(self, worker: str, *, has_begun: bool) -> None:
        """A worker is gone. If it may have begun its tasks, that was an attempt."""
        tasks, attempts_max = self.leases.pop(worker, None), self._attempts_max.pop(worker, 0)
        if not tasks:
            return
        self.flush()
        if has_begun:
            self._count_attempts(worker, tasks, LOST_WORKER, attempts_max)
        self._release(tasks)

    def _count_attempts(self, worker: str, tasks: Runs, reason: str, attempts_max: int) -> None:
        """Log that these tasks were not finished by whoever had them. Nobody waits for that."""
        queue = self._queue
        failed = tasks.without(queue.done).without(queue.staged)
        failed = Runs(failed.within(queue.start, OFFSET_MAX))
        self._news.ended.failed[reason] += failed.size
        if queue.run_count >= 2 * GAPS_MAX:
            failed = Runs.of(_among(queue.returned, failed))
        failed = failed.first(self._news.count_of_lost(worker, failed.size))
        self._suspects.update(failed)
        spent = self._spent(failed, attempts_max)
        returned = tuple((each, queue.attempts(each) + 1, 0) for each in failed.without(spent).offsets())
        if returned or spent:
            command = SettleTasks(self.group, spent.packed(), returned)
            try:
                self._replica.queue_command(command, partial(self._given_up, spent))
            except RaftlogError as error:
                logger.info(
                    "%s: attempts of queue %s are not counted: %s", self._replica.name, self.group, error
                )

    def _spent(self, failed: Runs, attempts_max: int) -> Runs:
        """Those of the tasks that have failed for the last time."""
        if not attempts_max:
            return Runs()
        queue = self._queue
        return Runs.of(each for each in failed.offsets() if queue.attempts(each) + 1 >= attempts_max)

    def _given_up(self, tasks: Runs, _: Any, error: RaftlogError | None) -> None:
        if error is None and tasks:
            self._finished(tasks)

    # -- settle ----------------------------------------------------------------------------------------------

    def acknowledge(
        self, worker: str, done: Runs, released: Runs, renewed: Runs, limit_ms: int, answered: Done
    ) -> None:
        """Finish tasks, take them back or let the worker have them for longer: all of them or none. A task
        that is taken back has had an attempt. What is below the queue's start is finished, and ignored.

        Raises:
            NotLeader: another broker leads.
            TaskLost: the worker does not have all of them.
        """
        queue, named = self._queue, done.copy()
        named.update(released)
        named.update(renewed)
        self.check_held(worker, named)
        self._limit(Runs(renewed.within(queue.start, OFFSET_MAX)), limit_ms)
        back = Runs(released.within(queue.start, OFFSET_MAX))
        spent = self._spent(back, self._attempts_max.get(worker, 0))
        back.subtract(spent)
        spent.update(done)
        returned = [(each, queue.attempts(each) + 1, 0) for each in back.offsets()]
        self.settle(worker, spent, returned, answered)

    def check_held(self, worker: str, named: Runs) -> None:
        """Raise TaskLost unless the worker has all of these tasks that the queue's start has not passed."""
        queue = self._queue
        own = self.leases.get(worker, Runs()).without(self._settling).without(queue.done)
        lost = Runs(named.within(queue.start, OFFSET_MAX)).without(own.without(queue.staged))
        if lost:
            raise TaskLost(
                f"{self._replica.name}: {worker!r} does not have {lost.size} of these tasks, the first at "
                f"offset {next(lost.offsets())}",
                offsets=list(lost.packed()),
            )

    @property
    def counted(self) -> int:
        """How many tasks those workers have whose attempts are counted here."""
        return sum(self.leases[each].size for each in self._attempts_max if each in self.leases)

    @property
    def given_end(self) -> int:
        """No task from this offset on was given to anybody yet, as far as this leader knows."""
        queue = self._queue
        return max(queue.start, queue.done.end, self._leased.end, max(queue.returned, default=-1) + 1)

    def settle(
        self, worker: str, done: Runs, returned: Iterable[tuple[int, int, int]], answered: Done
    ) -> None:
        """Finish tasks, or take them back; ``answered`` gets the packed set of those that are refused,
        because they are not the worker's any more. What many workers say in one turn of the loop is one
        command.

        Args:
            worker: who had them, or NO_WORKER.
            done: finished tasks.
            returned: (offset, how often it has failed, milliseconds until it may be given out).

        Raises:
            NotLeader: another broker leads.
        """
        queue = self._queue
        own = self.leases.get(worker, Runs())
        refused = done.common(queue.staged)
        if worker != NO_WORKER:
            refused.update(done.without(own).common(self._leased))
        accepted = Runs(done.without(refused).within(queue.start, OFFSET_MAX)).without(queue.done)
        counted = self._take_returned(worker, own, returned, refused)
        self._take_back(worker, refused.common(own))  # it drops them, and their transaction may abort
        if not accepted and not counted:
            if done:  # what is finished already has to be committed
                self._replica.reply_when_confirmed(refused.packed(), None, answered)
            else:
                answered(refused.packed(), None)
            return
        self._free.subtract(accepted)
        self._settling.update(accepted)
        self._returning.update(counted)
        self._news.ended.failed[ERROR] += len(counted)
        if not self._answers:
            asyncio.get_running_loop().call_soon(self.flush)
        self._answers.append((worker, accepted, refused.packed(), answered))

    def _take_returned(
        self, worker: str, own: Runs, returned: Iterable[tuple[int, int, int]], refused: Runs
    ) -> dict[int, tuple[int, int]]:
        """Take back tasks, and return those whose attempts have to be logged, with the pause."""
        queue, counted, back = self._queue, dict[int, tuple[int, int]](), Runs()
        now_ms, end = self._replica.host.now_ms(), self._replica.machine.next_offset
        for offset, failed, delay_ms in returned:
            if queue.is_done(offset) or offset in self._settling or not 0 <= offset < end:
                continue
            if offset not in own and (offset in queue.staged or offset in self._leased):
                refused.add(offset, offset + 1)
                continue
            known = queue.attempts(offset)
            if failed > known and (known or queue.run_count < 2 * GAPS_MAX):
                counted[offset] = known + 1, delay_ms
            self._suspects.remove(offset, offset + 1)
            self._free.remove(offset, offset + 1)
            self._pause(offset, now_ms + delay_ms)
            back.add(offset, offset + 1)
        self._take_back(worker, back)
        return counted

    def _take_back(self, worker: str, tasks: Runs) -> None:
        """The worker does not have these tasks any more."""
        if tasks:
            own = self.leases.get(worker, Runs())
            own.subtract(tasks)
            if not own:
                self.leases.pop(worker, None)
            self._release(tasks)

    def flush(self) -> None:
        """Propose what was collected."""
        if not self._answers or self._is_closed:
            return
        done, self._settling = self._settling, Runs()
        returning, self._returning = self._returning, {}
        answers, self._answers = self._answers, []
        leader_ms = self._replica.leader_time_ms()
        returned = tuple((offset, count, leader_ms + pause) for offset, (count, pause) in returning.items())
        extended = self._with_gone(done)
        command = SettleTasks(self.group, extended.packed(), returned)
        try:
            self._replica.queue_command(command, partial(self._settled, done, answers))
            self._gone.subtract(extended)
        except RaftlogError as error:
            self._offer(done)
            for *_, answered in answers:
                answered(None, error)

    def _with_gone(self, done: Runs) -> Runs:
        """Add the offsets beside these tasks that are none."""
        if not self._gone:
            return done
        return Runs((self._gone.start_of(start), self._gone.end_of(end)) for start, end in done)

    def _settled(
        self,
        done: Runs,
        answers: list[tuple[str, Runs, PackedRuns, Done]],
        _: Any,
        error: RaftlogError | None,
    ) -> None:
        if error is None:
            for worker, tasks, _refused, _answered in answers:
                own = self.leases.get(worker)
                if own is not None:
                    own.subtract(tasks)
                    self._leased.subtract(tasks)
                    if not own:
                        del self.leases[worker]
            self._news.ended.finished += done.size
            self._finished(done)
        for _worker, _tasks, refused, answered in answers:
            answered(None if error is not None else refused, error)

    def _finished(self, done: Runs) -> None:
        """The end of these tasks is committed. Whoever still has one is told."""
        for worker, tasks in list(self.leases.items()) if done.common(self._leased) else ():
            lost = tasks.common(done)
            if lost:
                tasks.subtract(lost)
                if not tasks:
                    del self.leases[worker]
                self._news.lost(worker, self.partition, lost)
        self._leased.subtract(done)
        self._free.subtract(done)
        self._suspects.subtract(done)
        self._limits.remove(done)
        for offset in _among(self._paused, done):
            del self._paused[offset]
        if self.keys is not None:
            first = self.keys.finish(done)
            if first:
                self._offer(first)
            self._news.wake()

    def stage(
        self, worker: str, producer: Identity, before: CommittedBefore | None, tasks: Runs, answered: Done
    ) -> None:
        """Let a transaction finish tasks, all or none.

        Raises:
            NotLeader, Busy: nothing happened.
            TaskLost: one of them is another worker's.
        """
        self.flush()
        if worker != NO_WORKER:
            lost = tasks.without(self.leases.get(worker, Runs())).common(self._leased)
            if lost:
                raise TaskLost(
                    f"{self._replica.name}: another worker has {lost.size} of these tasks",
                    offsets=list(lost.packed()),
                )
        if before is not None:
            self._end_before(producer, before)
        command = StageTasks(*producer, self.group, tasks.packed())
        refusal = self._replica.check_leading().check_command(command)
        if refusal is not None:
            self._replica.reply_when_confirmed(None, refusal, answered)
            return
        self._replica.queue_command(command, partial(self._staged, tasks, answered))
        self._free.subtract(tasks)
        if worker == NO_WORKER:
            self._cancelling.update(tasks)

    def _staged(self, tasks: Runs, answered: Done, _: Any, error: RaftlogError | None) -> None:
        if error is None:
            self._in_transactions.update(tasks)
        answered((), error)

    def entries_applied(self) -> None:
        """Entries were applied: transactions may have ended, and records may have been deleted."""
        queue = self._replica.machine.queues.by_group.get(self.group)
        if queue is None:
            return
        if self._in_transactions:
            self._end_transactions(queue)
        if queue.start > self._start:
            passed, self._start = Runs([(self._start, queue.start)]), queue.start
            self._finished(passed)

    def _end_transactions(self, queue: QueueState) -> None:
        ended = self._in_transactions.without(queue.staged)
        if not ended:
            return
        self._in_transactions.subtract(ended)
        aborted = Runs(ended.within(queue.start, OFFSET_MAX)).without(queue.done)
        done = ended.without(aborted)
        if done:
            own = done.without(self._cancelling)
            for worker, tasks in list(self.leases.items()):
                tasks.subtract(own)
                if not tasks:
                    del self.leases[worker]
            self._leased.subtract(own)
            self._news.ended.finished += done.size
            self._finished(done)
        self._cancelling.subtract(ended)
        if aborted:
            self._offer(aborted)
            self._news.wake()

    def finish_gone(self) -> None:
        """Finish the offsets beside finished tasks that are none, so that retention may follow."""
        queue = self._queue
        found = Runs(
            (start, end)
            for start, end in self._gone
            if start <= queue.start or end in queue.done or queue.is_done(start - 1)
        )
        if found:
            self._replica.queue_command(SettleTasks(self.group, found.packed()), _ignore)
            self._gone.subtract(found)

    def order_by_key(self) -> None:
        """From now on give out one task of a key at a time."""
        if self.keys is None:
            self.keys, self._free = KeyOrder(), Runs()
            self._unlooked = Runs([(self._queue.start, OFFSET_MAX)]).without(self._queue.done)

    # -- time ------------------------------------------------------------------------------------------------

    def _limit(self, tasks: Runs, limit_ms: int) -> None:
        """Let a worker have these tasks for no longer than this; 0: there is no limit."""
        if not limit_ms or not tasks:
            return
        self._limits.set(tasks, self._replica.host.now_ms() + limit_ms)
        self._set_timer()

    def _pause(self, offset: int, due_ms: int) -> None:
        if due_ms > self._replica.host.now_ms():
            self._paused[offset] = due_ms
            heappush(self._due, (due_ms, offset))
            self._set_timer()
        else:
            self._paused.pop(offset, None)

    def _set_timer(self) -> None:
        """Look again when the next time comes."""
        if len(self._due) > 2 * len(self._paused) + OUTDATED_MAX:
            self._due = sorted((due_ms, offset) for offset, due_ms in self._paused.items())
        next_ms = min(self._due[0][0] if self._due else OFFSET_MAX, self._limits.next_ms or OFFSET_MAX)
        if self._claims_below:
            next_ms = min(next_ms, self._claims_end)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if next_ms < OFFSET_MAX and not self._is_closed:
            delay_s = min(max(next_ms - self._replica.host.now_ms(), 1) / 1000, _TIMER_S_MAX)
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._time_came)

    def _time_came(self) -> None:
        now_ms = self._replica.host.now_ms()
        if self._claims_below and now_ms >= self._claims_end:
            self._claims_below = 0
        free, overdue = Runs(), self._limits.take_overdue(now_ms)
        while self._due and self._due[0][0] <= now_ms:
            due_ms, offset = heappop(self._due)
            if self._paused.get(offset) == due_ms:
                del self._paused[offset]
                free.add(offset, offset + 1)
        try:
            self._offer(free)
            for worker, tasks in list(self.leases.items()) if overdue else ():
                late = tasks.common(overdue)
                if late:
                    self._take_away(worker, late)
        except RaftlogError as error:  # the leadership ends
            logger.debug("%s: %s", self._replica.name, error)
            return
        self._set_timer()
        self._news.wake()

    def _take_away(self, worker: str, tasks: Runs) -> None:
        """A worker had these tasks for too long."""
        self.flush()
        own, queue = self.leases[worker], self._queue
        tasks = tasks.without(queue.done).without(queue.staged)
        own.subtract(tasks)
        if not own:
            del self.leases[worker]
        self._news.lost(worker, self.partition, tasks)
        self._count_attempts(worker, tasks, TIME_LIMIT, self._attempts_max.get(worker, 0))
        self._release(tasks)

    # -- describe --------------------------------------------------------------------------------------------

    async def look_at_end(self) -> None:
        """If nobody has looked at the last offsets, find out whether they are tasks, so that these can be
        counted. A queue with many tasks need not be counted exactly."""
        if self.available - self._free.size <= _COUNTED_MAX:
            await self._look(self._free.size + _COUNTED_MAX + 1)

    @property
    def counts(self) -> tuple[int, int, int]:
        """(waiting, running, delayed) tasks."""
        queue, end = self._queue, self._replica.machine.last_stable_offset
        unlooked = Runs(self._unlooked.within(queue.start, end)).without(self._leased).without(queue.done)
        waiting = (
            self._free.size
            + offsets_between(0, unlooked.size)
            + (0 if self.keys is None else self.keys.waiting)
        )
        return waiting, self._leased.size, len(self._paused)

    @property
    def is_full(self) -> bool:
        """Whether only the oldest tasks are given out."""
        return self._queue.run_count >= GAPS_MAX or len(self._paused) >= GAPS_MAX

    def state_of(self, offset: int) -> str:
        """What is known of one task."""
        if self._replica.machine.queues.queue(self.group).is_done(offset):
            return FINISHED
        if offset in self._leased:
            return RUNNING
        return DELAYED if offset in self._paused else WAITING


def _batches(buffers: list[Buffer]) -> Iterable[tuple[Buffer, int]]:
    """Buffer and position of each frame that is a batch."""
    for buffer in buffers:
        at, size = 0, len(buffer)
        while at < size:
            if buffer[at + _KIND_AT] == BATCH:
                yield buffer, at
            at += frame_length(buffer, at)


def _is_aborted(buffer: Buffer, at: int, aborted: list[tuple[int, int, int]]) -> bool:
    header = BatchHeader.parse(buffer, at + FRAME_HEADER_BYTES)
    return any(
        header.producer_id == producer_id and first <= header.base_offset < marker
        for producer_id, first, marker in aborted
    )


def _among(known: dict[int, Any], tasks: Runs) -> list[int]:
    """The keys of the dict that are among the tasks, in order."""
    if not known or not tasks:
        return []
    if tasks.size <= len(known):
        return [offset for offset in tasks.offsets() if offset in known]
    return sorted(offset for offset in known if offset in tasks)


def _ignore(_: Any, error: RaftlogError | None) -> None:
    """Nobody waits for it."""
