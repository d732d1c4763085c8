"""Contenders for NATS JetStream: three servers, a file-backed stream with three replicas, and nats-py on
uvloop.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import uvloop
from _report import find_program
from tenacity import AsyncRetrying, stop_after_delay, wait_fixed

from contenders.base import (
    MESSAGE_BYTES_MAX,
    REPLICAS,
    UNCOUNTED,
    System,
    Unavailable,
    free_ports,
    listens,
)

CREATE_TIMEOUT_S: Final = 30.0
PENDING_MESSAGES: Final = 4000
"""nats-py's default for messages in flight."""
ASK_AGAIN_S: Final = 1.0
"""The timeout of the first requests, because those sent before there is a leader get no response."""


class NatsServers(System):
    """Three servers that form a JetStream cluster.

    Args:
        sync: the servers' ``sync_interval``; None: their default of two minutes.
    """

    def __init__(self, sync: str | None = None) -> None:
        super().__init__()
        self.name = f"nats-sync-{sync}" if sync else "nats"
        self.sync = sync
        self.urls: list[str] = []

    def start(self, directory: Path) -> None:
        program = find_program("nats-server")
        if program is None or find_spec("nats") is None:
            raise Unavailable("NATS is not installed: it needs nats-server on the path, and nats-py")
        directory.mkdir()
        ports = free_ports(2 * REPLICAS)
        clients, routes = ports[:REPLICAS], ports[REPLICAS:]
        for number, (client, route) in enumerate(zip(clients, routes, strict=True)):
            config = directory / f"server-{number}.conf"
            config.write_text(self._config(number, directory, client, route, routes))
            self.spawn([program, "-c", config], directory / f"server-{number}.txt")
        self.urls = [f"nats://127.0.0.1:{port}" for port in clients]
        for port in clients:
            self.wait_until(lambda port=port: listens(port), "it accepts connections")
        run(self._ready())

    def _config(self, number: int, directory: Path, client: int, route: int, routes: list[int]) -> str:
        others = ", ".join(f'"nats://127.0.0.1:{port}"' for port in routes)
        sync = f"sync_interval: {self.sync}" if self.sync else ""
        return f"""
            server_name: server-{number}
            listen: "127.0.0.1:{client}"
            max_payload: {MESSAGE_BYTES_MAX}
            max_pending: {8 * MESSAGE_BYTES_MAX}
            jetstream {{ store_dir: "{directory}/server-{number}", max_memory_store: 1GB, max_file_store: 64GB
                         {sync} }}
            cluster {{ name: bench, listen: "127.0.0.1:{route}", routes: [{others}] }}
        """

    async def _ready(self) -> None:
        """Wait until a stream can be created."""
        retrying = AsyncRetrying(stop=stop_after_delay(CREATE_TIMEOUT_S), wait=wait_fixed(0.1), reraise=True)
        try:
            await retrying(make_stream, self, "ready", timeout=ASK_AGAIN_S)
        except Exception as error:  # a cluster without a leader fails in several ways
            raise Unavailable(f"{self.name}: no stream can be created: {error!r}") from error
        async with connected(self) as (_, jetstream):
            await jetstream.delete_stream("ready")


def run[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on a new uvloop loop."""
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(work)


@asynccontextmanager
async def connected(
    system: NatsServers, pending: int = PENDING_MESSAGES, timeout: float = CREATE_TIMEOUT_S
) -> AsyncIterator[tuple[Any, Any]]:
    """Open a connection, and yield it with its JetStream context."""
    import nats

    client = await nats.connect(servers=system.urls, pending_size=4 * MESSAGE_BYTES_MAX)
    try:
        yield client, client.jetstream(timeout=timeout, publish_async_max_pending=pending)
    finally:
        await client.close()


async def leader_url(system: NatsServers, topic: str) -> str:
    """Return the URL of the server that leads a stream."""
    async with connected(system) as (_, jetstream):
        leader = (await jetstream.stream_info(topic)).cluster.leader
    return system.urls[int(leader.removeprefix("server-"))]


async def make_stream(system: NatsServers, topic: str, timeout: float = CREATE_TIMEOUT_S) -> None:
    """Create a stream with one subject of the same name."""
    async with connected(system, timeout=timeout) as (_, jetstream):
        await jetstream.add_stream(name=topic, subjects=[topic], num_replicas=REPLICAS, storage="file")


class Nats:
    """The contender that uses nats-py. A topic is a stream, which has no partitions."""

    def __init__(self, servers: NatsServers) -> None:
        self._servers = servers

    def create(self, topic: str, partitions: int) -> None:
        if partitions != 1:
            raise ValueError(f"a NATS stream has one partition, got partitions={partitions}")
        run(make_stream(self._servers, topic))

    def delete(self, topic: str) -> None:
        async def go() -> None:
            async with connected(self._servers) as (_, jetstream):
                await jetstream.delete_stream(topic)

        run(go())

    def held(self, topic: str) -> int:
        async def go() -> int:
            async with connected(self._servers) as (_, jetstream):
                return int((await jetstream.stream_info(topic)).state.messages)

        return run(go())

    def sequential(self, topic: str, value: bytes, count: int) -> list[float]:
        async def go() -> list[float]:
            async with connected(self._servers) as (_, jetstream):
                return await stepwise(lambda: jetstream.publish(topic, value), count)

        return run(go())

    def end_to_end(self, topic: str, value: bytes, count: int) -> list[float]:
        return run(self._end_to_end(topic, value, count))

    async def _end_to_end(self, topic: str, value: bytes, count: int) -> list[float]:
        async with connected(self._servers) as (_, jetstream):
            subscription = await jetstream.subscribe(topic, stream=topic, ordered_consumer=True)

            async def once() -> None:
                outcome = await jetstream.publish_async(topic, value)
                await subscription.next_msg(CREATE_TIMEOUT_S)
                outcomes.append(outcome)

            outcomes: list[asyncio.Future[Any]] = []
            times = await stepwise(once, count)
            await asyncio.gather(*outcomes)
        return times


async def stepwise(step: Callable[[], Awaitable[Any]], count: int) -> list[float]:
    """Return the duration in seconds of each of ``count`` calls, which follow ``UNCOUNTED`` untimed ones."""
    times = []
    for number in range(UNCOUNTED + count):
        begin = time.perf_counter()
        await step()
        if number >= UNCOUNTED:
            times.append(time.perf_counter() - begin)
    return times
