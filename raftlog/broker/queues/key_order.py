"""Tracks which tasks of a queue must wait for other tasks with the same key.

The tasks of each key form a per-key queue, of which only the first may be delivered. With key ordering, a
task stays first until its completion is committed. With only a per-key rate limit, it stays first until it is
delivered. In that mode each priority has its own per-key queue, and a delayed or failed task joins one only
if the rate limit makes it wait. A queued task takes eight bytes, so one key can have millions. Tasks without
a key never wait.
"""

import math
from array import array
from collections.abc import Iterable, Mapping
from typing import Final, TypeAlias

from raftlog.model.runs import Runs

KeyQueueName: TypeAlias = tuple[bytes, int]
"""Identifies a per-key queue by key and priority."""
_LAST_DELIVERY_KEYS_MIN: Final = 1_000
"""The minimum size that the table of last delivery times per key reaches before outdated entries are
pruned.
"""


class _KeyQueue:
    """A per-key queue: the offset of one key's first task, and the offsets of those waiting behind it."""

    __slots__ = ("at", "first", "offsets")

    def __init__(self, first: int) -> None:
        self.first = first
        self.offsets = array("q")
        self.at = 0
        """The number of entries at the start of ``offsets`` that have already been popped."""

    def pop(self) -> int | None:
        """Remove and return the next waiting offset, or None if there is none."""
        if self.at == len(self.offsets):
            return None
        offset = self.offsets[self.at]
        self.at += 1
        if 2 * self.at > len(self.offsets):
            del self.offsets[: self.at]
            self.at = 0
        return offset


