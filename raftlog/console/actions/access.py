"""Console actions that change users, permissions and quotas."""

from __future__ import annotations

import difflib
from collections.abc import Collection
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from raftlog.api.extension import cluster_of
from raftlog.client.admin.previews.preview import format_count
from raftlog.client.admin.previews.security import SecurityDryRuns
from raftlog.client.admin.security import find_consequences, is_byte_rate
from raftlog.console.actions.action import Action, Confirmation, Plan
from raftlog.errors import ConfigError
from raftlog.security.acl_syntax import (
    describe_acl,
    describe_operation,
    describe_principal,
    describe_resource,
    parse_acls,
    parse_user,
)
from raftlog.security.acls import ANY_HOST, ANY_NAME, Acl, Pattern, Permission, Resource
from raftlog.security.quotas import changed_limits
from raftlog.security.users import ANONYMOUS, ANYONE, TRUSTED
from raftlog.util.commands import Option
from raftlog.util.units import number_in

if TYPE_CHECKING:
    from raftlog.client.admin.security import SecurityDescription
    from raftlog.console.site import Site

# -- users ---------------------------------------------------------------------------------------------------


class AddUser(Action, frozen=True):
    """Adds a user with a password, like ``raftlog users add``."""

    user: str

    async def plan(self, site: Site) -> Plan:
        await _dry_run(site).set_password(self.user, is_new=True)
        security = await site.log.describe_security()
        says = "The command prompts for the password."
        if security.settings.login != "required":
            says += " Logins are optional, so clients can still connect without a password."

        async def apply(confirmation: Confirmation) -> str:
            await site.log.add_user(self.user, _password_of(confirmation))
            return f"User {self.user} was added."

        command = site.shell.command("raftlog users add", [self.user])
        return Plan(basis={}, apply=apply, command=command, says=says)


class SetPassword(Action, frozen=True):
    """Changes a user's password, like ``raftlog users passwd``."""

    user: str

    async def plan(self, site: Site) -> Plan:
        await _dry_run(site).set_password(self.user, is_new=False)
        security = await site.log.describe_security()
        warnings = []
        if _is_current_user(security, self.user):
            warnings.append("this console logs in with the old password, so restart it afterwards")

        async def apply(confirmation: Confirmation) -> str:
            await site.log.set_password(self.user, _password_of(confirmation))
            return f"The password of user {self.user} was changed."

        return Plan(
            basis={},
            apply=apply,
            command=site.shell.command("raftlog users passwd", [self.user]),
            says="The command prompts for the password.",
            warnings=warnings,
        )


class RemoveUser(Action, frozen=True):
    """Removes a user, like ``raftlog users remove``."""

    user: str

    async def plan(self, site: Site) -> Plan:
        await _dry_run(site).remove_user(self.user)
        security = await site.log.describe_security()
        acls = sorted(acl for acl in security.acls if acl.principal == f"User:{self.user}")
        says = "This user will no longer be able to log in with a password."
        if acls:
            says += f" The {format_count(len(acls), 'permission')} for this user name will be kept."
        is_me = _is_current_user(security, self.user)

        async def apply(_: Confirmation) -> str:
            await site.log.remove_user(self.user)
            return f"User {self.user} was removed."

        return Plan(
            basis={"the user's list of permissions": acls},
            apply=apply,
            command=site.shell.command("raftlog users remove", [self.user]),
            says=says,
            warnings=["the console itself is logged in as this user"] if is_me else [],
            destroys=True,
            asks=self.user if is_me else "",
        )


def _dry_run(site: Site) -> SecurityDryRuns:
    return SecurityDryRuns(cluster_of(site.log))


def _password_of(confirmation: Confirmation) -> str:
    if not confirmation.password:
        raise ConfigError("the password must not be empty")
    return confirmation.password


def _is_current_user(security: SecurityDescription, user: str) -> bool:
    return security.me.principal == f"User:{user}"


# -- permissions ---------------------------------------------------------------------------------------------


