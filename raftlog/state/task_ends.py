"""Remembers roughly when a queue's tasks have ended, for as long as their results are kept.

A task that succeeds without a result leaves no record in the results topic. A missing record therefore means
success, but only if retention cannot have deleted the record yet. To decide that, one must know when the task
ended.

The leader divides time into *periods*. Before it ends tasks, it begins a new period if the current period is
over. A period lists the tasks that already existed when it began, and that ended during it. Tasks that were
added during the period are left out, because their own timestamps are an equally good estimate of when they
ended.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec

from raftlog.model.runs import PackedRuns, Runs
from raftlog.state.command import CommandStruct

PERIOD_MS: Final = 15 * 60_000
"""The end times of tasks are recorded in periods of this length, which is therefore their precision."""
PERIODS_MAX: Final = 97
"""A queue records when its tasks ended in 15-minute periods, and keeps this many periods, which is enough for
a day. All replicas must use the same value.
"""
RANGES_MAX: Final = 2_000
"""The tasks that ended during one time period are stored as ranges of offsets, and a period holds at most
this many ranges. All replicas must use the same value.
"""


class BeginQueuePeriod(CommandStruct, frozen=True):
    """Record the current time, as a lower bound on the end time of all tasks that end after this command."""

    type = 30
    needs_level = 10
    group: str
    wall_ms: int
    """The leader's wall-clock time. The value is later compared with times in the queue's results topic. This
    log's own clock is unsuitable for that, because the results topic's clock may be ahead of it.
    """
    end_offset: int
    """The offset after the partition's last record."""


class PeriodRow(msgspec.Struct, frozen=True, array_like=True):
    """The tasks that ended during one period of time, in the form in which a snapshot stores them."""

    wall_ms: int
    end_offset: int
    tasks: PackedRuns


class _Period(NamedTuple):
    wall_ms: int
    end_offset: int
    tasks: Runs


class TaskEnds:
    """Records roughly when a queue's tasks in one partition have ended, as a list of time periods, oldest
    first.
    """

    __slots__ = ("_periods",)

    def __init__(self, rows: Iterable[PeriodRow] = ()) -> None:
        self._periods = [_Period(row.wall_ms, row.end_offset, Runs.unpack(row.tasks)) for row in rows]

    def __bool__(self) -> bool:
        return bool(self._periods)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, TaskEnds) and self._periods == other._periods

    def needs_new_period(self, wall_ms: int) -> bool:
        """Return whether the current time period for recording task ends is over, or none has begun. If so,
        the leader must log a BeginQueuePeriod command before it ends more tasks.
        """
        return not self._periods or abs(wall_ms - self._periods[-1].wall_ms) >= PERIOD_MS

    def begin_period(self, command: BeginQueuePeriod) -> None:
        """Start a new period for recording task ends. Drop periods that are a day old, or that lie in the
        future because a clock was wrong.
        """
        now_ms = command.wall_ms
        recent = [
            period for period in self._periods if 0 <= now_ms - period.wall_ms < PERIODS_MAX * PERIOD_MS
        ]
        newest = recent[-(PERIODS_MAX - 1) :]
        self._periods = [*newest, _Period(now_ms, command.end_offset, Runs())]

    def note(self, tasks: Runs, start: int, done: Runs) -> None:
        """Record that these tasks end in the current period. Tasks below ``start`` or in ``done`` ended
        earlier, and are ignored.
        """
        if not self._periods:
            return
        period = self._periods[-1]
        if start < period.end_offset and len(period.tasks) < RANGES_MAX:
            newly_ended = Runs(tasks.within(start, period.end_offset)).without(done)
            for range_start, range_end in newly_ended:
                period.tasks.add(range_start, range_end)
                if len(period.tasks) >= RANGES_MAX:
                    break

    def ended_after_ms(self, offset: int) -> int:
        """Return a lower bound on the wall-clock time at which this task ended, or 0 if none is known."""
        return next((period.wall_ms for period in reversed(self._periods) if offset in period.tasks), 0)

    def copy(self) -> TaskEnds:
        """Return an independent copy."""
        copied = TaskEnds()
        copied._periods = self._periods.copy()
        if self._periods:
            # Only the current period still changes, so the copies can share the earlier ones.
            current = self._periods[-1]
            copied._periods[-1] = current._replace(tasks=current.tasks.copy())
        return copied

    def rows(self) -> tuple[PeriodRow, ...]:
        """Return the recorded time periods in the form in which a Raft snapshot stores them."""
        return tuple(
            PeriodRow(period.wall_ms, period.end_offset, period.tasks.packed()) for period in self._periods
        )
