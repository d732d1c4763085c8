"""Defines when a connected client counts as active, and so prevents ``raftlog shutdown``.

A connection is active for ``ACTIVE_S`` after each request that produces or consumes. Requests that only
describe or administer the cluster do not count. A client can correct this estimate in both directions, with
the field ``activity`` of a metadata request (``raftlog.client.cluster.activity_reporter``).
"""

from typing import Final

from raftlog.net import rpc_groups, rpc_processors, rpc_queues, rpc_records, rpc_transactions

ACTIVE_S: Final = 60.0
"""How long a client counts as active after it has last produced or consumed."""

WORK_APIS: Final = frozenset(
    request.api
    for request in (
        rpc_records.ProduceRequest,
        rpc_records.FetchRequest,
        rpc_groups.GroupHeartbeatRequest,
        rpc_groups.OffsetCommitRequest,
        rpc_groups.StageOffsetsRequest,
        rpc_processors.ReportWorkerRequest,
        rpc_queues.TakeTasksRequest,
        rpc_queues.SettleTasksRequest,
        rpc_queues.ReportTasksRequest,
        rpc_transactions.EnlistRequest,
        rpc_transactions.EndTransactionRequest,
    )
)
"""The API numbers of the requests with which clients produce and consume."""

FINISHED: Final = 1
"""A client's report that it has closed all its producers and consumers, and has no request in flight."""
STILL_READING: Final = 2
"""A client's report that it is still working on records that it has read."""
