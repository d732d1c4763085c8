"""RPCs for users, ACLs, quotas and security settings. They all go to the leader of the metadata group.

As in ``rpc``, new fields are added at the end.
"""

from typing import Any

from raftlog.net.rpc import Request, Struct
from raftlog.security.acls import Acl, AclFilter
from raftlog.security.users import Verifier


class UserRow(Struct, frozen=True):
    name: str
    mechanisms: list[str]
    """The mechanisms with which the user can log in. Stored password verifiers are never included in a
    response.
    """


class QuotaRow(Struct, frozen=True):
    """The quota limits of a user, a client id, or both. See ``raftlog.state.metadata_commands.SetQuota``."""

    user: str | None
    client_id: str | None
    limits: dict[str, float]


class DescribeSecurityResponse(Struct, frozen=True):
    config: dict[str, Any]
    """The security settings that are configured explicitly."""
    users: list[UserRow]
    acls: list[Acl]
    quotas: list[QuotaRow]
    principal: str
    """The principal that sent the request. ``host`` is the address from which it connected."""
    host: str
    is_trusted: bool


class DescribeSecurityRequest(Request[DescribeSecurityResponse], frozen=True):
    api = 70
    response = DescribeSecurityResponse


class AlterSecurityResponse(Struct, frozen=True):
    version: int
    """The applied index of the metadata group on its leader."""
    config: dict[str, Any]
    """All explicitly configured security settings after the change."""


class AlterSecurityRequest(Request[AlterSecurityResponse], frozen=True):
    """Changes the cluster's security settings."""

    config: dict[str, Any]
    """The new values by setting name. A value of None resets the setting to its default."""

    api = 71
    response = AlterSecurityResponse


class AlterUserResponse(Struct, frozen=True):
    version: int


class AlterUserRequest(Request[AlterUserResponse], frozen=True):
    """Sets or removes a user's passwords. A user who has no password left is deleted."""

    name: str
    verifiers: dict[str, Verifier | None]
    """The password verifiers by login mechanism. A value of None removes that mechanism's password."""
    replace: bool = True
    """If True, the passwords of mechanisms that are not listed are removed."""
    exists: bool | None = None
    """True if the user must already exist, False if the user must not, and None if either is fine."""
    keep_acls: bool = False
    """If True, a new user may have a name to which ACLs already grant something."""
    is_dry_run: bool = False
    """If True, the request is checked and rejected as usual, but changes nothing."""

    api = 72
    response = AlterUserResponse


class AlterAclsResponse(Struct, frozen=True):
    version: int
    removed: list[list[Acl]]
    """For each filter in the request, the ACLs that it removed."""


class AlterAclsRequest(Request[AlterAclsResponse], frozen=True):
    """Removes the ACLs that match the filters in ``removed``, and then adds those in ``added``."""

    added: tuple[Acl, ...]
    removed: tuple[AclFilter, ...] = ()
    allow_everything: bool = False
    """If True, the request may remove the last ACL, after which every user may do everything."""
    is_dry_run: bool = False
    """If True, the request is checked and rejected as usual, but changes nothing."""

    api = 73
    response = AlterAclsResponse


class AlterQuotaResponse(Struct, frozen=True):
    version: int
    limits: dict[str, float]
    """All limits of the quota after the change."""


class AlterQuotaRequest(Request[AlterQuotaResponse], frozen=True):
    """Changes the quota limits of a user, of a client id, or of the combination of both."""

    user: str | None
    client_id: str | None
    limits: dict[str, float | None]
    """The new limits by name. A value of None removes that limit."""
    is_dry_run: bool = False
    """If True, the request is checked and rejected as usual, but changes nothing."""

    api = 74
    response = AlterQuotaResponse
