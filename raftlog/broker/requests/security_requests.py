"""Handles requests about security settings, users, ACLs and quotas."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, Protocol, TypeAlias

from raftlog.broker.metadata.access import AccessControl
from raftlog.broker.metadata.metadata_service import MetadataService
from raftlog.broker.requests.metadata_changes import propose_changes
from raftlog.errors import ConfigError, UnknownUser, UserExists
from raftlog.net.rpc_security import (
    AlterAclsRequest,
    AlterAclsResponse,
    AlterQuotaRequest,
    AlterQuotaResponse,
    AlterSecurityRequest,
    AlterSecurityResponse,
    AlterUserRequest,
    AlterUserResponse,
    DescribeSecurityRequest,
    DescribeSecurityResponse,
    QuotaRow,
    UserRow,
)
from raftlog.net.server import Reply
from raftlog.security.acl_syntax import check_acl, describe_acl, parse_user
from raftlog.security.acls import Acl, AclFilter, Permission
from raftlog.security.quotas import changed_limits
from raftlog.security.scram import check_verifier
from raftlog.security.settings import changed_settings
from raftlog.security.users import ANONYMOUS, Client, User
from raftlog.state.metadata import MetadataState
from raftlog.state.metadata_commands import ChangeAcls, Command, DropUser, PutUser, SetQuota, SetSecurity
from raftlog.util.commands import UNKNOWN_CLUSTER, shell_command

Change: TypeAlias = AlterSecurityRequest | AlterUserRequest | AlterAclsRequest | AlterQuotaRequest
AUDIT_ITEMS_MAX: Final = 20
"""The maximum number of ACLs or settings that one line of the audit log lists."""
COMPARISONS_MAX: Final = 1_000_000
"""The maximum for the number of ACL filters in a request multiplied by the number of stored ACLs.

