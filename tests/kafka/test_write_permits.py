"""A connection remembers where it may write. Each test produces, changes something, and produces again."""

import uuid
from datetime import timedelta

import pytest

from raftlog import aio
from raftlog.config import BrokerConfig
from raftlog.model.restores import Restore
from raftlog.security.scram import ScramClient
from raftlog.state.metadata_commands import BeginRestore, CreateTopic, DeleteTopic, FinishRestore
from simulator.environment.loop import ConditionTimeout
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import TOPIC, World, batch
from tests.kafka.kafka_kit import SimClient

CONFIG = BrokerConfig(kafka_port=9092)
BY_NAME, BY_ID = 9, 13
DENIED = "topic_authorization_failed"


class Producer:
    """A Kafka client with one connection, to the leader of partition 0."""

    def __init__(self, world, version):
        self.world, self.version, self.topic_id = world, version, world.topic_id
        self.client = SimClient(world.cluster, "kafka")
        world.cluster.run(self.client.connect(world.leader()), node="kafka")

    def call(self, name, version, **values):
        return self.world.cluster.run(self.client.call(name, version, **values), node="kafka")

    def produce(self, partition=0, value=b"v", **values):
        """Send a record, and return its offset or the name of the error."""
        partitions = [{"index": partition, "records": batch(value)}]
        topics = [{"name": TOPIC, "topic_id": uuid.UUID(bytes=self.topic_id), "partition_data": partitions}]
        values |= {"acks": -1, "timeout": timedelta(seconds=30), "topic_data": topics}
        (row,) = self.call("produce", self.version, **values).responses[0].partition_responses
        return row.error_code.name if row.error_code else row.base_offset

    def log_in(self, name, password):
        scram = ScramClient("SCRAM-SHA-256", name, password)
        self.call("sasl_handshake", 1, mechanism="SCRAM-SHA-256")
        challenge = self.call("sasl_authenticate", 2, auth_bytes=scram.first())
        assert not self.call("sasl_authenticate", 2, auth_bytes=scram.prove(challenge.auth_bytes)).error_code


def change(world, method, *arguments, **options):
    """Call a method of the Log, and let all brokers apply the change."""

    async def call():
        async with aio.Log(world.cluster.bootstrap, lambda _: world.cluster.client("admin")) as log:
            await getattr(log, method)(*arguments, **options)

    world.cluster.run(call(), node="admin")
    world.loop.run_for(0.5)


@pytest.fixture
def world():
    with World(1, config=CONFIG) as world:
        yield world


@pytest.fixture(params=[BY_NAME, BY_ID])
def producer(world, request):
    producer = Producer(world, request.param)
    assert [producer.produce(), producer.produce()] == [0, 1]
    return producer


def test_a_repeated_request_does_not_check_the_permission_again(world, producer, monkeypatch):
    monkeypatch.delattr(type(world.broker(0).access), "refusal")
    assert producer.produce() == 2


@pytest.mark.parametrize("version", [BY_NAME, BY_ID])
def test_the_leader_changes_and_returns(version):
    with World(3, config=CONFIG) as world:
        first, producer = world.leader(), Producer(world, version)
        assert producer.produce() == 0
        world.hand_over((first + 1) % 3)
        assert producer.produce() == "not_leader_or_follower"
        world.hand_over(first)
        assert producer.produce() == 1


def test_the_topic_is_deleted_and_created_again(world, producer):
    unknown = "unknown_topic_id" if producer.version == BY_ID else "unknown_topic_or_partition"
    change(world, "delete_topic", TOPIC)
    assert producer.produce() == unknown
    change(world, "create_topic", TOPIC)
    assert producer.produce() == (unknown if producer.version == BY_ID else 0)
    producer.topic_id = world.topic_id
    assert producer.produce() == (0 if producer.version == BY_ID else 1)


def test_the_topic_is_replaced_by_one_that_is_being_restored(world, producer):
    def command(command):
        world.cluster.run(world.broker(0).metadata.call(command), node=broker_name(0))
        world.loop.run_for(2)

    old_id, producer.topic_id = world.topic_id, bytes(range(16))
    created = CreateTopic(TOPIC, producer.topic_id, {}, False, ((0,),), 1)
    command(BeginRestore((DeleteTopic(TOPIC, old_id),), ((created, Restore(1, old_id, "restore")),)))
    assert all(isinstance(producer.produce(), str) for _ in range(2))
    command(FinishRestore((producer.topic_id,)))
    assert producer.produce() == 0


def test_the_topic_gets_more_partitions(world, producer):
    assert producer.produce(1) == "unknown_topic_or_partition"
    change(world, "add_partitions", TOPIC, 1, allow_key_reorder=True)
    world.leader(1)
    assert producer.produce(1) == 0


def test_the_size_limit_of_the_topic_is_lowered(world, producer):
    change(world, "alter_topic", TOPIC, {"max_message_bytes": 1024})
    assert producer.produce(value=bytes(2000)) == "message_too_large"


def test_the_permission_is_withdrawn_granted_and_overridden(world, producer):
    change(world, "allow", "somebody", "read", "topic", TOPIC)  # The first ACL closes the cluster.
    assert [producer.produce(), producer.produce()] == [DENIED, DENIED]
    change(world, "allow", "User:ANONYMOUS", "write", "topic", TOPIC)
    assert producer.produce() == 2
    change(world, "deny", "User:ANONYMOUS", "write", "topic", TOPIC)
    assert producer.produce() == DENIED


def test_the_permission_for_a_transactional_id_is_withdrawn(world, producer):
    denied = "transactional_id_authorization_failed"
    change(world, "allow", "User:ANONYMOUS", "write", "topic", TOPIC)
    change(world, "allow", "User:ANONYMOUS", "write", "transactional-id", "mine")
    assert producer.produce(transactional_id="mine") == 2
    assert [producer.produce(transactional_id="other") for _ in range(2)] == [denied, denied]
    change(world, "deny", "User:ANONYMOUS", "write", "transactional-id", "mine")
    assert producer.produce(transactional_id="mine") == denied


def test_the_client_logs_in_as_a_user_with_fewer_permissions(world, producer):
    change(world, "add_user", "ann", "secret")
    change(world, "allow", "User:ANONYMOUS", "write", "topic", TOPIC)
    assert producer.produce() == 2
    index = world.broker(0).image.applied_index
    producer.log_in("ann", "secret")
    assert producer.produce() == DENIED
    assert world.broker(0).image.applied_index == index, "only the login should have changed"


@pytest.mark.quick_cases(9)
def test_logins_become_required(world, producer):
    (connection,) = world.broker(0).kafka.connections
    change(world, "add_user", "ann", "secret")
    assert producer.produce() == 2
    change(world, "alter_security", {"login": "required"})
    with pytest.raises(ConditionTimeout):
        producer.produce()
    assert connection.closed
    assert world.committed(0) == 3
