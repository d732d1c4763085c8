"""Runs on a partition's leader, and adds the tasks of its schedules when they are due.

The log records which occurrences have been handled (``raftlog/state/schedules.py``). A leader therefore needs
no handover to its successor, and a deposed leader that has not noticed yet cannot commit anything.
"""

import asyncio
import logging
from contextlib import suppress
from typing import Any, Final, NamedTuple

from raftlog.broker.partitions.record_replica import RecordReplica, ignore_result
from raftlog.broker.queues import occurrences
from raftlog.errors import Busy, ConfigError, RaftlogError, RecordTooLarge
from raftlog.model.id_checksums import checksum_of
from raftlog.model.schedule import NAME_HEADER, SCHEDULE_BYTES_MAX, TIME_HEADER, Schedule
from raftlog.model.task_records import DUE_HEADER, ID_HEADER
from raftlog.net.rpc_schedules import ScheduleRow
from raftlog.record.batch import TIMESTAMP_TYPE, BatchHeader, stamped, with_max_timestamp
from raftlog.record.codec import BatchBuilder
from raftlog.record.frame import BATCH
from raftlog.state.schedules import AnnounceOccurrence, ScheduleState
from raftlog.util.units import CORRECTION_MS

logger = logging.getLogger("raftlog.broker")

NAME_CHARS_MAX: Final = 200
_RESERVED_HEADERS: Final = frozenset({NAME_HEADER, TIME_HEADER, DUE_HEADER, ID_HEADER})
"""Headers that a schedule may not set, because their values differ from task to task."""
_CLOCK_CHECK_INTERVAL_MS: Final = 5_000
"""Maximum interval between checks of the wall clock, since it may be adjusted."""
_RETRY_MS: Final = 1_000
_UNCOMMITTED_MAX: Final = 128
_SCHEDULES_PER_YIELD: Final = 16
"""Yield to the event loop after this many schedules, because a thousand may be due at midnight."""


class _Plan(NamedTuple):
    """The cached result of checking a schedule, which is valid for wall-clock times in [``checked_ms``,
    ``until_ms``).
    """

    schedule: Schedule
    checked_ms: int
    until_ms: int
    problem: str = ""


