"""The metadata state machine: the effect of each command, when it is rejected, and that replay produces an
equal state.
"""

from collections.abc import Sequence
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftlog.errors import (
    ConfigError,
    ForeignDataDir,
    InvalidReplicationFactor,
    NeedsUpgrade,
    RaftlogError,
    StaleController,
    StaleDeclaration,
    TopicExists,
    UnknownPartition,
    UnknownReplica,
    UnknownTopic,
    UnknownUser,
)
from raftlog.model.consents import KnownLoss
from raftlog.model.restores import Restore
from raftlog.raft.types import Entry
from raftlog.record.frame import FrameKind
from raftlog.security.acls import Acl, Operation, Pattern, Permission, Resource
from raftlog.security.users import User, Verifier
from raftlog.state.command import ApplyMismatch, UnknownCommand, UnknownSnapshot
from raftlog.state.image import Broker, Partition, Topic
from raftlog.state.metadata import FEATURE_LEVEL_MAX, FIRST_REPLICA_ID, PRODUCER_ID_BLOCK_MAX, MetadataState
from raftlog.state.metadata_commands import (
    CODEC,
    COMMANDS,
    AcknowledgeLosses,
    AddBroker,
    AddPartitions,
    AllocateProducerIds,
    AlterPartition,
    BeginRestore,
    BootstrapCluster,
    ChangeAcls,
    ChangeGroupSettings,
    ChangeKnownLosses,
    Command,
    CompletePartition,
    CreateTopic,
    DeleteTopic,
    DropUser,
    FinishRestore,
    MoveArchive,
    PutUser,
    RegisterBroker,
    RemoveBroker,
    ReplaceReplica,
    SetArchive,
    SetDeployment,
    SetDraining,
    SetFeatureLevel,
    SetQuota,
    SetReplication,
    SetSecurity,
    SetTopicConfig,
    StoreLoss,
    TakeControl,
)
from raftlog.state.restored import restored_metadata
from raftlog.util.wire_errors import from_wire, to_wire
from tests.random_inputs import examples

ID_A, ID_B = b"a" * 16, b"b" * 16
FOUNDERS = ((1, 11), (2, 12), (3, 13))


class Metadata:
    """Applies commands to a metadata state machine as a leader would, and keeps the log entries."""

    def __init__(self) -> None:
        self.state = MetadataState()
        self.entries: list[Entry] = []

    def do(self, command: Command) -> object:
        """Apply a command and return its result. Assert that ``check`` predicted any rejection."""
        refusal = self.state.check(command)
        before = self.state.copy()
        result = self.append(FrameKind.COMMAND, CODEC.encode(command))
        if refusal is None:
            assert not isinstance(result, RaftlogError)
        else:
            assert isinstance(result, RaftlogError)
            assert to_wire(result) == to_wire(refusal)
            before.applied_index += 1
            assert self.state == before, "a rejected command must change nothing"
        return result

    def append(self, kind: int, payload: bytes) -> object:
        entry = Entry.create(0, kind, 1, self.state.applied_index + 1, 1000, payload)
        result = self.state.apply(entry)
        self.entries.append(entry)
        return result

    def replay(self, snapshot_at: int | None = None) -> MetadataState:
        state = MetadataState()
        for position, entry in enumerate(self.entries):
            if position == snapshot_at:
                state = MetadataState.restore(state.snapshot())
            state.apply(entry)
        return state


def create(
    name: str = "t", topic_id: bytes = ID_A, assignment: Sequence[Sequence[int]] = ((1, 2), (2, 3))
) -> CreateTopic:
    return CreateTopic(name, topic_id, {"retention_ms": 5}, False, [list(each) for each in assignment])


def register(broker_id: int, disk_id: bytes | None = None, **changes: Any) -> RegisterBroker:
    disk_id = disk_id or b"disk%d" % broker_id
    row = RegisterBroker(broker_id, disk_id, f"node{broker_id}", "zone", broker_id + 10, 1)
    return msgspec.structs.replace(row, **changes)


@pytest.fixture
def metadata() -> Metadata:
    """Return a bootstrapped cluster with brokers 1, 2 and 3."""
    made = Metadata()
    made.do(BootstrapCluster("c1", FOUNDERS, 1))
    for broker_id in (1, 2, 3):
        made.do(register(broker_id))
    return made


