"""Broker support for tasks with caller-supplied ids.

To detect duplicate ids, each such task is written as the only batch of a separate idempotent producer
(``model/task_records.py``). The task's id is remembered for as long as the partition keeps that producer's
state. The state is kept until the task is finished, and then for at least a day, unless the partition's
producer table is full.
"""

from collections import OrderedDict
from itertools import islice
from typing import Final

from raftlog.model.task_records import CALLER_ID_EPOCH
from raftlog.state.partition import PartitionState
from raftlog.state.producers import ProducerState, RecentBatch

_IN_FLIGHT_HEADROOM: Final = 200
"""How many entries of a partition's producer table are reserved for tasks that are not committed yet.

The table has a fixed size, and each task with a caller-supplied id takes one entry.
"""
_EVICTION_LOOKAHEAD: Final = 10_000
"""How far ahead the leader looks for unfinished tasks whose ids are about to be forgotten.

Each caller-supplied task id is stored as a producer, and a full producer table evicts its oldest entries. The
leader checks this many upcoming evictions, which is more than can happen between two checks.
"""
RESERVATION_MS: Final = 15_000
"""How long a task id stays reserved for the partition to which a client is about to write its task."""
RESERVATIONS_MAX: Final = 100_000
"""The maximum number of reservations on one broker. Beyond it, the oldest are dropped early."""


def find_task(state: PartitionState, producer_id: int) -> RecentBatch | None:
    """Return the batch of the task whose id hashes to this producer id, or None if there is none."""
    producer = state.producers.get(producer_id)
    return None if producer is None else _task_of(producer)


def has_room(state: PartitionState) -> bool:
    """Return whether new producers can be added without evicting the id of an unfinished task."""
    evicted_count = len(state.producers) + _IN_FLIGHT_HEADROOM - state.PRODUCERS_MAX
    return evicted_count <= 0 or not _unfinished_among_oldest(state, evicted_count)


def forgets_ids_early(state: PartitionState, expired_before_ms: int) -> bool:
    """Return whether the producer table is full, and is about to evict a task id that has not expired.

    Ids expire if they were last used before the log time ``expired_before_ms``.
    """
    if len(state.producers) < state.PRODUCERS_MAX:
        return False
    next_evicted = islice(state.producers.values(), _EVICTION_LOOKAHEAD)
    oldest = next((producer for producer in next_evicted if _task_of(producer) is not None), None)
    return oldest is not None and oldest.last_time_ms >= expired_before_ms


class IdReservations:
    """Decides which partition gets a task, if clients put the same id with different keys at the same time.

    A partition recognises only the ids of its own tasks, so each of those clients would otherwise add one.
    Reservations exist only in the memory of the broker that leads the topic's partition 0.
    """

    __slots__ = ("_targets",)

    def __init__(self) -> None:
        self._targets: OrderedDict[tuple[bytes, int], tuple[int, int]] = OrderedDict()
        """Maps (topic id, hash of the task id) to (partition, expiry time), the oldest first."""

    def reserve(self, topic_id: bytes, digest: int, target: int, now_ms: int) -> bool:
        """Reserve an id for a partition. Return False if it is reserved for another one."""
        targets = self._targets
        while targets:
            _, oldest_expiry_ms = next(iter(targets.values()))
            if len(targets) < RESERVATIONS_MAX and oldest_expiry_ms > now_ms:
                break
            targets.popitem(last=False)

        key = topic_id, digest
        if key in targets:
            reserved_partition, _ = targets[key]
            if reserved_partition != target:
                return False
        targets[key] = target, now_ms + RESERVATION_MS
        targets.move_to_end(key)
        return True


class TaskIdKeeper:
    """Finds the caller-supplied ids of unfinished tasks before the partition evicts or expires them."""

    __slots__ = ("_ids_left_to_keep", "_newest_producer_id")

    def __init__(self) -> None:
        self._newest_producer_id = -1
        self._ids_left_to_keep = 0
        """How many more task ids may be saved from eviction. The budget is reset when a new producer arrives.

        Saving one id moves another to the front of the eviction order. Without a budget, that would never end
        if all ids belonged to unfinished tasks.
        """

    def find_ids_to_refresh(
        self, state: PartitionState, before_ms: int | None, ended_after_ms: int = 2**63
    ) -> tuple[int, ...]:
        """Return the producer ids that the partition is about to forget but must keep, because each
        represents the id of an unfinished task.

        A producer is about to be forgotten in two cases: it is next in line for eviction from the producer
        table, or it was last used before the log time ``before_ms``. In the second case, the producer is also
        kept if its task ended after the wall-clock time ``ended_after_ms``, because the task's result can
        still be requested.
        """
        producers = state.producers
        # Keeping an id moves another one to the front of the eviction order, which could go on forever. A
        # budget limits this, and is refilled only when a new producer has arrived.
        if next(reversed(producers)) != self._newest_producer_id:
            self._ids_left_to_keep = len(producers)

        # Count the oldest producers that would be evicted if ``_EVICTION_LOOKAHEAD`` new ones arrived, and
        # examine as many of them as the budget allows.
        near_eviction_count = len(producers) + _EVICTION_LOOKAHEAD - state.PRODUCERS_MAX
        near_eviction_count = max(min(near_eviction_count, self._ids_left_to_keep), 0)
        to_refresh = _unfinished_among_oldest(state, near_eviction_count)

        if before_ms is not None:
            for producer_id, producer in islice(producers.items(), near_eviction_count, None):
                if producer.last_time_ms >= before_ms:
                    break  # The table is ordered by last use, so no later producer has expired either.
                if _is_unfinished_task(state, producer) or _has_ended_after(state, producer, ended_after_ms):
                    to_refresh.append(producer_id)

        if to_refresh:
            # Keeping a producer makes it the newest, which the next call must not take for a new arrival.
            self._newest_producer_id = to_refresh[-1]
            self._ids_left_to_keep -= len(to_refresh)
        else:
            # Nothing needs to be kept, and only a new producer can cause an eviction. Empty the budget, so
            # that the oldest producers are not examined again until one arrives.
            self._newest_producer_id = next(reversed(producers))
            self._ids_left_to_keep = 0
        return tuple(to_refresh)


def _task_of(producer: ProducerState) -> RecentBatch | None:
    return producer.batches[0] if producer.epoch == CALLER_ID_EPOCH and producer.window else None


def _has_ended_after(state: PartitionState, producer: ProducerState, wall_ms: int) -> bool:
    task = _task_of(producer)
    queues = state.queues.by_group.values()
    return task is not None and any(
        queue.end_times.ended_after_ms(task.base_offset) > wall_ms for queue in queues
    )


def _unfinished_among_oldest(state: PartitionState, count: int) -> list[int]:
    """Examine the ``count`` producers that would be evicted first, and return the ids of the producers that
    represent an unfinished task.
    """
    # All tasks below the offset ``kept_from`` are finished. Comparing with that offset is a cheap way to
    # avoid calling ``_is_unfinished_task`` for most producers.
    kept_from = state.queues.kept_from
    if kept_from is None:
        return []
    return [
        producer_id
        for producer_id, producer in islice(state.producers.items(), count)
        if producer.window and producer.first_offset >= kept_from and _is_unfinished_task(state, producer)
    ]


def _is_unfinished_task(state: PartitionState, producer: ProducerState) -> bool:
    task = _task_of(producer)
    queues = state.queues.by_group.values()
    return task is not None and any(
        queue.protects_from_retention and not queue.is_done(task.base_offset) for queue in queues
    )
