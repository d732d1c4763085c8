"""Handlers for Kafka's admin requests about ACLs, passwords and quotas.

Each broker answers queries from its own metadata. Changes go to the leader of the metadata group.
"""

import asyncio
import struct
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from enum import IntEnum
from typing import Any, Final

from kio.schema.errors import ErrorCode

from raftlog.broker.requests.security_requests import Change, describe_change
from raftlog.errors import ConfigError, ProtocolError, RaftlogError, UnknownUser
from raftlog.kafka.controller import CHANGE_TIMEOUT_S, change_metadata
from raftlog.kafka.encoding import I16, I32, NO_TAGS, length, text
from raftlog.kafka.entities import response_to
from raftlog.kafka.items import Row, failure
from raftlog.kafka.session import Session
from raftlog.net.frames import Buffer
from raftlog.net.rpc_security import AlterAclsRequest, AlterQuotaRequest, AlterUserRequest
from raftlog.security.acl_syntax import check_acl, parse_user
from raftlog.security.acls import (
    CLUSTER_NAME,
    Acl,
    AclFilter,
    Authorizer,
    Operation,
    Pattern,
    Permission,
    Resource,
)
from raftlog.security.quotas import changed_limits
from raftlog.security.scram import check_verifier, verifier_of
from raftlog.security.users import Verifier
from raftlog.util.commands import UNKNOWN_CLUSTER, shell_command

_ANY: Final = 1
_MATCH: Final = 2
"""Kafka's MATCH pattern type. A filter with it selects all ACLs that apply to the named resource, including
wildcard and prefixed ones.
"""
_FLEXIBLE_FROM: Final = 2
_ITEMS_PER_YIELD: Final = 1000
"""How many ACLs are decoded or encoded before yielding to the event loop."""
_RESOURCES: Final = frozenset({*Resource, 6})
_OPERATIONS: Final = frozenset({*Operation, 13, 14, 15})
"""All resource types and operations that Kafka defines. The extra numbers are for delegation tokens and
prepared transactions, which no raftlog ACL uses.
"""
_MECHANISMS: Final = {1: "SCRAM-SHA-256", 2: "SCRAM-SHA-512"}
_MECHANISM_NUMBERS: Final = {name: number for number, name in _MECHANISMS.items()}
_USER = "user"
_CLIENT_ID = "client-id"
_IP = "ip"
_UNSUPPORTED_LIMIT: Final = "controller_mutation_rate"
_LOCKED_OUT: Final = {
    "error_code": ErrorCode.security_disabled,
    "error_message": "there are no ACLs yet, and these first ones would lock you out of changing ACLs: "
    f"begin with {shell_command('raftlog acls allow', cluster=UNKNOWN_CLUSTER)}, or name super users with "
    f"{shell_command('raftlog security', cluster=UNKNOWN_CLUSTER)}",
}
_EXACT, _DEFAULT, _SPECIFIED = range(3)
"""The match types with which a quota filter compares an entity's name."""


async def _change(session: Session, change: Change, done_before: type[RaftlogError] | None = None) -> Any:
    """Send a change to the metadata leader, and record it in the audit log. Return the response, or None if
    it was lost.

    Raises:
        RaftlogError: the change was rejected.
    """
    request: Any = change
    response = await change_metadata(session, request, CHANGE_TIMEOUT_S, done_before)
    session.access.audit.changed(session.client, describe_change(change, response))
    return response


# -- ACLs ----------------------------------------------------------------------------------------------------


