"""Settings, users, ACLs and quotas are changed through the leader of the metadata group."""

from collections.abc import Iterator
from typing import Any

import pytest

from raftlog.errors import ConfigError, PermissionDenied, RaftlogError, UnknownUser, UserExists
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc_security import (
    AlterAclsRequest,
    AlterQuotaRequest,
    AlterSecurityRequest,
    AlterUserRequest,
    DescribeSecurityRequest,
    QuotaRow,
    UserRow,
)
from raftlog.security.acl_syntax import parse_acls
from raftlog.security.acls import Acl, AclFilter, Operation, Permission
from raftlog.security.scram import make_verifiers
from raftlog.security.users import Client, Verifier
from tests.broker.broker_kit import World

SHA_256 = "SCRAM-SHA-256"


@pytest.fixture(scope="module")
def shared() -> Iterator[World]:
    with World(brokers=2) as made:
        yield made


@pytest.fixture
def world(shared: World) -> Iterator[World]:
    """Return the shared cluster, and remove all users, ACLs, security settings and quotas afterwards."""
    yield shared
    connection = shared.dial(shared.metadata_leader())
    found = shared.call(connection, DescribeSecurityRequest())[0]
    for user in found.users:
        shared.call(connection, AlterUserRequest(user.name, {}))
    shared.call(connection, AlterAclsRequest((), (AclFilter(),), allow_everything=True))
    shared.call(connection, AlterSecurityRequest(dict.fromkeys(found.config)))
    for quota in found.quotas:
        request = AlterQuotaRequest(quota.user, quota.client_id, dict.fromkeys(quota.limits))
        shared.call(connection, request)


def dial(world: World, principal: str | None = None) -> RpcConnection:
    """Connect to the metadata leader. With ``principal``, the connection belongs to that logged-in user."""
    leader = world.metadata_leader()
    known = set(world.broker(leader).server.connections)
    connection = world.dial(leader)
    if principal is not None:
        (accepted,) = set(world.broker(leader).server.connections) - known
        accepted.client = Client(principal, "10.0.0.1")
    return connection


def refuse(
    world: World, connection: RpcConnection, request: Any, error: type[RaftlogError], text: str
) -> None:
    with pytest.raises(error, match=text):
        world.call(connection, request)


def acls(*words: str) -> tuple[Acl, ...]:
    return parse_acls(Permission.ALLOW, *words)


def test_changes_are_shown_and_are_on_every_broker(world: World) -> None:
    connection = dial(world)
    answer = world.call(connection, AlterSecurityRequest({"super_users": ["User:root"]}))[0]
    assert answer.config == {"super_users": ["User:root"]}
    world.call(connection, AlterUserRequest("ann", make_verifiers("secret"), exists=False))
    world.call(connection, AlterAclsRequest(acls("ann", "read", "topic", "orders")))
    answer = world.call(connection, AlterQuotaRequest("ann", None, {"producer_byte_rate": 1e6}))[0]
    found = world.call(connection, DescribeSecurityRequest())[0]
    assert found.config == {"super_users": ["User:root"]}
    assert found.users == [UserRow("ann", ["SCRAM-SHA-256", "SCRAM-SHA-512"])]
    assert found.acls == list(acls("ann", "read", "topic", "orders"))
    assert found.quotas == [QuotaRow("ann", None, {"producer_byte_rate": 1e6})]
    assert found.is_trusted
    for broker_id in (0, 1):
        broker = world.broker(broker_id)
        world.until(lambda broker=broker: broker.image.applied_index >= answer.version)
        assert broker.access.settings.super_users == ("User:root",)
        user = broker.image.users.get("ann")
        assert user is not None
        assert "secret" not in repr(user) + repr(broker.image.snapshot())


def test_passwords_can_be_changed_per_mechanism(world: World) -> None:
    """Kafka's admin clients change passwords in this way."""
    connection, verifiers = dial(world), make_verifiers("secret")
    one: dict[str, Verifier | None] = {SHA_256: verifiers[SHA_256]}
    refuse(world, connection, AlterUserRequest("ann", one, exists=True), UnknownUser, "no user 'ann'")
    world.call(connection, AlterUserRequest("ann", one, replace=False))
    refuse(
        world, connection, AlterUserRequest("ann", one, exists=False), UserExists, "user 'ann' already exists"
    )
    world.call(
        connection, AlterUserRequest("ann", {"SCRAM-SHA-512": verifiers["SCRAM-SHA-512"]}, replace=False)
    )
    assert len(world.call(connection, DescribeSecurityRequest())[0].users[0].mechanisms) == 2
    for mechanism in verifiers:
        world.call(connection, AlterUserRequest("ann", {mechanism: None}, replace=False))
    assert world.call(connection, DescribeSecurityRequest())[0].users == []
    refuse(world, connection, AlterUserRequest("ann", {SHA_256: None}), UnknownUser, "no user 'ann'")