Each filter is compared with each ACL, and this many comparisons take about a second.
"""


class SecurityHost(Protocol):
    """The parts of the broker that the security handlers need."""

    @property
    def access(self) -> AccessControl: ...
    @property
    def metadata(self) -> MetadataService: ...


class SecurityRequests:
    """Handlers for the requests in ``rpc_security``.

    Args:
        broker: The broker that serves the requests.
    """

    def __init__(self, broker: SecurityHost) -> None:
        self._broker = broker
        self.handlers: dict[type[Any], Callable[[Any, memoryview, Reply], None]] = {
            DescribeSecurityRequest: self._describe,
            AlterSecurityRequest: self._alter_settings,
            AlterUserRequest: self._alter_user,
            AlterAclsRequest: self._alter_acls,
            AlterQuotaRequest: self._alter_quota,
        }

    @property
    def _version(self) -> int:
        return self._broker.metadata.image.applied_index

    def _describe(self, request: DescribeSecurityRequest, payload: memoryview, reply: Reply) -> None:
        """Respond with the security settings, users, ACLs and quotas, and with the caller's own identity."""
        client = Client(ANONYMOUS, "") if reply.connection is None else reply.connection.client

        def done() -> DescribeSecurityResponse:
            image = self._broker.metadata.image
            return DescribeSecurityResponse(
                config=image.security,
                users=[UserRow(user.name, list(user.verifiers)) for user in image.users.values()],
                acls=list(image.acls),
                quotas=[
                    QuotaRow(user, client_id, limits) for (user, client_id), limits in image.quotas.items()
                ],
                principal=client.principal,
                host=client.host,
                is_trusted=client.is_trusted,
            )

        # A change without commands responds once the leadership is confirmed, so the description is up to
        # date.
        self._change(None, lambda staged: [], reply, done)

    def _alter_settings(self, request: AlterSecurityRequest, payload: memoryview, reply: Reply) -> None:
        config: dict[str, Any] = {}

        def decide(staged: MetadataState) -> list[Command]:
            config.update(changed_settings(staged.security, request.config))
            return [] if config == staged.security else [SetSecurity(config)]

        self._change(request, decide, reply, lambda: AlterSecurityResponse(self._version, config))

    def _alter_user(self, request: AlterUserRequest, payload: memoryview, reply: Reply) -> None:
        def decide(staged: MetadataState) -> list[Command]:
            command = _user_change(staged.users.get(request.name), request)
            if request.name not in staged.users and not request.keep_acls:
                _check_inherits_nothing(request.name, staged)
            return [command]

        self._change(request, decide, reply, lambda: AlterUserResponse(self._version))

    def _alter_acls(self, request: AlterAclsRequest, payload: memoryview, reply: Reply) -> None:
        removed: list[list[Acl]] = []

        def decide(staged: MetadataState) -> list[Command]:
            for acl in request.added:
                check_acl(acl)
            removed.extend(_match_acls(staged.acls, request.removed))
            gone = {acl for chosen in removed for acl in chosen}.difference(request.added)
            new = tuple(acl for acl in request.added if acl not in staged.acls)
            if gone and not new and len(gone) == len(staged.acls) and not request.allow_everything:
                remove_all = shell_command("raftlog acls remove --all", cluster=UNKNOWN_CLUSTER)
                raise ConfigError(
                    "cannot remove the last ACL, because without ACLs every user may do everything: add "
                    f"another ACL first, or turn ACLs off with allow_everything=True or {remove_all}"
                )
            return [ChangeAcls(new, tuple(sorted(gone)))] if new or gone else []

        self._change(request, decide, reply, lambda: AlterAclsResponse(self._version, removed))

    def _alter_quota(self, request: AlterQuotaRequest, payload: memoryview, reply: Reply) -> None:
        limits: dict[str, float] = {}

        def decide(staged: MetadataState) -> list[Command]:
            if request.user is None and request.client_id is None:
                raise ConfigError("a quota must name a user, a client id, or both")
            before = staged.quotas.get((request.user, request.client_id), {})
            limits.update(changed_limits(before, request.limits))
            return [] if limits == before else [SetQuota(request.user, request.client_id, limits)]

        self._change(request, decide, reply, lambda: AlterQuotaResponse(self._version, limits))

    def _change(
        self,
        request: Change | None,
        decide: Callable[[MetadataState], Sequence[Command]],
        reply: Reply,
        done: Callable[[], Any],
    ) -> None:
        replica = self._broker.metadata.replica
        staged = replica.check_leading()
        connection = reply.connection
        audit = self._broker.access.audit

        def only_check() -> list[Command]:
            decide(staged)
            return []

        if (
            isinstance(request, AlterUserRequest | AlterAclsRequest | AlterQuotaRequest)
            and request.is_dry_run
        ):
            propose_changes(replica, only_check, reply, done)
            return

        def respond_and_audit() -> Any:
            response = done()
            # A broker that forwards a Kafka client's request writes the audit entry itself.
            if request is not None and connection is not None and connection.peer.role != "broker":
                audit.changed(connection.client, describe_change(request, response))
            return response

        propose_changes(replica, lambda: decide(staged), reply, respond_and_audit)


def describe_change(request: Change, response: Any) -> str:
    """Describe what a request has changed, for the audit log. Passwords are never included."""
    if isinstance(request, AlterSecurityRequest):
        settings = (f"{name}={value}" for name, value in request.config.items())
        return f"the settings {_join_truncated_list(settings)}"

    if isinstance(request, AlterUserRequest):
        removal_note = "" if any(request.verifiers.values()) else ", which is removed"
        return f"the password of user {request.name!r}{removal_note}"

    if isinstance(request, AlterQuotaRequest):
        return _describe_quota_change(request)

    removed = [f"removed '{describe_acl(acl)}'" for chosen in response.removed for acl in chosen]
    added = [f"added '{describe_acl(acl)}'" for acl in request.added]
    return f"ACLs: {_join_truncated_list(removed + added)}"


