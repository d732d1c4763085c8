"""How many records a member of a share group may get, so that the others, and native workers, get some, too.

A limit for one request would not do: librdkafka asks again until it has ``max.poll.records``. So it is one
for what the member holds: an equal part of the records of a topic that are free or held at this broker, and
of the locks of a partition. Whoever holds nothing always gets something.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from raftlog.broker.partitions.deliveries import Deliveries
from raftlog.broker.partitions.task_queues import TaskQueue
from raftlog.errors import RaftlogError
from raftlog.record.runs import OFFSET_MAX


class Room(NamedTuple):
    """For records of one partition."""

    wanted: int
    most: int
    """With the rest of the last batch."""


class MemberPart:
    """What is left of a member's part of one topic.

    Attributes:
        left: so many records it may still get.
    """

    def __init__(self, member_id: str, members: int, left: int) -> None:
        self._member_id = member_id
        self._members = members
        self.left = left

    @classmethod
    async def find(
        cls, member_id: str, queue: TaskQueue, partitions: Sequence[Deliveries], wanted: int
    ) -> MemberPart:
        """The part of a member that wants so many records of these partitions of the queue."""
        workers = len(queue.workers)
        if workers < 2:
            return cls(member_id, 1, OFFSET_MAX)
        plenty = wanted * workers
        for partition in partitions:  # offsets that nobody has looked at may be delayed tasks, or none
            if plenty > 0:
                with suppress(RaftlogError):  # the member is told when it is given records there
                    await partition.look(plenty)
                plenty -= partition.free
        part = _part_of(sum(each.available + each.held for each in partitions), workers)
        held = sum(_count_held(each, member_id) for each in partitions)
        return cls(member_id, max(len(queue.members), 1), part - held)

    def room(self, partition: Deliveries, wanted: int, locks_max: int) -> Room:
        """How many it may get there, if all members together may have ``locks_max``."""
        locks = _part_of(locks_max, self._members)
        free_locks = min(locks_max - partition.counted, locks - _count_held(partition, self._member_id))
        most = self.left if self._members == 1 else min(self.left, locks)
        return Room(min(wanted, free_locks, most), most)


def _part_of(count: int, workers: int) -> int:
    return -(-count // workers)


def _count_held(partition: Deliveries, member_id: str) -> int:
    held = partition.leases.get(member_id)
    return 0 if held is None else held.size
