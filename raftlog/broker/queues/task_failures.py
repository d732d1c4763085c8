"""Remembers why the unfinished tasks of one partition have failed, so that users can be told.

The notes are kept only in the leader's memory. After a change of leader, each task's next failure renews its
note. This module does no I/O and reads no clock.
"""

from typing import Final

from msgspec.structs import replace

from raftlog.model.runs import Runs
from raftlog.model.worker_status import TEXT_CHARS_MAX
from raftlog.net.rpc_queues import TaskFailure

NOTES_MAX: Final = 1_000
"""A partition keeps the notes of this many tasks, which are those that have failed first."""
_SCHEDULES_MAX: Final = 20
"""A description names the failing tasks of at most this many schedules."""


class TaskFailures:
    """The latest failure of each unfinished task.

    Args:
        delayed: the tasks that wait for a delay to end. The caller keeps this set up to date.
    """

    def __init__(self, delayed: Runs) -> None:
        self._delayed = delayed
        self._notes: dict[int, tuple[TaskFailure, int, int]] = {}
        """Each task's latest failure, with the times of its first and of that one."""

    def add(self, failure: TaskFailure, now_ms: int) -> None:
        """Note a failure. A task keeps the time of its first failure, and the name of its schedule."""
        previous, since_ms, _ = self._notes.get(failure.offset, (failure, now_ms, now_ms))
        if failure.offset in self._notes or len(self._notes) < NOTES_MAX:
            schedule = failure.schedule or previous.schedule
            shortened = TaskFailure(
                failure.offset,
                failure.error[:TEXT_CHARS_MAX],
                failure.skip_argument and failure.skip_argument[:TEXT_CHARS_MAX],
                schedule and schedule[:TEXT_CHARS_MAX],
            )
            self._notes[failure.offset] = shortened, since_ms, now_ms

    def forget(self, tasks: Runs) -> None:
        """Drop the notes of tasks that have ended."""
        if self._notes:
            for offset in tasks.among(self._notes):
                del self._notes[offset]

    def of(self, offset: int, now_ms: int) -> TaskFailure | None:
        """Return a task's latest failure, or None if none is known."""
        if offset not in self._notes:
            return None
        failure, since_ms, latest_ms = self._notes[offset]
        # An attempt that is running, or waits for a worker, may succeed, so its time does not count.
        until_ms = now_ms if offset in self._delayed else latest_ms
        return replace(failure, failing_ms=until_ms - since_ms)

    def notable(self, now_ms: int) -> list[TaskFailure]:
        """Return the failure of the task that has been failing longest, and those of scheduled tasks."""
        by_schedule: dict[str | None, int] = {}
        for offset, (failure, _, _) in self._notes.items():
            if not by_schedule or (failure.schedule is not None and len(by_schedule) <= _SCHEDULES_MAX):
                by_schedule.setdefault(failure.schedule, offset)
        return [note for offset in by_schedule.values() if (note := self.of(offset, now_ms))]
