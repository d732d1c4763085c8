"""When a request covers several resources, a user gets results for the permitted ones and learns nothing
about the others.
"""

from collections.abc import Iterator
from typing import Any, Final

import pytest

from raftlog.broker.coordinators.topic_patterns import (
    expression_of,
    is_pattern,
    pattern_of,
    resolve,
    restrict,
)
from raftlog.broker.requests.permissions import PERMISSIONS, Needs, UserAccess
from raftlog.errors import PermissionDenied
from raftlog.net import rpc_groups, rpc_metadata, rpc_records
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc_transactions import EndTransactionRequest
from raftlog.security.acls import Operation, Resource
from raftlog.security.users import Client
from raftlog.state.metadata_commands import ChangeAcls
from tests.broker.broker_kit import TOPIC, World, batch, values_of
from tests.broker.users_kit import ANN, acl, dial_as, outcome, refusals, set_acls

SECRET = "secret"
_NO_REPLY: Final[Any] = None
REFUSED = (Operation.WRITE, Resource.TOPIC, SECRET)


@pytest.fixture(scope="module")
def world() -> Iterator[World]:
    """Return a cluster with two topics, of which Ann may use only one."""
    with World(brokers=1) as made:
        made.create(SECRET)
        yield made


@pytest.fixture
def ann(world: World) -> Iterator[RpcConnection]:
    connection = dial_as(world)
    set_acls(world.cluster, acl(Operation.ALL, Resource.TOPIC, TOPIC))
    yield connection
    connection.close()


def ids(world: World) -> tuple[bytes, bytes]:
    topics = world.broker(0).metadata.image.topics
    return topics[TOPIC].topic_id, topics[SECRET].topic_id


def end_of(world: World, topic_id: bytes) -> int:
    return world.broker(0).replicas.partition(topic_id, 0).committed_offset


def test_batches_for_permitted_topics_are_written(world: World, ann: RpcConnection) -> None:
    orders, secret = ids(world)
    before, data = end_of(world, orders), batch(b"a")
    to = [rpc_records.ProducePartition(each, 0) for each in (secret, orders, secret)]
    _, errors = outcome(world, ann, rpc_records.ProduceRequest(to, [len(data)] * 2), [data] * 3)
    assert refusals(errors) == [REFUSED, REFUSED]
    world.until(lambda: end_of(world, orders) == before + 1)
    assert end_of(world, secret) == 0


def test_unauthorized_batches_without_acks_are_dropped(world: World, ann: RpcConnection) -> None:
    orders, secret = ids(world)
    before, data = end_of(world, orders), batch(b"a")
    to = [rpc_records.ProducePartition(each, 0) for each in (secret, orders)]
    world.tell(ann, rpc_records.ProduceRequest(to, [len(data)], acks=0), [data] * 2)
    world.until(lambda: end_of(world, orders) == before + 1)
    assert end_of(world, secret) == 0


@pytest.mark.parametrize("session", [0, 1])
def test_a_refused_fetch_counts_once(world: World, ann: RpcConnection, session: int) -> None:
    """The denial is counted once even if another partition in the request has records to return."""
    orders, secret = ids(world)
    world.written(trusted := world.dial(0), batch(b"a"))
    audit = world.broker(0).access.audit
    before = audit.refusals.get("read", 0)
    for wanted in ([secret], [orders, secret]):
        partitions = [rpc_records.FetchPartition(each, 0, 0) for each in wanted]
        request = rpc_records.FetchRequest(0, 1 << 20, partitions, session=session)
        _, errors = outcome(world, ann, request)
        assert refusals(errors) == [(Operation.READ, Resource.TOPIC, SECRET)]
        before += 1
        assert audit.refusals["read"] == before
    trusted.close()


def test_a_waiting_fetch_ends_when_its_permission_is_revoked(world: World, ann: RpcConnection) -> None:
    """The user was allowed to read the topic when the session began."""
    orders, _ = ids(world)
    trusted = world.dial(0)
    wanted = rpc_records.FetchPartition(orders, 0, end_of(world, orders))
    waiting = world.ask(ann, rpc_records.FetchRequest(20_000, 1 << 20, [wanted], session=1))
    set_acls(world.cluster)
    world.written(trusted, batch(b"not for Ann"))
    answer, payload = world.answer(waiting)
    assert answer.partitions[0].error.name == "PermissionDenied"
    assert values_of(payload) == []
    trusted.close()


