"""Lists all requests and one-way messages by API number."""

from __future__ import annotations

from typing import Any, Final

from raftlog.net import (
    rpc,
    rpc_archive,
    rpc_cluster,
    rpc_losses,
    rpc_processors,
    rpc_queues,
    rpc_repair,
    rpc_schedules,
    rpc_security,
    rpc_transactions,
)

REQUESTS: Final[dict[int, type[rpc.Request[Any]]]] = {
    cls.api: cls
    for cls in (
        rpc.ProduceRequest,
        rpc.FetchRequest,
        rpc.ListOffsetsRequest,
        rpc.ArchivedVolumesRequest,
        rpc.MetadataRequest,
        rpc.CreateTopicRequest,
        rpc.DeleteTopicRequest,
        rpc.InitProducerRequest,
        rpc.MetadataCommandRequest,
        rpc.JoinRequest,
        rpc.UpgradeRequest,
        rpc.BrokerStatusRequest,
        rpc.GroupHeartbeatRequest,
        rpc.OffsetCommitRequest,
        rpc.OffsetFetchRequest,
        rpc.DescribeGroupsRequest,
        rpc.DeleteGroupRequest,
        rpc.StageOffsetsRequest,
        rpc.DeleteOffsetsRequest,
        rpc_processors.ReportWorkerRequest,
        rpc_processors.GroupStatusRequest,
        rpc_processors.OldestUnreadRequest,
        rpc_processors.CountDeadLettersRequest,
        rpc_losses.StoreLossRequest,
        rpc_losses.AcknowledgeLossesRequest,
        rpc.KeepOffsetsRequest,
        rpc_repair.LogFramesRequest,
        rpc_repair.SnapshotBytesRequest,
        rpc_repair.VolumesRequest,
        rpc_repair.VolumeBytesRequest,
        rpc_archive.HoldRequest,
        rpc_archive.MarkRequest,
        rpc_archive.WriteTailRequest,
        rpc_archive.ArchivedRequest,
        rpc_archive.WantCutRequest,
        rpc_cluster.ImageRequest,
        rpc_cluster.AlterTopicRequest,
        rpc_cluster.ConfigureTopicRequest,
        rpc_cluster.DeleteRecordsRequest,
        rpc_cluster.DrainRequest,
        rpc_cluster.ReportRequest,
        rpc_security.DescribeSecurityRequest,
        rpc_security.AlterSecurityRequest,
        rpc_security.AlterUserRequest,
        rpc_security.AlterAclsRequest,
        rpc_security.AlterQuotaRequest,
        rpc_schedules.SetScheduleRequest,
        rpc_schedules.DeleteScheduleRequest,
        rpc_schedules.DescribeSchedulesRequest,
        rpc_transactions.InitTransactionsRequest,
        rpc_transactions.EnlistRequest,
        rpc_transactions.EndTransactionRequest,
        rpc_transactions.WriteMarkersRequest,
        rpc_transactions.DescribeTransactionsRequest,
        rpc_transactions.AbortTransactionRequest,
        rpc_transactions.OpenTransactionsRequest,
        rpc_transactions.OutcomesRequest,
        rpc_transactions.FindTransactionNumberRequest,
        rpc_queues.TakeTasksRequest,
        rpc_queues.SettleTasksRequest,
        rpc_queues.DescribeQueuesRequest,
        rpc_queues.AlterQueueRequest,
        rpc_queues.ReportTasksRequest,
        rpc_queues.TaskPermitsRequest,
        rpc_queues.FindTaskRequest,
    )
}
ONE_WAY: Final[dict[int, type[rpc.Struct]]] = {
    cls.api: cls
    for cls in (
        rpc.Addresses,
        rpc.RaftMessages,
        rpc.BrokerHeartbeat,
        rpc.ProduceRequest,
        rpc_queues.TaskMarks,
    )
}