# -- cluster and brokers -------------------------------------------------------------------------------------


def test_a_cluster_is_bootstrapped_once() -> None:
    metadata = Metadata()
    assert metadata.do(BootstrapCluster("c1", FOUNDERS, 1)) == "c1"
    assert metadata.do(BootstrapCluster("c1", FOUNDERS, 1)) == "c1", "a retry should succeed"
    refusal = metadata.do(BootstrapCluster("c2", FOUNDERS, 1))
    assert isinstance(refusal, ForeignDataDir)
    assert "c1" in refusal.message
    assert "c2" in refusal.message
    assert metadata.state.cluster_id == "c1"


def test_a_broker_registers_again_after_moving_to_another_node(metadata: Metadata) -> None:
    metadata.do(register(2, node_id="node9", zone="other"))
    assert metadata.state.brokers[2] == Broker(2, b"disk2", "node9", "other", 12)
    assert list(metadata.state.brokers) == [1, 2, 3]


def test_a_wiped_disk_cannot_register_as_its_former_broker(metadata: Metadata) -> None:
    assert isinstance(metadata.do(register(2, b"new disk")), ForeignDataDir)
    assert isinstance(metadata.do(register(4, b"disk2")), ForeignDataDir)
    assert isinstance(metadata.do(register(4, b"new disk")), ForeignDataDir), (
        "broker 4 should not be able to register before it is added"
    )
    added = metadata.do(AddBroker(b"new disk", "node2", "zone", 1))
    assert added == (Broker(4, b"new disk", "node2", "zone", FIRST_REPLICA_ID), FOUNDERS)
    assert metadata.do(AddBroker(b"new disk", "node2", "zone", 1)) == added, "a retry should add no broker"
    assert metadata.do(register(4, b"new disk", metadata_replica=FIRST_REPLICA_ID, node_id="node9")) is None
    assert isinstance(metadata.do(register(4, b"new disk")), ForeignDataDir), (
        "a registration with the wrong metadata replica id should be rejected"
    )
    other = metadata.do(AddBroker(b"another disk", "node3", "zone", 1))
    assert isinstance(other, tuple)
    assert other[0].broker_id == 5


def test_a_removed_broker_cannot_register_and_its_id_is_not_reused(metadata: Metadata) -> None:
    metadata.do(TakeControl())
    for broker_id in (3, 2):
        assert metadata.do(RemoveBroker(1, broker_id)) is None
    assert isinstance(metadata.do(RemoveBroker(1, 1)), ConfigError), (
        "removing the last broker should be rejected"
    )
    assert isinstance(metadata.do(register(3)), ForeignDataDir)
    added = metadata.do(AddBroker(b"disk3", "node3", "zone", 1))
    assert isinstance(added, tuple)
    assert added[0].broker_id == 4
    assert metadata.replay(snapshot_at=5) == metadata.state


def test_no_broker_is_added_before_the_cluster_is_bootstrapped() -> None:
    assert isinstance(Metadata().do(AddBroker(b"d", "n", "z", 1)), ConfigError)


# -- topics --------------------------------------------------------------------------------------------------


def test_a_topic_gets_replica_ids_that_are_never_used_twice(metadata: Metadata) -> None:
    topic = metadata.do(create())
    assert isinstance(topic, Topic)
    first = FIRST_REPLICA_ID
    assert topic.partitions == (
        Partition(((first, 1), (first + 1, 2)), (), (first, first + 1)),
        Partition(((first + 2, 2), (first + 3, 3)), (), (first + 2, first + 3)),
    )
    assert topic.config == {"retention_ms": 5}
    metadata.do(DeleteTopic("t", ID_A))
    again = metadata.do(create(topic_id=ID_B))
    assert isinstance(again, Topic)
    assert again.partitions[0].replicas == ((first + 4, 1), (first + 5, 2))


