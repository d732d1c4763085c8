"""Measures how a cluster's overhead grows with its number of brokers, run as local processes without Ray.

For each size, the benchmark bootstraps a cluster, lets it idle, creates a topic with one partition per
broker, and lets it idle again. Then it kills 30% of the brokers at once, including two of the five
voters, and the controller replaces their replicas after five seconds. The cluster of a thousand brokers
consists of mocks and one real broker, which is the metadata leader.

    python bench/brokers.py [--brokers N ...] [--mocks N] [--json PATH]
"""

from __future__ import annotations

import asyncio
import random
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from statistics import mean
from typing import Any, Final

from _fleet import PATIENCE_S, PROCESSES, Fleet, seconds_until
from _markdown import number
from _report import arguments, console, machine, show, write

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.log import Log
from raftlog.controller.controller import Controller, ObservedProcesses
from raftlog.controller.reconcile import JoinBroker, Node, Policy, StartBroker
from raftlog.net.network import real_runtime
from raftlog.net.rpc import CreateTopicRequest
from raftlog.state.image import Partition

TOPIC: Final = "wide"
REPLICAS: Final = 3
VOTERS: Final = 5
REPLACE_AFTER_MS: Final = 5000
SETTLE_S: Final = 3.0
IDLE_S: Final = 10.0
FIGURES: Final = {
    "ready_s": "all ready, s",
    "start_processor_s": "processor time for that, s",
    "idle_percent": "idle, % of a core for each broker",
    "idle_voter_percent": "idle, the busiest voter",
    "topic_s": "a topic with a partition for each broker, until all are led, s",
    "topic_processor_s": "processor time for that, s",
    "held_ms": "longest turn of the metadata leader's loop meanwhile, ms",
    "idle_topic_percent": "idle with that topic, % of a core for each broker",
    "led_s": "30 % killed: all partitions that kept a majority are led, s",
    "whole_s": "they have all replicas again, s (5 s are waited first)",
}


