"""Connects to brokers through Ray actor calls, for clients that cannot reach the brokers' ports. See
``raftlog.net.tunnel``.
"""

import asyncio
import time
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Final

import ray
from ray.exceptions import RayError

from raftlog.actors.broker import find_broker, running_brokers
from raftlog.actors.futures import result_of
from raftlog.actors.options import Actor
from raftlog.actors.ray_connection import attach_ray
from raftlog.client.cluster import user_calls
from raftlog.client.cluster.connections import Address
from raftlog.errors import ConnectionLost
from raftlog.net.network import StreamProtocol, ignore_exception
from raftlog.net.tunnel_dial import dial
from raftlog.util.shielding import shield

INFO_TIMEOUT_S: Final = 2.0
"""How long to wait for the broker actors to report their addresses."""
_CALL_LASTS_S: Final = 5.0
"""For how long a call by the program allows attaching to Ray. Its connection may have to await a backoff."""


class _Attachment:
    """Attaches this process to Ray, but after a ``ray.shutdown()`` only for a call by the program.

    If background work such as prefetching attached too, the program's next ``ray.init()`` would fail.
    """

    def __init__(self) -> None:
        self._allowed_until = inf

    def ensure(self, *, has_undelivered: bool) -> None:
        """Attach to Ray if necessary. Records that the program has sent count as a call in progress."""
        if not (ray.is_initialized() or has_undelivered or time.monotonic() < self._allowed_until):
            raise ConnectionLost(_SHUT_DOWN, hint="call ray.init() again")
        attach_ray()
        self._allowed_until = -inf
        if not user_calls.listeners:
            user_calls.listeners.append(self._note_call)

    def _note_call(self) -> None:
        self._allowed_until = -inf if ray.is_initialized() else time.monotonic() + _CALL_LASTS_S


_SHUT_DOWN: Final = "Ray was shut down in this process"
_attachment: Final = _Attachment()


class ActorTunnels:
    """Opens connections to a cluster's brokers through their actors. Brokers are identified by their
    addresses in the metadata.

    An instance must be used from a single event loop.

    Args:
        cluster: The name of the cluster.
        has_undelivered: Returns whether the client's producers have records to deliver.
    """

    def __init__(self, cluster: str, has_undelivered: Callable[[], bool]) -> None:
        self._cluster = cluster
        self._has_undelivered = has_undelivered
        self._actors: dict[Address, Actor] = {}
        self._refresh_task: asyncio.Task[None] | None = None

    async def addresses(self) -> list[Address]:
        """Return the addresses of the brokers whose actors currently respond.

        Raises:
            NoRay: This process is not attached to Ray, and no Ray cluster is running on this machine.
        """
        await self._refresh()
        return list(self._actors)

    async def connect(
        self, protocol_factory: Callable[[], StreamProtocol], host: str, port: int, *, timeout: float
    ) -> tuple[asyncio.Transport, StreamProtocol]:
        """Connect to a broker, like ``Network.connect``.

        Raises:
            ConnectionLost: No actor hosts a broker at this address, or the actor did not respond.
            NoRay: This process is not attached to Ray, and no Ray cluster is running on this machine.
        """
        address = host, port
        actor = self._actors.get(address)
        if actor is None:
            await self._refresh()
            actor = self._actors.get(address)
        if actor is None:
            raise ConnectionLost(
                f"cannot connect to {host}:{port} through Ray: cluster {self._cluster!r} has no broker "
                "actor with that address"
            )

        peer = f"the actor of the broker at {host}:{port}"
        try:
            return await dial(partial(_call, actor), protocol_factory, peer, timeout=timeout)
        except ConnectionLost:
            self._actors.pop(address, None)  # forget the actor, because a new one may have replaced it
            raise

    async def _refresh(self) -> None:
        if self._refresh_task is None or self._refresh_task.done():
            self._refresh_task = asyncio.get_running_loop().create_task(self._update_actors())
            self._refresh_task.add_done_callback(ignore_exception)
        await shield(self._refresh_task)

    async def _update_actors(self) -> None:
        find = partial(_find_actors, self._cluster, has_undelivered=self._has_undelivered())
        self._actors = await asyncio.get_running_loop().run_in_executor(None, find)


def _find_actors(cluster: str, *, has_undelivered: bool) -> dict[Address, Actor]:
    """Return the broker actors that respond, by broker address. This function blocks."""
    # Attach to Ray if necessary. After ``ray.shutdown()``, that is allowed only on behalf of the program:
    # during one of its calls, or while its producers still have records to deliver.
    _attachment.ensure(has_undelivered=has_undelivered)
    actor_by_ref = {
        actor.call.remote("info"): actor
        for broker_id in running_brokers(cluster)
        if (actor := find_broker(cluster, broker_id)) is not None
    }
    if not actor_by_ref:
        return {}

    responded, _ = ray.wait(list(actor_by_ref), num_returns=len(actor_by_ref), timeout=INFO_TIMEOUT_S)
    actors: dict[Address, Actor] = {}
    for ref in responded:
        try:
            info = ray.get(ref)
        except RayError:  # the actor has just died
            continue
        # The actor returns None until its broker has started.
        if info is not None:
            _, host, port = info.address
            actors[host, port] = actor_by_ref[ref]
    return actors


def _call(actor: Actor, message: bytes) -> asyncio.Future[bytes]:
    if not ray.is_initialized():
        # The call could start a new local Ray. The next connection attaches only to one that is running.
        raise ConnectionLost(_SHUT_DOWN)
    return result_of(actor.call.remote("exchange", message))
