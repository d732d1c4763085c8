"""Runs brokers as local processes without Ray, for the ``brokers.py`` benchmark."""

from __future__ import annotations

import asyncio
import logging
import multiprocessing
import os
import sys
import time
from collections.abc import Callable, Iterable
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any, Final, NamedTuple

import uvloop
from contenders.base import cpu_seconds

from raftlog.broker.bootstrap.founding import FoundingPlan, found
from raftlog.broker.broker import Broker, BrokerPlace
from raftlog.broker.start import start_broker
from raftlog.broker.tuning import open_files
from raftlog.broker.tuning.gc_tuning import raise_gc_thresholds
from raftlog.client.cluster.cluster_client import Bootstrap
from raftlog.config import BrokerConfig
from raftlog.net.network import real_runtime
from raftlog.storage.real_disk import RealDisk

PROCESSES: Final = multiprocessing.get_context("forkserver")
"""A broker's process is a copy of one that has imported raftlog: on a cluster each node does that itself."""
PATIENCE_S: Final = 150.0
_LOOK_S: Final = 0.05
_LOOKING_SHARE: Final = 0.1
"""Of the time: to ask brokers takes the cores that they need."""
_PROBE_S: Final = 0.002


class Status(NamedTuple):
    """What a broker says when it is asked."""

    is_ready: bool
    """It is registered, and takes all brokers for alive."""
    leads: list[int]
    """Partitions."""
    held_s: float
    """The most processor time between two turns of its loop since it was last asked, if that is watched."""


class _Hosted:
    """A broker that obeys a pipe."""

    def __init__(self, broker: Broker, pipe: Connection) -> None:
        self._broker, self._pipe = broker, pipe
        self._loop = asyncio.get_running_loop()
        self._ready = self._loop.create_task(broker.ready())
        self._is_ready = False
        self._held_s = 0.0
        self.ended: asyncio.Future[None] = self._loop.create_future()
        pipe.send(broker.address)
        self._loop.add_reader(pipe.fileno(), self._obey)

    def _obey(self) -> None:
        try:
            order = self._pipe.recv()
        except (EOFError, OSError):
            self._loop.remove_reader(self._pipe.fileno())
            self.ended.set_result(None)
            return
        if order == "watch":
            self._watch(time.thread_time())
        elif order == "status":
            self._pipe.send(self._status())
        else:
            self._broker.learn(order)

    def _watch(self, before_s: float) -> None:
        now_s = time.thread_time()
        self._held_s = max(self._held_s, now_s - before_s)
        self._loop.call_later(_PROBE_S, self._watch, now_s)

    def _status(self) -> Status:
        broker, held_s, self._held_s = self._broker, self._held_s, 0.0
        leads = [each.log.spec for each in broker.replicas if each.staged is not None]
        if not self._is_ready and self._ready.done():
            self._is_ready = len(broker.alive_brokers()) == len(broker.identity.metadata_voters)
        return Status(self._is_ready, [spec.partition for spec in leads if not spec.internal], held_s)


async def _serve(folder: Path, pipe: Connection) -> None:
    place = BrokerPlace(node_id=folder.name)
    broker = await start_broker(real_runtime(), RealDisk(folder), config=BrokerConfig(), place=place)
    await _Hosted(broker, pipe).ended
    await broker.abort()


def _run(folder: Path, pipe: Connection) -> None:
    logging.disable(logging.WARNING)
    open_files.raise_open_file_limit()
    raise_gc_thresholds()
    uvloop.run(_serve(folder, pipe))


def _import_once() -> None:
    """Start the process of which the others are copies. It does not get this one's ``sys.path``."""
    os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
    PROCESSES.set_forkserver_preload(["brokers"])
    first = PROCESSES.Process(target=int)
    first.start()
    first.join()


class Fleet:
    """A new cluster. Its processes end with this one.

    Args:
        folder: for its data.
        brokers: how many it has.
        real: how many of them, from the first on, get a process here.
    """

    def __init__(self, folder: Path, brokers: int, real: int) -> None:
        self.plan = FoundingPlan.new("fleet", range(brokers))
        self.addresses: dict[int, tuple[int, str, int]] = {}
        self.pipes: dict[int, Connection] = {}
        self._folders = {each: folder / f"node-{each}" for each in range(real)}
        self._processes: dict[int, Any] = {}
        asyncio.run(self._found())
        _import_once()

    async def _found(self) -> None:
        for broker_id, folder in self._folders.items():
            disk = RealDisk(folder)
            await found(disk, self.plan, broker_id)
            await disk.close()

    def start(self) -> None:
        """Start all at once, and tell each where those are that have started before it."""
        for broker_id, folder in self._folders.items():
            self.pipes[broker_id], theirs = PROCESSES.Pipe()
            self._processes[broker_id] = PROCESSES.Process(target=_run, args=(folder, theirs), daemon=True)
            self._processes[broker_id].start()
            theirs.close()
        waiting = {pipe: broker_id for broker_id, pipe in self.pipes.items()}
        while waiting:
            for pipe in wait(waiting):
                self.addresses[waiting.pop(pipe)] = pipe.recv()
                pipe.send(self.addresses)

    @property
    def bootstrap(self) -> Bootstrap:
        """For clients."""
        places = tuple(self.addresses[each][1:] for each in self.pipes)
        return Bootstrap(self.plan.cluster_name, self.plan.cluster_id, self.plan.secret, places)

    def statuses(self) -> list[Status]:
        """Of the brokers that run."""
        for pipe in self.pipes.values():
            pipe.send("status")
        return [pipe.recv() for pipe in self.pipes.values()]

    def processor_s(self) -> dict[int, float]:
        """What each broker has used so far."""
        return {each: cpu_seconds([self._processes[each].pid]) for each in self.pipes}

    def kill(self, broker_ids: Iterable[int]) -> None:
        """SIGKILL, for all at once."""
        ending = [self._processes.pop(each) for each in broker_ids]
        for process in ending:
            process.kill()
        for process in ending:
            process.join()
        self.pipes = {each: self.pipes[each] for each in self._processes}

    def close(self) -> None:
        """End all."""
        self.kill(list(self._processes))


def seconds_until(is_reached: Callable[[], bool], since: float) -> float | None:
    """Wait for it. None: not within ``PATIENCE_S``."""
    while time.monotonic() - since < PATIENCE_S:
        used_s = time.process_time()
        if is_reached():
            return time.monotonic() - since
        time.sleep(max(_LOOK_S, (time.process_time() - used_s) / _LOOKING_SHARE))
    return None