class AddPermission(Action, frozen=True):
    """Adds ACLs, like ``raftlog acls allow`` and ``raftlog acls deny``."""

    permission: Literal["allow", "deny"]
    user: str
    operations: str
    """The operations to allow or deny, separated by commas."""
    resource: str
    name: str = ""
    prefix: bool = False
    host: str = ""
    """The client address that the ACLs apply to. An empty string means any address."""

    def _acls(self) -> tuple[Acl, ...]:
        if not self.operations:
            raise ConfigError("operations must not be empty: choose at least one")
        words = self.user, self.operations, self.resource, self.name or None
        host = self.host or ANY_HOST
        return parse_acls(Permission[self.permission.upper()], *words, prefix=self.prefix, host=host)

    async def plan(self, site: Site) -> Plan:
        new = self._acls()
        await _dry_run(site).change_acls(added=new)
        security = await site.log.describe_security()

        hints = _unknown_user_hint(new[0].principal, security.users)
        if new[0].resource is Resource.TOPIC and not self.prefix and new[0].name != ANY_NAME:
            hints += _unknown_name_hint("topic", self.name, (await site.latest_sample()).topics)

        command = site.shell.command(
            "raftlog acls allow" if self.permission == "allow" else "raftlog acls deny",
            [self.user, self.operations, self.resource, *([self.name] if self.name else [])],
            [("--prefix", self.prefix), ("--from", self.host or None)],
        )
        consequences = find_consequences(security, acls=[*security.acls, *new])

        async def apply(_: Confirmation) -> str:
            change = site.log.allow if self.permission == "allow" else site.log.deny
            words = self.user, self.operations, self.resource, self.name or None
            await change(*words, prefix=self.prefix, host=self.host or ANY_HOST)
            return f"Added {format_count(len(new), 'permission')}."

        return Plan(
            basis={},
            apply=apply,
            command=command,
            says=" ".join(hints),
            warnings=consequences,
            destroys=bool(consequences),
        )


class RemovePermission(Action, frozen=True):
    """Removes one ACL, like ``raftlog acls remove``."""

    sentence: str
    """The ACL to remove, in the form that ``raftlog acls list`` prints."""

    def _find(self, security: SecurityDescription) -> Acl:
        for acl in security.acls:
            if describe_acl(acl) == self.sentence:
                return acl
        raise ConfigError(f"permission {self.sentence!r} does not exist")

    async def plan(self, site: Site) -> Plan:
        """Return the preview of the removal: the equivalent shell command, and warnings about who loses
        access.
        """
        security = await site.log.describe_security()
        acl = self._find(security)
        await _dry_run(site).change_acls(removed=[acl])

        is_prefix = acl.pattern is Pattern.PREFIXED
        # The command takes a prefix as an ordinary name, followed by --prefix. The placeholder name here
        # serves only to get the word for the resource's type.
        resource = describe_resource(acl.resource, "prefix" if is_prefix else acl.name)
        words = [
            acl.permission.name.lower(),
            acl.principal if acl.principal in (ANONYMOUS, TRUSTED) else describe_principal(acl.principal),
            describe_operation(acl.operation),
            *([resource[0], acl.name] if is_prefix else resource),
        ]

        # Always pass --from. Without it, the command would remove the matching ACLs of every address.
        command = site.shell.command(
            "raftlog acls remove", words, [("--prefix", is_prefix), ("--from", acl.host)]
        )
        consequences = find_consequences(security, acls=[other for other in security.acls if other != acl])

        async def apply(_: Confirmation) -> str:
            await site.log.remove_acls([acl])
            return "The permission was removed."

        return Plan(basis={}, apply=apply, command=command, warnings=consequences, destroys=True)


def _unknown_user_hint(principal: str, users: Collection[str]) -> list[str]:
    # Names that contain "=" come from client certificates, so they are not in the list of password users.
    is_password_user = principal not in (ANYONE, ANONYMOUS) and "=" not in principal
    return _unknown_name_hint("user", principal.removeprefix("User:"), users) if is_password_user else []


def _unknown_name_hint(kind: str, name: str, known: Collection[str]) -> list[str]:
    """Return a hint if ``name`` is not in ``known``, since it may be a typo. Otherwise return an empty
    list.
    """
    if name in known:
        return []
    close = difflib.get_close_matches(name, known, n=1)
    suggestion = f" Did you mean {close[0]!r}?" if close else ""
    return [f"There is no {kind} {name!r} yet.{suggestion}"]


# -- quotas --------------------------------------------------------------------------------------------------


