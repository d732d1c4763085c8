"""Requests that can be decoded but make no sense each get a response and never cause an internal error."""

from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftlog.broker.metadata.internal_topics import GROUPS_TOPIC, TRANSACTIONS_TOPIC
from raftlog.errors import RaftlogError
from raftlog.model.consents import KnownLoss
from raftlog.model.restores import Restore
from raftlog.model.schedule import Schedule
from raftlog.model.volume import Volume
from raftlog.model.worker_status import ProcessorSetup, WorkerReport
from raftlog.net import rpc_points
from raftlog.net.catalogue import REQUESTS
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc_archive import (
    ArchivedRequest,
    HoldRequest,
    MarkRequest,
    WantCutRequest,
    WantedPiece,
    WriteTailRequest,
)
from raftlog.net.rpc_cluster import (
    AlterTopicRequest,
    ConfigureTopicRequest,
    DeleteRecordsRequest,
    DrainRequest,
    ImageRequest,
    ReportRequest,
)
from raftlog.net.rpc_groups import (
    DeleteGroupRequest,
    DeleteOffsetsRequest,
    DescribeGroupsRequest,
    GroupHeartbeatRequest,
    GroupOffset,
    KeepOffsetsRequest,
    OffsetCommitRequest,
    OffsetFetchRequest,
    StageOffsetsRequest,
)
from raftlog.net.rpc_losses import (
    AcceptLossesRequest,
    AcknowledgeLossesRequest,
    FindSkippedRequest,
    StoreLossRequest,
)
from raftlog.net.rpc_metadata import (
    CreateTopicRequest,
    DeleteTopicRequest,
    InitProducerRequest,
    JoinRequest,
    MetadataCommandRequest,
    MetadataRequest,
    UpgradeRequest,
)
from raftlog.net.rpc_processors import (
    CountDeadLettersRequest,
    GroupStatusRequest,
    OldestUnreadRequest,
    ReportWorkerRequest,
)
from raftlog.net.rpc_queues import (
    AlterQueueRequest,
    DescribeQueuesRequest,
    FindTaskRequest,
    HeldTasks,
    ReportTasksRequest,
    SettledTasks,
    SettleTasksRequest,
    TakeTasksRequest,
    TaskPermitsRequest,
)
from raftlog.net.rpc_records import (
    ArchivedVolumesRequest,
    CommittedBefore,
    FetchPartition,
    FetchRequest,
    ListOffsetsRequest,
    OffsetQuery,
    ProducePartition,
    ProduceRequest,
)
from raftlog.net.rpc_repair import (
    LogFramesRequest,
    SegmentBytesRequest,
    SnapshotBytesRequest,
    VolumeBytesRequest,
    VolumesRequest,
)
from raftlog.net.rpc_restores import (
    BeginRestoreRequest,
    DescribeRestoresRequest,
    FinishRestoreRequest,
    RestoreBatchesRequest,
    RestoreOffsetsRequest,
)
from raftlog.net.rpc_schedules import DeleteScheduleRequest, DescribeSchedulesRequest, SetScheduleRequest
from raftlog.net.rpc_security import (
    AlterAclsRequest,
    AlterQuotaRequest,
    AlterSecurityRequest,
    AlterUserRequest,
    DescribeSecurityRequest,
)
from raftlog.net.rpc_status import BrokerStatusRequest
from raftlog.net.rpc_transactions import (
    AbortTransactionRequest,
    DescribeTransactionsRequest,
    EndTransactionRequest,
    EnlistRequest,
    FindTransactionNumberRequest,
    HangingTransaction,
    InitTransactionsRequest,
    MarkerRow,
    OpenOnceRequest,
    OpenTransactionsRequest,
    OutcomesRequest,
    WriteMarkersRequest,
)
from raftlog.security.acls import Acl, AclFilter, Operation, Pattern, Permission, Resource
from raftlog.security.users import Verifier
from tests.broker.broker_kit import TOPIC, batch
from tests.broker.coordinators.coordination_kit import CoordinatedWorld
from tests.random_inputs import examples, inputs

