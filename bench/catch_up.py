"""Measures a writer's acknowledgements while many consumers read its topic from the beginning.

confluent-kafka runs on raftlog and on Apache Kafka with the same settings. The backlog consists of batches
with one record each, as a live stream leaves them. The writer sends at a fixed rate without waiting for
earlier records, so a stall delays all records that are due during it. The consumers run with the lowest
priority, because they stand in for programs on other machines.
"""

from __future__ import annotations

import multiprocessing
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from multiprocessing.connection import Connection
from typing import Any, Final

from _ray import own_cluster
from _report import arguments, percentile, write
from _rounds import Metrics, alternate
from _warm_up import add_warm_up_option, warm_up
from _workloads import VALUE, check_held, scratch_topic
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from contenders.base import UNCOUNTED, running
from contenders.on_kafka import (
    AT_ONCE,
    CONSUMED,
    CONSUMER,
    SYNCED,
    TIMEOUT_S,
    Kafka,
    drain,
    local_brokers,
    produce,
)
from contenders.on_raftlog import KafkaOnRaftlog

PARTITIONS: Final = 6
PROCESSES: Final = 4
"""The number of processes among which the consumers are divided."""
WRITES_PER_S: Final = 200
CATCH_UP_TIMEOUT_S: Final = 300.0
_LOWEST_PRIORITY: Final = 19
_FILL_STEP: Final = 1000


def fill(client: Any, topic: str, batches: int) -> None:
    """Write the backlog, with one record in each batch."""
    producer = Producer(client.connection | AT_ONCE | {"batch.num.messages": 1})
    for number in range(batches):
        produce(producer, topic, VALUE, partition=number % PARTITIONS)
        if number % _FILL_STEP == 0:
            drain(producer)
    drain(producer)
    check_held(client, topic, batches)


def read_backlog(
    settings: dict[str, Any], topic: str, consumers: int, records: int, pipe: Connection
) -> None:
    """Connect consumers, wait for a message on the pipe, and let each of them read this many records."""
    os.nice(_LOWEST_PRIORITY)
    left = {Consumer(settings | CONSUMER): records for _ in range(consumers)}
    for consumer in left:
        consumer.list_topics(topic, timeout=TIMEOUT_S)
    pipe.send("ready")

    pipe.recv()
    for consumer in left:
        consumer.assign([TopicPartition(topic, index, OFFSET_BEGINNING) for index in range(PARTITIONS)])
    while behind := [consumer for consumer, count in left.items() if count > 0]:
        for consumer in behind:
            messages = consumer.consume(CONSUMED, 0.001)
            assert not messages or messages[-1].error() is None, messages[-1].error()
            left[consumer] -= len(messages)
            # A consumer that has caught up would otherwise fetch every new record, which is another load.
            if left[consumer] <= 0:
                consumer.unassign()
    pipe.send("done")
    pipe.recv()  # Wait to be ended, so that closing the consumers does not disturb those of other processes.


@contextmanager
def waiting_consumers(client: Any, topic: str, consumers: int, records: int) -> Iterator[list[Connection]]:
    """Start the processes of :func:`read_backlog`, and yield their pipes once all consumers are connected."""
    context = multiprocessing.get_context("spawn")
    with ExitStack() as stack:
        pipes = []
        for number in range(PROCESSES):
            ours, theirs = context.Pipe()
            share = len(range(number, consumers, PROCESSES))
            process = context.Process(
                target=read_backlog, args=(client.connection, topic, share, records, theirs)
            )
            process.start()
            theirs.close()  # If the process fails, reading from the pipe then raises EOFError.
            stack.callback(process.join)
            stack.callback(process.kill)
            pipes.append(ours)
        for pipe in pipes:
            pipe.recv()
        yield pipes


def catch_up(client: Any, topic: str, consumers: int, records: int) -> Metrics:
    """Write at a fixed rate until all consumers have read ``records`` records, and return the latencies."""
    latencies: list[float] = []

    def acknowledged(due: float, error: Any, _: Any) -> None:
        assert error is None, error
        latencies.append(time.perf_counter() - due)

    producer = Producer(client.connection | AT_ONCE)
    for number in range(UNCOUNTED):
        producer.produce(topic, VALUE, partition=number % PARTITIONS)
    drain(producer)

    with waiting_consumers(client, topic, consumers, records) as pipes:
        for pipe in pipes:
            pipe.send("start")
        began = time.perf_counter()
        sent = 0
        while not all(pipe.poll() for pipe in pipes):
            due = began + sent / WRITES_PER_S
            if due - began > CATCH_UP_TIMEOUT_S:
                raise TimeoutError(f"the consumers did not catch up within {CATCH_UP_TIMEOUT_S:.0f} s")
            while (wait_s := due - time.perf_counter()) > 0:
                producer.poll(wait_s)
            producer.produce(
                topic, VALUE, partition=sent % PARTITIONS, on_delivery=partial(acknowledged, due)
            )
            producer.poll(0)
            sent += 1
        caught_up_s = time.perf_counter() - began
        drain(producer)
        assert [pipe.recv() for pipe in pipes] == ["done"] * PROCESSES

    return {
        "ack_p50_ms": percentile(latencies, 50) * 1e3,
        "ack_p99_ms": percentile(latencies, 99) * 1e3,
        "ack_max_ms": max(latencies) * 1e3,
        "caught_up_s": caught_up_s,
        "writes": sent,
    }


def main() -> None:
    """Measure and report."""
    parser = arguments(__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--consumers", type=int, default=60)
    parser.add_argument("--batches", type=int, default=20_000, help="in the backlog")
    add_warm_up_option(parser)
    options = parser.parse_args()

    with ExitStack() as stack:
        log = stack.enter_context(own_cluster(kafka_port=0))
        kafka = stack.enter_context(running(local_brokers()))
        clients = {
            "raftlog-synced": KafkaOnRaftlog(log),
            "kafka-synced": Kafka(kafka, SYNCED),
            "kafka-unsynced": Kafka(kafka),
        }
        runs = {}
        for name, client in clients.items():
            topic = stack.enter_context(scratch_topic(client, PARTITIONS))
            fill(client, topic, options.batches)
            runs[name] = partial(catch_up, client, topic, options.consumers, options.batches)

        warm_up(kafka, runs["kafka-synced"], options.warm_up)
        runs["raftlog-synced"]()
        results = alternate("catch-up", runs, options.rounds)
    figures = {"consumers": options.consumers, "batches": options.batches, "writes_per_s": WRITES_PER_S}
    write(options.json, figures | {"rounds": results})


if __name__ == "__main__":
    main()
