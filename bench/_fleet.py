"""Runs three raftlog brokers as plain processes without Ray, so that a benchmark can place and restart them.

Each process runs this file, and exchanges lines of JSON with the benchmark on its standard streams.
"""

import asyncio
import json
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, Self

import uvloop
from contenders.base import LOOPBACK, Host

from raftlog.actors.options import BROKER_VARIABLES
from raftlog.broker.bootstrap.founding import FoundingPlan, found
from raftlog.broker.broker import BrokerPlace
from raftlog.broker.start import start_broker
from raftlog.broker.tuning import open_files
from raftlog.broker.tuning.gc_tuning import raise_gc_thresholds
from raftlog.broker.tuning.malloc_tuning import keep_freed_memory
from raftlog.client.cluster.cluster_client import Bootstrap
from raftlog.config import BrokerConfig
from raftlog.kafka.listener import start_listener
from raftlog.net.network import real_runtime
from raftlog.storage.real_disk import RealDisk

TIMEOUT_S: Final = 120.0
SWITCH_INTERVAL_S: Final = 0.0002
"""The value of raftlog.actors.brokers.hosted_broker, which cannot be imported without importing Ray."""


class Fleet:
    """A new cluster with a broker on each host and its data in ``folder``. It runs in a ``with`` block."""

    def __init__(self, folder: Path, hosts: Sequence[Host] = LOOPBACK) -> None:
        self._folders = [folder / str(number) for number in range(len(hosts))]
        self._hosts = hosts
        self._plan = FoundingPlan.new("bench", range(len(hosts)))
        self._processes: list[subprocess.Popen[str]] = []
        self.bootstrap: Bootstrap

    def __enter__(self) -> Self:
        asyncio.run(self._format())
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    async def _format(self) -> None:
        for number, folder in enumerate(self._folders):
            disk = RealDisk(folder)
            await found(disk, self._plan, number)
            await disk.close()

    @property
    def pids(self) -> list[int]:
        """The process ids of the brokers."""
        return [process.pid for process in self._processes]

    def start(self) -> None:
        """Start the brokers, give them each other's addresses, and wait until all are ready."""
        for host, folder in zip(self._hosts, self._folders, strict=True):
            command = [*host.prefix, sys.executable, __file__, str(folder), host.address]
            self._processes.append(
                subprocess.Popen(
                    command,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    text=True,
                    env=os.environ | BROKER_VARIABLES,
                )
            )
        addresses = self._request("address")
        self._request(addresses)
        places = tuple((host, port) for _, host, port in addresses)
        self.bootstrap = Bootstrap("bench", self._plan.cluster_id, self._plan.secret, places)

    def kill(self) -> None:
        """End all brokers with SIGKILL."""
        for process in self._processes:
            process.kill()
        for process in self._processes:
            process.communicate()
        self._processes.clear()

    def wait_for_leaders(self, partitions: int) -> None:
        """Wait until this many partitions have a leader."""
        deadline = time.monotonic() + TIMEOUT_S
        while (led := sum(self._request("led"))) < partitions:
            if time.monotonic() > deadline:
                raise TimeoutError(
                    f"only {led} of {partitions} partitions have a leader after {TIMEOUT_S:.0f} s"
                )
            time.sleep(0.1)

    def _request(self, message: Any) -> list[Any]:
        for process in self._processes:
            print(json.dumps(message), file=process.stdin, flush=True)
        return [json.loads(process.stdout.readline()) for process in self._processes]


async def serve(folder: Path, address: str) -> None:
    """Run one broker, tuned like one in a Ray actor, until standard input is closed."""
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    open_files.raise_open_file_limit()
    raise_gc_thresholds()
    keep_freed_memory()
    config = BrokerConfig(kafka_port=0, kafka_host=address, kafka_login="optional")
    place = BrokerPlace(host=address, node_id=folder.name)
    broker = await start_broker(real_runtime(), RealDisk(folder), config=config, place=place)
    await start_listener(broker)
    while line := await asyncio.to_thread(sys.stdin.readline):
        response: Any = None
        match json.loads(line):
            case "address":
                response = broker.address
            case "led":
                response = sum(
                    each.staged is not None for each in broker.replicas if not each.log.spec.internal
                )
            case addresses:
                broker.learn({number: tuple(each) for number, each in enumerate(addresses)})
                await asyncio.wait_for(broker.ready(), TIMEOUT_S)
        print(json.dumps(response), flush=True)
    await broker.abort()


if __name__ == "__main__":
    uvloop.run(serve(Path(sys.argv[1]), sys.argv[2]))
