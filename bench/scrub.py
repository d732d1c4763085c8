"""Measures how much scrubbing adds to the latency of single writes.

Three brokers on Ray store small batches, which cost the most to verify. Scrubbing is switched on and off in
all of them every half second, so that both states meet the same noise. A second series without scrubbing
shows how large that noise is.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from typing import Any, Final

import ray
from _ray import CLUSTER, own_cluster
from _report import arguments, percentile, show, write

from raftlog.actors.cluster.discovery import broker_actor
from raftlog.storage import scrubber

TURN_S: Final = 0.5
PERIODS: Final = 4
"""The run is divided into this many periods. Each has its own p99, which shows the spread."""
RATES: Final = {
    "off": 0.0,
    "off again": 0.0,
    "up to 90 GB a broker": scrubber.BYTES_PER_S_MIN,
    "1 TB a broker": 1e12 / scrubber.PASS_S,
}
"""The bytes per second at which each broker scrubs."""


def set_rate(actor: Any, bytes_per_s: float) -> None:
    """Make a broker scrub the stored topic over and over at this rate. This runs in the broker's actor."""
    broker = actor.host._broker

    async def scrub() -> None:
        (log,) = (each for each in broker.store.logs.values() if each.spec.topic == "stored")
        broker.scrubber._paced.bytes_per_s = bytes_per_s
        while bytes_per_s:
            await broker.scrubber._check_segment(log, log.segments[0])

    if hasattr(actor, "scrubbing") and not actor.scrubbing.cancel():
        actor.scrubbing.result()
    # The broker's own pass would disturb the series without scrubbing.
    broker.scrubber._progress.checked = None
    actor.scrubbing = asyncio.run_coroutine_threadsafe(scrub(), broker._loop)


def main() -> None:
    """Measure and report."""
    parser = arguments(__doc__)
    parser.add_argument("--rounds", type=int, default=20, help="in each period")
    options = parser.parse_args()
    latencies: dict[str, list[list[float]]] = {name: [[] for _ in range(PERIODS)] for name in RATES}
    with own_cluster() as log:
        actors = [broker_actor(CLUSTER, each.id) for each in log.describe_cluster().brokers]
        for topic in ("stored", "written"):
            log.create_topic(topic, partitions=1)
        with log.producer(batch_bytes=4096, compression="none") as producer:
            for _ in range(40_000):
                producer.send("stored", os.urandom(1000))
            producer.flush()
            for number in range(PERIODS * options.rounds):
                for name in random.sample(list(RATES), len(RATES)):
                    ray.get([each.__ray_call__.remote(set_rate, RATES[name]) for each in actors])
                    end = time.perf_counter() + TURN_S
                    while (began := time.perf_counter()) < end:
                        producer.send("written", b"x" * 100).result()
                        latencies[name][number // options.rounds].append(1000 * (time.perf_counter() - began))
    p99 = {name: [percentile(each, 99) for each in periods] for name, periods in latencies.items()}
    rows = [
        [name, f"{sum(map(len, latencies[name])):,}", *(f"{it:.2f}" for it in each)]
        for name, each in p99.items()
    ]
    show("Writes while scrubbing", ["scrubbing", "writes", *["p99 ms"] * PERIODS], rows)
    write(options.json, {"p99_ms": p99})


if __name__ == "__main__":
    main()