numbers = st.sampled_from([0, 1, -1, 2, -2, 99, 2**31, -(2**31), 2**53, 2**63 - 1, -(2**63), 2**64 - 1])
names = st.sampled_from(["", ".", TOPIC, "new", "a b", "x" * 300, "\0", "ü", "__metadata"]) | st.text(
    max_size=4
)
plain = (
    st.none() | st.booleans() | numbers | st.floats() | st.text(max_size=4) | st.lists(numbers, max_size=2)
)
PLACEHOLDERS = {b"topic": TOPIC, b"groups": GROUPS_TOPIC, b"transactions": TRANSACTIONS_TOPIC}
"""Maps each placeholder in a drawn request to the topic whose id replaces it."""
topic_ids = st.sampled_from([b"", b"?" * 16, *PLACEHOLDERS]) | st.binary(max_size=17)
places = st.tuples(topic_ids, numbers)
producers = st.sampled_from([-1, 0, 1, 1000, 2**63 - 1])
epochs = st.sampled_from([-1, 0, 1, 32_766, 32_767])
runs = st.lists(numbers | st.integers(1, 3), max_size=4).map(tuple)
group_offsets = st.lists(st.builds(GroupOffset, topic_ids, numbers, numbers, numbers, names), max_size=3)
fetch_partitions = st.builds(FetchPartition, topic_ids, numbers, numbers, numbers, numbers)
topic_settings = st.sampled_from(
    ["segment_bytes", "retention.ms", "max_message_bytes", "flush", "cleanup.policy", "colour", ""]
)
configs = st.dictionaries(topic_settings, plain, max_size=3)
placements = st.lists(st.lists(numbers, max_size=2).map(tuple), max_size=2).map(tuple)
creations = st.builds(
    CreateTopicRequest,
    names.filter(lambda name: name != TOPIC),
    numbers.filter(lambda count: count not in (1, 2, 99)),
    numbers,
    configs,
    st.booleans(),
    placements,
)
principals = st.sampled_from(["User:ann", "User:*", "User:", "ann", "", "Group:x"]) | names
hosts = st.sampled_from(["*", "10.0.0.1", "::1", "laptop", ""])
verifiers = st.builds(Verifier, numbers | st.just(4096), *[st.binary(min_size=32, max_size=33)] * 3)
acls = st.builds(
    Acl,
    *(st.sampled_from(Resource), names, st.sampled_from(Pattern), principals, hosts),
    *(st.sampled_from(Operation), st.sampled_from(Permission)),
)

