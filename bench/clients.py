"""Measures the processor time of raftlog's client beside confluent-kafka's, on the same three brokers.

Both clients compress with lz4, and send idempotently to a topic with six partitions. confluent-kafka encodes
and decodes JSON with msgspec. The brokers have processes of their own, so their time is not counted.
"""

import json
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Final
from uuid import UUID

import confluent_kafka
import msgspec
from _fleet import Fleet
from _records import orders
from _report import arguments, write
from _rounds import Metrics, alternate
from _workloads import check_held, scratch_topic
from contenders.on_raftlog import TIMEOUT_S, Raftlog

import raftlog

PARTITIONS: Final = 6
CALL_RECORDS: Final = 10_000
FULL_LINGER_MS: Final = 2000
"""With this linger time, batches are always full. With the default, their size depends on the machine."""
SHORT_LINGER_MS: Final = 5  # librdkafka's default
LARGE_BYTES: Final = 1_000_000
RECORDS_PER_LARGE: Final = 2_000
"""A round has one large record for this many small ones."""

Load = Callable[[], tuple[list[Any], list[Any]]]
"""Returns the values and the keys for one round."""


@contextmanager
def timed(count: int) -> Iterator[Metrics]:
    """Yield a dict that gets the processor time of the block, for all threads, divided by ``count``."""
    metrics: Metrics = {}
    began = time.process_time()
    yield metrics
    metrics["cpu_us"] = (time.process_time() - began) / count * 1e6


