"""The broker's metadata service: topics, commands, producer ids and broker registration."""

import asyncio
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from raftlog.broker.metadata.metadata_replica import MetadataReplica
from raftlog.broker.metadata.metadata_service import PRODUCER_ID_BLOCK
from raftlog.broker.metadata.metadata_spec import metadata_spec
from raftlog.broker.metadata.voters import METADATA_VOTERS_MAX
from raftlog.broker.requests.status import broker_rows
from raftlog.errors import (
    ConfigError,
    ForeignDataDir,
    InvalidReplicationFactor,
    InvalidTopic,
    LeadershipLost,
    NotLeader,
    ProtocolError,
    RaftlogError,
    StaleController,
    TopicExists,
    UnknownTopic,
)
from raftlog.net.rpc_metadata import (
    CreateTopicRequest,
    CreateTopicResponse,
    DeleteTopicRequest,
    InitProducerRequest,
    MetadataCommandRequest,
    MetadataRequest,
    MetadataResponse,
)
from raftlog.net.rpc_status import BrokerStatusRequest
from raftlog.state.metadata_commands import (
    CODEC,
    AllocateProducerIds,
    BootstrapCluster,
    Command,
    CreateTopic,
    RegisterBroker,
    RemoveBroker,
    SetFeatureLevel,
    TakeControl,
)
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import TOPIC, World, batch, create_request, outcome


@pytest.fixture
def world() -> Iterator[World]:
    with World() as made:
        yield made


def metadata(world: World, broker: int, topics: list[str] | None = None) -> MetadataResponse:
    response: MetadataResponse = world.call(world.dial(broker), MetadataRequest(topics))[0]
    return response


# -- topics --------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_every_broker_soon_answers_with_the_new_topic(world: World) -> None:
    leader = world.metadata_leader()
    created: CreateTopicResponse = world.call(
        world.dial(leader), create_request("new", 2, 3, {"retention.ms": 5})
    )[0]
    assert created.created
    assert created.topic.config == {"retention_ms": 5}
    for broker in range(3):
        world.until(lambda broker=broker: "new" in world.broker(broker).metadata.image.topics)
        found = metadata(world, broker, ["new", "old"])
        assert found.unknown_topics == ["old"]
        assert [row.name for row in found.topics] == ["new"]
        assert [sorted(each.replicas) for each in found.topics[0].partitions] == [[0, 1, 2]] * 2
        assert found.version >= created.version
        assert {each.id: each.state for each in found.brokers} == {0: "alive", 1: "alive", 2: "alive"}
        assert found.metadata_leader == leader


@pytest.mark.slow
def test_only_the_leader_creates_and_deletes(world: World) -> None:
    leader = world.metadata_leader()
    follower = world.dial((leader + 1) % 3)
    for request in (create_request("new"), DeleteTopicRequest(TOPIC)):
        with pytest.raises(NotLeader) as caught:
            world.call(follower, request)
        assert caught.value.leader == leader
    assert list(world.broker(leader).metadata.image.topics) == [TOPIC]
    world.call(world.dial(leader), create_request("new"))


@pytest.mark.slow
def test_creating_an_existing_topic_fails_or_leaves_it_unchanged(world: World) -> None:
    connection = world.dial(world.metadata_leader())
    with pytest.raises(TopicExists):
        world.call(connection, create_request(TOPIC, 9))
    request = CreateTopicRequest(TOPIC, 9, 1, {}, exist_ok=True)
    response: CreateTopicResponse = world.call(connection, request)[0]
    assert (response.created, len(response.topic.partitions)) == (False, 1)


@pytest.mark.slow
def test_one_of_two_concurrent_creations_of_a_topic_succeeds(world: World) -> None:
    leader = world.metadata_leader()
    tasks = [world.ask(world.dial(leader), create_request("new", 1, 3)) for _ in range(2)]
    world.until(lambda: all(task.done() for task in tasks))
    assert {type(outcome(task)) for task in tasks} == {CreateTopicResponse, TopicExists}


