"""Measures the cost of exactly-once processing: ``log.process`` beside a plain loop and beside Kafka.

Every contender copies JSON records of about 100 bytes from one topic with four partitions to another. The
clock runs from the first record that the contender receives until its last output is acknowledged or
committed. The output is then read back, and must hold every record once, in order for each key.

    python bench/process.py                  # three brokers on Ray, and three of Apache Kafka
    python bench/process.py --no-kafka       # only raftlog
    python bench/process.py --local          # only raftlog, on a LocalCluster in this process
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial
from itertools import count
from operator import itemgetter
from statistics import median
from typing import Any, Final

from _ray import BROKERS, new_topic, own_cluster
from _records import Records, events
from _report import arguments, show, write
from _rounds import Metrics, alternate
from _warm_up import add_warm_up_option, warm_up
from contenders.base import running
from contenders.on_kafka import TIMEOUT_S, Kafka, drain, local_brokers, produce, receive

from raftlog import Log, Record
from raftlog.config import ProcessConfig
from raftlog.testing import LocalCluster

PARTITIONS: Final = 4
SMALL: Final = ProcessConfig().batch_records
LARGE: Final = 10_000
KAFKA_RECORDS_SHARE: Final = 0.1
"""With small transactions Kafka copies only this share of the records, which keeps the run short."""
KAFKA_PRODUCER: Final = {"compression.type": "lz4", "retry.backoff.ms": 5}
"""The default backoff of 100 ms would be spent whenever the previous commit is still being completed."""
KAFKA_CONSUMER: Final = {
    "enable.auto.commit": False,
    "auto.offset.reset": "earliest",
    "isolation.level": "read_committed",
    "queued.min.messages": 1_000_000,  # a full queue would pause fetching for a second
}

_numbers = count()


def check_copy(source: Records, output: Iterable[tuple[bytes, bytes]]) -> None:
    """Raise ValueError unless the output has each record of the source once, in order for each key."""
    by_key = partial(sorted, key=itemgetter(0))  # a stable sort, which keeps the order within a key
    found, expected = by_key(output), by_key(zip(source.keys, source.values, strict=True))
    if found != expected:
        raise ValueError(f"the {len(found):,} output records are not a copy of the {len(expected):,} inputs")


def plain_loop(log: Log, sink: str) -> float:
    """Consume and send without a transaction, and return the seconds that took."""
    with log.consumer("source") as consumer, log.producer() as producer:
        began = 0.0
        for record in consumer.records(until="end"):
            began = began or time.perf_counter()
            producer.send(sink, record.value, key=record.key)
        producer.flush()
        return time.perf_counter() - began


def process(log: Log, sink: str, **settings: Any) -> float:
    """Run an identity function exactly once, and return the seconds that took."""
    began = 0.0

    def identity(record: Record) -> bytes:
        nonlocal began
        began = began or time.perf_counter()
        return record.value

    log.process("source", sink, sink, identity, until="end", **settings).wait()
    return time.perf_counter() - began


def on_raftlog(log: Log, source: Records, copy: Callable[[Log, str], float]) -> Metrics:
    """Copy the source to a new topic, and check the copy."""
    sink = new_topic(log, f"sink-{next(_numbers)}", PARTITIONS)
    cpu = time.process_time()
    seconds = copy(log, sink)
    cpu = time.process_time() - cpu
    with log.consumer(sink) as consumer:
        check_copy(source, ((each.key, each.value) for each in consumer.records(until="end")))
    log.delete_topic(sink)
    return {"records_per_s": len(source.keys) / seconds, "cpu_us_per_record": cpu / len(source.keys) * 1e6}


def transactional_loop(kafka: Kafka, topic: str, sink: str, records: int, size: int) -> float:
    """Run confluent-kafka's consume-transform-produce loop, and return the seconds that took."""
    from confluent_kafka import Consumer, Producer

    producer = Producer(kafka.connection | KAFKA_PRODUCER | {"transactional.id": sink})
    producer.init_transactions(TIMEOUT_S)
    producer.list_topics(sink, TIMEOUT_S)  # so that the first transaction does not wait for metadata
    consumer = Consumer(kafka.connection | KAFKA_CONSUMER | {"group.id": sink})
    consumer.subscribe([topic])
    began = 0.0
    try:
        while records:
            messages = receive(consumer, min(size, records))
            began = began or time.perf_counter()
            producer.begin_transaction()
            for message in messages:
                producer.produce(sink, message.value(), message.key())
            offsets = consumer.position(consumer.assignment())
            producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), TIMEOUT_S)
            producer.commit_transaction(TIMEOUT_S)
            records -= len(messages)
        return time.perf_counter() - began
    finally:
        consumer.close()