async def describe_acls(session: Session, request: Any) -> list[Buffer]:
    """List the ACLs that match a filter.

    The response is encoded by hand, because there may be many thousands of ACLs and ``kio`` would block the
    broker.
    """
    session.check(Operation.DESCRIBE, Resource.CLUSTER)
    acl_filter = _parse_filter(request)
    acls_by_resource: dict[tuple[int, str, int], list[Acl]] = defaultdict(list)
    async for acl in _iterate_cooperatively(list(session.image.acls)):
        if acl_filter is not None and acl_filter.matches(acl):
            acls_by_resource[acl.resource, acl.name, acl.pattern].append(acl)

    writer = _AclWriter(request)
    # The response begins with the throttle time, the error code and the error message.
    parts = [I32.pack(0), I16.pack(0), writer.text(None), writer.length(len(acls_by_resource))]
    async for (resource, name, pattern), acls in _iterate_cooperatively(acls_by_resource.items()):
        parts += (struct.pack(">b", resource), writer.text(name), struct.pack(">b", pattern))
        parts.append(writer.length(len(acls)))
        parts += [writer.entry(acl) async for acl in _iterate_cooperatively(acls)]
        parts.append(writer.tags)
    parts.append(writer.tags)
    return [b"".join(parts)]


async def create_acls(session: Session, request: Any) -> Any:
    """Add all valid ACLs of the request in one atomic change."""
    refusal = session.refusal(Operation.ALTER, Resource.CLUSTER)
    if refusal is not None:
        return response_to(request, results=[failure(refusal)] * len(request.creations))

    acls: list[Acl] = []
    rows: list[Row] = []
    async for creation in _iterate_cooperatively(request.creations):
        try:
            acl = _parse_acl(creation)
            check_acl(acl)
        except RaftlogError as error:
            rows.append({"error_code": ErrorCode.invalid_request, "error_message": error.message})
        else:
            acls.append(acl)
            rows.append({})

    # An empty row stands for a valid ACL, whose outcome is that of the change as a whole.
    if acls:
        # A cluster without ACLs allows everything, so its first ACLs take permissions away. Reject them if
        # this client could no longer change ACLs afterwards.
        if _would_lock_out(session, acls):
            rows = [row or _LOCKED_OUT for row in rows]
            return response_to(request, results=rows)
        try:
            await _change(session, AlterAclsRequest(tuple(acls)))
        except RaftlogError as error:
            rows = [row or failure(error) for row in rows]
    return response_to(request, results=rows)


def _would_lock_out(session: Session, acls: Iterable[Acl]) -> bool:
    """Return whether the client would lose its permission to change ACLs by creating these ACLs.

    This is checked only for the cluster's first ACLs. Without any ACLs, every client may do everything, so
    one forgotten program that creates an ACL could lock out all the others.
    """
    client = session.client
    if session.image.acls:
        return False
    authorizer_afterwards = Authorizer(acls, session.access.settings.super_users)
    return not authorizer_afterwards.allows(client, Operation.ALTER, Resource.CLUSTER, CLUSTER_NAME)


async def delete_acls(session: Session, request: Any) -> list[Buffer]:
    """Remove the ACLs that match the filters in one atomic change, and list them in the response."""
    refusal = session.refusal(Operation.ALTER, Resource.CLUSTER)
    if refusal is not None:
        return [await _write_removed(_AclWriter(request), [failure(refusal)] * len(request.filters))]

    # Each filter's result is either the fields of an error, or the list of the ACLs that it has removed.
    results: list[Row | list[Acl]] = []
    filters: dict[int, AclFilter] = {}
    for number, entry in enumerate(request.filters):
        try:
            acl_filter = _parse_filter(entry)
        except RaftlogError as error:
            results.append({"error_code": ErrorCode.invalid_request, "error_message": error.message})
        else:
            results.append([])
            # None means that the filter is valid, but cannot match any raftlog ACL.
            if acl_filter is not None:
                filters[number] = acl_filter

    if filters:
        try:
            change = AlterAclsRequest((), tuple(filters.values()))
            response = await _change(session, change)
        except RaftlogError as error:
            for number in filters:
                results[number] = failure(error)
        else:
            assert response is not None
            for number, removed in zip(filters, response.removed, strict=True):
                results[number] = removed
    return [await _write_removed(_AclWriter(request), results)]


