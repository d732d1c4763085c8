"""Records in the cluster's metadata how many unfinished tasks each queue loses when records are deleted."""

from typing import Final

from raftlog.broker.partitions.host import PartitionHost
from raftlog.model.losses import SKIPPED
from raftlog.net.rpc_losses import StoreLossRequest
from raftlog.state.metadata import METADATA_TOPIC_ID
from raftlog.state.partition import PartitionState
from raftlog.state.queues import PartitionQueues

_TIMEOUT_S: Final = 5.0


async def store_skipped_tasks(host: PartitionHost, queues: PartitionQueues, log_start: int) -> None:
    """Store in the cluster's metadata how many unfinished tasks each queue will lose when the records below
    ``log_start`` are deleted. The health check reports these losses.

    Call this function before proposing the deletion, because the tasks cannot be counted afterwards.

    Raises:
        RaftlogError: A loss may not have been stored, so the records must stay for now.
    """
    await _store(host, queues.unfinished_below(log_start))


async def store_skipped_tombstones(host: PartitionHost, state: PartitionState, removed: range) -> None:
    """Store in the cluster's metadata how many tombstones each queue may miss because compaction removes them
    before the queue has processed them. The health check reports these losses.

    Args:
        removed: The range of offsets in which compaction removes tombstones. The last offset in the range is
            a tombstone.
    """
    counts = {
        group: removed.stop - max(removed.start, queue.start)
        for group, queue in state.queues.by_group.items()
        if removed and not queue.is_placeholder and not queue.is_done(removed[-1])
        # Leave out the queues that have not finished any task yet. A tombstone tells a reader to delete a key
        # that it has seen earlier, and such a queue has seen no keys.
        if queue.start > state.log_start or queue.done
    }
    await _store(host, counts)


async def _store(host: PartitionHost, counts: dict[str, int]) -> None:
    for group, count in counts.items():
        request = StoreLossRequest(group, SKIPPED, count)
        await host.router.send_to_leader((METADATA_TOPIC_ID, 0), request, retry_for_s=_TIMEOUT_S)