class _QuotaAction(Action, frozen=True):
    user: str | None = None
    """The user that the quota applies to.

    None means that the quota does not depend on the user. An empty string selects the default quota, which
    applies separately to each user without a quota of their own.
    """
    client_id: str | None = None
    """The client id that the quota applies to.

    None means that the quota does not depend on the client id. An empty string selects the default quota,
    which applies separately to each client id without a quota of its own.
    """

    def _entity_options(self) -> list[Option]:
        if self.user is None and self.client_id is None:
            raise ConfigError("a quota must apply to a user, a client id, or both: choose at least one")
        return [
            ("--user", parse_user(self.user)) if self.user else ("--each-user", self.user == ""),
            ("--client-id", self.client_id) if self.client_id else ("--each-client-id", self.client_id == ""),
        ]

    def _current_limits(self, security: SecurityDescription) -> dict[str, float]:
        for quota in security.quotas:
            if (quota.user, quota.client_id) == (self.user, self.client_id):
                return quota.limits
        return {}

    async def _plan_limits(
        self, site: Site, present: dict[str, float], limits: dict[str, float | None], done: str, **shown: Any
    ) -> Plan:
        """Return the plan that changes the limits ``present`` as ``limits`` says. None removes a limit."""
        await _dry_run(site).set_quota(limits, self.user, self.client_id)

        async def apply(_: Confirmation) -> str:
            await site.log.set_quota(limits, user=self.user, client_id=self.client_id)
            return done

        return Plan(basis={"the quota": present}, apply=apply, **shown)


class SetQuota(_QuotaAction, frozen=True):
    """Sets a quota's limits, like ``raftlog quotas set``.

    A limit with an empty value is removed, as with ``raftlog quotas remove``.
    """

    limits: dict[str, str] = msgspec.field(default_factory=dict)

    def _parsed_limits(self) -> dict[str, float | None]:
        numbers = {
            name: _parse_limit(name, text) if text.strip() else None for name, text in self.limits.items()
        }
        # This call only validates the names and the values.
        changed_limits({}, numbers)
        return numbers

    async def plan(self, site: Site) -> Plan:
        """Return the preview of the change: the equivalent shell commands, and hints for the user."""
        entity_options = self._entity_options()
        # A limit is None if the user has left its field empty, which removes it.
        parsed_limits = self._parsed_limits()
        security = await site.log.describe_security()

        assignments = [
            f"{name}={self.limits[name].strip()}"
            for name, limit in parsed_limits.items()
            if limit is not None
        ]
        removed = [
            name
            for name, limit in parsed_limits.items()
            if limit is None and name in self._current_limits(security)
        ]
        commands = [
            site.shell.command(prefix, words, entity_options)
            for prefix, words in (("raftlog quotas set", assignments), ("raftlog quotas remove", removed))
            if words
        ]
        if not commands:
            raise ConfigError("limits must not be empty: enter at least one limit")

        hints = _unknown_user_hint(f"User:{self.user}", security.users) if self.user else []
        if unchanged := [name for name in self._current_limits(security) if name not in parsed_limits]:
            hints.append(f"This quota already exists, and will keep its {' and '.join(unchanged)}.")
        return await self._plan_limits(
            site,
            self._current_limits(security),
            parsed_limits,
            "The quota was set.",
            command=" && ".join(commands),
            says=" ".join(["The limits apply to each broker separately.", *hints]),
        )


class RemoveQuota(_QuotaAction, frozen=True):
    """Removes all limits of a quota, like ``raftlog quotas remove``."""

    async def plan(self, site: Site) -> Plan:
        command = site.shell.command("raftlog quotas remove", [], self._entity_options())
        present = self._current_limits(await site.log.describe_security())
        if not present:
            raise ConfigError("no quota exists for this user and client_id")
        return await self._plan_limits(
            site,
            present,
            dict.fromkeys(present),
            "The quota was removed.",
            command=command,
            says=f"This removes the quota's {' and '.join(present)}.",
            destroys=True,
        )


def _parse_limit(name: str, text: str) -> float:
    if is_byte_rate(name):
        return float(number_in("bytes", text, name))
    try:
        return float(text)
    except ValueError:
        raise ConfigError(f"{name} must be a number, got {text!r}") from None
