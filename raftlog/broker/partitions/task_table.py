"""Where each task of a queue is, in the memory of one partition's leader. A task is in one place::

                     DELAYED, BEHIND
                         ^      |
                         |      v
    UNSEEN --- look -->    FREE    --- give -->  HELD  --- settle -->  ENDING  --- committed -->  DONE
       |                    ^                     |                      |                         ^
       v                    +---------------------+                      v                         |
    NO_TASK                   failed, lost, or too slow               STAGED  --- its marker ------+

Each place is a set of ranges, so a million tasks in a row cost as little as one. Who has a task is a fact
beside its place: it keeps its worker while its end is under way, and is HELD again if that fails.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from raftlog.ensure import ensure
from raftlog.record.runs import Runs


class Place(Enum):
    """Where a task is. The first and the last have no sets: the table knows nothing of these tasks."""

    UNSEEN = auto()
    NO_TASK = auto()
    """Markers of transactions, aborted records, and what compaction has removed. These offsets are finished
    with the tasks beside them."""
    FREE = auto()
    DELAYED = auto()
    """It is not due yet, or has to pause."""
    BEHIND = auto()
    """It waits for an earlier task of its key."""
    HELD = auto()
    ENDING = auto()
    """The entry that ends or stages it is not committed yet."""
    STAGED = auto()
    """An open transaction finishes it."""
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
"""Where a task may go from each place. One that nobody has any more is UNSEEN until it is placed anew."""


class TaskTable:
    """The tasks of one queue in one partition. Only its methods change what its attributes show.

    Attributes:
        leases: worker -> the tasks that it has.
        leased: all of these.
    """

    __slots__ = ("_places", "leased", "leases")

    def __init__(self) -> None:
        self._places: Final = {place: Runs() for place in MOVES}
        self.leases: Final[dict[str, Runs]] = {}
        self.leased: Final = Runs()

    def __getitem__(self, place: Place) -> Runs:
        """The tasks in a place."""
        return self._places[place]

    def place_of(self, offset: int) -> Place:
        """Where a task is that is not done."""
        return next((place for place, tasks in self._places.items() if offset in tasks), Place.UNSEEN)

    def outside(self, tasks: Runs, *places: Place) -> Runs:
        """Those of the tasks that are in none of these places."""
        for place in places:
            if self._places[place]:
                tasks = tasks.without(self._places[place])
        return tasks

    def move(self, tasks: Runs, to: Place) -> None:
        """Put tasks into a place. They must not be one of the table's own sets.

        Raises:
            AssertionError: :data:`MOVES` lacks that move.
        """
        if not tasks:
            return
        for place, there in self._places.items():
            if place is to:
                there.update(tasks)
            elif size := there.size:
                there.subtract(tasks)
                ensure(there.size == size or to in MOVES[place], "no such move", place, to, tasks)

    def lease(self, worker: str, tasks: Runs) -> None:
        """A worker has these tasks now, which nobody had."""
        if not tasks:
            return
        size = self.leased.size
        self.leased.update(tasks)
        ensure(self.leased.size == size + tasks.size, "tasks with two workers", tasks)
        self.leases.setdefault(worker, Runs()).update(tasks)
        self.move(self.outside(tasks, Place.ENDING, Place.STAGED), Place.HELD)

    def of(self, worker: str) -> Runs:
        """The tasks that a worker has."""
        return self.leases.get(worker) or Runs()

    def end_lease(self, worker: str, tasks: Runs) -> Runs:
        """A worker does not have these tasks any more. Returns those that it had."""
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
        """Nobody has these tasks any more. Returns who had which."""
        leased = tasks.common(self.leased)
        ended = {worker: self.end_lease(worker, leased) for worker in (list(self.leases) if leased else ())}
        return {worker: had for worker, had in ended.items() if had}