def on_kafka(kafka: Kafka, topic: str, source: Records, size: int) -> Metrics:
    """Copy a topic of Kafka to a new one in transactions of ``size`` records, and check the copy."""
    from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

    sink, records = f"sink-{next(_numbers)}", len(source.keys)
    kafka.create(sink, PARTITIONS)
    cpu = time.process_time()
    seconds = transactional_loop(kafka, topic, sink, records, size)
    cpu = time.process_time() - cpu
    reader = Consumer(kafka.connection | KAFKA_CONSUMER | {"group.id": "check"})
    reader.assign([TopicPartition(sink, index, OFFSET_BEGINNING) for index in range(PARTITIONS)])
    output: list[Any] = []
    while len(output) < records:
        output += receive(reader, min(LARGE, records - len(output)))
    output += reader.consume(1, 0.1)  # any further record is a duplicate
    check_copy(source, ((each.key(), each.value()) for each in output))
    reader.close()
    kafka.delete(sink)
    return {"records_per_s": records / seconds, "cpu_us_per_record": cpu / records * 1e6}


def raftlog_contenders(log: Log, source: Records) -> dict[str, Callable[[], Metrics]]:
    """Fill raftlog's source topic, and return the ways to copy it."""
    new_topic(log, "source", PARTITIONS)
    with log.producer() as producer:
        for key, value in zip(*source, strict=True):
            producer.send("source", value, key=key)
    copies = {
        "plain": plain_loop,
        "process-default": process,
        "process": partial(process, batch_records=SMALL),
        "process-large": partial(process, batch_records=LARGE),
    }
    return {name: partial(on_raftlog, log, source, copy) for name, copy in copies.items()}


def kafka_contenders(kafka: Kafka, source: Records) -> dict[str, Callable[[], Metrics]]:
    """Fill Kafka's source topics, and return the transactional loop for each transaction size."""
    from confluent_kafka import Producer

    fewer = int(len(source.keys) * KAFKA_RECORDS_SHARE)
    part = Records(source.keys[:fewer], source.values[:fewer])
    contenders = {}
    for name, records, size in (("kafka", part, SMALL), ("kafka-large", source, LARGE)):
        kafka.create(name, PARTITIONS)
        producer = Producer(kafka.connection | KAFKA_PRODUCER | {"enable.idempotence": True})
        for key, value in zip(*records, strict=True):
            produce(producer, name, value, key=key)
        drain(producer)
        contenders[name] = partial(on_kafka, kafka, name, records, size)
    return contenders


def main() -> None:
    """Measure and report."""
    parser = arguments(__doc__)
    parser.add_argument("--records", type=int, default=300_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--no-kafka", action="store_true", help="measure only raftlog")
    parser.add_argument("--local", action="store_true", help="measure only raftlog, on a LocalCluster")
    add_warm_up_option(parser)
    options = parser.parse_args()
    source = events(options.records)
    with ExitStack() as stack:
        if options.local:
            log = stack.enter_context(LocalCluster(BROKERS)).log
        else:
            log = stack.enter_context(own_cluster())
        contenders = raftlog_contenders(log, source)
        if not (options.local or options.no_kafka):
            kafka = stack.enter_context(running(local_brokers()))
            in_kafka = kafka_contenders(Kafka(kafka), source)
            warm_up(kafka, lambda: [copy() for copy in in_kafka.values()], options.warm_up)
            contenders |= in_kafka
        results = alternate("copy", contenders, options.rounds)
    rates = {name: median(metrics["records_per_s"]) for name, metrics in results.items()}
    rows = [[name, f"{rate:,.0f}", f"{rate / rates['plain']:.2f}"] for name, rate in rates.items()]
    show("Copying a topic", ["", "records/s", "of the plain loop"], rows)
    write(options.json, {"records": options.records, "sizes": [SMALL, LARGE], "copy": results})


if __name__ == "__main__":
    main()
