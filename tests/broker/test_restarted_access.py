"""A restarted broker never authorizes a request based on outdated users or ACLs."""

import asyncio
from contextlib import suppress

import pytest

from raftlog.config import BrokerConfig
from raftlog.errors import Busy, ConnectionLost, PermissionDenied, RaftlogError
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc_metadata import MetadataRequest
from raftlog.net.rpc_records import FetchPartition, FetchRequest, ProducePartition, ProduceRequest
from raftlog.security.acls import Operation, Resource
from raftlog.security.users import Client
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import RAW, TOPIC, World, batch
from tests.broker.users_kit import ANN, acl, dial_as, outcome, set_acls

SECRET = "secret"
KAFKA_PORT = 9092


def restart_all(world: World) -> None:
    """Kill all brokers, and restart only the first."""
    for broker_id in range(3):
        world.cluster.kill_broker(broker_id)
    world.cluster.start_broker(0)


def kinds(world: World, connection: RpcConnection) -> set[type[RaftlogError]]:
    """Send requests for both topics, check that all fail, and return the types of the errors."""
    found: set[type[RaftlogError]] = set()
    topics = world.broker(0).metadata.image.topics
    for name in (TOPIC, SECRET):
        topic_id = topics[name].topic_id
        for request, payload in (
            (MetadataRequest([name]), ()),
            (FetchRequest(0, 1_000, [FetchPartition(topic_id, 0, 0)]), ()),
            (ProduceRequest([ProducePartition(topic_id, 0)]), (batch(b"x"),)),
        ):
            answer, errors = outcome(world, connection, request, payload)
            assert errors, f"{request} should have failed, but got {answer}"
            found |= {type(error) for error in errors}
    return found


def test_acls_are_enforced_before_any_client_is_served() -> None:
    """A restarted broker does not know whether the last commands in its log are committed, so it has not
    applied the newest ACLs. Without any ACL, every request would be allowed.
    """
    with World(3) as world:
        world.create(SECRET)
        set_acls(world.cluster, acl(Operation.ALL, Resource.TOPIC, TOPIC, principal="User:bob"))
        restart_all(world)
        assert not world.broker(0).metadata.image.acls, (
            "the restarted broker should not have applied the ACLs yet"
        )
        connection = dial_as(world)
        assert kinds(world, connection) == {Busy}
        connection.close()
        for broker_id in (1, 2):
            world.cluster.start_broker(broker_id)
        world.until(lambda: world.broker(0).access.is_current)
        connection = dial_as(world)
        assert PermissionDenied in kinds(world, connection)
        connection.close()


@pytest.mark.slow
def test_an_up_to_date_broker_stays_up_to_date_when_the_others_are_down() -> None:
    with World(3) as world:
        set_acls(world.cluster, acl(Operation.ALL, Resource.TOPIC, TOPIC))
        for broker_id in (1, 2):
            world.cluster.kill_broker(broker_id)
        access = world.broker(0).access
        assert access.allows(Client(ANN, "raw"), Operation.READ, Resource.TOPIC, TOPIC)
        assert not access.allows(Client(ANN, "raw"), Operation.READ, Resource.TOPIC, SECRET)


class Visitor(asyncio.Protocol):
    """A Kafka client that connects but sends nothing."""

    is_gone = False

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_gone = True


def test_kafka_clients_are_accepted_once_the_acls_are_loaded() -> None:
    """Until the ACLs are loaded, the broker closes Kafka connections instead of returning errors. Kafka
    clients retry after a closed connection, whichever request they sent.
    """
    with World(3, config=BrokerConfig(kafka_port=KAFKA_PORT)) as world:

        def visit() -> Visitor:
            network = world.cluster.runtime(RAW, RAW).network
            work = network.connect(Visitor, broker_name(0), KAFKA_PORT, timeout=1.0)  # type: ignore[arg-type]
            return world.cluster.run(work, node=RAW)[1]

        restart_all(world)
        # The broker may close the connection before the client has finished opening it.
        with suppress(ConnectionLost):
            early = visit()
            world.cluster.loop.run_for(1.0)
            assert early.is_gone
        world.cluster.start_broker(1)
        world.until(lambda: world.broker(0).access.is_current)
        late = visit()
        world.cluster.loop.run_for(1.0)
        assert not late.is_gone
