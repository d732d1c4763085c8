"""Tasks with an id of their caller's. Each is the only batch of a producer (``record/task_records.py``), and
known for as long as that one is: for a day, and until it is finished."""

from __future__ import annotations

from itertools import chain, islice, takewhile
from typing import Final

from raftlog.record.task_records import OWN_ID_EPOCH
from raftlog.state.partition import PartitionState
from raftlog.state.producers import BatchTrace, ProducerState

_RESERVE: Final = 200
"""So many ids may be on their way when a partition says that it has room for one."""
_AHEAD: Final = 10_000
"""A leader looks at so many of the producers that are pushed out next: more than come between two looks."""


def find_task(state: PartitionState, producer_id: int) -> BatchTrace | None:
    """The batch of the task whose id gives this producer id."""
    known = state.producers.get(producer_id)
    return None if known is None else _task_of(known)


def has_room(state: PartitionState) -> bool:
    """Whether the producers that the next ones would push out are no tasks that wait."""
    pushed_out = len(state.producers) + _RESERVE - state.PRODUCERS_MAX
    return not any(_waits(state, each) for each in islice(state.producers.values(), max(pushed_out, 0)))


class KeptIds:
    """Finds the ids of tasks that wait, before the partition would forget them."""

    __slots__ = ("_left", "_newest")

    def __init__(self) -> None:
        self._newest = -1
        self._left = 0
        """How many more may be kept until another producer comes. If all wait, keeping them makes no room."""

    def in_danger(self, state: PartitionState, before_ms: int | None) -> tuple[int, ...]:
        """The producers to keep: of those that are pushed out next, and of those that were last used before
        this leader time."""
        producers = state.producers
        if next(reversed(producers)) != self._newest:
            self._left = len(producers)
        first = max(min(len(producers) + _AHEAD - state.PRODUCERS_MAX, self._left), 0)
        looked_at = chain(
            islice(producers.items(), first),
            takewhile(
                lambda each: before_ms is not None and each[1].last_time_ms < before_ms,
                islice(producers.items(), first, None),
            ),
        )
        kept = tuple(producer_id for producer_id, producer in looked_at if _waits(state, producer))
        self._newest = kept[-1] if kept else next(reversed(producers))
        self._left = self._left - len(kept) if kept else 0
        return kept


def _task_of(producer: ProducerState) -> BatchTrace | None:
    return producer.batches[0] if producer.epoch == OWN_ID_EPOCH and producer.window else None


def _waits(state: PartitionState, producer: ProducerState) -> bool:
    task = _task_of(producer)
    queues = state.queues.by_group.values()
    return task is not None and any(each.keeps and not each.is_done(task.base_offset) for each in queues)