STRATEGIES: dict[type[Any], st.SearchStrategy[Any]] = {
    ProduceRequest: st.builds(
        ProduceRequest,
        st.lists(st.builds(ProducePartition, topic_ids, numbers), max_size=3),
        st.lists(numbers, max_size=3),
        numbers,
    ),
    FetchRequest: st.builds(
        FetchRequest, numbers.map(lambda wait: min(wait, 50)), numbers, st.lists(fetch_partitions, max_size=4)
    ),
    ListOffsetsRequest: st.builds(
        ListOffsetsRequest, st.lists(st.builds(OffsetQuery, topic_ids, numbers, numbers), max_size=3)
    ),
    MetadataRequest: st.builds(MetadataRequest, st.none() | st.lists(names, max_size=3)),
    CreateTopicRequest: creations,
    DeleteTopicRequest: st.builds(DeleteTopicRequest, names.filter(lambda name: name != TOPIC)),
    InitProducerRequest: st.builds(InitProducerRequest, st.none() | st.text(max_size=3)),
    MetadataCommandRequest: st.just(MetadataCommandRequest()),
    JoinRequest: st.builds(
        JoinRequest, st.binary(max_size=20).filter(lambda disk_id: len(disk_id) != 16), names, names, numbers
    ),
    UpgradeRequest: st.builds(UpgradeRequest, numbers),
    BrokerStatusRequest: st.builds(BrokerStatusRequest, st.none() | st.lists(names, max_size=3)),
    LogFramesRequest: st.builds(LogFramesRequest, topic_ids, numbers, numbers, numbers, numbers),
    SnapshotBytesRequest: st.builds(SnapshotBytesRequest, topic_ids, numbers, numbers, numbers, numbers),
    SegmentBytesRequest: st.builds(SegmentBytesRequest, numbers | st.just(1000), *[numbers] * 4),
    VolumesRequest: st.builds(VolumesRequest, numbers | st.just(1000)),
    VolumeBytesRequest: st.builds(
        VolumeBytesRequest,
        numbers | st.just(1000),
        st.builds(Volume, *[numbers] * 6, st.binary(max_size=33), *[numbers] * 4),
        numbers,
        numbers,
    ),
    GroupHeartbeatRequest: st.builds(
        GroupHeartbeatRequest,
        topic_ids,
        numbers,
        names,
        names,
        epochs,
        numbers,
        st.lists(names, max_size=2).map(lambda found: tuple(sorted(set(found)))),
        numbers,
        numbers,
        names,
        st.sampled_from(["uniform", "sticky", ""]),
        numbers.map(lambda wait: min(wait, 50)),
    ),
    OffsetCommitRequest: st.builds(
        OffsetCommitRequest, topic_ids, numbers, names, names, epochs, group_offsets
    ),
    OffsetFetchRequest: st.builds(
        OffsetFetchRequest, topic_ids, numbers, names, st.none() | st.lists(places, max_size=2)
    ),
    DescribeGroupsRequest: st.builds(
        DescribeGroupsRequest, topic_ids, numbers, st.none() | st.lists(names, max_size=2)
    ),
    ReportWorkerRequest: st.builds(
        ReportWorkerRequest,
        names,
        names,
        st.builds(ProcessorSetup, st.lists(names, max_size=2).map(tuple), st.booleans(), st.none() | names),
        st.builds(WorkerReport, st.sampled_from(["working", "failed"]) | names, st.floats(), names, names),
    ),
    GroupStatusRequest: st.builds(
        GroupStatusRequest, topic_ids, numbers, st.none() | st.lists(names, max_size=2)
    ),
    OldestUnreadRequest: st.builds(
        OldestUnreadRequest, topic_ids, numbers, st.lists(numbers, max_size=2), st.lists(names, max_size=2)
    ),
    CountDeadLettersRequest: st.just(CountDeadLettersRequest()),
    DescribeRestoresRequest: st.just(DescribeRestoresRequest()),
    BeginRestoreRequest: st.builds(
        BeginRestoreRequest,
        st.lists(
            st.tuples(
                st.builds(CreateTopicRequest, names, st.integers(-1, 2), numbers, st.just({})),
                st.builds(Restore, numbers, topic_ids, names),
            ),
            max_size=2,
        ),
        st.lists(st.binary(max_size=16), max_size=2),
    ),
    RestoreBatchesRequest: st.builds(RestoreBatchesRequest, topic_ids, numbers),
    RestoreOffsetsRequest: st.builds(
        RestoreOffsetsRequest, topic_ids, numbers, names, group_offsets, st.booleans()
    ),
    FinishRestoreRequest: st.builds(FinishRestoreRequest, st.lists(topic_ids, max_size=2)),
    rpc_points.DescribePointsRequest: st.builds(rpc_points.DescribePointsRequest),
    rpc_points.TakeCutRequest: st.builds(rpc_points.TakeCutRequest, st.tuples(numbers, numbers)),
    rpc_points.MarkPointRequest: st.builds(rpc_points.MarkPointRequest, names, numbers, st.none() | numbers),
    rpc_points.UnmarkPointRequest: st.builds(rpc_points.UnmarkPointRequest, names),
    rpc_points.KeepPointsRequest: st.builds(rpc_points.KeepPointsRequest, numbers),
    rpc_points.SavePointRequest: st.builds(rpc_points.SavePointRequest, names, wait_ms=numbers),
    rpc_points.CloseTopicRequest: st.builds(rpc_points.CloseTopicRequest, st.binary(max_size=16)),
    rpc_points.ExpirePointsRequest: st.builds(rpc_points.ExpirePointsRequest, numbers),
    FindSkippedRequest: st.builds(FindSkippedRequest, names),
    StoreLossRequest: st.builds(StoreLossRequest, names, st.just("skipped") | names, numbers),
    AcknowledgeLossesRequest: st.builds(
        AcknowledgeLossesRequest, st.dictionaries(numbers, numbers, max_size=2)
    ),
    AcceptLossesRequest: st.builds(
        AcceptLossesRequest,
        st.lists(
            st.builds(KnownLoss, topic_ids, numbers, st.just("accepted") | names, numbers, numbers),
            max_size=2,
        ),
    ),
    KeepOffsetsRequest: st.builds(KeepOffsetsRequest, topic_ids, numbers, names),
    DeleteGroupRequest: st.builds(DeleteGroupRequest, topic_ids, numbers, names),
    StageOffsetsRequest: st.builds(
        StageOffsetsRequest, topic_ids, numbers, names, names, epochs, producers, epochs, group_offsets
    ),
    DeleteOffsetsRequest: st.builds(
        DeleteOffsetsRequest, topic_ids, numbers, names, st.lists(places, max_size=2)
    ),
    InitTransactionsRequest: st.builds(
        InitTransactionsRequest, topic_ids, numbers, names, numbers, producers, epochs
    ),
    OpenOnceRequest: st.builds(
        OpenOnceRequest, topic_ids, numbers, names | names.map("raftlog.once/{}".format), numbers
    ),
    EnlistRequest: st.builds(
        EnlistRequest,
        topic_ids,
        numbers,
        names,
        producers,
        epochs,
        st.lists(places, max_size=2),
        st.lists(names, max_size=2),
        st.booleans(),
    ),
    EndTransactionRequest: st.builds(
        EndTransactionRequest,
        topic_ids,
        numbers,
        names,
        producers,
        epochs,
        st.booleans(),
        classic=st.booleans(),
    ),
    WriteMarkersRequest: st.builds(
        WriteMarkersRequest,
        st.lists(
            st.builds(MarkerRow, topic_ids, numbers, producers, epochs, numbers, st.booleans(), numbers),
            max_size=3,
        ),
    ),
    DescribeTransactionsRequest: st.builds(
        DescribeTransactionsRequest, topic_ids, numbers, st.none() | st.lists(names, max_size=2)
    ),
    AbortTransactionRequest: st.builds(
        AbortTransactionRequest,
        topic_ids,
        numbers,
        names,
        st.none() | st.builds(HangingTransaction, topic_ids, numbers, producers, epochs),
    ),
    OpenTransactionsRequest: st.builds(OpenTransactionsRequest, topic_ids, numbers),
    OutcomesRequest: st.builds(
        OutcomesRequest, topic_ids, numbers, st.lists(st.tuples(producers, epochs), max_size=3), st.booleans()
    ),
    FindTransactionNumberRequest: st.builds(
        FindTransactionNumberRequest,
        topic_ids,
        numbers,
        names,
        producers,
        epochs,
        st.lists(st.tuples(topic_ids, numbers), max_size=3),
        st.lists(names, max_size=3),
        st.booleans(),
    ),
    TakeTasksRequest: st.builds(
        TakeTasksRequest,
        topic_ids,
        names,
        names,
        numbers,
        numbers,
        numbers.map(lambda wait: min(wait, 50)),
        numbers,
        st.lists(st.builds(HeldTasks, numbers, st.lists(st.tuples(numbers, runs), max_size=2), numbers)),
        st.booleans(),
    ),
    SettleTasksRequest: st.builds(
        SettleTasksRequest,
        topic_ids,
        names,
        names,
        st.lists(
            st.builds(
                SettledTasks,
                numbers,
                runs,
                st.lists(st.tuples(numbers, numbers, numbers), max_size=2),
                numbers,
            ),
            max_size=2,
        ),
        st.none() | st.tuples(producers, epochs),
        st.none() | st.builds(CommittedBefore, epochs, numbers),
    ),
    DescribeQueuesRequest: st.builds(
        DescribeQueuesRequest,
        st.none() | st.lists(topic_ids, max_size=2),
        st.none() | st.lists(names, max_size=2),
        st.lists(st.tuples(numbers, numbers), max_size=2),
    ),
    ReportTasksRequest: st.builds(
        ReportTasksRequest,
        topic_ids,
        names,
        names,
        numbers,
        st.lists(st.tuples(numbers, st.lists(numbers, max_size=4).map(tuple)), max_size=2),
        numbers,
        st.lists(st.tuples(numbers, st.floats(), names), max_size=2),
    ),
    TaskPermitsRequest: st.builds(TaskPermitsRequest, topic_ids, names, st.floats(), numbers),
    FindTaskRequest: st.builds(FindTaskRequest, topic_ids, numbers, numbers, st.booleans()),
    AlterQueueRequest: st.builds(
        AlterQueueRequest, topic_ids, numbers, names, st.sampled_from(["open", "move", "delete", ""]), numbers
    ),
    SetScheduleRequest: st.builds(
        SetScheduleRequest,
        topic_ids,
        numbers,
        st.builds(
            Schedule,
            names,
            st.sampled_from(["", "0 0 1 6 *", "0 0 30 2 *", "* * * * * *", "x"]),
            st.sampled_from(["UTC", "Europe/Berlin", "Europe", "../x", ""]),
            numbers,
            numbers,
            st.none() | st.binary(max_size=3),
            st.lists(st.tuples(names, st.none()), max_size=2).map(tuple),
        ),
    ),
    DeleteScheduleRequest: st.builds(DeleteScheduleRequest, topic_ids, numbers, names),
    DescribeSchedulesRequest: st.builds(DescribeSchedulesRequest, topic_ids, numbers),
    ArchivedVolumesRequest: st.builds(ArchivedVolumesRequest, topic_ids, numbers, numbers, numbers),
    HoldRequest: st.builds(HoldRequest, numbers, numbers, numbers),
    MarkRequest: st.builds(MarkRequest, numbers, numbers, numbers),
    WriteTailRequest: st.builds(
        WriteTailRequest,
        numbers,
        numbers,
        st.lists(st.builds(WantedPiece, topic_ids, *[numbers] * 4), max_size=2).map(tuple),
        st.booleans(),
    ),
    ArchivedRequest: st.builds(ArchivedRequest, *[numbers] * 4),
    WantCutRequest: st.builds(WantCutRequest),
    ImageRequest: st.builds(ImageRequest, numbers),
    AlterTopicRequest: st.builds(AlterTopicRequest, names, numbers, numbers, st.booleans(), placements),
    ConfigureTopicRequest: st.builds(ConfigureTopicRequest, names, configs, st.booleans()),
    DeleteRecordsRequest: st.builds(
        DeleteRecordsRequest, topic_ids, numbers, st.sampled_from([-(2**63), -2, 0, 2**40, 2**63 - 1])
    ),
    DrainRequest: st.builds(DrainRequest, st.lists(numbers, max_size=3), st.booleans()),
    ReportRequest: st.builds(ReportRequest),
    DescribeSecurityRequest: st.builds(DescribeSecurityRequest),
    AlterSecurityRequest: st.builds(
        AlterSecurityRequest,
        st.dictionaries(st.sampled_from(["tls", "login", "super_users", "colour", ""]), plain, max_size=3),
    ),
    AlterUserRequest: st.builds(
        AlterUserRequest,
        names,
        st.dictionaries(st.sampled_from(["SCRAM-SHA-256", "MD5", ""]), st.none() | verifiers, max_size=2),
        st.booleans(),
        st.none() | st.booleans(),
    ),
    AlterAclsRequest: st.builds(
        AlterAclsRequest,
        st.lists(acls, max_size=3).map(tuple),
        st.lists(st.builds(AclFilter, name=st.none() | names, match=st.booleans()), max_size=2).map(tuple),
    ),
    AlterQuotaRequest: st.builds(
        AlterQuotaRequest,
        st.none() | names,
        st.none() | names,
        st.dictionaries(
            st.sampled_from(["producer_byte_rate", "colour", ""]),
            st.none() | numbers | st.floats(),
            max_size=2,
        ),
    ),
}
payloads = st.sampled_from([b"", batch(b"a"), batch(b"a")[:-1], b"\x92\x06\x01"]) | st.binary(max_size=80)


