"""The API of the Access page, which lists users, permissions and quotas."""

from __future__ import annotations

from collections import Counter
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final

from aiohttp import web

from raftlog.client.admin.security import is_byte_rate
from raftlog.console.listing import paginate
from raftlog.console.site import SITE, json_response
from raftlog.security.acl_syntax import (
    describe_acl,
    describe_operation,
    describe_principal,
    describe_resource,
)
from raftlog.security.acls import ANY_HOST, Acl, Pattern
from raftlog.util.units import format_size

if TYPE_CHECKING:
    from raftlog.client.admin.security import QuotaDescription, SecurityDescription

routes = web.RouteTableDef()

CACHE_TTL_S: Final = 1.5
_SORTS: Final = {
    "users": ("name", "permissions"),
    "permissions": ("user", "permission", "operation", "resource"),
    "quotas": ("user", "client_id"),
}


@routes.get("/api/access/{kind:users|permissions|quotas}")
async def access(request: web.Request) -> web.Response:
    """Return one page of the users, permissions or quotas, together with the total number of each."""
    site = request.app[SITE]
    kind = request.match_info["kind"]
    await site.require_leaders()
    security = await site.response_cache.get("security", CACHE_TTL_S, site.log.describe_security)

    if kind == "users":
        rows = _users(security)
    elif kind == "permissions":
        rows = [_permission(acl) for acl in sorted(security.acls)]
        if "user" in request.query:
            rows = [row for row in rows if row["user"] == request.query["user"]]
    else:
        rows = [_quota(quota) for quota in security.quotas]

    sorts = {name: itemgetter(name) for name in _SORTS[kind]}
    page = paginate(request, rows, itemgetter("text"), sorts)
    summary = {
        "counts": {
            "users": len(security.users),
            "permissions": len(security.acls),
            "quotas": len(security.quotas),
        },
        "login": security.settings.login,
        "tls": security.settings.tls,
        "super_users": [describe_principal(principal) for principal in security.settings.super_users],
    }
    return json_response(page | summary)


def _users(security: SecurityDescription) -> list[dict[str, Any]]:
    acl_counts = Counter(acl.principal for acl in security.acls)
    return [
        {
            "text": name,
            "name": name,
            "permissions": acl_counts[f"User:{name}"],
            "is_super": f"User:{name}" in security.settings.super_users,
            "is_me": security.me.principal == f"User:{name}",
        }
        for name in security.users
    ]


def _permission(acl: Acl) -> dict[str, Any]:
    is_prefix = acl.pattern is Pattern.PREFIXED
    kind, *name = describe_resource(acl.resource, "prefix" if is_prefix else acl.name)
    return {
        "text": describe_acl(acl),
        "user": describe_principal(acl.principal),
        "permission": acl.permission.name.lower(),
        "operation": describe_operation(acl.operation),
        "resource": kind,
        "name": acl.name if name else None,
        "is_prefix": is_prefix,
        "host": None if acl.host == ANY_HOST else acl.host,
    }


def _quota(quota: QuotaDescription) -> dict[str, Any]:
    return {
        "text": f"{quota.user or ''} {quota.client_id or ''}",
        "user": quota.user,
        "client_id": quota.client_id,
        "limits": {name: _format_limit(name, value) for name, value in quota.limits.items()},
    }


def _format_limit(name: str, limit: float) -> str:
    """Format a quota limit in a form that the quota dialog accepts as input, such as "1GiB"."""
    if not limit.is_integer():
        return str(limit)
    return format_size(int(limit)) if is_byte_rate(name) else str(int(limit))