def test_topics_are_found_by_name_by_id_and_by_broker(metadata: Metadata) -> None:
    topic = metadata.do(create())
    other = metadata.do(create("u", ID_B, [[3]]))
    state = metadata.state
    assert state.topic("t") is state.topic_by_id(ID_A) is topic
    assert state.topic_by_id(b"?" * 16) is None
    assert state.partition(ID_A, 1).replicas == ((FIRST_REPLICA_ID + 2, 2), (FIRST_REPLICA_ID + 3, 3))
    assert list(state.replicas_on(2)) == [(topic, 0, FIRST_REPLICA_ID + 1), (topic, 1, FIRST_REPLICA_ID + 2)]
    assert list(state.replicas_on(3)) == [(topic, 1, FIRST_REPLICA_ID + 3), (other, 0, FIRST_REPLICA_ID + 4)]
    assert list(state.replicas_on(9)) == []
    with pytest.raises(UnknownTopic, match="'nope'"):
        state.topic("nope")
    with pytest.raises(UnknownTopic):
        state.partition(b"?" * 16, 0)
    for index in (2, -1):
        with pytest.raises(UnknownPartition, match="0 to 1"):
            state.partition(ID_A, index)


def test_invalid_new_topics_are_rejected(metadata: Metadata) -> None:
    metadata.do(create())
    assert isinstance(metadata.do(create(topic_id=ID_B)), TopicExists)
    assert isinstance(metadata.do(create("other", ID_A)), TopicExists)
    for assignment, complaint in (
        ([], "at least one partition"),
        ([[1], []], "at least one partition"),
        ([[1], [2, 7, 8]], r"unknown brokers \[7, 8\]"),
        ([[1, 2, 1]], "broker twice"),
    ):
        refusal = metadata.do(create("u", ID_B, assignment))
        assert isinstance(refusal, ConfigError)
        with pytest.raises(ConfigError, match=complaint):
            raise refusal
    assert isinstance(metadata.do(create("u", ID_B)), Topic)


def test_a_delayed_deletion_does_not_affect_a_recreated_topic(metadata: Metadata) -> None:
    metadata.do(create())
    assert metadata.do(DeleteTopic("t", ID_A)) is None
    assert metadata.state.topics == {}
    assert metadata.state.topic_by_id(ID_A) is None
    metadata.do(create(topic_id=ID_B))
    assert isinstance(metadata.do(DeleteTopic("t", ID_A)), UnknownTopic)
    assert "t" in metadata.state.topics


# -- moves ---------------------------------------------------------------------------------------------------


def moved(metadata: Metadata, *replicas: tuple[int, int]) -> Partition:
    """Assign partition 0 to these (broker id, replica id) pairs, and return it. Id 0 adds a new replica."""
    result = metadata.do(AlterPartition(metadata.state.controller_epoch, ID_A, 0, list(replicas)))
    assert isinstance(result, Partition)
    assert metadata.state.partition(ID_A, 0) is result
    return result


def test_a_replica_moves_in_two_steps(metadata: Metadata) -> None:
    """The old replica stays until the leader reports that the Raft configuration has changed."""
    metadata.do(TakeControl())
    topic = metadata.do(create(assignment=[[1, 2]]))
    a, b, c = FIRST_REPLICA_ID, FIRST_REPLICA_ID + 1, FIRST_REPLICA_ID + 2
    assert moved(metadata, (3, 0), (2, b)) == Partition(((c, 3), (b, 2)), ((a, 1),), (a, b), 2)
    state = metadata.state
    assert [next(state.replicas_on(broker))[2] for broker in (1, 2, 3)] == [a, b, c]
    assert state.topic("t") is state.topic_by_id(ID_A) is not topic
    assert isinstance(metadata.do(RemoveBroker(1, 1)), ConfigError), (
        "removing broker 1 should be rejected while it still has a replica"
    )
    assert isinstance(metadata.do(CompletePartition(ID_A, 0, 1)), UnknownReplica), (
        "completing a move with an outdated assignment version should be rejected"
    )
    done = metadata.do(CompletePartition(ID_A, 0, 2))
    assert done == Partition(((c, 3), (b, 2)), (), (a, b), 3)
    assert list(metadata.state.replicas_on(1)) == []
    assert metadata.do(RemoveBroker(1, 1)) is None


def test_a_move_can_be_cancelled_and_requested_twice(metadata: Metadata) -> None:
    metadata.do(TakeControl())
    metadata.do(create(assignment=[[1, 2]]))
    a, b, c = FIRST_REPLICA_ID, FIRST_REPLICA_ID + 1, FIRST_REPLICA_ID + 2
    moving = moved(metadata, (1, a), (3, 0))
    assert moved(metadata, (1, a), (3, c)) is moving, "repeating a move should change nothing"
    assert moved(metadata, (1, a), (2, b)) == Partition(((a, 1), (b, 2)), ((c, 3),), (a, b), 3)
    assert moved(metadata, (2, b), (1, a)).version == 4, (
        "changing only the preferred leader should raise the assignment's version"
    )


