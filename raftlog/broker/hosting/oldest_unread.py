"""Finds the age of the oldest record that a group has not read in a partition.

The age is measured in log time from when the record was appended. A record's own timestamp would not do,
because a producer that replays history writes records that look years old.
"""

from typing import Final

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.queues.task_finder import TaskFinder, batches_of
from raftlog.net.rpc_processors import NO_QUEUE, OldestUnread, OldestUnreadRequest, OldestUnreadResponse
from raftlog.record.frame import FrameHeader
from raftlog.state.queues import QueueState
from raftlog.util.turns import TurnBudget

_SEARCH_COST: Final = 40
"""The usual cost of finding one record, in the unit of ``util/turns.py``."""
_READS_MAX: Final = 32
"""The number of batches to examine for one group. If all hold markers or aborted records, the coordinator's
next request continues after them.
"""


async def find_oldest_unread(
    replica: PartitionReplica, request: OldestUnreadRequest, turns: TurnBudget
) -> OldestUnreadResponse:
    """Answer a coordinator's request. Each search takes a turn, because a read from memory does not yield.

    Raises:
        RaftlogError: The replica is not the leader, or its log cannot be read.
    """
    replica.check_leading()
    results = []
    async for offset in turns.paced(request.offsets, _SEARCH_COST):
        replica.check_leading()  # The replica may have been deposed or deleted during the wait.
        results.append(await _first_record(replica, QueueState(offset, keeps=False)))

    async for group in turns.paced(request.queues, _SEARCH_COST):
        replica.check_leading()
        queue = replica.machine.queues.by_group.get(group)
        if queue is None:
            results.append(OldestUnread(NO_QUEUE, -1))
            continue

        waiting, running, _ = replica.count_tasks(group)  # Tasks that are not due yet wait on purpose.
        if waiting or running:
            results.append(await _first_record(replica, queue, group))
        else:
            results.append(OldestUnread(queue.start, -1))
    return OldestUnreadResponse(results)


async def _first_record(
    replica: PartitionReplica, queue: QueueState, group: str | None = None
) -> OldestUnread:
    """Return the offset and age of the first record that ``queue`` has not finished, skipping markers and
    aborted records.

    For a task queue, ``group`` is its name, which is used to skip records that are retried only for other
    groups. For a consumer group, ``group`` is None, and ``queue`` is a stand-in that starts at the offset to
    search from.
    """
    finder = TaskFinder(replica, queue, group)
    offset = max(queue.start, replica.first_offset)
    for _ in range(_READS_MAX):
        end = replica.machine.last_stable_offset
        first = finder.first_unscanned(offset, end)
        if first is None:
            # An age of -1 means that no record was found. The offset then says how far the search has come.
            return OldestUnread(max(offset, end), -1)

        offset = first
        frames = await replica.read(offset, 1)
        # ``scanned.tasks`` has the offsets of real records in this batch. If it is empty, the finder has
        # marked the batch as scanned, and the next iteration continues after it. None means that the read
        # returned no batch in the range.
        scanned = finder.classify(frames, offset, end)
        if scanned is None:
            break
        if scanned.tasks:
            # A read of one byte returns a single batch.
            buffer, position = next(iter(batches_of(frames)))
            appended_ms = FrameHeader(buffer, position).leader_time_ms
            age_ms = max(replica.leader_time_ms() - appended_ms, 0) if appended_ms else 0
            return OldestUnread(offset, age_ms)
    return OldestUnread(offset, -1)
