"""The state and the helper functions that all of the console's request handlers share."""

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
    """The state that the console's request handlers share.

    Args:
        log: The cluster client, which runs on the server's event loop.
        sampler: Holds the latest sample of the cluster and the history of rates and lag.
        may_write: Whether the console may change the cluster.
        answers: A short-lived cache of broker responses.
        scans: The record searches that can be resumed, by id.
        streams: The tasks that are streaming responses, which may never end. They are cancelled when the
            console is closed.
    """

    log: aio.Log
    sampler: Sampler
    may_write: bool
    answers: SharedAnswers = field(default_factory=SharedAnswers)
    scans: dict[str, Scan] = field(default_factory=dict)
    streams: set[asyncio.Task[Any] | None] = field(default_factory=set)

    @property
    def shell(self) -> Shell:
        """A builder of shell commands that address this cluster."""
        return Shell(self.log.bootstrap)

    async def changed(self) -> None:
        """Clear the cache and take a new sample, so that the next responses show a change that was just
        made.
        """
        self.answers.forget()
        await self.sampler.look()

    async def look(self) -> Sample:
        """Return the latest sample of the cluster.

        Raises:
            ConnectionLost: No broker has responded yet.
        """
        seen = await self.sampler.sample()
        if seen is None:
            raise ConnectionLost("no broker has responded yet")
        return seen


Wish = TypeVar("Wish", bound=msgspec.Struct)

SITE: Final = web.AppKey("site", Site)
PLANS: Final = "/api/plan/"
"""The URL prefix of action previews. POST requests under it change nothing, so they need no ``--write``."""


def answer(value: Any, status: int = 200) -> web.Response:
    """Return a JSON response. Structs and dataclasses are encoded as objects, and bytes as base64."""
    return web.Response(body=msgspec.json.encode(value), status=status, content_type="application/json")


async def told(request: web.Request, kind: type[Wish]) -> Wish:
    """Decode the JSON body of the request as the struct type ``kind``.

    Raises:
        ConfigError: The body is too large, or is not valid JSON for that type.
    """
    try:
        return msgspec.json.decode(await request.read(), type=kind)
    except web.HTTPRequestEntityTooLarge:
        limit = say_size(request.client_max_size)
        raise ConfigError(
            f"the console accepts requests of up to {limit}: use `raftlog produce` for larger records"
        ) from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"invalid request body: {error}") from error