class Nodes:
    """The controller's view of a fleet: a node for each broker that runs."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet

    async def observe(self) -> ObservedProcesses:
        """Nodes go with their brokers."""
        running = frozenset(self._fleet.pipes)
        nodes = {f"node-{each}": Node(f"node-{each}", disks=frozenset({each})) for each in running}
        return ObservedProcesses(nodes, running)

    async def start(self, action: StartBroker) -> None:
        """No node has a broker that does not run."""

    async def join(self, action: JoinBroker) -> None:
        """No node is free."""


@contextmanager
def new_fleet(brokers: int, real: int) -> Iterator[Fleet]:
    """With data that go afterwards."""
    with tempfile.TemporaryDirectory() as folder, closing(Fleet(Path(folder), brokers, real)) as fleet:
        yield fleet


def idle_percents(fleet: Fleet) -> list[float]:
    """Of a core, for each broker."""
    time.sleep(SETTLE_S)
    before, began = fleet.processor_s(), time.monotonic()
    time.sleep(IDLE_S)
    after, seconds = fleet.processor_s(), time.monotonic() - began
    return [100 * (after[each] - before[each]) / seconds for each in after]


def leaders(fleet: Fleet) -> set[int]:
    """The partitions that are led."""
    return {partition for status in fleet.statuses() for partition in status.leads}


def measure(brokers: int) -> dict[str, float | None]:
    """The figures of a cluster of real brokers; None: it did not happen."""
    with new_fleet(brokers, brokers) as fleet:
        began = time.monotonic()
        fleet.start()
        ready_s = seconds_until(lambda: all(one.is_ready for one in fleet.statuses()), began)
        found = {"ready_s": ready_s, "start_processor_s": sum(fleet.processor_s().values())}
        if ready_s is None:
            return found
        idle = idle_percents(fleet)
        found |= {"idle_percent": mean(idle), "idle_voter_percent": max(idle[:VOTERS])}
        with Log(fleet.bootstrap) as log:
            log.topics()
            before, began = sum(fleet.processor_s().values()), time.monotonic()
            log.create_topic(TOPIC, brokers, REPLICAS, timeout=PATIENCE_S)
            found["topic_s"] = seconds_until(lambda: len(leaders(fleet)) == brokers, began)
            found["topic_processor_s"] = sum(fleet.processor_s().values()) - before
        found["idle_topic_percent"] = mean(idle_percents(fleet))
        return found | asyncio.run(lose_a_third(fleet, brokers))


async def lose_a_third(fleet: Fleet, brokers: int) -> dict[str, float | None]:
    """Kill brokers under the eyes of a controller."""
    client = ClusterClient(real_runtime(), fleet.bootstrap, "controller", role="controller")
    controller = Controller(client, Nodes(fleet), Policy(replace_after_ms=REPLACE_AFTER_MS, brokers=0))
    running = asyncio.create_task(controller.run())
    await asyncio.sleep(SETTLE_S)

    def partitions() -> tuple[Partition, ...]:
        assert controller.view is not None, "it has looked"
        return controller.view.image.topic(TOPIC).partitions

    rng = random.Random(brokers)
    dead = {*rng.sample(range(VOTERS), 2), *rng.sample(range(VOTERS, brokers), 3 * brokers // 10 - 2)}
    kept = [index for index, each in enumerate(partitions()) if len(dead & {*each.hosts.values()}) < 2]
    began = time.monotonic()
    fleet.kill(dead)
    controller.wake()  # as Ray has it woken
    led_s = await asyncio.to_thread(seconds_until, lambda: leaders(fleet).issuperset(kept), began)
    whole_s = await asyncio.to_thread(
        seconds_until, lambda: not any(dead & {*partitions()[each].hosts.values()} for each in kept), began
    )
    running.cancel()
    await client.close()
    return {"led_s": led_s, "whole_s": whole_s}


def measure_among_mocks(brokers: int) -> dict[str, float | None]:
    """The figures of the one real broker."""
    import _mocks

    with new_fleet(brokers, 1) as fleet:
        fleet.start()
        mine, theirs = PROCESSES.Pipe()
        mocks = PROCESSES.Process(
            target=_mocks.run, args=(fleet.plan, fleet.addresses[0], theirs), daemon=True
        )
        mocks.start()
        try:
            if not mine.poll(PATIENCE_S):
                raise SystemExit("the mocks are not registered")
            (idle,) = idle_percents(fleet)
            fleet.pipes[0].send("watch")
            asyncio.run(create_among_mocks(fleet, brokers))
            time.sleep(SETTLE_S)
            return {"idle_voter_percent": idle, "held_ms": 1000 * fleet.statuses()[0].held_s}
        finally:
            mocks.kill()


async def create_among_mocks(fleet: Fleet, brokers: int) -> None:
    """Without waiting for leaders, which mocks do not elect."""
    client = ClusterClient(real_runtime(), fleet.bootstrap, "admin")
    request = CreateTopicRequest(TOPIC, brokers, REPLICAS, {})
    await client.call_any(request, timeout=PATIENCE_S)
    await client.close()


def rows_of(sizes: dict[str, Any]) -> list[list[str]]:
    """Of the table."""

    def cell(figures: dict[str, float | None], key: str) -> str:
        return "" if key not in figures else "never" if (value := figures[key]) is None else number(value)

    return [[title, *(cell(each, key) for each in sizes.values())] for key, title in FIGURES.items()]


def main() -> None:
    """Measure, show and keep."""
    parser = arguments(__doc__.partition("\n")[0], "brokers")
    parser.add_argument("--brokers", type=int, nargs="*", default=[10, 30, 100], help="sizes, from 10 on")
    parser.add_argument("--mocks", type=int, default=999, help="brokers of the cluster with mocks; 0: none")
    options = parser.parse_args()
    if min(options.brokers, default=10) < 10:
        parser.error("a cluster here has at least 10 brokers")
    sizes = {}
    for brokers in options.brokers:
        console.print(f"{brokers} brokers")
        sizes[str(brokers)] = measure(brokers)
    if options.mocks:
        sizes[f"{options.mocks}, with mocks"] = measure_among_mocks(options.mocks)
    show("By the number of brokers", ["", *sizes], rows_of(sizes))
    write(options.json, {"machine": machine(), "sizes": sizes})


if __name__ == "__main__":
    main()