def test_a_lost_replica_is_replaced_on_its_broker(metadata: Metadata) -> None:
    metadata.do(create(assignment=[[1, 2]]))
    a, b, c = FIRST_REPLICA_ID, FIRST_REPLICA_ID + 1, FIRST_REPLICA_ID + 2
    assert metadata.do(ReplaceReplica(ID_A, 0, b)) == c
    assert metadata.state.partition(ID_A, 0) == Partition(((a, 1), (c, 2)), ((b, 2),), (a, b), 2)
    assert isinstance(metadata.do(ReplaceReplica(ID_A, 0, b)), UnknownReplica), (
        "replacing the same replica a second time should be rejected"
    )


def test_invalid_moves_are_rejected(metadata: Metadata) -> None:
    metadata.do(TakeControl())
    metadata.do(create(assignment=[[1, 2]]))
    a, b = FIRST_REPLICA_ID, FIRST_REPLICA_ID + 1
    for replicas, complaint in (
        ([], "one or more"),
        ([(1, a), (9, 0)], "distinct, known brokers"),
        ([(1, a), (1, a)], "distinct, known brokers"),
        ([(1, 0), (2, b)], "broker 1 has replicas"),
        ([(1, a), (3, b)], "broker 3 has replicas"),
        ([(1, b)], "broker 1 has replicas"),
    ):
        refusal = metadata.do(AlterPartition(1, ID_A, 0, replicas))
        with pytest.raises(ConfigError, match=complaint):
            raise refusal  # type: ignore[misc]
    assert isinstance(metadata.do(AlterPartition(0, ID_A, 0, [(1, a)])), StaleController)
    for command in (
        AlterPartition(1, ID_B, 0, [(1, a)]),
        ReplaceReplica(ID_B, 0, a),
        CompletePartition(ID_B, 0, 1),
    ):
        assert isinstance(metadata.do(command), UnknownTopic)
        other = msgspec.structs.replace(command, topic_id=ID_A, partition=7)
        assert isinstance(metadata.do(other), UnknownPartition)
    assert metadata.state.partition(ID_A, 0).version == 1


# -- counters ------------------------------------------------------------------------------------------------


def test_blocks_of_producer_ids_never_overlap(metadata: Metadata) -> None:
    assert [metadata.do(AllocateProducerIds(count)) for count in (1000, 1, 1000)] == [0, 1000, 1001]
    for count in (0, -5, PRODUCER_ID_BLOCK_MAX + 1):
        assert isinstance(metadata.do(AllocateProducerIds(count)), ConfigError)
    assert metadata.do(AllocateProducerIds(PRODUCER_ID_BLOCK_MAX)) == 2001


def test_only_the_later_of_two_controllers_may_act(metadata: Metadata) -> None:
    first, second = metadata.do(TakeControl()), metadata.do(TakeControl())
    assert (first, second) == (1, 2)
    refusal = metadata.do(RemoveBroker(1, 3))
    assert isinstance(refusal, StaleController)
    assert refusal.epoch == 2
    assert 3 in metadata.state.brokers
    assert metadata.do(RemoveBroker(2, 3)) is None
    assert 3 not in metadata.state.brokers
    assert isinstance(metadata.do(SetFeatureLevel(3, 1)), StaleController), (
        "a command with a controller epoch that was never assigned should be rejected"
    )


def test_a_broker_that_holds_replicas_is_not_removed(metadata: Metadata) -> None:
    metadata.do(TakeControl())
    metadata.do(create())
    refusal = metadata.do(RemoveBroker(1, 3))
    assert isinstance(refusal, ConfigError)
    assert "partition 1 of 't'" in refusal.message
    assert isinstance(metadata.do(RemoveBroker(1, 9)), ConfigError)
    metadata.do(DeleteTopic("t", ID_A))
    assert metadata.do(RemoveBroker(1, 3)) is None