def test_invalid_security_changes_are_rejected(world: World) -> None:
    connection, verifier = dial(world), make_verifiers("secret")[SHA_256]
    weak = Verifier(1, verifier.salt, verifier.stored_key, verifier.server_key)
    acl = acls("ann", "read", "topics")[0]
    for request, text in [
        (AlterSecurityRequest({"tsl": "required"}), "did you mean 'tls'"),
        (AlterSecurityRequest({"tls": "always"}), "tls='always'"),
        (AlterUserRequest("User:ann", {SHA_256: verifier}), "the user's name is 'ann'"),
        (AlterUserRequest("ann", {"MD5": verifier}), "unknown mechanism 'MD5'"),
        (AlterUserRequest("ann", {"SCRAM-SHA-512": verifier}), "not valid for SCRAM-SHA-512"),
        (AlterUserRequest("ann", {SHA_256: weak}), "4096 to 1000000 iterations, got 1"),
        (AlterQuotaRequest(None, None, {"producer_byte_rate": 1.0}), "must name a user, a client id"),
        (AlterQuotaRequest("ann", None, {"producer-byte-rat": 1.0}), "did you mean 'producer_byte_rate'"),
        (AlterQuotaRequest("ann", None, {"producer_byte_rate": 0}), "must be a number above 0"),
        (AlterAclsRequest((Acl(acl.resource, "x", acl.pattern, "ann", "*", acl.operation, acl.permission),)),
         "did you mean 'User:ann'"),
    ]:  # fmt: skip
        refuse(world, connection, request, ConfigError, text)
    found = world.call(connection, DescribeSecurityRequest())[0]
    assert (found.config, found.users, found.acls, found.quotas) == ({}, [], [], [])


def test_acl_deletion_returns_what_each_filter_removed(world: World) -> None:
    connection = dial(world)
    both = acls("ann", "read,write", "topic", "orders")
    world.call(connection, AlterAclsRequest(both))
    filters = AclFilter(operation=Operation.READ), AclFilter(principal="User:bob")
    answer = world.call(connection, AlterAclsRequest((), filters))[0]
    assert answer.removed == [[both[0]], []]
    assert world.call(connection, DescribeSecurityRequest())[0].acls == [both[1]]


def test_thousands_of_acls_do_not_stall_the_broker(world: World) -> None:
    connection = dial(world)
    many = tuple(acls("ann", "read", "topic", f"topic-{number}")[0] for number in range(3_000))
    world.call(connection, AlterAclsRequest(many))
    general = AlterAclsRequest((), tuple(AclFilter(name=acl.name) for acl in many))
    refuse(world, connection, general, ConfigError, "3000 filters for 3000 ACLs are too many")
    exact = AlterAclsRequest((), tuple(map(AclFilter.of, (*many, many[0]))), allow_everything=True)
    assert world.call(connection, exact)[0].removed == [*([acl] for acl in many), [many[0]]]


@pytest.mark.slow
def test_users_need_permission_except_for_their_own_password(world: World) -> None:
    trusted, ann = dial(world), dial(world, "User:ann")
    for name in ("ann", "bob"):
        world.call(trusted, AlterUserRequest(name, make_verifiers("secret")))
    world.call(trusted, AlterAclsRequest(acls("ann", "read", "topics")))
    passwords = make_verifiers("other")
    for request in (
        DescribeSecurityRequest(),
        AlterSecurityRequest({"super_users": ["User:ann"]}),
        AlterAclsRequest(acls("ann", "all", "cluster")),
        AlterQuotaRequest("ann", None, {"producer_byte_rate": 1e12}),
        AlterUserRequest("bob", passwords, exists=True),
        AlterUserRequest("ann", {}, exists=True),
        AlterUserRequest("ann", {**passwords, SHA_256: None}, exists=True),
        AlterUserRequest("ann", passwords),
    ):
        refuse(world, ann, request, PermissionDenied, "User:ann may not (ALTER|DESCRIBE)")
    world.call(ann, AlterUserRequest("ann", passwords, exists=True))
    world.call(trusted, AlterAclsRequest(acls("ann", "alter", "cluster")))
    found = world.call(ann, DescribeSecurityRequest())[0]
    assert (found.principal, found.host, found.is_trusted) == ("User:ann", "10.0.0.1", False)
    world.call(ann, AlterSecurityRequest({"super_users": ["User:ann"]}))
    world.call(ann, AlterQuotaRequest("ann", None, {"producer_byte_rate": 1e12}))
