"""What the console's pages have in common."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec
from aiohttp import web

from raftlog.console.answers import SharedAnswers
from raftlog.console.commands import Shell
from raftlog.errors import ConfigError, ConnectionLost
from raftlog.units import say_size

if TYPE_CHECKING:
    from raftlog import aio
    from raftlog.console.record_scan import Scan
    from raftlog.console.sampler import Sample, Sampler


@dataclass(frozen=True, slots=True)
class Site:
    """What a page's requests need.

    Args:
        log: the cluster, on the event loop of the server.
        sampler: what was last seen of the cluster, and how it came to that.
        may_write: whether the page may change things.
        answers: what pages have just asked the brokers for.
        scans: searches for records that pages may go on with, by their names.
        streams: tasks whose answers may take for ever. They are cancelled when the console is closed.
    """

    log: aio.Log
    sampler: Sampler
    may_write: bool
    answers: SharedAnswers = field(default_factory=SharedAnswers)
    scans: dict[str, Scan] = field(default_factory=dict)
    streams: set[asyncio.Task[Any] | None] = field(default_factory=set)

    @property
    def shell(self) -> Shell:
        """Writes commands for this cluster."""
        return Shell(self.log.bootstrap)

    async def changed(self) -> None:
        """Look at the cluster anew, so that the next answers show what was just changed."""
        self.answers.forget()
        await self.sampler.look()

    async def look(self) -> Sample:
        """Return what was last seen of the cluster.

        Raises:
            ConnectionLost: no broker has answered yet.
        """
        seen = await self.sampler.sample()
        if seen is None:
            raise ConnectionLost("no broker has answered yet")
        return seen


Wish = TypeVar("Wish", bound=msgspec.Struct)

SITE: Final = web.AppKey("site", Site)
PLANS: Final = "/api/plan/"
"""Below this path, a POST changes nothing."""


def answer(value: Any, status: int = 200) -> web.Response:
    """Answer with JSON. Structs and dataclasses become objects, and bytes become base64."""
    return web.Response(body=msgspec.json.encode(value), status=status, content_type="application/json")


async def told(request: web.Request, kind: type[Wish]) -> Wish:
    """Return what the page has sent.

    Raises:
        ConfigError: it is something else.
    """
    try:
        return msgspec.json.decode(await request.read(), type=kind)
    except web.HTTPRequestEntityTooLarge:
        limit = say_size(request.client_max_size)
        raise ConfigError(f"the console takes up to {limit} at once; `raftlog produce` takes more") from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"the console does not understand this request: {error}") from error
