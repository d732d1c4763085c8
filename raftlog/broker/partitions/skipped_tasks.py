"""Stores in the metadata how many unfinished tasks a deletion of records takes from each queue."""

from __future__ import annotations

from typing import Final

from raftlog.broker.partitions.host import PartitionHost
from raftlog.net.rpc_losses import StoreLossRequest
from raftlog.record.losses import LOSSES_LEVEL, SKIPPED
from raftlog.state.metadata import METADATA_TOPIC_ID
from raftlog.state.queues import PartitionQueues

_TIMEOUT_S: Final = 5.0


async def store_skipped_tasks(host: PartitionHost, queues: PartitionQueues, log_start: int) -> None:
    """Store the losses that a new log start offset causes.

    Call this before the deletion is proposed, because no trace of the tasks remains afterwards.

    Raises:
        RaftlogError: A loss may not have been stored, so the records must stay for now.
    """
    if host.feature_level >= LOSSES_LEVEL:
        for group, count in queues.unfinished_below(log_start).items():
            request = StoreLossRequest(group, SKIPPED, count)
            await host.router.send_to_leader((METADATA_TOPIC_ID, 0), request, retry_for_s=_TIMEOUT_S)
