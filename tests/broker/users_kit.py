"""Helpers for clients of a simulated cluster that do not have the cluster secret, and for their
permissions.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeAlias

from raftlog.errors import PermissionDenied, RaftlogError, from_wire
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc import Request, Struct, WireError
from raftlog.security.acls import ANY_HOST, CLUSTER_NAME, Acl, Operation, Pattern, Permission, Resource
from raftlog.security.users import Client
from raftlog.state.metadata_commands import ChangeAcls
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
    """What a user may do, or may not."""
    return Acl(resource, name, Pattern.LITERAL, principal, ANY_HOST, operation, permission)


OTHERS = acl(Operation.ALL, Resource.TOPIC, "*", principal="User:bob")
"""As long as there is an ACL, nobody may do what none permits."""


def set_acls(cluster: SimCluster, *acls: Acl) -> None:
    """These are the ACLs from now on, on every broker."""
    wanted = {OTHERS, *acls}
    broker_id, broker = next(iter(cluster.brokers.items()))
    known = set(broker.metadata.image.acls)
    change = ChangeAcls(tuple(sorted(wanted - known)), tuple(sorted(known - wanted)))
    cluster.run(broker.metadata.call(change), node=broker_name(broker_id))
    cluster.loop.run_until(
        lambda: all(set(each.metadata.image.acls) == wanted for each in cluster.brokers.values()), 30.0
    )


def dial_as(world: World, broker_id: int = 0, principal: str = ANN) -> RpcConnection:
    """A connection of a user."""
    connection = world.dial(broker_id)
    for each in world.broker(broker_id).server.connections:
        if each.peer.client_id == RAW and each.client.is_trusted:
            each.client = Client(principal, each.host)
    return connection


def outcome(
    world: World, connection: RpcConnection, request: Request[Any], payload: Sequence[bytes] = ()
) -> tuple[Any, list[RaftlogError]]:
    """What a request was answered with, and all errors in the answer."""
    task = world.ask(connection, request, payload)
    world.until(task.done, 60.0)
    error = task.exception()
    if error is not None:
        assert isinstance(error, RaftlogError), error
        return None, [error]
    return task.result()[0], errors_in(task.result()[0])


def errors_in(answer: Any) -> list[RaftlogError]:
    """The errors of single items of an answer."""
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
    """What is missing, according to the errors."""
    return [
        (Operation[each.operation], Resource[each.resource], each.name)
        for each in errors
        if isinstance(each, PermissionDenied)
    ]