class KeyOrder:
    """The per-key queues of one task queue in one partition.

    Args:
        is_ordered: whether a task must wait until the previous task with its key has finished.

    Attributes:
        waiting_for_key: the tasks that are waiting for another task with the same key.
    """

    __slots__ = (
        "_key_queue_by_offset",
        "_key_queues",
        "_last_delivery_ms",
        "_prune_threshold",
        "_unstarted",
        "is_ordered",
        "waiting_for_key",
    )

    def __init__(self, *, is_ordered: bool) -> None:
        self.is_ordered: Final = is_ordered
        self.waiting_for_key: Final = Runs()
        self._key_queues: dict[KeyQueueName, _KeyQueue] = {}
        self._key_queue_by_offset: dict[int, KeyQueueName] = {}
        """The (key, priority) of each unfinished task that is not waiting behind another."""
        self._last_delivery_ms: dict[bytes, float] = {}
        """When a task with each key was last delivered."""
        self._prune_threshold = _LAST_DELIVERY_KEYS_MIN
        self._unstarted: dict[int, int] = {}
        """The delivery time of each task that counts for its key's rate limit, but has not started yet."""

    def add(
        self, tasks: Iterable[tuple[int, bytes]], priorities: Mapping[int, int], unavailable: Runs
    ) -> None:
        """Add unfinished tasks to their per-key queues, in the given order.

        Args:
            tasks: pairs of offset and key.
            priorities: the priority by offset, for tasks that have one.
            unavailable: tasks that cannot be delivered now for other reasons.
        """
        behind = []
        for offset, key in tasks:
            priority = 0 if self.is_ordered else priorities.get(offset, 0)
            name = key, priority
            if not self.is_ordered and offset in unavailable:
                self._key_queue_by_offset[offset] = name
            elif self._join_key_queue(name, offset):
                behind.append(offset)
        self.waiting_for_key.update(Runs.of(behind))

    def _join_key_queue(self, name: KeyQueueName, offset: int) -> bool:
        """Add a task to a per-key queue, and return whether it has to wait behind another task."""
        key_queue = self._key_queues.get(name)
        if key_queue is None:
            self._key_queues[name] = _KeyQueue(offset)
            self._key_queue_by_offset[offset] = name
        elif key_queue.first != offset:
            key_queue.offsets.append(offset)
            self._key_queue_by_offset.pop(offset, None)
            return True
        return False

    def finish(self, tasks: Runs) -> Runs:
        """Remove these finished tasks, and return the tasks that have now become first for their keys."""
        self.waiting_for_key.subtract(tasks)
        self.record_started(tasks)
        successors = [
            self._leave_key_queue(self._key_queue_by_offset.pop(offset), offset)
            for offset in tasks.among(self._key_queue_by_offset)
        ]
        return Runs.of(sorted(offset for offset in successors if offset is not None))

    def begin(self, tasks: Runs, now_ms: int, interval_ms: float) -> dict[int, int]:
        """Apply the per-key rate limit to tasks that are about to be delivered.

        The limit allows one task with each key to start every ``interval_ms``.

        Returns:
            The earliest start time, by offset, of each task that has to be delayed. Besides tasks from
            ``tasks``, this includes any task that has just become next in line for its key.
        """
        start_times: dict[int, int] = {}
        # Each task with a key belongs to a queue whose name is its (key, priority).
        for offset in tasks.among(self._key_queue_by_offset):
            name = self._key_queue_by_offset[offset]
            key, _ = name
            last_ms = self._last_delivery_ms.get(key) if interval_ms else None
            if last_ms is not None and last_ms + interval_ms > now_ms:
                # It is too early for this key. The task waits behind another one in the key's queue or, if it
                # is the first, for the end of the interval.
                if self._join_key_queue(name, offset):
                    # Listing the task keeps the caller from delivering it, and ``now_ms`` sets no timer. The
                    # task gets its real start time when it moves up.
                    start_times[offset] = now_ms
                    self.waiting_for_key.add(offset, offset + 1)
                else:
                    start_times[offset] = math.ceil(last_ms + interval_ms)
                continue

            if interval_ms:
                self._last_delivery_ms[key] = now_ms
                # Remember the delivery, so that it can be refunded if the task comes back without having
                # started.
                self._unstarted[offset] = now_ms
            # Without key ordering, a delivered task no longer blocks its key, so the next one moves up.
            if not self.is_ordered and (successor := self._leave_key_queue(name, offset)) is not None:
                start_times[successor] = math.ceil(now_ms + interval_ms)

        if len(self._last_delivery_ms) > self._prune_threshold:
            self._forget_idle_keys(now_ms, interval_ms)
        return start_times

    def _forget_idle_keys(self, now_ms: int, interval_ms: float) -> None:
        """Forget the keys whose interval has passed. Doubling the threshold keeps the cost per key
        constant.
        """
        self._last_delivery_ms = {
            key: delivered_ms
            for key, delivered_ms in self._last_delivery_ms.items()
            if delivered_ms + interval_ms > now_ms
        }
        self._prune_threshold = 2 * len(self._last_delivery_ms) + _LAST_DELIVERY_KEYS_MIN

    def record_started(self, tasks: Runs) -> None:
        """Record that these tasks have started, so that they count for the rate limit even if they return."""
        for offset in tasks.among(self._unstarted):
            del self._unstarted[offset]

    def refund(self, tasks: Runs) -> None:
        """Undo the effect on the rate limit of those returned tasks that never started."""
        for offset in tasks.among(self._unstarted):
            delivered_ms = self._unstarted.pop(offset)
            name = self._key_queue_by_offset.get(offset)
            if name is None:
                continue
            key, _ = name
            # The previous delivery was at least one interval earlier, so it no longer matters.
            if self._last_delivery_ms.get(key) == delivered_ms:
                del self._last_delivery_ms[key]

    def _leave_key_queue(self, name: KeyQueueName, offset: int) -> int | None:
        """If this task is first in its per-key queue, remove it and return the task that takes its place, if
        any.
        """
        key_queue = self._key_queues.get(name)
        if key_queue is None or key_queue.first != offset:
            return None
        while (following := key_queue.pop()) is not None:
            # A task that is no longer in ``waiting_for_key`` was cancelled.
            if following in self.waiting_for_key:
                self.waiting_for_key.remove(following, following + 1)
                key_queue.first = following
                self._key_queue_by_offset[following] = name
                return following
        del self._key_queues[name]
        return None
