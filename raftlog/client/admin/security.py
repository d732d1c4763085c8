"""Administration of access control: security settings, users, ACLs and quotas."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from raftlog.client.admin.display import Description
from raftlog.client.admin.methods import CALL_TIMEOUT_S, ClusterMethods
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.retry import UncertainAttempts
from raftlog.client.consumer.offsets import check_timeout
from raftlog.errors import ConfigError, RaftlogError, UnknownUser, UserExists
from raftlog.net.rpc import Request
from raftlog.net.rpc_security import (
    AlterAclsRequest,
    AlterQuotaRequest,
    AlterSecurityRequest,
    AlterUserRequest,
    DescribeSecurityRequest,
)
from raftlog.security.acl_syntax import parse_acls, parse_new_user, parse_user
from raftlog.security.acls import (
    ANY_HOST,
    CLUSTER_NAME,
    Acl,
    AclFilter,
    Authorizer,
    Operation,
    Permission,
    Resource,
)
from raftlog.security.scram import make_verifiers
from raftlog.security.users import ANONYMOUS, Client
from raftlog.util.units import number_in

if TYPE_CHECKING:
    from raftlog.security.settings import SecurityConfig
else:
    # A placeholder for run time, because ``inspect.signature`` evaluates the annotations of a Struct.
    # Importing the real SecurityConfig would also import pydantic, which is slow.
    SecurityConfig = Any

logger = logging.getLogger("raftlog.client")


class QuotaDescription(Description, frozen=True):
    """Describes a quota. Its limits apply on each broker separately."""

    user: str | None
    """The user that the quota applies to. None matches any user, and an empty string is the default for users
    without a quota of their own.
    """
    client_id: str | None
    """The client id that the quota applies to. None matches any client id, and an empty string is the default
    for client ids without a quota of their own.
    """
    limits: dict[str, float]


class SecurityDescription(Description, frozen=True):
    """Describes the cluster's security settings, users, ACLs and quotas."""

    settings: SecurityConfig
    users: list[str]
    acls: list[Acl]
    quotas: list[QuotaDescription]
    me: Client
    """The caller's identity, as the brokers see it."""


def find_consequences(
    current: SecurityDescription,
    *,
    acls: Collection[Acl] | None = None,
    settings: SecurityConfig | None = None,
) -> list[str]:
    """Return warnings about the side effects of a security change that the user may not expect.

    Args:
        current: The current security configuration.
        acls: The complete list of ACLs after the change, or None if they are unchanged.
        settings: The settings after the change, or None if they are unchanged.
    """
    new_acls = current.acls if acls is None else acls
    new_settings = current.settings if settings is None else settings
    warnings = [*_acl_warnings(current.acls, new_acls), *_settings_warnings(current, new_settings)]
    could_alter = _can_alter_cluster(current.me, current.acls, current.settings)
    if could_alter and not _can_alter_cluster(current.me, new_acls, new_settings):
        warnings.append(f"this change locks you out: {current.me.principal} cannot undo it")
    return warnings


def _acl_warnings(old_acls: Collection[Acl], new_acls: Collection[Acl]) -> Iterator[str]:
    """Warn if a change turns access control on, which the first ACL does."""
    if new_acls and not old_acls:
        yield (
            "this is the first ACL: from now on Kafka clients and other users may do only what ACLs allow; "
            "super users and programs in the Ray cluster may still do everything"
        )


def _settings_warnings(current: SecurityDescription, new_settings: SecurityConfig) -> Iterator[str]:
    """Warn if the new settings make password logins fail, or replace super users."""
    starts_requiring_login = new_settings.login == "required" and current.settings.login != "required"
    if starts_requiring_login and not current.users:
        yield "password logins will fail, because there are no users yet"

    dropped = [user for user in current.settings.super_users if user not in new_settings.super_users]
    # The user may have meant to add a super user, not to replace the list.
    if dropped and new_settings.super_users:
        yield (
            f"{', '.join(dropped)} will lose super user status, leaving only "
            f"{', '.join(new_settings.super_users)}"
        )


def _can_alter_cluster(client: Client, acls: Iterable[Acl], settings: SecurityConfig) -> bool:
    """Return whether the client could log in and change the security settings, given these ACLs."""
    can_log_in = settings.login != "required" or client.principal != ANONYMOUS
    authorizer = Authorizer(acls, settings.super_users)
    return can_log_in and authorizer.allows(client, Operation.ALTER, Resource.CLUSTER, CLUSTER_NAME)


