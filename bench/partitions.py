"""Measures the cost of many partitions on three brokers, which run as local processes without Ray.

    python bench/partitions.py 1000 3000 10000        each partition count as one topic
    python bench/partitions.py 3000 --topics 10       spread over ten topics

Elapsed times depend on other load on the machine. CPU time, elections and memory hardly do.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

from contenders.base import cpu_seconds, resident_bytes

from raftlog.broker.bootstrap.founding import FoundingPlan, found
from raftlog.broker.tuning import open_files
from raftlog.broker.tuning.gc_tuning import raise_gc_thresholds
from raftlog.client.cluster.cluster_client import Bootstrap
from raftlog.client.consumer.sync_consumer import Consumer
from raftlog.client.log import Log
from raftlog.storage.real_disk import RealDisk

BROKERS: Final = 3
TOPICS_AT_ONCE: Final = 8
IDLE_S: Final = 20.0
TIMEOUT_S: Final = 600.0
FIGURES: Final = {
    "created_s": "created, and all partitions have leaders, s",
    "created_core_s": "processor time until they are at rest, all brokers, s",
    "elections": "elections per partition",
    "kb_per_replica": "memory per replica, KB",
    "idle_cores": "idle: share of a core, busiest broker",
    "first_ack_s": "first acknowledgement of a new producer, s",
    "first_record_s": "first record of a new consumer, s",
    "waiting_cores": "a consumer that waits: share of a core, client and brokers",
    "describe_s": "`describe_topic`, s",
    "topics_s": "`topics()`, s",
    "restart_s": "stopped in order: from the start until all are led, s",
    "restart_core_s": "processor time for that, all brokers, s",
    "killed_s": "killed: from the start until all are led, s",
}


class Member:
    """A broker in a process of its own. It answers questions on its standard input."""

    def __init__(self, folder: Path) -> None:
        self._process = subprocess.Popen(
            [sys.executable, __file__, "--broker", str(folder)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.pid = self._process.pid

    def answer(self) -> Any:
        """What it says next."""
        assert self._process.stdout is not None
        return json.loads(self._process.stdout.readline())

    def tell(self, what: Any) -> None:
        """Give it the addresses of all, or ask ("status") how many partitions it leads, and how many
        elections it has won."""
        assert self._process.stdin is not None
        print(json.dumps(what), file=self._process.stdin, flush=True)

    def stop(self) -> None:
        """In order: it closes its store."""
        assert self._process.stdin is not None
        self._process.stdin.close()

    def kill(self) -> None:
        """At once."""
        self._process.kill()

    def wait(self) -> None:
        """Until it has ended."""
        self._process.wait(TIMEOUT_S)


class Trio:
    """Three brokers and a client.

    Args:
        folder: where their data are, if there are any.
        plan: of their cluster.
    """

    def __init__(self, folder: Path, plan: FoundingPlan) -> None:
        self._begin = time.perf_counter()
        self.members = [Member(folder / str(number)) for number in range(BROKERS)]
        self.pids = [member.pid for member in self.members]
        addresses = {broker_id: address for broker_id, *address in (each.answer() for each in self.members)}
        for member in self.members:
            member.tell(addresses)
        reachable = tuple((host, port) for _, host, port in addresses.values())
        self.bootstrap = Bootstrap("bench", plan.cluster_id, plan.secret, reachable)

    def wait_until_led(self, partitions: int) -> int:
        """Wait until all are led. Returns how many elections there were."""
        while time.perf_counter() - self._begin < TIMEOUT_S:
            for member in self.members:
                member.tell("status")
            led, elections = map(sum, zip(*(member.answer() for member in self.members), strict=True))
            if led >= partitions:
                return int(elections)
            time.sleep(0.2)
        raise TimeoutError(f"{led} of {partitions} partitions are led after {TIMEOUT_S:.0f} s")

    @property
    def age_s(self) -> float:
        """Since the processes began."""
        return time.perf_counter() - self._begin


def measure(folder: Path, partitions: int, topics: int) -> dict[str, float]:
    """All figures, for so many partitions altogether."""
    plan = asyncio.run(found_cluster(folder))
    trio = Trio(folder, plan)
    result: dict[str, float] = {}
    try:
        with Log(trio.bootstrap) as log:
            result |= create(trio, log, partitions, topics)
            idle = _cores(trio.pids, IDLE_S)
            result["idle_cores"] = max(idle)
            with log.producer(linger_ms=0) as producer:
                result["first_ack_s"] = _seconds(lambda: producer.send("t0", b"x").result(TIMEOUT_S))
            with log.consumer("t0") as consumer:
                result["first_record_s"] = _seconds(lambda: consumer.poll(timeout=TIMEOUT_S))
                result["waiting_cores"] = _wait(consumer, trio.pids) - sum(idle)
            result["describe_s"] = _seconds(lambda: log.describe_topic("t0"))
            result["topics_s"] = _seconds(log.topics)
        for figure, end in (("restart_s", Member.stop), ("killed_s", Member.kill)):
            for member in trio.members:
                end(member)
            for member in trio.members:
                member.wait()
            trio = Trio(folder, plan)
            trio.wait_until_led(partitions)
            result[figure] = trio.age_s
            result.setdefault("restart_core_s", cpu_seconds(trio.pids))
    finally:
        for member in trio.members:
            member.kill()
            member.wait()
    return result


def create(trio: Trio, log: Log, partitions: int, topics: int) -> dict[str, float]:
    """Create so many partitions altogether. Returns what that takes."""
    while len(log.describe_cluster().brokers) < BROKERS:
        time.sleep(0.1)  # not all are registered yet
    memory, cpu, begin = [resident_bytes(pid) for pid in trio.pids], cpu_seconds(trio.pids), trio.age_s

    def create(number: int) -> None:
        log.create_topic(f"t{number}", partitions // topics, BROKERS, timeout=TIMEOUT_S)

    with ThreadPoolExecutor(TOPICS_AT_ONCE) as pool:
        list(pool.map(create, range(topics)))
    elections = trio.wait_until_led(partitions)
    created_s = trio.age_s - begin
    time.sleep(2.0)  # then the groups are at rest
    used = cpu_seconds(trio.pids) - cpu
    grown = [resident_bytes(pid) - before for pid, before in zip(trio.pids, memory, strict=True)]
    return {
        "created_s": created_s,
        "created_core_s": used,
        "elections": elections / partitions,
        "kb_per_replica": max(grown) / partitions / 1000,
    }


def _seconds(work: Callable[[], object]) -> float:
    begin = time.perf_counter()
    work()
    return time.perf_counter() - begin


def _wait(consumer: Consumer, pids: list[int]) -> float:
    """What is used while the consumer gets nothing, as a share of a core."""
    consumer.poll(timeout=2.0)  # then it has asked for all partitions
    pids = [*pids, os.getpid()]
    before = cpu_seconds(pids)
    consumer.poll(timeout=IDLE_S)
    return (cpu_seconds(pids) - before) / IDLE_S


def _cores(pids: list[int], seconds: float) -> list[float]:
    before = [cpu_seconds([pid]) for pid in pids]
    time.sleep(seconds)
    return [(cpu_seconds([pid]) - used) / seconds for pid, used in zip(pids, before, strict=True)]


async def found_cluster(folder: Path) -> FoundingPlan:
    """Found a cluster, each broker's data in a folder of its own."""
    plan = FoundingPlan.new("bench", range(BROKERS), random.Random())
    for number in range(BROKERS):
        disk = RealDisk(folder / str(number))
        await found(disk, plan, number)
        await disk.close()
    return plan


