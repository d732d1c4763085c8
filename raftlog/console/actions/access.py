"""Console actions that change users, permissions and quotas."""

from __future__ import annotations

import difflib
from collections.abc import Collection
from typing import TYPE_CHECKING, Literal

import msgspec

from raftlog.client.admin.security import find_consequences, is_byte_rate
from raftlog.console.actions.action import Action, Plan, format_count
from raftlog.errors import ConfigError, UnknownUser, UserExists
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


class _WithPassword(Action, frozen=True):
    user: str
    password: str = ""
    """The new password. It may be empty while the action is only previewed, because the equivalent shell
    command prompts for it.
    """

    def __repr__(self) -> str:
        return f"{type(self).__name__}(user={self.user!r}, …)"

    def _checked_password(self) -> str:
        if not self.password:
            raise ConfigError("the password must not be empty")
        return self.password


class AddUser(_WithPassword, frozen=True):
    """Adds a user with a password, like ``raftlog users add``."""

    async def plan(self, site: Site) -> Plan:
        parse_user(self.user)
        security = await site.log.describe_security()
        if self.user in security.users:
            raise UserExists(f"user {self.user!r} already exists")
        says = "The command prompts for the password."
        if security.settings.login != "required":
            says += " Logins are optional, so clients can still connect without a password."
        return Plan(site.shell.command("raftlog users add", [self.user]), says)

    async def run(self, site: Site) -> str:
        await site.log.add_user(self.user, self._checked_password())
        return f"User {self.user} was added."


class SetPassword(_WithPassword, frozen=True):
    """Changes a user's password, like ``raftlog users passwd``."""

    async def plan(self, site: Site) -> Plan:
        security = await _require_user(site, self.user)
        warnings = []
        if _is_current_user(security, self.user):
            warnings.append("this console logs in with the old password, so restart it afterwards")
        command = site.shell.command("raftlog users passwd", [self.user])
        return Plan(command, "The command prompts for the password.", warnings)

    async def run(self, site: Site) -> str:
        await site.log.set_password(self.user, self._checked_password())
        return f"The password of user {self.user} was changed."


class RemoveUser(Action, frozen=True):
    """Removes a user, like ``raftlog users remove``."""

    user: str

    async def plan(self, site: Site) -> Plan:
        security = await _require_user(site, self.user)
        acl_count = sum(acl.principal == f"User:{self.user}" for acl in security.acls)
        says = "This user will no longer be able to log in with a password."
        if acl_count:
            says += f" The {format_count(acl_count, 'permission')} for this user name will be kept."
        is_me = _is_current_user(security, self.user)
        warnings = ["the console itself is logged in as this user"] if is_me else []
        command = site.shell.command("raftlog users remove", [self.user])
        return Plan(command, says, warnings, destroys=True, asks=self.user if is_me else "")

    async def run(self, site: Site) -> str:
        await site.log.remove_user(self.user)
        return f"User {self.user} was removed."


async def _require_user(site: Site, user: str) -> SecurityDescription:
    security = await site.log.describe_security()
    if user not in security.users:
        raise UnknownUser(f"user {user!r} does not exist")
    return security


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
        return Plan(command, " ".join(hints), consequences, destroys=bool(consequences))

    async def run(self, site: Site) -> str:
        change = site.log.allow if self.permission == "allow" else site.log.deny
        words = self.user, self.operations, self.resource, self.name or None
        await change(*words, prefix=self.prefix, host=self.host or ANY_HOST)
        return f"Added {format_count(len(self._acls()), 'permission')}."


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
        return Plan(command, warnings=consequences, destroys=True)

    async def run(self, site: Site) -> str:
        await site.log.remove_acls([self._find(await site.log.describe_security())])
        return "The permission was removed."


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
        return Plan(" && ".join(commands), " ".join(["The limits apply to each broker separately.", *hints]))

    async def run(self, site: Site) -> str:
        await site.log.set_quota(self._parsed_limits(), user=self.user, client_id=self.client_id)
        return "The quota was set."


class RemoveQuota(_QuotaAction, frozen=True):
    """Removes all limits of a quota, like ``raftlog quotas remove``."""

    async def _limits(self, site: Site) -> dict[str, float]:
        present = self._current_limits(await site.log.describe_security())
        if not present:
            raise ConfigError("no quota exists for this user and client_id")
        return present

    async def plan(self, site: Site) -> Plan:
        command = site.shell.command("raftlog quotas remove", [], self._entity_options())
        await self._limits(site)
        return Plan(command, "All limits of this quota will be removed.", destroys=True)

    async def run(self, site: Site) -> str:
        removed = dict.fromkeys(await self._limits(site))
        await site.log.set_quota(removed, user=self.user, client_id=self.client_id)
        return "The quota was removed."


def _parse_limit(name: str, text: str) -> float:
    if is_byte_rate(name):
        return float(number_in("bytes", text, name))
    try:
        return float(text)
    except ValueError:
        raise ConfigError(f"{name} must be a number, got {text!r}") from None
