"""Who may ask the console what.

Every web page that a browser has open can send requests to servers on the loopback interface, and so can
every other user of the machine. So a request has to name this server as its host, which a page of another
name cannot do (DNS rebinding), and has to come from the console's own pages, as far as the browser says where
it comes from. Answers about the cluster need the console's token as well. The page sends it in a header,
which pages of other origins cannot add. There is no cookie that they could use.
"""

from __future__ import annotations

import hmac
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from aiohttp import web

from raftlog.console.site import PLANS, SITE, answer
from raftlog.errors import RaftlogError

if TYPE_CHECKING:
    from aiohttp.typedefs import Handler, Middleware

HOSTS: Final = frozenset({"127.0.0.1", "localhost", "::1"})
HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
_API: Final = "/api/"
_STATUS: Final = {
    "ConfigError": 400,
    "InvalidTopic": 400,
    "NoSuchId": 404,
    "OffsetOutOfRange": 400,
    "PermissionDenied": 403,
    "UnknownGroup": 404,
    "UnknownPartition": 404,
    "UnknownQueue": 404,
    "UnknownTask": 404,
    "UnknownTopic": 404,
    "UnknownTransactionalId": 404,
    "UnknownUser": 404,
}
_REFUSED: Final = 409
_NO_ANSWER: Final = 503


def guard(token: str) -> Middleware:
    """Make the middleware that all requests pass."""

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        refusal = _refusal(request, token)
        if refusal is not None:
            status, reason = refusal
            return answer({"error": "Refused", "message": reason}, status)
        try:
            return await handler(request)
        except RaftlogError as error:
            name = type(error).__name__
            status = _STATUS.get(name, _NO_ANSWER if error.retriable else _REFUSED)
            return answer({"error": name, "message": error.message}, status)

    return check


def _refusal(request: web.Request, token: str) -> tuple[int, str] | None:
    """Why a request is not answered, with its status; None: it is."""
    if _host_of(request) not in HOSTS:
        return 403, "the console answers as 127.0.0.1 and localhost only"
    origin = request.headers.get("Origin")
    if origin is not None and origin != f"http://{request.host}":
        return 403, "the console answers its own pages only"
    if not request.path.startswith(_API):
        return None
    given = request.headers.get("Authorization", "").removeprefix("Bearer ")
    if not hmac.compare_digest(given.encode(errors="surrogateescape"), token.encode()):
        return (
            401,
            "it lacks the token, or the console was started anew: open the address that it has printed",
        )
    only_reads = request.method in ("GET", "HEAD") or request.path.startswith(PLANS)
    if not only_reads and not request.app[SITE].may_write:
        return 403, "this console only reads; `raftlog console --write` may also change things"
    return None


def _host_of(request: web.Request) -> str | None:
    """The name by which the browser knows this server, without the port; None: it is no name."""
    try:
        return urlsplit(f"//{request.host}").hostname
    except ValueError:
        return None


async def add_headers(request: web.Request, response: web.StreamResponse) -> None:
    """Tell the browser to load and run nothing but the console's own files. For ``on_response_prepare``."""
    response.headers.update(HEADERS)
    response.headers["Cache-Control"] = "no-store" if request.path.startswith(_API) else "no-cache"