@pytest.fixture(scope="module")
def world() -> Iterator[CoordinatedWorld]:
    with CoordinatedWorld(brokers=1) as made:
        made.written(made.dial(0), batch(b"first"))
        yield made


def with_real_ids(value: Any, ids: dict[bytes, bytes]) -> Any:
    """Return a request, or a part of one, with every placeholder replaced by the id of its topic."""
    if isinstance(value, bytes):
        return ids.get(value, value)
    if isinstance(value, msgspec.Struct):
        fields = msgspec.structs.asdict(value)
        return msgspec.structs.replace(value, **{name: with_real_ids(fields[name], ids) for name in fields})
    if type(value) in (list, tuple):
        return type(value)(with_real_ids(each, ids) for each in value)
    return value


def test_placeholders_are_replaced_at_any_depth() -> None:
    def commit(groups: bytes, topic: bytes) -> OffsetCommitRequest:
        return OffsetCommitRequest(groups, 0, "g", "m", 1, [GroupOffset(topic, 0, 0, 0, "")])

    assert with_real_ids(commit(b"groups", b"topic"), {b"groups": b"1", b"topic": b"2"}) == commit(b"1", b"2")


def test_every_request_type_has_a_hypothesis_strategy() -> None:
    assert set(STRATEGIES) == set(REQUESTS.values())