def loads(count: int) -> dict[str, Load]:
    """Return what is sent in each row."""
    (keys, values), random = orders(count), Random(1)
    texts, dicts = [key.decode() for key in keys], [json.loads(value) for value in values]
    with_none = [each | {"coupon": None} for each in dicts]
    large = [random.randbytes(LARGE_BYTES) for _ in range(max(count // RECORDS_PER_LARGE, 1))]
    return {
        "keys": lambda: (values, keys),
        "unique": lambda: (values, [str(UUID(int=random.getrandbits(128))) for _ in values]),
        "dicts": lambda: (dicts, texts),
        "none": lambda: (with_none, texts),
        "no-keys": lambda: (values, [None] * count),
        "large": lambda: (large, [None] * len(large)),
    }


def send(log: raftlog.Log, topic: str, load: Load, linger_ms: int, *, in_bulk: bool = False) -> Metrics:
    """Send the records with raftlog's client, which has connected beforehand."""
    values, keys = load()
    calls = [
        (values[at:][:CALL_RECORDS], keys[at:][:CALL_RECORDS]) for at in range(0, len(keys), CALL_RECORDS)
    ]
    with log.producer(linger_ms=linger_ms) as producer:
        for partition in range(PARTITIONS):
            producer.send(topic, b"{}", partition=partition).result(TIMEOUT_S)
        with timed(len(values)) as metrics:
            if in_bulk:
                for each in calls:
                    producer.send_batch(topic, *each)
            else:
                for value, key in zip(values, keys, strict=True):
                    producer.send(topic, value, key=key)
            producer.flush(TIMEOUT_S)
    return metrics


def produce(servers: str, topic: str, load: Load, linger_ms: int, *, in_bulk: bool = False) -> Metrics:
    """Do the same as :func:`send` with confluent-kafka."""
    values, keys = load()
    messages = [{"value": value, "key": key} for value, key in zip(values, keys, strict=True)]
    calls = [messages[at:][:CALL_RECORDS] for at in range(0, len(messages), CALL_RECORDS)]
    settings = {"enable.idempotence": True, "compression.type": "lz4", "partitioner": "murmur2_random"}
    limits = {"queue.buffering.max.messages": 1_000_000, "message.max.bytes": 2 * LARGE_BYTES}
    producer = confluent_kafka.Producer(
        {"bootstrap.servers": servers, "linger.ms": linger_ms, "log_level": 2} | settings | limits
    )
    encode = msgspec.json.Encoder().encode
    for partition in range(PARTITIONS):
        producer.produce(topic, b"{}", partition=partition)
    producer.flush(TIMEOUT_S)
    with timed(len(values)) as metrics:
        if in_bulk:
            for each in calls:
                producer.produce_batch(topic, each)
        elif isinstance(values[0], dict):
            for value, key in zip(values, keys, strict=True):
                producer.produce(topic, encode(value), key=key)
        else:
            for value, key in zip(values, keys, strict=True):
                producer.produce(topic, value, key=key)
        producer.flush(TIMEOUT_S)
    return metrics


def poll(log: raftlog.Log, topic: str, count: int, *, parses: bool) -> Metrics:
    """Read the value of each record with a new consumer of raftlog."""
    with timed(count) as metrics, log.consumer(topic) as consumer:
        while count > 0:
            if not (records := consumer.poll(TIMEOUT_S)):
                raise TimeoutError(f"{count:,} records did not arrive within {TIMEOUT_S:.0f} s")
            _ = [each.json() for each in records] if parses else [each.value for each in records]
            count -= len(records)
    return metrics


def consume(servers: str, topic: str, count: int, *, parses: bool) -> Metrics:
    """Do the same as :func:`poll` with confluent-kafka."""
    settings = {"group.id": "unused", "enable.auto.commit": False, "check.crcs": True, "log_level": 2}
    decode = msgspec.json.decode
    with timed(count) as metrics:
        consumer = confluent_kafka.Consumer(
            {"bootstrap.servers": servers, "fetch.queue.backoff.ms": 10} | settings
        )
        consumer.assign([confluent_kafka.TopicPartition(topic, each, 0) for each in range(PARTITIONS)])
        while count > 0:
            if not (taken := consumer.consume(min(count, 500), TIMEOUT_S)):
                raise TimeoutError(f"{count:,} records did not arrive within {TIMEOUT_S:.0f} s")
            _ = [decode(each.value()) for each in taken] if parses else [each.value() for each in taken]
            count -= len(taken)
    consumer.close()
    return metrics


def measure(log: raftlog.Log, count: int, rounds: int) -> dict[str, Any]:
    """Return both clients' processor time in each round of each row."""
    contender, servers, sent, rows = Raftlog(log), log.kafka_servers, loads(count), {}

    def compare(
        name: str, ours: Callable[..., Metrics], theirs: Callable[..., Metrics], *given: Any, **how: bool
    ) -> None:
        runs = {
            "raftlog": partial(ours, log, *given, **how),
            "confluent": partial(theirs, servers, *given, **how),
        }
        rows[name] = alternate(name, runs, rounds)

    writes = [(name, load, FULL_LINGER_MS) for name, load in sent.items()]
    writes += [(f"{name}, default linger", load, SHORT_LINGER_MS) for name, load in sent.items()]
    for name, load, linger_ms in [*writes, ("batch", sent["keys"], FULL_LINGER_MS)]:
        with scratch_topic(contender, PARTITIONS) as topic:
            compare(name, send, produce, topic, load, linger_ms, in_bulk=name == "batch")
            check_held(contender, topic, 2 * rounds * (len(load()[0]) + PARTITIONS))
    for name, load in {"poll": sent["keys"], "json": sent["keys"], "poll-large": sent["large"]}.items():
        with scratch_topic(contender, PARTITIONS) as topic:
            for _ in range(3):
                send(log, topic, load, FULL_LINGER_MS)
            compare(name, poll, consume, topic, contender.held(topic), parses=name == "json")
    return rows


def main() -> None:
    """Measure and report."""
    parser = arguments(__doc__)
    parser.add_argument("--rounds", type=int, default=11)
    parser.add_argument("--records", type=int, default=40_000, help="in each round")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="raftlog-bench-") as folder,
        Fleet(Path(folder)) as fleet,
        raftlog.Log(fleet.bootstrap) as log,
    ):
        write(options.json, {"rows": measure(log, options.records, options.rounds)})


if __name__ == "__main__":
    main()