async def _write_removed(writer: _AclWriter, results: Sequence[Row | list[Acl]]) -> bytes:
    """Encode the body of a DeleteAcls response. Each result is either the fields of a filter's error, or the
    ACLs that the filter has removed.
    """
    parts = [I32.pack(0), writer.length(len(results))]
    for result in results:
        row: Row = {}
        acls: list[Acl] = []
        if isinstance(result, dict):
            row = result
        else:
            acls = result

        parts += (I16.pack(row.get("error_code", 0)), writer.text(row.get("error_message")))
        parts.append(writer.length(len(acls)))
        async for acl in _iterate_cooperatively(acls):
            parts += (I16.pack(0), writer.text(None), struct.pack(">b", acl.resource), writer.text(acl.name))
            parts += (struct.pack(">b", acl.pattern), writer.entry(acl))
        parts.append(writer.tags)
    parts.append(writer.tags)
    return b"".join(parts)


async def _iterate_cooperatively[T](items: Iterable[T]) -> AsyncIterator[T]:
    for number, item in enumerate(items, 1):
        yield item
        if number % _ITEMS_PER_YIELD == 0:
            await asyncio.sleep(0)


class _AclWriter:
    """Encodes parts of an ACL response in the version of its request."""

    def __init__(self, request: Any) -> None:
        self._is_flexible = request.__version__ >= _FLEXIBLE_FROM
        self.tags = NO_TAGS if self._is_flexible else b""

    def text(self, value: str | None) -> bytes:
        return text(value, self._is_flexible)

    def length(self, size: int) -> bytes:
        return length(size, self._is_flexible)

    def entry(self, acl: Acl) -> bytes:
        """Encode an ACL's principal, host, operation and permission, without its resource."""
        rule = struct.pack(">bb", acl.operation, acl.permission)
        return self.text(acl.principal) + self.text(acl.host) + rule + self.tags


def _parse_acl(creation: Any) -> Acl:
    return Acl(
        resource=_value(Resource, creation.resource_type, "resource"),
        name=creation.resource_name,
        pattern=_value(Pattern, creation.resource_pattern_type, "pattern"),
        principal=creation.principal,
        host=creation.host,
        operation=_value(Operation, creation.operation, "operation"),
        permission=_value(Permission, creation.permission_type, "permission"),
    )


def _value[E: IntEnum](kind: type[E], number: int, what: str) -> E:
    try:
        return kind(number)
    except ValueError:
        raise ProtocolError(f"{what} type {number} is not valid in an ACL") from None


def _parse_filter(kafka_filter: Any) -> AclFilter | None:
    """Convert a Kafka ACL filter, or return None if no raftlog ACL can match it.

    Raises:
        ProtocolError: the filter has a value that Kafka does not define either.
    """
    numbers = (
        kafka_filter.resource_type_filter,
        kafka_filter.pattern_type_filter,
        kafka_filter.operation,
        kafka_filter.permission_type,
    )
    valid_numbers = _RESOURCES, {_MATCH, *Pattern}, _OPERATIONS, frozenset(Permission)
    for number, possible in zip(numbers, valid_numbers, strict=True):
        if number != _ANY and number not in possible:
            raise ProtocolError(
                f"the ACL filter contains {number}, which is not a known resource type, pattern type, "
                "operation or permission type"
            )

    resource, pattern, operation, permission = numbers
    # Kafka also defines values that raftlog never uses, such as those for delegation tokens.
    if resource not in {_ANY, *Resource} or operation not in {_ANY, *Operation}:
        return None
    return AclFilter(
        resource=None if resource == _ANY else Resource(resource),
        name=kafka_filter.resource_name_filter,
        pattern=None if pattern in (_ANY, _MATCH) else Pattern(pattern),
        principal=kafka_filter.principal_filter,
        host=kafka_filter.host_filter,
        operation=None if operation == _ANY else Operation(operation),
        permission=None if permission == _ANY else Permission(permission),
        match=pattern == _MATCH,
    )


# -- passwords -----------------------------------------------------------------------------------------------