@pytest.mark.slow_cases(
    "AlterAclsRequest",
    "EndTransactionRequest",
    "FetchRequest",
    "ListOffsetsRequest",
    "ProduceRequest",
    "ReportRequest",
    "ReportWorkerRequest",
)
@pytest.mark.parser
@settings(
    max_examples=inputs(examples(60), parts=len(STRATEGIES)),
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@pytest.mark.parametrize("kind", list(STRATEGIES), ids=lambda kind: kind.__name__)
@given(data=st.data())
def test_nonsensical_requests_get_a_response(
    world: CoordinatedWorld, kind: type[Any], data: st.DataObject
) -> None:
    """Each request gets a response or a specific error, and the connection stays open. An unexpected
    exception in a handler would end the simulation.
    """
    role = data.draw(st.sampled_from(["client", "controller"]))
    connection: RpcConnection = world.dial(0, role)
    try:
        ids = {placeholder: world.topic_id_of(name) for placeholder, name in PLACEHOLDERS.items()}
        request = with_real_ids(data.draw(STRATEGIES[kind]), ids)
        if isinstance(request, DeleteGroupRequest | DeleteOffsetsRequest):
            # Otherwise the simulator would report the deletion as an early expiry.
            world.cluster.invariants.expiry.deleted_groups.add(request.group_id)
        task = world.ask(connection, request, (data.draw(payloads),))
        world.until(task.done)
        error = task.exception()
        assert error is None or (isinstance(error, RaftlogError) and type(error) is not RaftlogError), error
        assert not connection.closed
        assert world.fetched(connection)[0] == b"first"
    finally:
        connection.close()
