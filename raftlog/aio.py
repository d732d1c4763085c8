"""The asyncio API: the same producers, consumers and Log as in ``raftlog``, with ``await``.

::

    log = await raftlog.aio.connect()
    async with log.producer() as producer:
        delivery = await producer.send("orders", b"value")     # waits for buffer room only
        meta = await delivery                                  # waits for the acknowledgement
    async with log.consumer("orders") as consumer:
        async for record in consumer:
            ...

Everything runs on the user's event loop. Only ``connect``, ``start`` and ``shutdown`` use a thread, to call
Ray. A Log can be used on several event loops, in sequence or concurrently, and opens separate connections on
each. A producer, a consumer or a ``process`` is bound to the loop on which it was created.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Literal

from raftlog.api import connect as clusters
from raftlog.api import lifecycle
from raftlog.api.aio_log import Log
from raftlog.client.cluster.start_options import StartOptions
from raftlog.client.consumer.aio_consumer import Consumer
from raftlog.client.consumer.aio_table import Table
from raftlog.client.producer.aio_producer import OnceTransaction, Producer, Transaction
from raftlog.client.runs.aio_run import Run
from raftlog.config import BrokerConfig
from raftlog.config.environment import Environment, Transport
from raftlog.processing.workers.aio_processing import AioProcessing as Processing
from raftlog.queues.aio_queue import Queue
from raftlog.util.units import Size, Span

__all__ = [
    "Consumer",
    "Log",
    "OnceTransaction",
    "Processing",
    "Producer",
    "Queue",
    "Run",
    "Table",
    "Transaction",
    "connect",
    "shutdown",
    "start",
]


async def start(
    name: str = "default",
    brokers: int | None = None,
    data_dir: str | Path | None = None,
    ephemeral: bool = False,
    brokers_per_node: int = 1,
    replace_after: Span = 30.0,
    config: Mapping[str, Any] | BrokerConfig | None = None,
    new: bool = False,
    kafka_port: int | None = None,
    tls: Literal["auto"] | None = None,
    archive: str | None = None,
    take_over: bool = False,
    cut: int | None = None,
    move_archive: str | None = None,
    *,
    recover_only: bool = False,
    options_file: str | Path | None = None,
    label_selector: Mapping[str, str] | None = None,
    broker_cpus: float = 0,
    broker_memory: Size = 0,
    upgrade: bool = False,
) -> Log:
    """Start a cluster on Ray. This is the async version of :func:`raftlog.start`."""
    options = StartOptions.from_arguments(locals())
    log = await asyncio.to_thread(lifecycle.start, options)
    return Log(log.bootstrap)


async def connect(
    name: str | None = None,
    timeout: float = 30.0,
    transport: Transport | None = None,
    *,
    servers: str | Iterable[str] | None = None,
    user: str | None = None,
    password: str | None = None,
    token: str | Callable[[], str] | None = None,
    ca_file: str | Path | None = None,
) -> Log:
    """Connect to a running cluster. This is the async version of :func:`raftlog.connect`."""
    bootstrap = await asyncio.to_thread(
        clusters.find_as_user, name, timeout, transport, servers, user, password, token, ca_file
    )
    if bootstrap is not None:
        return Log(bootstrap)

    name = name or Environment.read().cluster
    log = Log(await asyncio.to_thread(clusters.find, name, timeout, transport))
    try:
        await clusters.resolve_transport(log._connected(), timeout)
    except BaseException:  # The caller never gets the Log, so close it here before re-raising.
        await log.close()
        raise
    return log


async def shutdown(name: str = "default", force: bool = False) -> None:
    """Stop a cluster's brokers. This is the async version of :func:`raftlog.shutdown`."""
    await asyncio.to_thread(lifecycle.shutdown, name, force)