@pytest.mark.slow
def test_a_topic_is_not_reported_as_deleted_before_its_deletion_is_committed(world: World) -> None:
    """The isolated leader cannot commit the deletion, so it must not respond to a retry with UnknownTopic.
    The client would conclude that its first attempt had deleted the topic.
    """
    leader = world.metadata_leader()
    connection = world.dial(leader)
    world.isolate(leader)
    tasks = [world.ask(connection, DeleteTopicRequest(TOPIC)) for _ in range(2)]
    world.until(lambda: all(task.done() for task in tasks))
    assert [type(outcome(task)) for task in tasks] == [LeadershipLost, LeadershipLost]
    assert TOPIC in world.broker(leader).image.topics


def test_a_topic_is_not_reported_as_existing_before_its_creation_is_committed(world: World) -> None:
    """The isolated leader has appended the topic's creation, but that entry may still be lost. If the leader
    reported that the topic exists, the client would stop retrying, and the topic might never be created.
    """
    leader = world.metadata_leader()
    connection = world.dial(leader)
    world.isolate(leader)
    requests = [CreateTopicRequest("new", 1, 1, {}, exist_ok) for exist_ok in (True, True, False)]
    tasks = [world.ask(connection, request) for request in requests]
    world.until(lambda: all(task.done() for task in tasks))
    assert [type(outcome(task)) for task in tasks] == [LeadershipLost] * 3


@pytest.mark.slow
def test_a_late_deletion_does_not_delete_a_recreated_topic(world: World) -> None:
    """The client abandons a deletion on one connection, and that request arrives after the topic is
    recreated.
    """
    connection = world.dial(world.metadata_leader())
    topic: CreateTopicResponse = world.call(connection, create_request("again", 1, 1))[0]
    deletion = DeleteTopicRequest("again", topic.topic.topic_id)
    world.call(connection, deletion)
    world.call(connection, create_request("again", 1, 1))
    with pytest.raises(UnknownTopic):
        world.call(connection, deletion)


@pytest.mark.slow
def test_a_recreated_topic_is_a_new_and_empty_topic(world: World) -> None:
    connection = world.dial(world.metadata_leader())
    world.written(world.dial(world.leader()), batch(b"old"))
    before = world.topic_id
    world.call(connection, DeleteTopicRequest(TOPIC))
    with pytest.raises(UnknownTopic):
        world.call(connection, DeleteTopicRequest(TOPIC))
    world.call(connection, create_request(TOPIC, 1, 3))
    world.until(lambda: all(TOPIC in each.metadata.image.topics for each in world.cluster.brokers.values()))
    assert world.topic_id != before
    assert world.written(world.dial(world.leader()), batch(b"new")) == 0
    world.until(lambda: all(len(each.store.logs) == 2 for each in world.cluster.brokers.values()))


@pytest.mark.slow
@pytest.mark.parametrize("factor", [4, -1])
def test_replication_factor_above_the_number_of_brokers(world: World, factor: int) -> None:
    """The error states both the requested factor and the number of brokers."""
    connection = world.dial(world.metadata_leader())
    with pytest.raises(InvalidReplicationFactor) as caught:
        world.call(connection, create_request("wide", 1, factor))
    assert str(factor) in str(caught.value)
    assert "3 (the number of brokers)" in str(caught.value)
    assert world.call(connection, create_request("wide", 1, 3))[0].created


@pytest.mark.slow
def test_new_replicas_go_where_others_were_deleted(world: World) -> None:
    connection = world.dial(world.metadata_leader())

    def create(name: str) -> int:
        answer: CreateTopicResponse = world.call(connection, create_request(name))[0]
        return answer.topic.partitions[0].replicas[0]

    holders = {name: create(name) for name in "abcdef"}
    assert sorted(holders.values()) == [0, 0, 1, 1, 2, 2]
    for name, broker_id in holders.items():
        if broker_id == 1:
            world.call(connection, DeleteTopicRequest(name, b""))
    assert [create("g"), create("h")] == [1, 1]


