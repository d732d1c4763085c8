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

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from raftlog.ensure import ensure
from raftlog.record.runs import Runs


class Place(Enum):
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


_WAITING: Final = frozenset({Place.FREE, Place.DELAYED, Place.BEHIND})
_ANYWHERE: Final = frozenset({Place.UNSEEN, Place.ENDING, Place.DONE})
MOVES: Final[dict[Place, frozenset[Place]]] = {
    Place.NO_TASK: frozenset({Place.ENDING, Place.DONE}),
    Place.FREE: _ANYWHERE | _WAITING | {Place.HELD},
    Place.DELAYED: _ANYWHERE | _WAITING | {Place.HELD},
    Place.BEHIND: _ANYWHERE | _WAITING | {Place.HELD},
    Place.HELD: _ANYWHERE | {Place.NO_TASK},
    Place.ENDING: _ANYWHERE | {Place.HELD, Place.STAGED},
    Place.STAGED: _ANYWHERE | {Place.HELD},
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
    """

    __slots__ = ("_places", "leased", "leases")

    def __init__(self) -> None:
        self._places: Final = {place: Runs() for place in MOVES}
        self.leases: Final[dict[str, Runs]] = {}
        self.leased: Final = Runs()

    def __getitem__(self, place: Place) -> Runs:
        """Return the tasks that are in this state."""
        return self._places[place]

    def place_of(self, offset: int) -> Place:
        """Return the state of an unfinished task."""
        return next((place for place, tasks in self._places.items() if offset in tasks), Place.UNSEEN)

    def outside(self, tasks: Runs, *places: Place) -> Runs:
        """Return the subset of ``tasks`` that is in none of these states."""
        for place in places:
            if self._places[place]:
                tasks = tasks.without(self._places[place])
        return tasks

    def move(self, tasks: Runs, to: Place) -> None:
        """Move tasks to a new state. ``tasks`` must not be one of the table's own sets, since those are
        modified.

        Raises:
            AssertionError: :data:`MOVES` does not allow the transition.
        """
        if not tasks:
            return
        for place, there in self._places.items():
            if place is to:
                there.update(tasks)
            elif size := there.size:
                there.subtract(tasks)
                ensure(
                    there.size == size or to in MOVES[place],
                    "invalid task state transition",
                    place,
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
        self.leases.setdefault(worker, Runs()).update(tasks)
        self.move(self.outside(tasks, Place.ENDING, Place.STAGED), Place.HELD)

    def of(self, worker: str) -> Runs:
        """Return the tasks leased to a worker."""
        return self.leases.get(worker) or Runs()

    def end_lease(self, worker: str, tasks: Runs) -> Runs:
        """End a worker's lease on these tasks, and return those that it actually held."""
        own = self.leases.get(worker)
        if own is None or not tasks:
            return Runs()
        had = tasks.common(own)
        own.subtract(had)
        if not own:
            del self.leases[worker]
        self.leased.subtract(had)
        self._places[Place.HELD].subtract(had)
        return had

    def end_leases(self, tasks: Runs) -> dict[str, Runs]:
        """End all leases on these tasks, and return which worker held which of them."""
        leased = tasks.common(self.leased)
        ended = {worker: self.end_lease(worker, leased) for worker in (list(self.leases) if leased else ())}
        return {worker: had for worker, had in ended.items() if had}
