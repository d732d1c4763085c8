"""Dry runs of changes to users, ACLs and quotas. Each raises the error that the change itself would."""

from collections.abc import Mapping, Sequence
from typing import Final

from raftlog.client.admin.methods import CALL_TIMEOUT_S, OfCluster
from raftlog.client.admin.security import _call_metadata_leader, _verifiers
from raftlog.net.rpc_security import AlterAclsRequest, AlterQuotaRequest, AlterUserRequest
from raftlog.security.acl_syntax import parse_new_user
from raftlog.security.acls import Acl, AclFilter

_ANY_PASSWORD: Final = "a dry run stores no password"


class SecurityDryRuns(OfCluster):
    """Lets the brokers check a change of the security settings without making it."""

    async def set_password(self, user: str, *, is_new: bool) -> None:
        """Check ``add_user`` if the user is new, and otherwise ``set_password``."""
        verifiers = await _verifiers(self._cluster, parse_new_user(user) if is_new else user, _ANY_PASSWORD)
        await self._send(AlterUserRequest(user, verifiers, exists=not is_new, is_dry_run=True))

    async def remove_user(self, user: str) -> None:
        """Check ``remove_user``."""
        await self._send(AlterUserRequest(user, {}, exists=True, is_dry_run=True))

    async def change_acls(self, *, added: Sequence[Acl] = (), removed: Sequence[Acl] = ()) -> None:
        """Check ``allow``, ``deny`` or ``remove_acls``."""
        await self._send(AlterAclsRequest(tuple(added), tuple(map(AclFilter.of, removed)), is_dry_run=True))

    async def set_quota(
        self, limits: Mapping[str, float | None], user: str | None, client_id: str | None
    ) -> None:
        """Check ``set_quota``."""
        await self._send(AlterQuotaRequest(user, client_id, dict(limits), is_dry_run=True))

    async def _send(self, request: AlterUserRequest | AlterAclsRequest | AlterQuotaRequest) -> None:
        await _call_metadata_leader(self._cluster, request, CALL_TIMEOUT_S)
