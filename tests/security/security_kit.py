"""An example of every native request, with the permissions that it needs."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from raftlog.model.schedule import Schedule
from raftlog.model.volume import Volume
from raftlog.model.worker_status import ProcessorSetup, WorkerReport
from raftlog.net import (
    rpc,
    rpc_archive,
    rpc_cluster,
    rpc_groups,
    rpc_losses,
    rpc_metadata,
    rpc_points,
    rpc_queues,
    rpc_records,
    rpc_repair,
    rpc_restores,
    rpc_schedules,
    rpc_security,
    rpc_status,
)
from raftlog.net import rpc_processors as processors
from raftlog.net import rpc_transactions as txn
from raftlog.security.acls import CLUSTER_NAME, Operation, Resource
from tests.broker.broker_kit import TOPIC, World, batch
from tests.broker.users_kit import Need

GROUP: Final = "billing"
ID: Final = "payments"


class Places:
    """The ids of the test's topic and of the internal topics."""

    def __init__(self, world: World) -> None:
        topics = world.broker(0).metadata.image.topics
        self.topic = topics[TOPIC].topic_id
        self.groups = topics["__groups"].topic_id
        self.transactions = topics["__transactions"].topic_id


@dataclass(frozen=True)
class Row:
    """A sample request and the permissions that it needs.

    Args:
        make: Builds the request.
        needs: The required permissions, or None if no user may send the request.
        shows: Set for requests that filter their response instead of failing. Returns whether the
            response includes the resource that the permissions make visible.
        payload: The request's payload.
        missing: The permission that the error names, if it differs from ``needs`` because either would do.
    """

    make: Callable[[Places], rpc.Request[Any]]
    needs: tuple[Need, ...] | None
    shows: Callable[[Any], bool] | None = None
    payload: bytes = b""
    missing: Need | None = None


def on_topic(operation: Operation, name: str = TOPIC) -> Need:
    return operation, Resource.TOPIC, name


def on_group(operation: Operation) -> Need:
    return operation, Resource.GROUP, GROUP


def on_id(operation: Operation) -> Need:
    return operation, Resource.TRANSACTIONAL_ID, ID


def on_cluster(operation: Operation) -> Need:
    return operation, Resource.CLUSTER, CLUSTER_NAME