def test_errors_do_not_reveal_which_resources_exist(world: World, ann: RpcConnection) -> None:
    answer, errors = outcome(world, ann, rpc_metadata.MetadataRequest([TOPIC, SECRET, "unknown"]))
    assert [row.name for row in answer.topics] == [TOPIC]
    assert answer.unknown_topics == []
    assert [name for _, _, name in refusals(errors)] == [SECRET, "unknown"]
    for name in (SECRET, "unknown"):
        _, errors = outcome(world, ann, rpc_metadata.DeleteTopicRequest(name))
        assert refusals(errors) == [(Operation.DELETE, Resource.TOPIC, name)]


def test_a_topic_id_does_not_reveal_the_topic_name(world: World, ann: RpcConnection) -> None:
    for topic_id in (ids(world)[1], b"?" * 16):
        _, (error,) = outcome(world, ann, rpc_groups.DescribeGroupsRequest(topic_id, 0))
        assert str(error) == f"this broker knows no topic with id {topic_id.hex()}"


def test_settings_are_shown_only_to_authorized_users(world: World, ann: RpcConnection) -> None:
    world.create("set", config={"max_message_bytes": 5_000_000, "retention_ms": 1 << 40})
    set_acls(world.cluster, acl(Operation.DESCRIBE, Resource.TOPIC, "set"))
    answer, _ = outcome(world, ann, rpc_metadata.MetadataRequest(["set"]))
    assert answer.topics[0].config == {"max_message_bytes": 5_000_000}
    set_acls(world.cluster, acl(Operation.ALL, Resource.TOPIC, "set"))
    answer, _ = outcome(world, ann, rpc_metadata.MetadataRequest(["set"]))
    assert "retention_ms" in answer.topics[0].config


def test_creating_the_groups_topic_on_first_use_needs_a_permission(world: World, ann: RpcConnection) -> None:
    """A metadata request for ``__groups`` would create that topic."""
    _, errors = outcome(world, ann, rpc_metadata.MetadataRequest(["__groups"]))
    assert refusals(errors) == [(Operation.DESCRIBE, Resource.GROUP, "*")]
    assert "__groups" not in world.broker(0).metadata.image.topics


def test_without_acls_users_may_do_everything_but_what_brokers_do(world: World, ann: RpcConnection) -> None:
    set_acls(world.cluster)
    world.cluster.run(_drop_all_acls(world), node="broker-0")
    _, errors = outcome(world, ann, rpc_metadata.MetadataRequest([SECRET]))
    assert not errors
    _, errors = outcome(world, ann, rpc_metadata.MetadataCommandRequest())
    assert [type(each) for each in errors] == [PermissionDenied]


async def _drop_all_acls(world: World) -> None:
    metadata = world.broker(0).metadata
    await metadata.call(ChangeAcls((), tuple(metadata.image.acls)))


def test_a_pattern_matches_only_the_topics_that_the_member_may_see() -> None:
    names = ["a1", "a2", "a3", "b"]
    pattern = pattern_of("a[0-9]:?")
    (restricted,) = restrict([pattern], names, lambda name: name != "a2")
    assert is_pattern(restricted)
    assert expression_of(restricted) == "a[0-9]:?"
    assert resolve(["b", restricted], [*names, "a4"]) == {"a1", "a3", "b"}
    assert restrict([restricted], names, lambda name: name == "a2") == ("re2[a2]:a[0-9]:?",)
    assert resolve(restrict([restricted], names, lambda _: False), names) == set()
    assert restrict([restricted, "b"], names, None) == ("b", pattern)


def test_a_chained_commit_cannot_begin_an_unauthorized_transaction(world: World, ann: RpcConnection) -> None:
    """A commit may begin the next transaction with the same partitions and groups."""
    orders, secret = ids(world)
    user = UserAccess(world.broker(0).access, world.broker(0).image, Client(ANN, "raw"))
    admit = PERMISSIONS[EndTransactionRequest]
    assert isinstance(admit, Needs)
    set_acls(
        world.cluster,
        acl(Operation.WRITE, Resource.TOPIC, TOPIC),
        acl(Operation.WRITE, Resource.TRANSACTIONAL_ID, "t"),
        acl(Operation.READ, Resource.GROUP, "g"),
    )

    def begins(partitions: list[bytes], *groups: str) -> bool:
        places = [(topic_id, 0) for topic_id in partitions]
        request = EndTransactionRequest(orders, 0, "t", 1, 0, True, places, groups, again=True)
        admitted: EndTransactionRequest = admit.admit(user, request, _NO_REPLY)[0]
        return admitted.again

    assert begins([orders], "g")
    assert not begins([orders, secret])
    assert not begins([orders], "other")