class Scheduler:
    """Adds the scheduled tasks of one partition while this broker leads it.

    Args:
        replica: the leader replica.
    """

    def __init__(self, replica: RecordReplica) -> None:
        self._replica = replica
        self._host = replica.host
        self._plans: dict[str, _Plan] = {}
        self._uncommitted_count = 0
        self._wake_event = asyncio.Event()
        self._run_task: asyncio.Task[None] | None = None

    def wake(self) -> None:
        """Recheck the schedules, because they have changed."""
        self._wake_event.set()
        if self._run_task is None or self._run_task.done():
            self._run_task = self._host.spawn_loop("the scheduler of a queue", self._run())

    def stop(self) -> None:
        """Stop the scheduler, because the replica is no longer the leader."""
        if self._run_task is not None:
            self._run_task.cancel()

    def check(self, schedule: Schedule) -> None:
        """Raise ConfigError or RecordTooLarge if this schedule is invalid or its tasks could not be added."""
        if not (0 < len(schedule.name) <= NAME_CHARS_MAX and schedule.name.isprintable()):
            raise ConfigError(f"the name of a schedule must have 1 to {NAME_CHARS_MAX} printable characters")
        schedule.check_size()
        for name, _ in schedule.headers:
            if name in _RESERVED_HEADERS:
                raise ConfigError(
                    f"a schedule cannot set the header {name!r}, because its value must differ for each task"
                )
        now_ms = self._host.wall_ms()
        occurrences.check_timing(schedule, now_ms)
        self._build_batch(schedule, now_ms)

    def describe(self, state: ScheduleState) -> ScheduleRow:
        """Describe a schedule for clients, including its next occurrence and any current problem."""
        schedule = state.schedule
        now_ms = self._host.wall_ms()
        plan = self._plans.get(schedule.name)
        problem = plan.problem if plan is not None and plan.schedule == schedule else ""
        try:
            next_ms = occurrences.next_after(schedule, max(self._tasks_added_until_ms(state, now_ms), now_ms))
        except ConfigError as error:
            next_ms = None
            problem = error.message
        return ScheduleRow(schedule, next_ms, state.last, problem, self._last_checksum(state))

    def _last_checksum(self, state: ScheduleState) -> str:
        """Return the checksum in the id of the schedule's latest task, or "" if there is none."""
        checksums_from = self._replica.machine.id_checksums_from
        if state.last is None or checksums_from is None:
            return ""
        _, offset, time_ms = state.last
        spec = self._replica.log.spec
        return checksum_of(spec.topic_id, spec.partition, offset, time_ms) if offset >= checksums_from else ""

    @property
    def _states(self) -> dict[str, ScheduleState]:
        staged = self._replica.staged
        return {} if staged is None else staged.schedules.by_name

    async def _run(self) -> None:
        """Add the tasks of the partition's schedules as they become due, until no schedule is left.

        A *plan* records when a schedule was last checked and until when it needs no further check. A plan is
        also void if the wall clock is set back.
        """
        while self._states:
            self._wake_event.clear()
            self._plans = {name: plan for name, plan in self._plans.items() if name in self._states}

            await self._serve_due_schedules()

            now_ms = self._host.wall_ms()
            wait_ms = min(
                [_CLOCK_CHECK_INTERVAL_MS, *(plan.until_ms - now_ms for plan in self._plans.values())]
            )
            with suppress(TimeoutError):
                async with asyncio.timeout(max(wait_ms, 1) / 1000):
                    await self._wake_event.wait()

    async def _serve_due_schedules(self) -> None:
        """Add the due tasks of each schedule whose plan has run out or is void, and make it a new plan."""
        served = 0
        for name in list(self._states):
            state = self._states.get(name)
            plan = self._plans.get(name)
            now_ms = self._host.wall_ms()
            if state is None:
                continue  # The schedule was deleted while an earlier one was being served.
            if plan and plan.schedule is state.schedule and plan.checked_ms <= now_ms < plan.until_ms:
                continue  # The schedule is unchanged, and not due yet.
            self._plans[name] = await self._add_due_tasks(state, now_ms)
            served += 1
            if served % _SCHEDULES_PER_YIELD == 0:
                await asyncio.sleep(0)

    def _tasks_added_until_ms(self, state: ScheduleState, now_ms: int) -> int:
        """Return the time up to which a schedule's tasks have already been added.

        If the wall clock was set back by more than ``CORRECTION_MS``, the schedule continues from the new
        time. The log records this only with the next task. No task is therefore added twice if the clock is
        put right before then.
        """
        if state.after_ms <= now_ms + CORRECTION_MS:
            return state.after_ms
        plan = self._plans.get(state.schedule.name)
        return now_ms if plan is None else min(plan.checked_ms, now_ms)

    async def _add_due_tasks(self, state: ScheduleState, now_ms: int) -> _Plan:
        """Add the tasks that are due for a schedule, and return when to check it next."""
        schedule = state.schedule
        # The tasks up to this time have already been added.
        after_ms = self._tasks_added_until_ms(state, now_ms)
        try:
            for due_ms in occurrences.due(schedule, after_ms, now_ms):
                await self._wait_until_few_are_uncommitted()
                current = self._states.get(schedule.name)
                # The schedule may have been changed or deleted during the wait.
                if current is None or current.schedule is not schedule:
                    break
                self._append_occurrence(schedule, due_ms)
            next_ms = occurrences.next_after(schedule, max(after_ms, now_ms))
        except RaftlogError as error:
            return self._plan_retry(schedule, error, now_ms)

        # A schedule without a next occurrence is checked again after a fixed time.
        until_ms = now_ms + CORRECTION_MS if next_ms is None else next_ms
        return _Plan(schedule, now_ms, until_ms)

    async def _wait_until_few_are_uncommitted(self) -> None:
        """Limit the uncommitted tasks, because a schedule may have many missed occurrences to catch up on."""
        while self._uncommitted_count >= _UNCOMMITTED_MAX:
            self._wake_event.clear()
            await self._wake_event.wait()
            self._wake_event.set()  # keep the event set, because the schedules may have changed too

    def _plan_retry(self, schedule: Schedule, error: RaftlogError, now_ms: int) -> _Plan:
        """Return the plan for a schedule whose task could not be added."""
        previous_plan = self._plans.get(schedule.name)
        # Warn only about the first failure in a row.
        if not isinstance(error, Busy) and (previous_plan is None or not previous_plan.problem):
            logger.warning(
                "%s: schedule %r cannot add its task, and will retry: %s",
                self._replica.name,
                schedule.name,
                error,
            )
        retry_after_ms = _RETRY_MS if error.retriable else _CLOCK_CHECK_INTERVAL_MS
        return _Plan(schedule, now_ms, now_ms + retry_after_ms, error.message)

    def _append_occurrence(self, schedule: Schedule, due_ms: int) -> None:
        """Append the task for one occurrence, subject to the same checks as a produce request."""
        replica = self._replica
        host = self._host
        staged = replica.check_serving()
        if host.store.is_behind:
            raise Busy(
                f"cannot add a scheduled task now: the disk of broker {host.broker_id} cannot keep up "
                "with writes"
            )
        host.deleted_topics.check_current()
        host.check_archive_is_mine()

        batch = self._build_batch(schedule, due_ms)
        # The announcement makes the schedule advance when the batch with this checksum is applied. If only
        # the announcement survives a change of leader, the occurrence is therefore still due.
        announcement = AnnounceOccurrence(schedule.name, due_ms, BatchHeader.parse(batch).crc)
        replica.queue_command(announcement, ignore_result)
        replica.propose(
            staged, BATCH, stamped(batch, staged.next_offset, replica.node.term), self._on_proposal_done
        )

        self._uncommitted_count += 1
        traffic = host.counters.traffic(replica.log.spec.topic)
        traffic.records_in += 1
        traffic.bytes_in += len(batch)

    def _on_proposal_done(self, _result: Any, _error: RaftlogError | None) -> None:
        """Count a proposal as completed. Errors can be ignored, because the next leader sees in its log
        whether the task was added.
        """
        if self._uncommitted_count >= _UNCOMMITTED_MAX:
            self._wake_event.set()
        self._uncommitted_count -= 1

    def _build_batch(self, schedule: Schedule, due_ms: int) -> bytes:
        """Build the record batch for one occurrence.

        The record's key is the schedule's name. Compacted topics need a key, and with ``order="key"`` it
        makes each task wait for the previous one.
        """
        settings = self._replica.settings
        now_ms = self._host.wall_ms()
        name = schedule.name.encode()
        builder = BatchBuilder(SCHEDULE_BYTES_MAX)
        headers = [*schedule.headers, (NAME_HEADER, name), (TIME_HEADER, b"%d" % due_ms)]
        builder.append(now_ms, name, schedule.value, headers)
        batch = b"".join(builder.finish().seal())

        if len(batch) > settings.max_message_bytes:
            raise RecordTooLarge(
                f"a task of schedule {schedule.name!r} has {len(batch)} bytes, but the topic's "
                f"max_message_bytes is {settings.max_message_bytes}",
                limit=settings.max_message_bytes,
            )
        if settings.message_timestamp_type == "LogAppendTime":
            return with_max_timestamp(batch, now_ms, TIMESTAMP_TYPE)
        return batch


class Schedulers:
    """The schedulers of the partitions that a broker leads."""

    def __init__(self) -> None:
        self._by_replica: dict[RecordReplica, Scheduler] = {}

    def of(self, replica: RecordReplica) -> Scheduler:
        """Return a partition's scheduler, creating it if needed. Raise NotLeader if another broker leads the
        partition.
        """
        replica.check_leading()
        if replica not in self._by_replica:
            self._by_replica[replica] = Scheduler(replica)
        return self._by_replica[replica]

    def began_serving(self, replica: RecordReplica) -> None:
        """Start the scheduler of a partition that this broker now leads, if it has any schedules."""
        if replica.staged is not None and replica.staged.schedules:
            self.of(replica).wake()

    def stopped_serving(self, replica: RecordReplica) -> None:
        """Stop the scheduler of a partition that this broker no longer leads."""
        if replica in self._by_replica:
            self._by_replica.pop(replica).stop()