class SecurityMethods(ClusterMethods):
    """The methods of a Log that administer users and permissions."""

    async def describe_security(self, timeout: float = CALL_TIMEOUT_S) -> SecurityDescription:
        """Describe the cluster's security settings, users, ACLs and quotas.

        Raises:
            PermissionDenied, ConnectionLost, RequestTimeout.
        """
        from raftlog.security.settings import SecurityConfig  # imported lazily, because it imports pydantic

        answer = await _call_metadata_leader(self._cluster, DescribeSecurityRequest(), timeout)
        return SecurityDescription(
            settings=SecurityConfig.model_validate(answer.config),
            users=sorted(user.name for user in answer.users),
            acls=answer.acls,
            quotas=[QuotaDescription(quota.user, quota.client_id, quota.limits) for quota in answer.quotas],
            me=Client(answer.principal, answer.host, answer.is_trusted),
        )

    async def alter_security(
        self, settings: Mapping[str, Any], timeout: float = CALL_TIMEOUT_S
    ) -> SecurityConfig:
        """Change the cluster's security settings on all brokers at once, without a restart::

            log.alter_security({"tls": "required", "super_users": ["User:root"]})

        Args:
            settings: The settings to change. A value of None resets a setting to its default. See
                :class:`raftlog.security.settings.SecurityConfig`.
            timeout: The timeout in seconds.

        Returns:
            All settings after the change. A warning is logged if one setting has no effect without another.

        Raises:
            ConfigError, PermissionDenied: Nothing was changed.
            ConnectionLost, RequestTimeout: The settings may have been changed.
        """
        from raftlog.security.settings import SecurityConfig

        if not isinstance(settings, Mapping) or not settings:
            raise ConfigError(
                f"settings must be a non-empty mapping of the settings to change, got {settings!r}"
            )

        given = {name: value for name, value in settings.items() if value is not None}
        # Every named setting starts as None, which resets it. Those with a value are then overwritten.
        changes: dict[str, Any] = dict.fromkeys(SecurityConfig._names_of(map(str, settings)))
        changes |= SecurityConfig.model_validate(given).model_dump(exclude_unset=True)

        answer = await _call_metadata_leader(self._cluster, AlterSecurityRequest(changes), timeout)
        changed = SecurityConfig.model_validate(answer.config)
        if changed.doubt is not None:
            logger.warning("%s", changed.doubt)
        return changed

    async def add_user(
        self, name: str, password: str, timeout: float = CALL_TIMEOUT_S, *, keep_acls: bool = False
    ) -> None:
        """Create a user who logs in with a password. Only a verifier (a salted hash of the password) is sent
        to the cluster, never the password itself.

        Args:
            name: The user's name.
            password: The user's password.
            timeout: The timeout in seconds.
            keep_acls: Accept that existing ACLs or the setting ``super_users`` already allow something to
                this name, which may be that of a removed user. By default, that is a ConfigError.

        Raises:
            UserExists: The user already exists. Use :meth:`set_password` to change the password.
            ConfigError, PermissionDenied: Nothing was changed.
            ConnectionLost, RequestTimeout: The user may have been created.
        """
        cluster = self._cluster
        verifiers = await _verifiers(cluster, parse_new_user(name), password)
        await _call_non_idempotent(
            cluster, AlterUserRequest(name, verifiers, exists=False, keep_acls=keep_acls), timeout, UserExists
        )

    async def set_password(self, name: str, password: str, timeout: float = CALL_TIMEOUT_S) -> None:
        """Change a user's password. Users may change their own password.

        Raises:
            UnknownUser, ConfigError, PermissionDenied: Nothing was changed.
            ConnectionLost, RequestTimeout: The password may have been changed.
        """
        cluster = self._cluster
        verifiers = await _verifiers(cluster, name, password)
        await _call_metadata_leader(cluster, AlterUserRequest(name, verifiers, exists=True), timeout)

    async def remove_user(self, name: str, timeout: float = CALL_TIMEOUT_S) -> None:
        """Remove a user. ACLs and quotas that refer to the user are kept.

        Raises:
            UnknownUser, PermissionDenied: Nothing was changed.
            ConnectionLost, RequestTimeout: The user may have been removed.
        """
        request = AlterUserRequest(parse_user(name), {}, exists=True)
        await _call_non_idempotent(self._cluster, request, timeout, UnknownUser)

    async def allow(
        self,
        user: str,
        operation: str | Sequence[str],
        resource: str,
        name: str | None = None,
        *,
        prefix: bool = False,
        host: str = ANY_HOST,
        timeout: float = CALL_TIMEOUT_S,
    ) -> None:
        """Add ACLs that allow a user to perform operations on a resource::

            log.allow("ann", "read", "topic", "orders")
            log.allow("ann", "read", "group", "ann-", prefix=True)
            log.allow("everybody", "describe", "topics")

        While there are no ACLs, all users may do everything. Once an ACL exists, users may do only what some
        ACL allows and no ACL denies. Super users and programs in the Ray cluster may always do everything.

        Args:
            user: The user's name, or "everybody".
            operation: One or more of "read", "write", "create", "delete", "alter", "describe",
                "describe-configs", "alter-configs", "idempotent-write", "cluster-action" and "all".
            resource: "topic", "group", "transactional-id" or "cluster". The plural means all resources of
                that type.
            name: The resource's name.
            prefix: Match all resources whose names begin with ``name``.
            host: The address from which the user connects.
            timeout: The timeout in seconds.

        Raises:
            ConfigError, InvalidTopic, PermissionDenied: Nothing was changed.
            ConnectionLost, RequestTimeout: The ACLs may have been added.
        """
        acls = parse_acls(
            Permission.ALLOW,
            user=user,
            operations=operation,
            resource=resource,
            name=name,
            prefix=prefix,
            host=host,
        )
        await _call_metadata_leader(self._cluster, AlterAclsRequest(acls), timeout)

    async def deny(
        self,
        user: str,
        operation: str | Sequence[str],
        resource: str,
        name: str | None = None,
        *,
        prefix: bool = False,
        host: str = ANY_HOST,
        timeout: float = CALL_TIMEOUT_S,
    ) -> None:
        """Add ACLs that deny operations to a user, overriding any ACL that allows them. See :meth:`allow`."""
        acls = parse_acls(
            Permission.DENY,
            user=user,
            operations=operation,
            resource=resource,
            name=name,
            prefix=prefix,
            host=host,
        )
        await _call_metadata_leader(self._cluster, AlterAclsRequest(acls), timeout)

    async def remove_acls(
        self, acls: Iterable[Acl], timeout: float = CALL_TIMEOUT_S, *, allow_everything: bool = False
    ) -> None:
        """Remove ACLs.

        Args:
            acls: Items of ``describe_security().acls``. ACLs that no longer exist are ignored.
            timeout: The timeout in seconds.
            allow_everything: Accept that no ACL remains, so that all users may do everything. By default,
                removing the last ACL is a ConfigError.

        Raises:
            ConfigError, PermissionDenied: Nothing was changed.
            ConnectionLost, RequestTimeout: The ACLs may have been removed.
        """
        chosen: list[Any]
        if isinstance(acls, Acl) or not isinstance(acls, Iterable):
            chosen = [acls]
        else:
            chosen = list(acls)
        if not all(isinstance(acl, Acl) for acl in chosen):
            raise ConfigError("acls must be Acl objects, as listed in log.describe_security().acls")
        filters = tuple(map(AclFilter.of, chosen))
        await _call_metadata_leader(self._cluster, AlterAclsRequest((), filters, allow_everything), timeout)

    async def set_quota(
        self,
        limits: Mapping[str, float | str | None],
        *,
        user: str | None = None,
        client_id: str | None = None,
        timeout: float = CALL_TIMEOUT_S,
    ) -> dict[str, float]:
        """Set a per-broker quota for a user, a client id, or a combination of both::

            log.set_quota({"producer_byte_rate": "10MB"}, user="ann")

        Args:
            limits: The limits by name. A value of None removes a limit. "producer_byte_rate" and
                "consumer_byte_rate" are in bytes per second, and "request_percentage" is a percentage of the
                broker's time.
            user: The user's name, or "" to set the default for users without a quota of their own.
            client_id: The client id, or "" to set the default for client ids without a quota of their own.
            timeout: The timeout in seconds.

        Returns:
            All limits of this quota after the change.

        Raises:
            ConfigError, PermissionDenied: Nothing was changed.
            ConnectionLost, RequestTimeout: The limits may have been changed.
        """
        if user:
            parse_user(user)
        if not isinstance(limits, Mapping):
            raise ConfigError(f"limits must be a mapping of names to limits, got {limits!r}")

        numbers: dict[str, Any] = {
            name: number_in("bytes", limit, name) if is_byte_rate(name) else limit
            for name, limit in limits.items()
        }
        answer = await _call_metadata_leader(
            self._cluster, AlterQuotaRequest(user, client_id, numbers), timeout
        )
        return dict(answer.limits)


def is_byte_rate(limit: object) -> bool:
    """Return whether the quota limit of this name is measured in bytes per second."""
    return str(limit).endswith("_byte_rate")


async def _verifiers(cluster: ClusterClient, name: str, password: str) -> Any:
    parse_user(name)
    return await cluster.runtime.compute(partial(make_verifiers, password))


async def _call_metadata_leader(cluster: ClusterClient, request: Request[Any], timeout: float) -> Any:
    check_timeout(timeout)
    response, _ = await cluster.call_leader(cluster.metadata_view, request, timeout=timeout)
    return response


async def _call_non_idempotent(
    cluster: ClusterClient, request: Request[Any], timeout: float, already_done_error: type[RaftlogError]
) -> None:
    """Send a non-idempotent request, with retries.

    An attempt may succeed although its response is lost. If that may have happened, an ``already_done_error``
    from a retry is treated as success.
    """
    check_timeout(timeout)
    attempts = UncertainAttempts()
    try:
        await cluster.call_leader(
            cluster.metadata_view, request, timeout=timeout, retriable=attempts.retriable
        )
    except already_done_error:
        if not attempts.has_any:
            raise