@pytest.mark.slow
def test_replicas_of_absent_brokers_catch_up(world: World) -> None:
    leader = world.metadata_leader()
    absent = (leader + 1) % 3
    world.cluster.kill_broker(absent)
    world.until(lambda: absent not in world.broker(leader).alive_brokers())
    created: CreateTopicResponse = world.call(world.dial(leader), create_request("new", 1, 3))[0]
    assert sorted(created.topic.partitions[0].replicas) == [0, 1, 2]
    smaller: CreateTopicResponse = world.call(world.dial(leader), create_request("auto", 1, 0))[0]
    assert sorted(smaller.topic.partitions[0].replicas) == sorted({0, 1, 2} - {absent})
    world.cluster.start_broker(absent)
    replica_id = next(
        each
        for each, broker in zip(
            created.topic.partitions[0].replica_ids, created.topic.partitions[0].replicas, strict=True
        )
        if broker == absent
    )
    world.until(lambda: world.broker(absent).replicas.by_id.get(replica_id) is not None)
    found = world.broker(absent).replicas.by_id.get(replica_id)
    assert found is not None
    world.until(lambda: found.leader_broker is not None)


@pytest.mark.slow
def test_a_creation_in_flight_when_the_leader_is_isolated_is_indeterminate(world: World) -> None:
    leader = world.metadata_leader()
    connection = world.dial(leader)
    world.isolate(leader)
    task = world.ask(connection, create_request("new", 1, 1))
    world.until(task.done)
    found = outcome(task)
    assert isinstance(found, LeadershipLost)
    assert found.indeterminate
    world.cluster.network.heal()
    following = world.metadata_leader()
    created: CreateTopicResponse = world.call(
        world.dial(following), CreateTopicRequest("new", 1, 1, {}, exist_ok=True)
    )[0]
    assert created.topic.name == "new"


# -- commands ------------------------------------------------------------------------------------------------

UNKNOWN_COMMANDS = {
    "nothing": b"",
    "rubbish": b"\xc1\xff",
    "not a list": msgspec.msgpack.encode({"a": 1}),
    "too short": msgspec.msgpack.encode([1]),
    "unknown type": msgspec.msgpack.encode([99, 1, 2]),
    "unknown version": msgspec.msgpack.encode([6, 9]),
    "a field too many": msgspec.msgpack.encode([6, 1, "x"]),
    "a field of a wrong type": msgspec.msgpack.encode([5, 1, "many"]),
    "a type that cannot be looked up": msgspec.msgpack.encode([[1], {}]),
}


def peer(world: World) -> Any:
    """Connect to the metadata leader in the role of another broker."""
    return world.dial(world.metadata_leader(), "broker", as_broker=9, incarnation=1, purpose="control")


@pytest.mark.quick_cases("a field of a wrong type")
@pytest.mark.parametrize("case", UNKNOWN_COMMANDS)
def test_an_unknown_command_raises_a_typed_error(world: World, case: str) -> None:
    """The command must not reach the log, where it would halt every replica."""
    connection = peer(world)
    replica = world.broker(world.metadata_leader()).metadata.replica
    before = replica.node.last_index
    with pytest.raises(ProtocolError):
        world.call(connection, MetadataCommandRequest(), (UNKNOWN_COMMANDS[case],))
    assert replica.node.last_index == before
    assert replica.fault is None
    response, _ = world.call(connection, MetadataCommandRequest(), (CODEC.encode(AllocateProducerIds(10)),))
    assert isinstance(response.result, int)


def creation(name: str = "new", assignment: Any = ((0, 1),), **config: Any) -> CreateTopic:
    return CreateTopic(name, b"i" * 16, config, False, [list(each) for each in assignment])


