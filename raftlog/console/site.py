"""The state and the helper functions that all of the console's request handlers share."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

import msgspec
from aiohttp import web

from raftlog.console.commands import CommandBuilder
from raftlog.console.response_cache import ResponseCache
from raftlog.errors import ConfigError, ConnectionLost
from raftlog.util.commands import shell_command
from raftlog.util.units import format_size

if TYPE_CHECKING:
    from raftlog import aio
    from raftlog.console.deployment_watcher import DeploymentWatcher
    from raftlog.console.record_follow import Follower
    from raftlog.console.record_scan import Scan
    from raftlog.console.sampler import Sample, Sampler


@dataclass(frozen=True, slots=True)
class Site:
    """The state that the console's request handlers share.

    Args:
        log: The cluster client, which runs on the server's event loop.
        sampler: Holds the latest sample of the cluster and the history of rates and lag.
        may_write: Whether the console may change the cluster.
        deployments: Fetches the status of deployments. It is None if the console was started with a user's
            login, or has no access to Ray.
        response_cache: A short-lived cache of broker responses.
        scans: The record searches and live views that can be resumed, by id.
        streams: The tasks that are streaming responses, which may never end. They are cancelled when the
            console is closed.
    """

    log: aio.Log
    sampler: Sampler
    may_write: bool
    deployments: DeploymentWatcher | None
    response_cache: ResponseCache = field(default_factory=ResponseCache)
    scans: dict[str, Scan | Follower] = field(default_factory=dict)
    streams: set[asyncio.Task[Any] | None] = field(default_factory=set)

    @property
    def shell(self) -> CommandBuilder:
        """A builder of shell commands that address this cluster."""
        return CommandBuilder(self.log.bootstrap)

    async def refresh_after_change(self) -> None:
        """Clear the cache and take a new sample, so that the next responses show a change that was just
        made.
        """
        self.response_cache.clear()
        await self.sampler.poll()

    async def latest_sample(self) -> Sample:
        """Return the latest sample of the cluster.

        Raises:
            ConnectionLost: No broker has responded yet.
        """
        sample = await self.sampler.sample()
        if sample is None:
            raise ConnectionLost("no broker has responded yet")
        return sample

    async def require_leaders(self, *topics: str) -> None:
        """Raise ConnectionLost if no broker responds, or if a partition of these topics has no leader.

        A page that asks the leaders itself would otherwise show nothing until its request times out.
        """
        sample = await self.latest_sample()
        if not sample.has_response:
            raise ConnectionLost(f"this page cannot be shown now: {self.sampler.last_error}")
        internal = {topic.name: topic for topic in sample.cluster.internal}
        for name in topics:
            topic = sample.topics.get(name) or internal.get(name)
            for partition in () if topic is None else topic.partitions:
                if partition.leader is None:
                    raise ConnectionLost(
                        f"this page cannot be shown while {name}[{partition.index}] has no leader"
                    )


SITE: Final = web.AppKey("site", Site)
PLAN_PATH_PREFIX: Final = "/api/plan/"
"""The URL prefix of action previews. POST requests under it change nothing, so they need no ``--write``."""


def json_response(value: Any, status: int = 200) -> web.Response:
    """Return a JSON response. Structs and dataclasses are encoded as objects, and bytes as base64."""
    return web.Response(body=msgspec.json.encode(value), status=status, content_type="application/json")


async def decode_body[BodyT: msgspec.Struct](request: web.Request, kind: type[BodyT]) -> BodyT:
    """Decode the JSON body of the request as the struct type ``kind``.

    Raises:
        ConfigError: The body is too large, or is not valid JSON for that type.
    """
    try:
        return msgspec.json.decode(await request.read(), type=kind)
    except web.HTTPRequestEntityTooLarge:
        limit = format_size(request.client_max_size)
        raise ConfigError(
            f"the console accepts requests of up to {limit}: use "
            f"{shell_command('raftlog produce', cluster=request.app[SITE].log.name)} for larger records"
        ) from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"invalid request body: {error}") from error