async def run_broker(folder: Path) -> None:
    """The process of a :class:`Member`."""
    from raftlog.broker.start import start_broker
    from raftlog.net.network import real_runtime

    open_files.raise_open_file_limit()
    raise_gc_thresholds()
    broker = await start_broker(real_runtime(), RealDisk(folder))
    print(json.dumps([broker.broker_id, *broker.address]), flush=True)
    loop = asyncio.get_running_loop()
    while line := await loop.run_in_executor(None, sys.stdin.readline):
        message = json.loads(line)
        if message == "status":
            led = sum(
                replica.staged is not None for replica in broker.replicas if not replica.log.spec.internal
            )
            print(json.dumps([led, broker.counters.elections_won]), flush=True)
        else:
            broker.learn({int(broker_id): tuple(address) for broker_id, address in message.items()})
    await broker.close()


def main() -> None:
    """Measure, and print a table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("partitions", type=int, nargs="+", help="how many altogether; a column for each")
    parser.add_argument("--topics", type=int, default=1, help="of how many topics (default: 1)")
    arguments = parser.parse_args()
    columns = []
    for partitions in arguments.partitions:
        with tempfile.TemporaryDirectory(prefix="raftlog-bench-") as folder:
            columns.append(measure(Path(folder), partitions, arguments.topics))
        print(f"{partitions} partitions: done", file=sys.stderr)
    print("| | " + " | ".join(f"{partitions:,}" for partitions in arguments.partitions) + " |")
    print("| --- |" + " --- |" * len(columns))
    for name, text in FIGURES.items():
        print(f"| {text} | " + " | ".join(f"{column[name]:.3g}" for column in columns) + " |")


if __name__ == "__main__":
    if sys.argv[1:2] == ["--broker"]:
        import uvloop

        uvloop.run(run_broker(Path(sys.argv[2])))
    else:
        main()