REFUSED_COMMANDS: dict[str, tuple[Command, type[RaftlogError]]] = {
    "another cluster": (BootstrapCluster("another", (), 1), ForeignDataDir),
    "another disk": (RegisterBroker(0, b"d" * 16, "n", "", 1, 1), ForeignDataDir),
    "too many ids": (AllocateProducerIds(10**9), ConfigError),
    "no ids": (AllocateProducerIds(0), ConfigError),
    "an old controller": (RemoveBroker(-1, 0), StaleController),
    "a level to come": (SetFeatureLevel(0, 99), ConfigError),
    "a topic that exists": (creation(TOPIC), TopicExists),
    "a topic on nobody": (creation(assignment=[[8]]), ConfigError),
    "a topic twice on one": (creation(assignment=[[1, 1]]), ConfigError),
    "a topic of no partitions": (creation(assignment=[]), ConfigError),
    "a topic without replicas": (creation(assignment=[[]]), ConfigError),
    "a name that may not be": (creation("../up"), InvalidTopic),
    "a setting that nobody could open": (creation(colour="red"), ConfigError),
    "a setting out of range": (creation(segment_bytes=-1), ConfigError),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", REFUSED_COMMANDS)
def test_a_command_that_cannot_be_carried_out_changes_nothing(world: World, case: str) -> None:
    command, expected = REFUSED_COMMANDS[case]
    connection = peer(world)
    replica = world.broker(world.metadata_leader()).metadata.replica
    before = replica.node.last_index
    with pytest.raises(expected) as caught:
        world.call(connection, MetadataCommandRequest(), (CODEC.encode(command),))
    assert type(caught.value) is expected
    assert replica.node.last_index == before
    response, _ = world.call(connection, MetadataCommandRequest(), (CODEC.encode(TakeControl()),))
    assert response.result == 1
    assert world.call(connection, create_request("valid", 1, 3))[0].created
    world.until(lambda: all("valid" in each.metadata.image.topics for each in world.cluster.brokers.values()))


@pytest.mark.slow
def test_clients_may_not_send_metadata_commands(world: World) -> None:
    connection = world.dial(world.metadata_leader())
    with pytest.raises(ProtocolError, match="a client may not send"):
        world.call(connection, MetadataCommandRequest(), (CODEC.encode(TakeControl()),))
    assert world.broker(world.metadata_leader()).metadata.image.controller_epoch == 0
    assert world.call(connection, create_request("valid"))[0].created


# -- producer ids --------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_producer_ids_are_unique_over_brokers_and_restarts(world: World) -> None:
    """Each broker in turn is killed in the middle of its block of ids, which also changes the metadata
    leader.
    """
    given: list[int] = []

    def take(broker: int, count: int) -> None:
        connection = world.dial(broker)
        tasks = [world.ask(connection, InitProducerRequest()) for _ in range(count)]
        world.until(lambda: all(task.done() for task in tasks))
        given.extend(task.result()[0].producer_id for task in tasks)

    for broker in range(3):
        take(broker, 40)
    for broker in range(3):
        if broker == 1:
            world.cluster.cut_power(broker)
        else:
            world.cluster.kill_broker(broker)
        world.cluster.start_broker(broker)
        again = world.broker(broker).metadata.replica
        world.until(lambda again=again: again.leader_broker is not None and again.node.applied > 0)
        world.loop.run_for(0.5)
        take(broker, 40)
    take(0, PRODUCER_ID_BLOCK + 20)
    assert len(given) == 3 * 80 + PRODUCER_ID_BLOCK + 20
    assert len(set(given)) == len(given)


def test_producer_id_requests_are_independent_and_raise_a_typed_error_without_a_leader(world: World) -> None:
    leader = world.metadata_leader()
    follower = (leader + 1) % 3
    connection = world.dial(follower)
    world.isolate(follower)
    with pytest.raises(RaftlogError) as caught:
        world.call(connection, InitProducerRequest())
    assert caught.value.retriable
    world.cluster.network.heal()

    world.loop.run_for(5.0)
    assert world.call(connection, InitProducerRequest())[0].epoch == 0


def test_a_transactional_id_is_rejected_if_transactions_are_not_available(world: World) -> None:
    connection = world.dial(0)
    with pytest.raises(ConfigError, match="transaction"):
        world.call(connection, InitProducerRequest("copy-1"))
    assert world.call(connection, InitProducerRequest())[0].epoch == 0


# -- brokers -------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_sixth_broker_is_a_learner_and_does_not_vote() -> None:
    members = [(broker, broker + 1) for broker in range(METADATA_VOTERS_MAX + 2)]
    spec = metadata_spec(members, 7)
    assert (spec.replica_id, spec.conf.voters, spec.conf.learners) == (7, (1, 2, 3, 4, 5), (6, 7))
    with World(brokers=METADATA_VOTERS_MAX + 1) as world:
        learner = METADATA_VOTERS_MAX
        found = metadata(world, learner)
        assert len(found.brokers) == METADATA_VOTERS_MAX + 1
        assert found.metadata_leader == world.metadata_leader() != learner
        assert world.call(world.dial(learner), InitProducerRequest())[0].producer_id >= 0


@pytest.mark.slow
def test_a_learner_does_not_forget_a_quiesced_leader() -> None:
    """An idle (quiesced) leader sends no Raft heartbeats, and a learner sends no vote requests that would
    wake it. A learner that forgot the leader would therefore not find it again, and its broker could not
    allocate producer ids.
    """
    with World(brokers=METADATA_VOTERS_MAX + 1) as world:
        brokers, leader, learner = world.cluster.brokers, world.metadata_leader(), METADATA_VOTERS_MAX
        world.until(lambda: all(broker.liveness.awake == 0 for broker in brokers.values()))
        world.cluster.network.clog(broker_name(leader), broker_name(learner), 2.5)
        world.loop.run_for(10.0)
        assert world.call(world.dial(learner), InitProducerRequest())[0].producer_id >= 0


@pytest.mark.slow
def test_an_isolated_learner_does_not_report_a_topic_as_unknown() -> None:
    """An isolated broker may have missed new topics. It must report that it knows no metadata leader, because
    that tells clients not to trust its list of topics.
    """
    with World(brokers=METADATA_VOTERS_MAX + 1) as world:
        world.isolate(METADATA_VOTERS_MAX)
        world.loop.run_for(10.0)
        assert metadata(world, METADATA_VOTERS_MAX).metadata_leader == -1


@pytest.mark.slow
def test_a_broker_is_reported_lost_while_down_and_alive_when_it_returns(world: World) -> None:
    def states(broker: int) -> dict[int, str]:
        return {each.id: each.state for each in broker_rows(world.broker(broker))}

    world.cluster.kill_broker(2)
    world.until(lambda: states(0) == {0: "alive", 1: "alive", 2: "lost"} == states(1))
    world.cluster.start_broker(2)
    world.until(lambda: states(0) == states(1) == states(2) == dict.fromkeys(range(3), "alive"))
    assert {each.incarnation for each in broker_rows(world.broker(0))} == {1, 2}


@pytest.mark.slow
def test_the_status_of_a_broker_shows_its_replicas(world: World) -> None:
    leader = world.leader()
    connection = world.dial(leader)
    world.written(connection, batch(b"a", b"b"))
    status, _ = world.call(connection, BrokerStatusRequest([TOPIC]))
    (row,) = status.replicas
    assert (row.role, row.leader, row.end_offset, row.committed_offset) == ("leader", leader, 2, 2)
    assert (row.voters, row.fault) == ([0, 1, 2], "")
    assert status.clients == ["raw"]
    status, _ = world.call(connection, BrokerStatusRequest())
    assert {row.topic for row in status.replicas} == {TOPIC, "__metadata"}
    status, _ = world.call(connection, BrokerStatusRequest([]))
    assert status.replicas == []
    lagging = (leader + 1) % 3
    world.cluster.kill_broker(lagging)
    world.until(lambda: lagging not in world.broker(leader).alive_brokers())
    status, _ = world.call(connection, BrokerStatusRequest([TOPIC]))
    assert status.replicas[0].lagging == [lagging]


@pytest.mark.slow
def test_immediate_errors_do_not_increase_a_brokers_request_timeout(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While there is no leader, each request fails immediately. If those failures increased the timeout, a
    later request that gets no response would block clients for half a minute.
    """
    ask = MetadataReplica.committed_index
    asked: list[int] = []

    async def ask_badly(replica: MetadataReplica, context: int) -> int:
        asked.append(context)
        if len(asked) <= 10:
            raise NotLeader("no leader is known", leader=None, term=1)
        if len(asked) == 11:
            await asyncio.Event().wait()
        return await ask(replica, context)

    monkeypatch.setattr(MetadataReplica, "committed_index", ask_badly)
    before = world.loop.time()
    world.cluster.run(world.broker(1).metadata.catch_up(), node=broker_name(1))
    assert len(asked) == 12
    assert world.loop.time() - before < 2.0
