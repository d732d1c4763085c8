"""Tasks with an id of their caller's. Each is the only batch of a producer (``record/task_records.py``), and
known for as long as that one is: for a day, and until it is finished."""

from __future__ import annotations

from itertools import islice, takewhile
from typing import Final

from raftlog.record.task_records import OWN_ID_EPOCH
from raftlog.state.partition import PartitionState
from raftlog.state.producers import BatchTrace, ProducerState

_RESERVE: Final = 1_000
"""So many ids may be on their way when a partition says that it has room for one."""


def find_task(state: PartitionState, producer_id: int) -> BatchTrace | None:
    """The batch of the task whose id gives this producer id."""
    known = state.producers.get(producer_id)
    return None if known is None else _task_of(known)


def has_room(state: PartitionState) -> bool:
    """Whether the producers that the next ones would push out are no tasks that wait."""
    pushed_out = len(state.producers) + _RESERVE - state.PRODUCERS_MAX
    return not any(_waits(state, each) for each in islice(state.producers.values(), max(pushed_out, 0)))


def forgettable_before(state: PartitionState, before_ms: int) -> int:
    """The leader time below which producers may be forgotten: this one, or that of the oldest task that
    waits."""
    idle = takewhile(lambda each: each.last_time_ms < before_ms, state.producers.values())
    return next((each.last_time_ms for each in idle if _waits(state, each)), before_ms)


def _task_of(producer: ProducerState) -> BatchTrace | None:
    return producer.batches[0] if producer.epoch == OWN_ID_EPOCH and producer.window else None


def _waits(state: PartitionState, producer: ProducerState) -> bool:
    task = _task_of(producer)
    queues = state.queues.by_group.values()
    return task is not None and any(each.keeps and not each.is_done(task.base_offset) for each in queues)