READ, WRITE, CREATE, DELETE = Operation.READ, Operation.WRITE, Operation.CREATE, Operation.DELETE
ALTER, DESCRIBE = Operation.ALTER, Operation.DESCRIBE
NATIVE: Final[dict[type[rpc.Request[Any]], list[Row]]] = {
    rpc_records.ProduceRequest: [
        Row(
            lambda ids: rpc_records.ProduceRequest([rpc_records.ProducePartition(ids.topic, 0)]),
            (on_topic(WRITE),),
            payload=batch(b"a"),
        )
    ],
    rpc_records.FetchRequest: [
        Row(
            lambda ids: rpc_records.FetchRequest(0, 1000, [rpc_records.FetchPartition(ids.topic, 0, 0)]),
            (on_topic(READ),),
        ),
        Row(
            lambda ids: rpc_records.FetchRequest(
                0, 1000, [rpc_records.FetchPartition(ids.topic, 0, 0)], session=7
            ),
            (on_topic(READ),),
        ),
    ],
    rpc_records.ListOffsetsRequest: [
        Row(
            lambda ids: rpc_records.ListOffsetsRequest(
                [rpc_records.OffsetQuery(ids.topic, 0, rpc_records.OFFSET_LATEST)]
            ),
            (on_topic(DESCRIBE),),
        )
    ],
    rpc_records.ArchivedVolumesRequest: [
        Row(lambda ids: rpc_records.ArchivedVolumesRequest(ids.topic, 0, 0, 1), (on_topic(READ),))
    ],
    rpc_metadata.MetadataRequest: [
        Row(
            lambda ids: rpc_metadata.MetadataRequest([TOPIC]),
            (on_topic(DESCRIBE),),
        ),
        Row(
            lambda ids: rpc_metadata.MetadataRequest(),
            (on_topic(DESCRIBE),),
            shows=lambda answer: TOPIC in [row.name for row in answer.topics],
        ),
        Row(
            lambda ids: rpc_metadata.MetadataRequest([]),
            (on_cluster(DESCRIBE),),
            shows=lambda answer: any(row.node_id for row in answer.brokers),
        ),
    ],
    rpc_metadata.CreateTopicRequest: [
        Row(lambda ids: rpc_metadata.CreateTopicRequest("new", 1, 1, {}, True), (on_topic(CREATE, "new"),)),
        Row(
            lambda ids: rpc_metadata.CreateTopicRequest("new", 1, 1, {}, True),
            (on_cluster(CREATE),),
            missing=on_topic(CREATE, "new"),
        ),
    ],
    rpc_metadata.DeleteTopicRequest: [
        Row(lambda ids: rpc_metadata.DeleteTopicRequest("unknown"), (on_topic(DELETE, "unknown"),))
    ],
    rpc_metadata.InitProducerRequest: [
        Row(lambda ids: rpc_metadata.InitProducerRequest(), (on_topic(WRITE),), missing=on_topic(WRITE, "*")),
        Row(
            lambda ids: rpc_metadata.InitProducerRequest(),
            (on_cluster(Operation.IDEMPOTENT_WRITE),),
            missing=on_topic(WRITE, "*"),
        ),
    ],
    rpc_metadata.MetadataCommandRequest: [Row(lambda ids: rpc_metadata.MetadataCommandRequest(), None)],
    rpc_metadata.JoinRequest: [Row(lambda ids: rpc_metadata.JoinRequest(b"?" * 16, "n", "", 3), None)],
    rpc_metadata.UpgradeRequest: [Row(lambda ids: rpc_metadata.UpgradeRequest(), (on_cluster(ALTER),))],
    rpc_status.BrokerStatusRequest: [
        Row(
            lambda ids: rpc_status.BrokerStatusRequest(),
            (on_cluster(DESCRIBE),),
            shows=lambda answer: bool(answer.clients) and bool(answer.totals),
        ),
        Row(
            lambda ids: rpc_status.BrokerStatusRequest(),
            (on_topic(DESCRIBE),),
            shows=lambda answer: TOPIC in [row.topic for row in answer.replicas],
        ),
    ],
    rpc_groups.GroupHeartbeatRequest: [
        Row(
            lambda ids: rpc_groups.GroupHeartbeatRequest(
                ids.groups, 0, GROUP, "m", 0, 0, (TOPIC,), 9_000, 9_000
            ),
            (on_group(READ), on_topic(READ)),
        )
    ],
    rpc_groups.OffsetCommitRequest: [
        Row(
            lambda ids: rpc_groups.OffsetCommitRequest(
                ids.groups, 0, GROUP, "", -1, [rpc_groups.GroupOffset(ids.topic, 0, 1)]
            ),
            (on_group(READ), on_topic(READ)),
        )
    ],
    rpc_groups.OffsetFetchRequest: [
        Row(
            lambda ids: rpc_groups.OffsetFetchRequest(ids.groups, 0, GROUP, [(ids.topic, 0)]),
            (on_group(DESCRIBE), on_topic(DESCRIBE)),
        ),
        Row(lambda ids: rpc_groups.OffsetFetchRequest(ids.groups, 0, GROUP), (on_group(DESCRIBE),)),
    ],
    rpc_groups.DescribeGroupsRequest: [
        Row(lambda ids: rpc_groups.DescribeGroupsRequest(ids.groups, 0, [GROUP]), (on_group(DESCRIBE),)),
        Row(
            lambda ids: rpc_groups.DescribeGroupsRequest(ids.groups, 0),
            (on_group(DESCRIBE),),
            shows=lambda answer: GROUP in [row.group_id for row in answer.groups],
        ),
    ],
    processors.ReportWorkerRequest: [
        Row(
            lambda ids: processors.ReportWorkerRequest(
                GROUP, "w", ProcessorSetup((TOPIC,)), WorkerReport("working")
            ),
            (on_group(READ), on_topic(READ)),
        )
    ],
    processors.GroupStatusRequest: [
        Row(lambda ids: processors.GroupStatusRequest(ids.groups, 0, [GROUP]), (on_group(DESCRIBE),)),
        Row(
            lambda ids: processors.GroupStatusRequest(ids.groups, 0),
            (on_group(DESCRIBE),),
            shows=lambda answer: GROUP in [row.group_id for row in answer.groups],
        ),
    ],
    rpc_restores.DescribeRestoresRequest: [
        Row(lambda ids: rpc_restores.DescribeRestoresRequest(), (on_cluster(ALTER),))
    ],
    rpc_restores.BeginRestoreRequest: [
        Row(lambda ids: rpc_restores.BeginRestoreRequest([], []), (on_cluster(ALTER),))
    ],
    rpc_restores.RestoreBatchesRequest: [
        Row(lambda ids: rpc_restores.RestoreBatchesRequest(ids.groups, 0), (on_cluster(ALTER),))
    ],
    rpc_restores.RestoreOffsetsRequest: [
        Row(
            lambda ids: rpc_restores.RestoreOffsetsRequest(ids.groups, 0, GROUP, [], True),
            (on_cluster(ALTER),),
        )
    ],
    rpc_restores.FinishRestoreRequest: [
        Row(lambda ids: rpc_restores.FinishRestoreRequest([]), (on_cluster(ALTER),))
    ],
    rpc_points.DescribePointsRequest: [
        Row(lambda ids: rpc_points.DescribePointsRequest(), (on_cluster(DESCRIBE),))
    ],
    rpc_points.TakeCutRequest: [Row(lambda ids: rpc_points.TakeCutRequest(), (on_cluster(ALTER),))],
    rpc_points.MarkPointRequest: [
        Row(lambda ids: rpc_points.MarkPointRequest("a", 1, None), (on_cluster(ALTER),))
    ],
    rpc_points.UnmarkPointRequest: [
        Row(lambda ids: rpc_points.UnmarkPointRequest("a"), (on_cluster(ALTER),))
    ],
    rpc_points.KeepPointsRequest: [
        Row(lambda ids: rpc_points.KeepPointsRequest(3_600_000), (on_cluster(ALTER),))
    ],
    rpc_points.ExpirePointsRequest: [
        Row(lambda ids: rpc_points.ExpirePointsRequest(0), (on_cluster(ALTER),))
    ],
    rpc_losses.FindSkippedRequest: [Row(lambda ids: rpc_losses.FindSkippedRequest(GROUP), (on_group(READ),))],
    rpc_losses.StoreLossRequest: [
        Row(lambda ids: rpc_losses.StoreLossRequest(GROUP, "skipped", 1), (on_group(READ),))
    ],
    rpc_losses.AcknowledgeLossesRequest: [
        Row(lambda ids: rpc_losses.AcknowledgeLossesRequest({}), (on_cluster(ALTER),))
    ],
    rpc_losses.AcceptLossesRequest: [
        Row(lambda ids: rpc_losses.AcceptLossesRequest([]), (on_cluster(ALTER),))
    ],
    processors.OldestUnreadRequest: [
        Row(lambda ids: processors.OldestUnreadRequest(ids.topic, 0, [0], []), None)
    ],
    processors.CountDeadLettersRequest: [
        Row(
            lambda ids: processors.CountDeadLettersRequest(),
            (on_topic(DESCRIBE, f"{TOPIC}.dead"),),
            shows=lambda answer: bool(answer.counted),
        )
    ],
    rpc_groups.KeepOffsetsRequest: [
        Row(lambda ids: rpc_groups.KeepOffsetsRequest(ids.groups, 0, GROUP), (on_group(READ),))
    ],
    rpc_groups.DeleteGroupRequest: [
        Row(lambda ids: rpc_groups.DeleteGroupRequest(ids.groups, 0, GROUP), (on_group(DELETE),))
    ],
    rpc_groups.StageOffsetsRequest: [
        Row(
            lambda ids: rpc_groups.StageOffsetsRequest(
                ids.groups,
                0,
                GROUP,
                "",
                -1,
                1,
                0,
                [rpc_groups.GroupOffset(ids.topic, 0, 1)],
                transactional_id=ID,
            ),
            (on_group(READ), on_topic(READ), on_id(WRITE)),
        )
    ],
    rpc_groups.DeleteOffsetsRequest: [
        Row(
            lambda ids: rpc_groups.DeleteOffsetsRequest(ids.groups, 0, GROUP, [(ids.topic, 0)]),
            (on_group(DELETE), on_topic(READ)),
        )
    ],
    rpc_repair.LogFramesRequest: [
        Row(lambda ids: rpc_repair.LogFramesRequest(ids.topic, 0, 1, 0, 1000), None)
    ],
    rpc_repair.SnapshotBytesRequest: [
        Row(lambda ids: rpc_repair.SnapshotBytesRequest(ids.topic, 0, 1, 0, 1000), None)
    ],
    rpc_repair.SegmentBytesRequest: [
        Row(lambda ids: rpc_repair.SegmentBytesRequest(1000, 1, 0, 0, 1000), None)
    ],
    rpc_repair.VolumesRequest: [Row(lambda ids: rpc_repair.VolumesRequest(1000), None)],
    rpc_repair.VolumeBytesRequest: [
        Row(
            lambda ids: rpc_repair.VolumeBytesRequest(
                1000, Volume(1, 1, 1, 1, 1, 1, b"", 1, 1, 1, 1), 0, 1000
            ),
            None,
        )
    ],
    rpc_archive.HoldRequest: [Row(lambda ids: rpc_archive.HoldRequest(1, 1, 100), None)],
    rpc_archive.MarkRequest: [Row(lambda ids: rpc_archive.MarkRequest(1, 1, 1), None)],
    rpc_archive.WriteTailRequest: [
        Row(lambda ids: rpc_archive.WriteTailRequest(1, 1, (), is_cut=False), None)
    ],
    rpc_points.SavePointRequest: [Row(lambda ids: rpc_points.SavePointRequest("a"), None)],
    rpc_points.CloseTopicRequest: [Row(lambda ids: rpc_points.CloseTopicRequest(b""), None)],
    rpc_archive.WantCutRequest: [Row(lambda ids: rpc_archive.WantCutRequest(), None)],
    rpc_archive.ArchivedRequest: [Row(lambda ids: rpc_archive.ArchivedRequest(1, 1, 1, 1), None)],
    rpc_cluster.ImageRequest: [Row(lambda ids: rpc_cluster.ImageRequest(0), None)],
    rpc_cluster.ReportRequest: [Row(lambda ids: rpc_cluster.ReportRequest(), None)],
    rpc_cluster.AlterTopicRequest: [
        Row(lambda ids: rpc_cluster.AlterTopicRequest(TOPIC, 1), (on_topic(ALTER),)),
        Row(
            lambda ids: rpc_cluster.AlterTopicRequest(TOPIC, replication_factor=1),
            (on_topic(ALTER), on_cluster(ALTER)),
        ),
    ],
    rpc_cluster.ConfigureTopicRequest: [
        Row(
            lambda ids: rpc_cluster.ConfigureTopicRequest(TOPIC, {"retention_ms": 1 << 40}),
            (on_topic(Operation.ALTER_CONFIGS),),
        )
    ],
    rpc_cluster.DeleteRecordsRequest: [
        Row(lambda ids: rpc_cluster.DeleteRecordsRequest(ids.topic, 0, 0), (on_topic(DELETE),))
    ],
    rpc_cluster.DrainRequest: [
        Row(lambda ids: rpc_cluster.DrainRequest([0], draining=False), (on_cluster(ALTER),))
    ],
    rpc_security.DescribeSecurityRequest: [
        Row(lambda ids: rpc_security.DescribeSecurityRequest(), (on_cluster(DESCRIBE),))
    ],
    rpc_security.AlterSecurityRequest: [
        Row(lambda ids: rpc_security.AlterSecurityRequest({"tls": None}), (on_cluster(ALTER),))
    ],
    rpc_security.AlterUserRequest: [
        Row(lambda ids: rpc_security.AlterUserRequest("bob", {}), (on_cluster(ALTER),))
    ],
    rpc_security.AlterAclsRequest: [Row(lambda ids: rpc_security.AlterAclsRequest(()), (on_cluster(ALTER),))],
    rpc_security.AlterQuotaRequest: [
        Row(
            lambda ids: rpc_security.AlterQuotaRequest("bob", None, {}),
            (on_cluster(Operation.ALTER_CONFIGS),),
        )
    ],
    rpc_queues.TakeTasksRequest: [
        Row(
            lambda ids: rpc_queues.TakeTasksRequest(ids.topic, GROUP, "w", 1, 1000, 0),
            (on_group(READ), on_topic(READ)),
        )
    ],
    rpc_queues.SettleTasksRequest: [
        Row(
            lambda ids: rpc_queues.SettleTasksRequest(ids.topic, GROUP, "w", []),
            (on_group(READ), on_topic(READ)),
        ),
        Row(
            lambda ids: rpc_queues.SettleTasksRequest(ids.topic, GROUP, "w", [], (1, 0), transactional_id=ID),
            (on_group(READ), on_topic(READ), on_id(WRITE)),
        ),
    ],
    rpc_queues.ReportTasksRequest: [
        Row(
            lambda ids: rpc_queues.ReportTasksRequest(ids.topic, GROUP, "w", 0, []),
            (on_group(READ), on_topic(READ)),
        )
    ],
    rpc_queues.FindTaskRequest: [
        Row(lambda ids: rpc_queues.FindTaskRequest(ids.topic, 0, 1), (on_topic(DESCRIBE),))
    ],
    rpc_queues.TaskPermitsRequest: [
        Row(lambda ids: rpc_queues.TaskPermitsRequest(ids.topic, GROUP, 1, 1), None)
    ],
    rpc_queues.DescribeQueuesRequest: [
        Row(lambda ids: rpc_queues.DescribeQueuesRequest(None, [GROUP]), (on_group(DESCRIBE),)),
        Row(
            lambda ids: rpc_queues.DescribeQueuesRequest(),
            (on_group(DESCRIBE), on_topic(DESCRIBE)),
            shows=lambda answer: GROUP in [row.group_id for row in answer.queues],
        ),
    ],
    rpc_queues.AlterQueueRequest: [
        Row(
            lambda ids: rpc_queues.AlterQueueRequest(ids.topic, 0, GROUP, rpc_queues.OPEN),
            (on_group(READ), on_topic(READ)),
        ),
        Row(
            lambda ids: rpc_queues.AlterQueueRequest(ids.topic, 0, "unknown", rpc_queues.DELETE),
            ((DELETE, Resource.GROUP, "unknown"), on_topic(READ)),
        ),
    ],
    rpc_schedules.SetScheduleRequest: [
        Row(
            lambda ids: rpc_schedules.SetScheduleRequest(
                ids.topic, 0, Schedule("yearly", "0 0 1 6 *", "UTC", 0, 1, b"", ())
            ),
            (on_topic(WRITE),),
        )
    ],
    rpc_schedules.DeleteScheduleRequest: [
        Row(lambda ids: rpc_schedules.DeleteScheduleRequest(ids.topic, 0, "yearly"), (on_topic(WRITE),))
    ],
    rpc_schedules.DescribeSchedulesRequest: [
        Row(lambda ids: rpc_schedules.DescribeSchedulesRequest(ids.topic, 0), (on_topic(DESCRIBE),))
    ],
    txn.InitTransactionsRequest: [
        Row(lambda ids: txn.InitTransactionsRequest(ids.transactions, 0, ID, 9_000), (on_id(WRITE),))
    ],
    txn.OpenOnceRequest: [
        Row(
            lambda ids: txn.OpenOnceRequest(ids.transactions, 0, "raftlog.once/x", 9_000),
            ((WRITE, Resource.TRANSACTIONAL_ID, "raftlog.once/x"),),
        )
    ],
    txn.EnlistRequest: [
        Row(
            lambda ids: txn.EnlistRequest(ids.transactions, 0, ID, 1, 0, [(ids.topic, 0)], [GROUP]),
            (on_id(WRITE), on_topic(WRITE), on_group(READ)),
        ),
        Row(
            lambda ids: txn.EnlistRequest(ids.transactions, 0, ID, 1, 0, [], [], queues=[(ids.topic, 0)]),
            (on_id(WRITE), on_topic(READ)),
        ),
    ],
    txn.EndTransactionRequest: [
        Row(
            lambda ids: txn.EndTransactionRequest(ids.transactions, 0, ID, 1, 0, False),
            (on_id(WRITE),),
        )
    ],
    txn.WriteMarkersRequest: [
        Row(lambda ids: txn.WriteMarkersRequest([txn.MarkerRow(ids.topic, 0, 1, 0, 1, True)]), None)
    ],
    txn.DescribeTransactionsRequest: [
        Row(lambda ids: txn.DescribeTransactionsRequest(ids.transactions, 0, [ID]), (on_id(DESCRIBE),)),
        Row(
            lambda ids: txn.DescribeTransactionsRequest(ids.transactions, 0),
            (on_id(DESCRIBE),),
            shows=lambda answer: ID in [row.transactional_id for row in answer.transactions],
        ),
    ],
    txn.AbortTransactionRequest: [
        Row(lambda ids: txn.AbortTransactionRequest(ids.transactions, 0, ID), (on_id(WRITE),)),
        Row(
            lambda ids: txn.AbortTransactionRequest(
                ids.transactions, 0, "", txn.HangingTransaction(ids.topic, 0, 1, 0)
            ),
            (on_cluster(ALTER),),
        ),
    ],
    txn.OpenTransactionsRequest: [
        Row(lambda ids: txn.OpenTransactionsRequest(ids.topic, 0), (on_topic(READ),))
    ],
    txn.OutcomesRequest: [Row(lambda ids: txn.OutcomesRequest(ids.topic, 0, [(1, 0)]), None)],
    txn.FindTransactionNumberRequest: [
        Row(
            lambda ids: txn.FindTransactionNumberRequest(
                ids.transactions, 0, ID, 1, 0, [(ids.topic, 0)], [], True
            ),
            None,
        )
    ],
}