async def describe_user_scram_credentials(session: Session, request: Any) -> Any:
    """List the SCRAM mechanisms for which users have credentials."""
    session.check(Operation.DESCRIBE, Resource.CLUSTER)
    users = session.image.users
    # A request that names no user asks for all of them.
    counts = Counter(entry.name for entry in request.users or ()) or Counter(users.keys())

    def row(name: str, count: int) -> Row:
        if count > 1:
            message = f"user {name!r} is named more than once"
            return {"user": name, "error_code": ErrorCode.duplicate_resource, "error_message": message}
        if name not in users:
            message = f"there is no user {name!r}"
            return {"user": name, "error_code": ErrorCode.resource_not_found, "error_message": message}

        infos = [
            {"mechanism": _MECHANISM_NUMBERS[mechanism], "iterations": verifier.iterations}
            for mechanism, verifier in users[name].verifiers.items()
        ]
        return {"user": name, "credential_infos": infos}

    return response_to(request, results=[row(name, count) for name, count in counts.items()])


async def alter_user_scram_credentials(session: Session, request: Any) -> Any:
    """Set or delete the SCRAM credentials of users. The client has already salted the passwords."""
    changes: dict[str, list[tuple[int, Any]]] = defaultdict(list)
    for deletion in request.deletions:
        changes[deletion.name].append((deletion.mechanism, None))
    for upsertion in request.upsertions:
        changes[upsertion.name].append((upsertion.mechanism, upsertion))
    refusal = session.refusal(Operation.ALTER, Resource.CLUSTER)

    async def row(name: str) -> Row:
        if refusal is not None:
            return {"user": name, **failure(refusal)}
        try:
            verifiers = _parse_verifiers(name, changes[name])
            change = AlterUserRequest(name, verifiers, replace=False)
            # Deleting a user's last credential deletes the user, so a retry that does not find the user has
            # succeeded.
            done_before = None if any(verifiers.values()) else UnknownUser
            await _change(session, change, done_before)
        except _Rejected as refused:
            return {"user": name, "error_code": refused.code, "error_message": str(refused)}
        except RaftlogError as error:
            return {"user": name, **failure(error)}
        return {"user": name}

    return response_to(request, results=[await row(name) for name in changes])


class _Rejected(Exception):
    """Rejects one item of a request with a specific Kafka error code."""

    def __init__(self, code: ErrorCode, message: str) -> None:
        super().__init__(message)
        self.code = code


def _parse_verifiers(name: str, changes: Sequence[tuple[int, Any]]) -> dict[str, Verifier | None]:
    """Return a user's new password verifier for each changed SCRAM mechanism, or None to delete it.

    Each change is Kafka's number for the mechanism, and the request's entry with the salted password, which
    is None for a deletion.
    """
    verifiers: dict[str, Verifier | None] = {}
    for number, salted in changes:
        mechanism = _MECHANISMS.get(number)
        if mechanism is None:
            raise _Rejected(ErrorCode.unsupported_sasl_mechanism, f"unknown SCRAM mechanism {number}")
        if mechanism in verifiers:
            raise _Rejected(
                ErrorCode.duplicate_resource,
                f"the request changes the {mechanism} credential of {name!r} more than once",
            )

        verifiers[mechanism] = None
        try:
            parse_user(name)
            if salted is not None:
                verifier = verifier_of(salted.salted_password, mechanism, salted.salt, salted.iterations)
                check_verifier(mechanism, verifier)
                verifiers[mechanism] = verifier
        except ConfigError as error:
            raise _Rejected(ErrorCode.unacceptable_credential, error.message) from None
    return verifiers


# -- quotas --------------------------------------------------------------------------------------------------


