"""Limits each member of a share group to a fair share of the records, so that other members and native
workers get some too.

A per-request limit would not work, because librdkafka keeps fetching until it has ``max.poll.records``. The
limit therefore applies to what a member holds. It gets an equal share of a topic's records that are available
or held at this broker, and an equal share of each partition's locks. A member that holds nothing always gets
something.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from raftlog.broker.queues.deliveries import Deliveries
from raftlog.broker.queues.task_queues import TaskQueue
from raftlog.errors import RaftlogError
from raftlog.model.runs import OFFSET_MAX


class Allowance(NamedTuple):
    """How many records of one partition a member may acquire."""

    wanted: int
    hard_limit: int
    """The number of records that the member must not exceed, even when its share is rounded up to a whole
    batch.
    """


class FairShare:
    """Tracks how many more records of one topic a share group member may acquire, so that other members get
    some too.

    Attributes:
        left: how many more records the member may acquire.
    """

    def __init__(self, member_id: str, members: int, left: int) -> None:
        self._member_id = member_id
        self._members = members
        self.left = left

    @classmethod
    async def find(
        cls, member_id: str, queue: TaskQueue, partitions: Sequence[Deliveries], wanted: int
    ) -> FairShare:
        """Compute the fair share of a member that requests ``wanted`` records from these partitions of the
        queue.
        """
        workers = len(queue.workers)
        if workers < 2:
            return cls(member_id, members=1, left=OFFSET_MAX)

        to_scan = wanted * workers
        # Let the queue examine more of the log before counting the available records. An offset that has not
        # been scanned may hold a delayed task, or no task at all.
        for partition in partitions:
            if to_scan > 0:
                # The member gets the error later, when it acquires records from this partition.
                with suppress(RaftlogError):
                    await partition.scan(to_scan)
                to_scan -= partition.free_count

        total = sum(partition.available + partition.held for partition in partitions)
        share = _equal_share(total, workers)
        held = sum(_count_held(partition, member_id) for partition in partitions)
        return cls(member_id, members=max(len(queue.members), 1), left=share - held)

    def allowance(self, partition: Deliveries, wanted: int, locks_max: int) -> Allowance:
        """Return how many records the member may acquire in a partition, where all members together may hold
        ``locks_max``.
        """
        locks_per_member = _equal_share(locks_max, self._members)
        free_locks = min(
            locks_max - partition.share_consumer_task_count,
            locks_per_member - _count_held(partition, self._member_id),
        )
        hard_limit = self.left if self._members == 1 else min(self.left, locks_per_member)
        return Allowance(min(wanted, free_locks, hard_limit), hard_limit)


def _equal_share(count: int, workers: int) -> int:
    # The division rounds up.
    return -(-count // workers)


def _count_held(partition: Deliveries, member_id: str) -> int:
    held = partition.leases.get(member_id)
    return 0 if held is None else held.size
