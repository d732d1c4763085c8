"""Measures many small producers on raftlog, Apache Kafka and NATS JetStream.

Every request carries one record of 200 bytes. The requests arrive over 96 connections, for 12 partitions (on
NATS, streams) with three replicas. One load has a fixed rate, and shows what the servers spend on a light
load. In the other, every connection sends as fast as it gets responses. All servers run at the same time, but
only one contender is active at a time.

A separate measurement compares empty Ray tasks with tasks that each open a producer, send one record and
close the producer.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from fnmatch import fnmatch
from functools import partial
from typing import Any, Final, NamedTuple

import ray
from _ray import new_topic, own_cluster
from _report import arguments, console, percentile, write
from _rounds import Metrics, Rounds, alternate
from _single_records import (
    CONNECTIONS,
    PARTITIONS,
    PRODUCE_VERSION,
    VALUE,
    Connect,
    connected,
    kafka_port,
    native_port,
    nats_streams,
    send_for,
)
from _warm_up import add_warm_up_option, compiler_seconds, repeat_until_warm
from contenders.base import cpu_seconds, running
from contenders.on_kafka import SYNCED, Kafka, KafkaBrokers, local_brokers
from contenders.on_nats import Nats, NatsServers, leader_url, run

from raftlog import Log

LIGHT_PER_S: Final = 1000
TASKS_AT_ONCE: Final = 500
TASK_ROUNDS: Final = 3
WARM_UP_S: Final = 4.0


class Target(NamedTuple):
    """How to connect to one contender's partitions, and the process ids of its servers."""

    connect: Connect
    pids: Sequence[int]


def measure(target: Target, seconds: float, per_s: float | None) -> Metrics:
    """Measure one load. With ``per_s=None``, the load is as high as the servers allow."""

    async def send() -> Metrics:
        async with connected(target.connect) as senders:
            used, own, began = cpu_seconds(target.pids), time.thread_time(), time.perf_counter()
            times = await send_for(senders, seconds, per_s)
            took, own = time.perf_counter() - began, time.thread_time() - own
            used = cpu_seconds(target.pids) - used
        return {
            "per_s": len(times) / took,
            "cpu_us": used / len(times) * 1e6,
            "generator_cores": own / took,  # Near 1, the load generator would be the limit.
            "ack_p50_ms": percentile(times, 50) * 1e3,
            "ack_p99_ms": percentile(times, 99) * 1e3,
        }

    return run(send())


def on_kafka(brokers: KafkaBrokers, topic: str, settings: dict[str, str]) -> Target:
    """Create a topic on Kafka."""
    Kafka(brokers, settings).create(topic, PARTITIONS)
    return Target(kafka_port(brokers.servers, topic), brokers.pids())


def on_nats(servers: NatsServers) -> Target:
    """Create one stream for each partition on NATS."""
    names = [f"stream-{number}" for number in range(PARTITIONS)]
    for name in names:
        Nats(servers).create(name, 1)
    return Target(nats_streams({name: run(leader_url(servers, name)) for name in names}), servers.pids())


def warm_up(brokers: KafkaBrokers, targets: dict[str, Target], limit_s: float) -> list[Metrics]:
    """Load Kafka until it is warm. Return each step's figures for the full load without syncs."""

    def step() -> Metrics:
        # The other loads take other branches, which would make the JVM discard compiled code later.
        for name, per_s in (
            ("kafka-synced", None),
            ("kafka-synced", LIGHT_PER_S),
            ("kafka-unsynced", LIGHT_PER_S),
        ):
            measure(targets[name], WARM_UP_S / 8, per_s)
        found = measure(targets["kafka-unsynced"], WARM_UP_S, None)
        console.print(f"warm-up: {found['per_s']:,.0f} requests/s, {found['cpu_us']:,.0f} µs for each")
        return {name: found[name] for name in ("per_s", "cpu_us")}

    return repeat_until_warm(step, partial(compiler_seconds, brokers.pids()), limit_s) if limit_s else []


def measure_tasks(submit: Callable[[int], Any], seconds: float) -> Metrics:
    """Run Ray tasks for at least ``seconds``. ``submit`` starts the task with the given number."""
    count, began = 0, time.perf_counter()
    while (took := time.perf_counter() - began) < seconds:
        ray.get([submit(number) for number in range(TASKS_AT_ONCE)])
        count += TASKS_AT_ONCE
    return {"per_s": count / took}


def compare_tasks(log: Log, topic: str, seconds: float, rounds: int) -> Rounds:
    """Measure empty Ray tasks, and tasks that send one record as in the README."""

    @ray.remote
    def empty() -> None:
        pass

    @ray.remote
    def send_one(log: Log, key: bytes) -> None:
        with log.producer() as producer:
            producer.send(topic, VALUE, key=key)

    contenders = {
        "empty": partial(measure_tasks, lambda _: empty.remote(), seconds),
        "one-record": partial(measure_tasks, lambda number: send_one.remote(log, b"%d" % number), seconds),
    }
    contenders["one-record"]()  # Ray starts its workers, and they import raftlog.
    return alternate("tasks", contenders, rounds)


def compare_servers(log: Log, topic: str, options: argparse.Namespace) -> dict[str, Any]:
    """Measure both loads on all servers."""
    pids = [broker.pid for broker in log.describe_cluster().brokers]
    with ExitStack() as stack:
        kafka = stack.enter_context(running(local_brokers()))
        targets = {
            "raftlog": Target(native_port(log, topic), pids),
            "raftlog-kafka": Target(kafka_port(log.kafka_servers, topic), pids),
            "kafka-unsynced": on_kafka(kafka, "unsynced", {}),
            "kafka-synced": on_kafka(kafka, "synced", SYNCED),
            "nats-synced": on_nats(stack.enter_context(running(NatsServers("always")))),
            "nats-unsynced": on_nats(stack.enter_context(running(NatsServers()))),
        }
        chosen = [name for name in targets if any(fnmatch(name, each) for each in options.only)]
        has_kafka = any(name.startswith("kafka") for name in chosen)
        steps = warm_up(kafka, targets, options.warm_up if has_kafka else 0)
        for name in chosen:
            measure(targets[name], options.seconds / 2, None)
        loads = {
            load: alternate(
                load,
                {name: partial(measure, targets[name], options.seconds, per_s) for name in chosen},
                rounds,
            )
            for load, per_s, rounds in (
                ("most", None, options.rounds),
                ("light", LIGHT_PER_S, (options.rounds + 1) // 2),
            )
        }
    return {"kafka_warm_up": steps, "light_per_s": LIGHT_PER_S, "loads": loads}


def main() -> None:
    """Measure and report."""
    parser = arguments(__doc__)
    parser.add_argument("--rounds", type=int, default=9, help="at full load; the light load has half as many")
    parser.add_argument("--seconds", type=float, default=2.0, help="of sending in each measurement")
    add_warm_up_option(parser)
    parser.add_argument("--only", nargs="+", default=["*"], metavar="PATTERN", help="choose contenders")
    options = parser.parse_args()
    with own_cluster(kafka_port=0) as log:
        topic = new_topic(log, "records", PARTITIONS)
        servers = compare_servers(log, topic, options)
        # The tasks come last, because their workers stay connected to the brokers afterwards.
        tasks = compare_tasks(log, topic, options.seconds, min(options.rounds, TASK_ROUNDS))
    sizes = {"connections": CONNECTIONS, "partitions": PARTITIONS, "value_bytes": len(VALUE)}
    write(options.json, sizes | {"produce_version": PRODUCE_VERSION, "tasks": tasks} | servers)


if __name__ == "__main__":
    main()