def test_the_feature_level_never_goes_down(metadata: Metadata) -> None:
    metadata.do(TakeControl())
    assert metadata.do(SetFeatureLevel(1, 1)) == 1
    assert isinstance(metadata.do(SetFeatureLevel(1, 0)), ConfigError)


def test_a_feature_level_above_this_release_is_not_proposed_and_halts_the_replica(metadata: Metadata) -> None:
    metadata.do(TakeControl())
    command = SetFeatureLevel(1, FEATURE_LEVEL_MAX + 1)
    refusal = metadata.do(command)
    assert isinstance(refusal, ConfigError), (
        "a feature level that the brokers do not support should be rejected"
    )
    for broker_id in (1, 2, 3):
        metadata.do(register(broker_id, level=FEATURE_LEVEL_MAX + 1))
    assert isinstance(metadata.state.check(command), ConfigError)
    with pytest.raises(UnknownCommand, match="feature level"):
        metadata.append(FrameKind.COMMAND, CODEC.encode(command))


# -- entries, encoding, copies -------------------------------------------------------------------------------


def test_entries_that_are_not_commands_are_counted_and_unknown_ones_halt_the_replica(
    metadata: Metadata,
) -> None:
    before = metadata.state.applied_index
    assert metadata.append(FrameKind.NOOP, b"") is None
    assert metadata.append(FrameKind.CONF, b"x") is None
    assert metadata.state.applied_index == before + 2
    for kind, payload in (
        (FrameKind.BATCH, b"x"),
        (9, b""),
        (FrameKind.COMMAND, msgspec.msgpack.encode([99, 1])),
    ):
        with pytest.raises(UnknownCommand):
            metadata.append(kind, payload)
    with pytest.raises(ApplyMismatch):
        metadata.state.apply(Entry.create(0, FrameKind.NOOP, 1, before + 4, 0, b""))
    assert metadata.state.applied_index == before + 2


ANN = User("ann", {"SCRAM-SHA-256": Verifier(4096, b"salt", b"stored", b"server")})
ANN_READS = Acl(Resource.TOPIC, "t", Pattern.LITERAL, "User:ann", "*", Operation.READ, Permission.ALLOW)
EXAMPLES: list[Command] = [
    BootstrapCluster("c", FOUNDERS, 1),
    register(1),
    create(),
    DeleteTopic("t", ID_A),
    AllocateProducerIds(5),
    TakeControl(),
    RemoveBroker(1, 2),
    SetFeatureLevel(1, 2),
    AlterPartition(1, ID_A, 0, [(1, 0)]),
    ReplaceReplica(ID_A, 0, 1000),
    CompletePartition(ID_A, 0, 2),
    AddBroker(b"d", "n", "z", 1),
    AddPartitions(ID_A, 1, [[1, 2]]),
    SetReplication(ID_A, 2),
    SetDraining(1, True),
    SetTopicConfig(ID_A, {"retention_ms": 5}),
    SetSecurity({"tls": "required"}),
    PutUser(ANN),
    DropUser("ann"),
    ChangeAcls((ANN_READS,)),
    SetQuota("ann", None, {"producer_byte_rate": 1e6}),
    SetArchive("s3://bucket/folder"),
    ChangeGroupSettings("workers", {"share.auto.offset.reset": "earliest", "share.isolation.level": None}),
    MoveArchive("s3://other/folder"),
    SetDeployment("embed", 0, b"{}"),
    StoreLoss("skipped", "billing", 7, 1_800_000_000_000),
    AcknowledgeLosses({1: 7}),
    BeginRestore(
        (DeleteTopic("t", b"a" * 16),),
        ((CreateTopic("t", b"b" * 16, {}, False, [[0]]), Restore(7, b"a" * 16, "")),),
    ),
    FinishRestore((b"b" * 16,)),
    ChangeKnownLosses(((KnownLoss(b"b" * 16, 0, "accepted", 4, 6), "t[0] skips"),), (), 1_800_000_000_000),
]


@pytest.mark.parametrize("command", EXAMPLES, ids=lambda command: type(command).__name__)
def test_commands_are_arrays_of_type_version_and_fields(command: Command) -> None:
    encoded = CODEC.encode(command)
    assert CODEC.decode(memoryview(encoded)) == command
    fields = msgspec.msgpack.decode(msgspec.msgpack.encode(msgspec.structs.astuple(command)))
    assert msgspec.msgpack.decode(encoded) == [command.type, 1, *fields]


