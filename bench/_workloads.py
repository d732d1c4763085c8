"""The workloads that several systems run: single records for latency, and loads of a Kafka client."""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import count
from typing import Any, Final, NamedTuple

from _records import orders
from _report import percentile
from _rounds import Metrics, Rounds, alternate
from contenders.base import UNCOUNTED, Contender

VALUE: Final = orders(1).values[0]
CALL_BYTES: Final = 1_000_000


class Load(NamedTuple):
    """A throughput workload: a method of ``KafkaClient``, the size of its values, and the partitions."""

    method: str
    value_bytes: int
    partitions: int = 1


LOADS: Final = {
    "send-100": Load("produce", 100),
    "batch-100": Load("produce_batch", 100),
    "batch-1000": Load("produce_batch", 1000),
    "partitions-64": Load("produce_batch", 100, partitions=64),
    "bulk-100000": Load("produce", 100_000),
    "consume": Load("consume", 100),
}

_numbers = count()


@contextmanager
def scratch_topic(contender: Contender, partitions: int = 1) -> Iterator[str]:
    """Create a topic, and delete it after the block."""
    topic = f"topic-{next(_numbers)}"
    contender.create(topic, partitions)
    try:
        yield topic
    finally:
        contender.delete(topic)


def check_held(contender: Contender, topic: str, acknowledged: int) -> None:
    """Raise ValueError unless the topic holds exactly as many records as were acknowledged."""
    if (held := contender.held(topic)) != acknowledged:
        raise ValueError(f"{acknowledged:,} records were acknowledged, but the topic holds {held:,}")


def latency(contender: Contender, calls: int) -> Metrics:
    """Measure how soon single records are acknowledged, and how soon they reach a waiting consumer."""
    metrics = {}
    for name, measure in (("ack", contender.sequential), ("end_to_end", contender.end_to_end)):
        with scratch_topic(contender) as topic:
            times = measure(topic, VALUE, calls)
            check_held(contender, topic, calls + UNCOUNTED)
        metrics |= {f"{name}_p{each}_ms": percentile(times, each) * 1e3 for each in (50, 99)}
    return metrics


def throughput(client: Any, load: Load, seconds: float) -> Metrics:
    """Measure one load of a Kafka client. A consumer reads what ``produce_batch`` writes in ``seconds``."""
    values = [os.urandom(load.value_bytes) for _ in range(CALL_BYTES // load.value_bytes)]
    write = client.produce if load.method == "produce" else client.produce_batch
    with scratch_topic(client, load.partitions) as topic:
        records, took = write(topic, values, seconds)
        check_held(client, topic, records + UNCOUNTED)
        if load.method == "consume":
            records, took = client.consume(topic, records + UNCOUNTED)
    return {"mb_per_s": records * load.value_bytes / took / 1e6}


def compare_latency(contenders: Mapping[str, Contender], calls: int, rounds: int) -> Rounds:
    """Measure the latency of all contenders, in alternating rounds."""
    return alternate(
        "latency", {name: partial(latency, each, calls) for name, each in contenders.items()}, rounds
    )


def compare_throughput(clients: Mapping[str, Any], name: str, seconds: float, rounds: int) -> Rounds:
    """Measure the load with this name for all Kafka clients, in alternating rounds."""
    runs = {each: partial(throughput, client, LOADS[name], seconds) for each, client in clients.items()}
    return alternate(name, runs, rounds)