def _describe_quota_change(request: AlterQuotaRequest) -> str:
    names = {"user": request.user, "client id": request.client_id}
    # In a quota, None means that the user or client id plays no part, and an empty name stands for the
    # default of each one.
    owner = " and ".join(
        f"{kind} {name!r}" if name else f"each {kind}" for kind, name in names.items() if name is not None
    )
    limits = _join_truncated_list(f"{name}={limit}" for name, limit in request.limits.items())
    return f"the quota of {owner}: {limits}"


def _join_truncated_list(items: Iterable[str]) -> str:
    """Join the first ``AUDIT_ITEMS_MAX`` items, and say how many others there are."""
    named = list(items)
    shown = named[:AUDIT_ITEMS_MAX]
    if len(named) > AUDIT_ITEMS_MAX:
        shown.append(f"and {len(named) - AUDIT_ITEMS_MAX} others")
    return ", ".join(shown) or "none"


def _match_acls(acls: Mapping[Acl, None], filters: Sequence[AclFilter]) -> Iterator[list[Acl]]:
    """Yield, for each filter, the list of ACLs that it matches."""
    # A filter that specifies every field can match only one ACL, which is looked up directly. Each of the
    # other filters is compared with all ACLs.
    exact_acls = [acl_filter.only for acl_filter in filters]
    inexact_count = exact_acls.count(None)
    if inexact_count * len(acls) > COMPARISONS_MAX:
        raise ConfigError(
            f"{inexact_count} filters for {len(acls)} ACLs are too many for one request: send fewer "
            "filters, or specify every field in each filter"
        )

    for exact_acl, acl_filter in zip(exact_acls, filters, strict=True):
        if exact_acl is not None:
            yield [exact_acl] if exact_acl in acls else []
        else:
            yield [acl for acl in acls if acl_filter.matches(acl)]


def _check_inherits_nothing(name: str, state: MetadataState) -> None:
    """Raise ConfigError if a new user's name already has rights. They may be those of a removed user."""
    principal = f"User:{name}"
    add = shell_command("raftlog users add --keep-acls", name, cluster=UNKNOWN_CLUSTER)
    if principal in state.security.get("super_users", ()):
        raise ConfigError(
            f"cannot add user {name!r}, who would inherit full access, because the setting super_users has "
            f"this name: remove it from that setting, or keep it with keep_acls=True or {add}"
        )

    granted = [acl for acl in state.acls if acl.principal == principal and acl.permission == Permission.ALLOW]
    if granted:
        remove = shell_command("raftlog acls remove", name, cluster=UNKNOWN_CLUSTER)
        # The message has the advice too, because Kafka's clients get no hint.
        raise ConfigError(
            f"cannot add user {name!r}, who would inherit existing ACLs such as "
            f"'{describe_acl(granted[0])}': remove them with {remove}, or keep them with keep_acls=True or "
            f"{add}"
        )


def _user_change(stored_user: User | None, request: AlterUserRequest) -> Command:
    """Return the command that sets or removes a user's passwords. ``stored_user`` is the user as stored, or
    None.

    A verifier is what the cluster stores of a password, for one login mechanism. A verifier of None removes
    that password, and a user without any is removed.
    """
    name = parse_user(request.name)
    # ``request.exists`` is True if the user must exist, False if the user must not, and None if either is
    # fine.
    if stored_user is None and (request.exists or not any(request.verifiers.values())):
        raise UnknownUser(f"there is no user {name!r}", user=name)
    if stored_user is not None and request.exists is False:
        raise UserExists(f"user {name!r} already exists", user=name)

    stored_verifiers = {} if stored_user is None else stored_user.verifiers
    verifiers = {} if request.replace else dict(stored_verifiers)
    for mechanism, verifier in request.verifiers.items():
        if verifier is not None:
            check_verifier(mechanism, verifier)
            verifiers[mechanism] = verifier
        elif mechanism not in stored_verifiers:
            raise UnknownUser(f"user {name!r} has no password for {mechanism}", user=name)
        else:
            verifiers.pop(mechanism, None)
    return PutUser(User(name, verifiers)) if verifiers else DropUser(name)