def test_command_numbers_never_change() -> None:
    assert [(type(command).__name__, command.type, command.version) for command in EXAMPLES] == [
        ("BootstrapCluster", 1, 1),
        ("RegisterBroker", 2, 1),
        ("CreateTopic", 3, 1),
        ("DeleteTopic", 4, 1),
        ("AllocateProducerIds", 5, 1),
        ("TakeControl", 6, 1),
        ("RemoveBroker", 7, 1),
        ("SetFeatureLevel", 8, 1),
        ("AlterPartition", 9, 1),
        ("ReplaceReplica", 10, 1),
        ("CompletePartition", 11, 1),
        ("AddBroker", 12, 1),
        ("AddPartitions", 13, 1),
        ("SetReplication", 14, 1),
        ("SetDraining", 15, 1),
        ("SetTopicConfig", 16, 1),
        ("SetSecurity", 17, 1),
        ("PutUser", 18, 1),
        ("DropUser", 19, 1),
        ("ChangeAcls", 20, 1),
        ("SetQuota", 21, 1),
        ("SetArchive", 22, 1),
        ("ChangeGroupSettings", 23, 1),
        ("MoveArchive", 24, 1),
        ("SetDeployment", 25, 1),
        ("StoreLoss", 26, 1),
        ("AcknowledgeLosses", 27, 1),
        ("BeginRestore", 28, 1),
        ("FinishRestore", 29, 1),
        ("ChangeKnownLosses", 30, 1),
    ]
    assert tuple(type(command) for command in EXAMPLES) == COMMANDS


def test_a_topic_gets_more_partitions_once(metadata: Metadata) -> None:
    before = metadata.do(create())
    count = len(before.partitions)
    more = AddPartitions(ID_A, count, [[2, 1], [1]])
    topic = metadata.do(more)
    assert topic.partitions[:count] == before.partitions
    assert [[holder for _, holder in each.replicas] for each in topic.partitions[count:]] == [[2, 1], [1]]
    assert isinstance(metadata.do(more), ConfigError), "a retry must add no partitions"
    assert isinstance(metadata.do(AddPartitions(ID_B, 1, [[1]])), UnknownTopic)
    assert isinstance(metadata.do(AddPartitions(ID_A, count + 2, [[1, 1]])), ConfigError)
    assert isinstance(metadata.do(AddPartitions(ID_A, count + 2, [[9]])), ConfigError)
    assert metadata.state.topic("t") == topic == metadata.state.topic_by_id(ID_A)


def test_partitions_cannot_be_added_to_an_internal_topic(metadata: Metadata) -> None:
    metadata.do(CreateTopic("__groups", ID_A, {}, True, [[1]]))
    assert isinstance(metadata.do(AddPartitions(ID_A, 1, [[1]])), ConfigError)


def test_the_wanted_replication_factor_is_stored(metadata: Metadata) -> None:
    assert metadata.do(create()).replication == 0
    assert metadata.do(SetReplication(ID_A, 2)).replication == 2
    assert isinstance(metadata.do(SetReplication(ID_A, 99)), InvalidReplicationFactor)
    assert isinstance(metadata.do(SetReplication(ID_B, 1)), UnknownTopic)
    assert metadata.state.topic("t").replication == 2


def test_users_and_their_settings_are_added_and_removed(metadata: Metadata) -> None:
    assert isinstance(metadata.do(PutUser(ANN)), NeedsUpgrade)
    for broker_id in (1, 2, 3):
        metadata.do(register(broker_id, level=3))
    metadata.do(TakeControl())
    metadata.do(SetFeatureLevel(1, 3))
    state, revision = metadata.state, metadata.state.access_revision
    assert isinstance(metadata.do(DropUser("ann")), UnknownUser)
    assert state.access_revision == revision, "a rejected command should not change the access revision"
    limits = {"producer_byte_rate": 1.0}
    for command in (PutUser(ANN), ChangeAcls((ANN_READS,)), SetQuota("ann", None, limits)):
        assert metadata.do(command) is None
        assert state.access_revision == state.applied_index
    assert (state.users, list(state.acls)) == ({"ann": ANN}, [ANN_READS])
    assert state.quotas == {("ann", None): limits}
    restored = MetadataState.restore(state.snapshot())
    assert (restored.users, restored.acls, restored.quotas) == (state.users, state.acls, state.quotas)
    for command in (DropUser("ann"), ChangeAcls((), (ANN_READS,)), SetQuota("ann", None, {})):
        assert metadata.do(command) is None
    assert (state.users, state.acls, state.quotas) == ({}, {}, {})


