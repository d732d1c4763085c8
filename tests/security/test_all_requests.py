"""Sends every request as a user with no permissions, with the required ones, and with each of them denied.
The test fails if a request has no row here, or if no permission guards it.
"""

from collections.abc import Iterator
from typing import Final

import pytest

from raftlog.config import BrokerConfig
from raftlog.errors import PermissionDenied
from raftlog.model.volume import Volume
from raftlog.net import rpc_groups, rpc_metadata, rpc_queues
from raftlog.net import rpc_transactions as txn
from raftlog.net.catalogue import REQUESTS
from raftlog.security.acls import Operation, Permission, Resource
from tests.broker.broker_kit import TOPIC, World, batch
from tests.broker.users_kit import acl, dial_as, outcome, refusals, set_acls
from tests.security.security_kit import CREATE, GROUP, ID, NATIVE, Places, Row
from tools.reference.permissions import ALLOWS

VOLUME: Final = Volume(1, 1, 1, 1, 1, 1, b"", 1, 1, 1, 1)


@pytest.fixture(scope="module")
def world() -> Iterator[World]:
    """Provide a broker with a topic, a group and a transactional id."""
    with World(brokers=1, config=BrokerConfig(internal_partitions=1)) as made:
        connection = made.dial(0)
        made.call(connection, rpc_metadata.MetadataRequest(["__groups", "__transactions"]))
        made.call(connection, rpc_metadata.CreateTopicRequest(f"{TOPIC}.dead", 1, 1, {}, True))
        ids = Places(made)
        made.until(lambda: all(each.node.serving for each in made.broker(0).replicas))
        made.call(
            connection,
            rpc_groups.OffsetCommitRequest(
                ids.groups, 0, GROUP, "", -1, [rpc_groups.GroupOffset(ids.topic, 0, 0)]
            ),
        )
        made.call(connection, txn.InitTransactionsRequest(ids.transactions, 0, ID, 9_000))
        made.call(connection, rpc_queues.AlterQueueRequest(ids.topic, 0, GROUP, rpc_queues.OPEN))
        connection.close()
        made.cluster.invariants.expiry.deleted_groups.add(GROUP)
        yield made


def test_every_request_has_a_row() -> None:
    assert set(NATIVE) == set(REQUESTS.values())


def test_the_documentation_has_every_permission_that_is_needed() -> None:
    """The permissions are compared with those in docs/reference/permissions.md."""
    needed = {need[1::-1] for rows in NATIVE.values() for row in rows for need in row.needs or ()}
    assert len(needed) > 15
    assert needed <= set(ALLOWS)


ROWS: Final = [
    pytest.param(row, id=f"{kind.__name__}-{number}")
    for kind, rows in NATIVE.items()
    for number, row in enumerate(rows)
]


@pytest.mark.slow_cases("ProduceRequest-0")
@pytest.mark.parametrize("row", ROWS)
def test_native_request_needs_its_permissions(world: World, row: Row) -> None:
    connection, request, payload = dial_as(world), row.make(Places(world)), (row.payload,)
    try:
        set_acls(world.cluster)
        answer, errors = outcome(world, connection, request, payload)
        if row.needs is None:
            everything = [acl(Operation.ALL, each, "*") for each in Resource if each is not Resource.CLUSTER]
            set_acls(world.cluster, acl(Operation.ALL, Resource.CLUSTER), *everything)
            _, still = outcome(world, connection, request, payload)
            assert [type(each) for each in (*errors, *still)] == [PermissionDenied] * 2
            return
        if row.shows is not None:
            assert not errors
            assert not row.shows(answer)
        else:
            assert refusals(errors) == [row.missing or row.needs[0]]
        permitted = [acl(*need) for need in row.needs]
        for need in row.needs:
            set_acls(world.cluster, *permitted, acl(*need, Permission.DENY))
            answer, errors = outcome(world, connection, request, payload)
            if row.shows is None:
                assert refusals(errors) == [row.missing or need]
            else:
                assert not row.shows(answer)
        set_acls(world.cluster, *permitted)
        answer, errors = outcome(world, connection, request, payload)
        assert not refusals(errors)
        assert row.shows is None or row.shows(answer)
    finally:
        connection.close()


def test_no_response_names_a_topic_that_the_user_may_not_see(world: World) -> None:
    """Responses must not contain the topic's id either, which would lead to its name.

    This also holds if the topic is used by a group or a transaction that the user may see, or if its name
    collides with one that the user tries to create.
    """
    secret, colliding = "secret.merger", "secret_merger"
    places, connection = Places(world), world.dial(0)
    world.call(connection, rpc_metadata.CreateTopicRequest(secret, 1, 1, {}, True))
    secret_id = world.broker(0).metadata.image.topics[secret].topic_id
    joining = rpc_groups.GroupHeartbeatRequest(
        places.groups, 0, GROUP, "other", 0, 0, (TOPIC, secret), 60_000, 60_000
    )
    world.call(connection, joining)
    opened, _ = world.call(connection, txn.InitTransactionsRequest(places.transactions, 0, ID, 60_000))
    written = [(secret_id, 0), (places.topic, 0)]
    enlisting = txn.EnlistRequest(
        places.transactions, 0, ID, opened.producer_id, opened.epoch, written, [GROUP]
    )
    world.call(connection, enlisting)
    kinds = (Resource.GROUP, Resource.TRANSACTIONAL_ID, Resource.CLUSTER)
    visible = [acl(Operation.ALL, Resource.TOPIC, TOPIC), acl(CREATE, Resource.TOPIC, colliding)]
    set_acls(world.cluster, *(acl(Operation.ALL, each, "*") for each in kinds), *visible)
    user, said = dial_as(world), ""
    requests = [row.make(places) for rows in NATIVE.values() for row in rows]
    for request in (*requests, rpc_metadata.CreateTopicRequest(colliding, 1, 1, {}, False)):
        answer, errors = outcome(world, user, request, (batch(b"a"),))
        text = f"{answer!r} {[(str(each), each.details) for each in errors]}"
        assert not any(each in text for each in (secret, repr(secret_id), secret_id.hex())), request
        said += text
    assert all(each in said for each in (TOPIC, GROUP, ID, repr(places.topic))), (
        "the responses should still name the resources that the user may see"
    )
    connection.close()
    user.close()
