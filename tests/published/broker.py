"""Runs one broker as a process.

The process exits when raftlog reports that the broker has failed. :mod:`tests.published.cluster` then
restarts it, as the metadata actor would.
"""

import asyncio
import gc
import logging
import os
import random
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import uvloop

from raftlog.broker.broker import BrokerPlace
from raftlog.broker.coordinators import transaction_coordinator
from raftlog.broker.start import start_broker
from raftlog.broker.tuning.gc_tuning import raise_gc_thresholds
from raftlog.broker.tuning.open_files import raise_open_file_limit
from raftlog.config import BrokerConfig
from raftlog.errors import ForeignDataDir, RaftlogError
from raftlog.net.network import real_runtime
from raftlog.storage.real_disk import RealDisk
from tests.published.host import Place

READY = "the broker is ready"
EXIT_FAILED = 3
EXIT_REFUSED = 4
EXIT_REMOVED = 5
"""The exit code of a broker that was removed from the cluster, and must not be restarted."""


def slow_down(sync: Callable[[int], None], delay_file: Path) -> Callable[[int], None]:
    """Wrap a sync function so that it is delayed by about the number of milliseconds in the file."""
    pause = time.sleep

    def slow(fd: int) -> None:
        delay_ms = int(delay_file.read_text() or "0")
        if delay_ms:
            pause(delay_ms * random.uniform(0.5, 1.5) / 1000)
        sync(fd)

    return slow


def set_wall_clock(offset_file: Path) -> None:
    """Shift Python's wall clock forward by the number of seconds in the file. Brokers read no other wall
    clock.
    """
    real, real_ns = time.time, time.time_ns

    def ahead_s() -> float:
        return float(offset_file.read_text() or "0")

    time.time = lambda: real() + ahead_s()
    time.time_ns = lambda: real_ns() + int(ahead_s() * 1e9)


async def serve(data: Path, place: BrokerPlace, config: BrokerConfig) -> int:
    sys.setswitchinterval(0.0002)
    raise_open_file_limit()
    raise_gc_thresholds()
    stopped = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
    broker = await start_broker(real_runtime(), RealDisk(data), config=config, place=place)
    if config.kafka_port is not None:
        # Import this late, because it takes as long as all other imports together.
        from raftlog.kafka.listener import start_listener

        await start_listener(broker)
    gc.collect()
    gc.freeze()

    async def tell() -> None:
        await broker.ready()
        print(READY, flush=True)

    telling = asyncio.create_task(tell())
    stopping = asyncio.ensure_future(stopped.wait())
    ends: list[asyncio.Future[Any]] = [stopping, broker.failed]
    await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
    if broker.failed.done():
        error = broker.failed.result()
        print("the broker has failed:", error, flush=True)
        # Exit without cleanup, as when the metadata actor kills a failed broker.
        os._exit(EXIT_REMOVED if isinstance(error, ForeignDataDir) else EXIT_FAILED)
    telling.cancel()
    logging.info("the broker stops")
    await broker.close()
    logging.info("the broker has stopped")
    return 0


def main(
    host: Place,
    data: Path,
    address: str,
    port: int,
    delay_file: Path,
    config: dict[str, Any],
    epoch_max: int | None = None,
) -> int:
    """Run a broker until it is stopped or fails, and return the exit code.

    Args:
        host: The host on which the broker runs.
        address, port: Where the broker listens.
        delay_file: A file that holds the extra latency of each sync, in milliseconds.
        config: Settings of :class:`raftlog.config.BrokerConfig`.
        epoch_max: A reduced maximum for the epochs of transactional producers, or None for the default.
    """
    host.enter()
    set_wall_clock(Path(host.clock))
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname).1s %(name)s %(message)s")
    os.fdatasync = slow_down(os.fdatasync, delay_file)  # type: ignore[assignment]
    os.fsync = slow_down(os.fsync, delay_file)  # type: ignore[assignment]
    if epoch_max is not None:
        assert epoch_max < transaction_coordinator.EPOCH_MAX, (
            "epoch_max must be below the EPOCH_MAX that it replaces"
        )
        transaction_coordinator.EPOCH_MAX = epoch_max  # type: ignore[misc]
    place = BrokerPlace(host=address, port=port, node_id=host.name)
    try:
        return uvloop.run(serve(data, place, BrokerConfig(**config)))
    except RaftlogError:
        logging.exception("the broker does not start")
        return EXIT_REFUSED