def test_topic_settings_can_change_once_the_cluster_is_upgraded(metadata: Metadata) -> None:
    assert metadata.do(create()).config == {"retention_ms": 5}
    command = SetTopicConfig(ID_A, {"max_message_bytes": 9000})
    refusal = metadata.do(command)
    assert isinstance(refusal, NeedsUpgrade)
    assert (refusal.level, refusal.needed) == (1, 2)
    for broker_id in (1, 2, 3):
        metadata.do(register(broker_id, level=2))
    metadata.do(TakeControl())
    metadata.do(SetFeatureLevel(1, 2))
    assert metadata.do(command).config == {"max_message_bytes": 9000}
    assert metadata.state.topic("t").config == {"max_message_bytes": 9000}
    assert isinstance(metadata.do(SetTopicConfig(ID_B, {})), UnknownTopic)


def test_a_broker_drains_until_draining_is_cancelled_or_it_runs_on_another_node(metadata: Metadata) -> None:
    assert metadata.do(SetDraining(1, True)).draining
    metadata.do(register(1))
    assert metadata.state.brokers[1].draining, "a restart on the same node should not end the drain"
    assert not metadata.do(SetDraining(1, False)).draining
    metadata.do(SetDraining(1, True))
    metadata.do(msgspec.structs.replace(register(1), node_id="another"))
    assert not metadata.state.brokers[1].draining
    assert isinstance(metadata.do(SetDraining(99, True)), ConfigError)


def test_command_results_can_be_sent_to_the_caller(metadata: Metadata) -> None:
    topic = metadata.do(create())
    assert msgspec.convert(msgspec.msgpack.decode(msgspec.msgpack.encode(topic)), Topic) == topic
    refusal = metadata.do(create())
    assert isinstance(refusal, TopicExists)
    assert isinstance(from_wire(*to_wire(refusal)), TopicExists)


def test_a_copy_is_independent(metadata: Metadata) -> None:
    metadata.do(create())
    copied = metadata.state.copy()
    before = copied.snapshot()
    metadata.do(DeleteTopic("t", ID_A))
    metadata.do(create("u", ID_B))
    metadata.do(AddBroker(b"disk4", "n", "", 1))
    assert copied.snapshot() == before
    assert copied.topic_by_id(ID_A) is copied.topic("t")
    assert copied.topic_by_id(ID_B) is None


def test_snapshots_of_other_versions_are_refused(metadata: Metadata) -> None:
    snapshot = metadata.state.snapshot()
    fields = msgspec.msgpack.decode(snapshot)
    for wrong in ([1, *fields[1:]], [2], [*fields, 0]):
        with pytest.raises(UnknownSnapshot):
            MetadataState.restore(msgspec.msgpack.encode(wrong))