async def describe_client_quotas(session: Session, request: Any) -> Any:
    """List the quotas of the users and client ids that match a filter (KIP-546)."""
    session.check(Operation.DESCRIBE_CONFIGS, Resource.CLUSTER)
    filter_by_kind = {component.entity_type: component for component in request.components}
    if len(filter_by_kind) < len(request.components):
        raise ProtocolError("the quota filter names an entity type more than once")
    for kind, component in filter_by_kind.items():
        _check_kind(kind)
        if component.match_type not in (_EXACT, _DEFAULT, _SPECIFIED):
            raise ProtocolError(f"the quota filter has the unknown match type {component.match_type}")

    def is_chosen(entity: Mapping[str, str]) -> bool:
        # An entity maps "user", "client-id" or both to a name, which is "" for the default. A strict filter
        # must name all of its types, and _SPECIFIED matches any name.
        if request.strict and len(entity) != len(filter_by_kind):
            return False
        return all(
            kind in entity and (component.match_type == _SPECIFIED or entity[kind] == (component.match or ""))
            for kind, component in filter_by_kind.items()
        )

    entries = [
        {
            "entity": [{"entity_type": kind, "entity_name": name or None} for kind, name in entity.items()],
            "values": [{"key": name, "value": value} for name, value in limits.items()],
        }
        for entity, limits in _quotas(session)
        if is_chosen(entity)
    ]
    return response_to(request, entries=entries)


def _quotas(session: Session) -> Iterator[tuple[dict[str, str], dict[str, float]]]:
    """Yield each quota as (a mapping from entity type to name, its limits)."""
    for key, limits in session.image.quotas.items():
        named = zip((_USER, _CLIENT_ID), key, strict=True)
        yield {kind: name for kind, name in named if name is not None}, limits


def _check_kind(kind: str) -> None:
    if kind not in (_USER, _CLIENT_ID, _IP):
        raise ProtocolError(f"quotas are not supported for entity type {kind!r}")


async def alter_client_quotas(session: Session, request: Any) -> Any:
    """Change the quotas of users and client ids."""
    refusal = session.refusal(Operation.ALTER_CONFIGS, Resource.CLUSTER)

    async def row(entry: Any) -> Row:
        if refusal is not None:
            return failure(refusal)
        try:
            change = _parse_quota(entry)
            current_limits = session.image.quotas.get((change.user, change.client_id), {})
            changed_limits(current_limits, change.limits)  # This raises ConfigError for an invalid limit.
            if not request.validate_only:
                await _change(session, change)
        except (ConfigError, ProtocolError) as error:
            return {"error_code": ErrorCode.invalid_request, "error_message": error.message}
        except RaftlogError as error:
            return failure(error)
        return {}

    def entity(entry: Any) -> list[Row]:
        return [{"entity_type": part.entity_type, "entity_name": part.entity_name} for part in entry.entity]

    rows = [{"entity": entity(entry), **await row(entry)} for entry in request.entries]
    return response_to(request, entries=rows)


def _parse_quota(entry: Any) -> AlterQuotaRequest:
    """Validate one entry of an AlterClientQuotas request, and convert it to raftlog's request."""
    names = _parse_quota_entity(entry)

    limits = {operation.key: None if operation.remove else operation.value for operation in entry.ops}
    if len(limits) < len(entry.ops):
        raise ProtocolError(
            "the request changes the same quota limit more than once: list each limit only once"
        )
    # raftlog does not support this quota limit, so a request to remove it is accepted and ignored.
    if limits.get(_UNSUPPORTED_LIMIT, 0) is None:
        del limits[_UNSUPPORTED_LIMIT]
    return AlterQuotaRequest(names.get(_USER), names.get(_CLIENT_ID), limits)


def _parse_quota_entity(entry: Any) -> dict[str, str]:
    """Return the user, the client id, or both, to which a quota applies, keyed by entity type."""
    names = {part.entity_type: part.entity_name for part in entry.entity}
    if "" in names.values():
        raise ProtocolError("an entity name must not be empty: use null for the default entity")
    # Kafka's null name for the default entity is "" in raftlog.
    names = {kind: name or "" for kind, name in names.items()}
    for kind in names:
        _check_kind(kind)
    if not names or len(names) < len(entry.entity):
        raise ProtocolError("a quota must name one user, one client id, or one of each")
    if _IP in names:
        raise ProtocolError("quotas are not supported for IP addresses, only for users and client ids")
    return names
