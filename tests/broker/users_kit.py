"""Helpers for clients of a simulated cluster that do not have the cluster secret, and for their
permissions.
"""

from collections.abc import Sequence
from typing import Any, TypeAlias

from raftlog.errors import PermissionDenied, RaftlogError
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc import Request, Struct, WireError
from raftlog.security.acls import ANY_HOST, CLUSTER_NAME, Acl, Operation, Pattern, Permission, Resource
from raftlog.security.users import Client
from raftlog.state.metadata_commands import ChangeAcls
from raftlog.util.wire_errors import from_wire
from simulator.environment.sim_cluster import SimCluster, broker_name
from tests.broker.broker_kit import RAW, World

ANN = "User:ann"
Need: TypeAlias = tuple[Operation, Resource, str]


def acl(
    operation: Operation,
    resource: Resource,
    name: str = CLUSTER_NAME,
    permission: Permission = Permission.ALLOW,
    principal: str = ANN,
) -> Acl:
    """Return an ACL that allows or denies an operation for a user."""
    return Acl(resource, name, Pattern.LITERAL, principal, ANY_HOST, operation, permission)


OTHERS = acl(Operation.ALL, Resource.TOPIC, "*", principal="User:bob")
"""An ACL for another user. Once any ACL exists, everything that no ACL allows is denied."""


def set_acls(cluster: SimCluster, *acls: Acl) -> None:
    """Replace the ACLs with these and ``OTHERS``, and wait until every broker has applied them."""
    wanted = {OTHERS, *acls}
    broker_id, broker = next(iter(cluster.brokers.items()))
    known = set(broker.metadata.image.acls)
    change = ChangeAcls(tuple(sorted(wanted - known)), tuple(sorted(known - wanted)))
    cluster.run(broker.metadata.call(change), node=broker_name(broker_id))
    cluster.loop.run_until(
        lambda: all(set(each.metadata.image.acls) == wanted for each in cluster.brokers.values()), 30.0
    )


def dial_as(world: World, broker_id: int = 0, principal: str = ANN) -> RpcConnection:
    """Open a connection that the broker attributes to ``principal``."""
    connection = world.dial(broker_id)
    for each in world.broker(broker_id).server.connections:
        if each.peer.client_id == RAW and each.client.is_trusted:
            each.client = Client(principal, each.host)
    return connection


def outcome(
    world: World, connection: RpcConnection, request: Request[Any], payload: Sequence[bytes] = ()
) -> tuple[Any, list[RaftlogError]]:
    """Send a request. Return its response (None if it failed as a whole), and all errors."""
    task = world.ask(connection, request, payload)
    world.until(task.done, 60.0)
    error = task.exception()
    if error is not None:
        assert isinstance(error, RaftlogError), error
        return None, [error]
    return task.result()[0], errors_in(task.result()[0])


def errors_in(answer: Any) -> list[RaftlogError]:
    """Return the errors of the individual items in a response."""
    if isinstance(answer, WireError):
        return [from_wire(answer.name, answer.message, answer.details)]
    if isinstance(answer, Struct):
        answer = [getattr(answer, name) for name in answer.__struct_fields__]
    if isinstance(answer, dict):
        answer = list(answer.values())
    return (
        [error for each in answer for error in errors_in(each)] if isinstance(answer, (list, tuple)) else []
    )


def refusals(errors: Sequence[RaftlogError]) -> list[Need]:
    """Return the permissions that the errors report as missing."""
    return [
        (Operation[each.operation], Resource[each.resource], each.name)
        for each in errors
        if isinstance(each, PermissionDenied)
    ]