names = st.sampled_from(["a", "b", "c"])
ids = st.sampled_from([ID_A, ID_B, b"c" * 16])
brokers = st.integers(1, 4)
disks = st.sampled_from([b"d1", b"d2", b"d3", b"d4"])
replica_ids = st.integers(FIRST_REPLICA_ID, FIRST_REPLICA_ID + 6)
settings_of_topics = st.dictionaries(st.sampled_from(["retention_ms", "flush"]), st.integers(0, 9))
commands = st.one_of(
    st.builds(BootstrapCluster, st.sampled_from(["c1", "c2"]), st.just(FOUNDERS), st.just(1)),
    st.builds(register, brokers, disks),
    st.builds(AddBroker, disks, st.just("n"), st.just("z"), st.just(1)),
    st.builds(
        CreateTopic,
        names,
        ids,
        settings_of_topics,
        st.booleans(),
        st.lists(st.lists(brokers, max_size=3), max_size=3),
    ),
    st.builds(DeleteTopic, names, ids),
    st.builds(AllocateProducerIds, st.integers(-1, 10)),
    st.builds(TakeControl),
    st.builds(RemoveBroker, st.integers(0, 3), brokers),
    st.builds(SetFeatureLevel, st.integers(0, 3), st.integers(0, FEATURE_LEVEL_MAX)),
    st.builds(
        AlterPartition,
        st.integers(0, 3),
        ids,
        st.integers(0, 1),
        st.lists(st.tuples(brokers, replica_ids | st.just(0)), max_size=3),
    ),
    st.builds(ReplaceReplica, ids, st.integers(0, 1), replica_ids),
    st.builds(CompletePartition, ids, st.integers(0, 1), st.integers(1, 4)),
    st.builds(AddPartitions, ids, st.integers(0, 3), st.lists(st.lists(brokers, max_size=3), max_size=2)),
    st.builds(SetReplication, ids, st.integers(-1, 4)),
    st.builds(SetDraining, brokers, st.booleans()),
    st.builds(SetTopicConfig, ids, settings_of_topics),
    st.sampled_from(
        [
            SetSecurity({"login": "required"}),
            SetSecurity({}),
            PutUser(ANN),
            DropUser("ann"),
            ChangeAcls((ANN_READS,)),
            ChangeAcls((), (ANN_READS,)),
            SetQuota("", "", {"request_percentage": 10.0}),
            SetQuota("", "", {}),
        ]
    ),
)


@pytest.mark.slow
@settings(max_examples=examples(200), deadline=None)
@given(script=st.lists(commands, max_size=40), at=st.integers(0, 40))
def test_replay_through_a_snapshot_gives_an_equal_state(script: list[Command], at: int) -> None:
    metadata = Metadata()
    metadata.do(BootstrapCluster("c1", FOUNDERS, 1))
    for broker_id in (1, 2):
        metadata.do(register(broker_id, b"d%d" % broker_id, level=FEATURE_LEVEL_MAX))
    for command in script:
        metadata.do(command)
    state = metadata.state
    assert metadata.replay() == metadata.replay(snapshot_at=at) == state == state.copy()
    given = [rid for topic in state.topics.values() for each in topic.partitions for rid, _ in each.members]
    given += [each.metadata_replica for each in state.brokers.values() if each.broker_id not in (1, 2, 3)]
    assert len(set(given)) == len(given)
    assert all(FIRST_REPLICA_ID <= rid < state.next_replica_id for rid in given)
    assert {topic.topic_id for topic in state.topics.values()} == set(state._topics_by_id)


def test_the_archive_url_is_set_once() -> None:
    metadata = Metadata()
    metadata.do(BootstrapCluster("c1", FOUNDERS, FEATURE_LEVEL_MAX))
    before = metadata.state.snapshot()
    assert metadata.do(SetArchive("s3://bucket/folder")) is None
    assert metadata.do(SetArchive("s3://bucket/folder")) is None
    assert isinstance(metadata.do(SetArchive("s3://another")), ConfigError)
    restored = MetadataState.restore(metadata.state.snapshot())
    assert restored == metadata.state
    assert restored.archive == "s3://bucket/folder"
    assert b"folder" not in before


def test_a_deployment_changes_only_from_the_expected_revision(metadata: Metadata) -> None:
    metadata.state.feature_level = 8
    assert isinstance(metadata.do(SetDeployment("embed", 0, b"one")), NeedsUpgrade)
    metadata.state.feature_level = 9
    first = metadata.do(SetDeployment("embed", 0, b"one"))
    assert isinstance(metadata.do(SetDeployment("embed", 0, b"two")), StaleDeclaration)
    assert metadata.state.deployments == {"embed": (first, b"one")}
    metadata.do(SetDeployment("embed", first, None))
    assert metadata.state.deployments == {}
    metadata.do(SetDeployment("embed", 0, b"three"))
    assert isinstance(metadata.do(SetDeployment("embed", first, None)), StaleDeclaration), (
        "the revision of a deleted deployment should not match the recreated one"
    )


def test_deployments_survive_a_snapshot_and_a_restore_from_the_archive(metadata: Metadata) -> None:
    metadata.state.feature_level = 9
    revision = metadata.do(SetDeployment("embed", 0, b"one"))
    assert MetadataState.restore(metadata.state.snapshot()).deployments == {"embed": (revision, b"one")}
    assert restored_metadata(metadata.state, "new", [(0, 1)]).deployments == {"embed": (revision, b"one")}
