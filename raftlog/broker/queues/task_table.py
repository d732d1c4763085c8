"""Tracks the state of each task of a queue, in the memory of one partition's leader. Each task is in one
state::

                     DELAYED, BEHIND
                         ^      |
                         |      v
    UNSEEN --- scan -->    FREE    --- give -->  HELD  --- settle -->  ENDING  --- committed -->  DONE
       |                    ^                     |                      |                         ^
       v                    +---------------------+                      v                         |
    NO_TASK                   failed, lost, or too slow               STAGED  --- its marker ------+

Each state is stored as a set of offset ranges, so a million consecutive tasks cost as little as one. Leases
are tracked separately from states: a task stays leased to its worker while its completion is in flight, and
returns to HELD if that fails.
"""

from enum import Enum, auto
from typing import Final

from raftlog.model.runs import Runs
from raftlog.util.ensure import ensure


class TaskState(Enum):
    """The delivery state of a task. The table stores nothing for tasks that are UNSEEN or DONE."""

    UNSEEN = auto()
    NO_TASK = auto()
    """The offset holds a transaction marker, or an aborted or compacted record. It is finished together with
    adjacent tasks.
    """
    FREE = auto()
    DELAYED = auto()
    """The task is not due yet, or is waiting for a retry delay or rate limit."""
    BEHIND = auto()
    """The task is waiting for an earlier task with the same key."""
    HELD = auto()
    ENDING = auto()
    """The log entry that finishes the task, or adds it to a transaction, is not committed yet."""
    STAGED = auto()
    """An open transaction will finish the task when it commits."""
    DONE = auto()


_WAITING: Final = frozenset({TaskState.FREE, TaskState.DELAYED, TaskState.BEHIND})
_ALWAYS_ALLOWED: Final = frozenset({TaskState.UNSEEN, TaskState.ENDING, TaskState.DONE})
MOVES: Final[dict[TaskState, frozenset[TaskState]]] = {
    TaskState.NO_TASK: frozenset({TaskState.ENDING, TaskState.DONE}),
    TaskState.FREE: _ALWAYS_ALLOWED | _WAITING | {TaskState.HELD},
    TaskState.DELAYED: _ALWAYS_ALLOWED | _WAITING | {TaskState.HELD},
    TaskState.BEHIND: _ALWAYS_ALLOWED | _WAITING | {TaskState.HELD},
    TaskState.HELD: _ALWAYS_ALLOWED | {TaskState.NO_TASK},
    TaskState.ENDING: _ALWAYS_ALLOWED | {TaskState.HELD, TaskState.STAGED},
    TaskState.STAGED: _ALWAYS_ALLOWED | {TaskState.HELD},
}
"""The allowed transitions from each state. A task whose lease ends is UNSEEN until it is assigned a new
state.
"""


class TaskTable:
    """The states and leases of one queue's tasks in one partition. Callers must treat the attributes as
    read-only.

    Attributes:
        leases: maps each worker to the tasks that it holds.
        leased: the union of all leases.
        leased_below: the offset after the highest one that has ever been leased.
    """

    __slots__ = ("_by_state", "leased", "leased_below", "leases")

    def __init__(self) -> None:
        self._by_state: Final = {state: Runs() for state in MOVES}
        self.leases: Final[dict[str, Runs]] = {}
        self.leased: Final = Runs()
        self.leased_below = 0

    def __getitem__(self, state: TaskState) -> Runs:
        """Return the tasks that are in this state."""
        return self._by_state[state]

    def state_of(self, offset: int) -> TaskState:
        """Return the state of an unfinished task."""
        return next((state for state, tasks in self._by_state.items() if offset in tasks), TaskState.UNSEEN)

    def outside(self, tasks: Runs, *states: TaskState) -> Runs:
        """Return the subset of ``tasks`` that is in none of these states."""
        for state in states:
            if self._by_state[state]:
                tasks = tasks.without(self._by_state[state])
        return tasks

    def move(self, tasks: Runs, to: TaskState) -> None:
        """Move tasks to a new state. ``tasks`` must not be one of the table's own sets, since those are
        modified.

        Raises:
            AssertionError: :data:`MOVES` does not allow the transition.
        """
        if not tasks:
            return
        for state, in_state in self._by_state.items():
            if state is to:
                in_state.update(tasks)
            elif size := in_state.size:
                in_state.subtract(tasks)
                # If the set has shrunk, some of the tasks were in this state, and the transition must be
                # allowed.
                ensure(
                    in_state.size == size or to in MOVES[state],
                    "invalid task state transition",
                    state,
                    to,
                    tasks,
                )

    def lease(self, worker: str, tasks: Runs) -> None:
        """Lease these tasks to a worker. They must not be leased already."""
        if not tasks:
            return
        size = self.leased.size
        self.leased.update(tasks)
        ensure(self.leased.size == size + tasks.size, "tasks are leased to two workers", tasks)
        self.leased_below = max(self.leased_below, tasks.end)
        self.leases.setdefault(worker, Runs()).update(tasks)
        self.move(self.outside(tasks, TaskState.ENDING, TaskState.STAGED), TaskState.HELD)

    def of(self, worker: str) -> Runs:
        """Return the tasks leased to a worker."""
        return self.leases.get(worker) or Runs()

    def end_lease(self, worker: str, tasks: Runs) -> Runs:
        """End a worker's lease on these tasks, and return those that it actually held."""
        own = self.leases.get(worker)
        if own is None or not tasks:
            return Runs()
        held = tasks.common(own)
        own.subtract(held)
        if not own:
            del self.leases[worker]
        self.leased.subtract(held)
        self._by_state[TaskState.HELD].subtract(held)
        return held

    def end_leases(self, tasks: Runs) -> dict[str, Runs]:
        """End all leases on these tasks, and return which worker held which of them."""
        leased = tasks.common(self.leased)
        if not leased:
            return {}
        ended = {worker: self.end_lease(worker, leased) for worker in list(self.leases)}
        return {worker: held for worker, held in ended.items() if held}
