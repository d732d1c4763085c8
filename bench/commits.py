"""Measures the delay from the commit of a transaction until a consumer has its record, beside Apache Kafka.

Each transaction has one record, which is acknowledged before the clock starts. The producer then pauses, so
that its next transaction cannot deliver the commit marker.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from functools import partial
from typing import Final, NamedTuple

from _ray import own_cluster
from _report import arguments, percentile, write
from _rounds import Metrics, alternate
from _warm_up import add_warm_up_option, warm_up
from _workloads import VALUE, scratch_topic
from contenders.base import UNCOUNTED, Contender, running
from contenders.on_kafka import AT_ONCE, CONSUMER, SYNCED, TIMEOUT_S, Kafka, KafkaClient, drain, local_brokers
from contenders.on_raftlog import KafkaOnRaftlog, Raftlog

PAUSE_S: Final = 0.05

Commit = Callable[[], object]


class Steps(NamedTuple):
    """The steps of one transaction, for a producer and a consumer that are connected to the same topic."""

    write: Callable[[bytes], Commit]
    """Begins a transaction, waits until the value is acknowledged, and returns the function that commits."""
    receive: Callable[[], list[bytes | None]]
    """Waits for committed records, and returns their values."""


Connect = Callable[[str], AbstractContextManager[Steps]]


@contextmanager
def native_client(contender: Raftlog, topic: str) -> Iterator[Steps]:
    """Connect raftlog's own producer and consumer to the topic."""
    log = contender.log
    with log.producer(transactional_id=topic) as producer, log.consumer(topic) as consumer:

        def write_value(value: bytes) -> Commit:
            transaction = producer.transaction().begin()
            transaction.send(topic, value).result(TIMEOUT_S)
            return transaction.commit

        def receive() -> list[bytes | None]:
            return [record.value for record in consumer.poll(timeout=TIMEOUT_S)]

        yield Steps(write_value, receive)


@contextmanager
def kafka_client(contender: KafkaClient, topic: str) -> Iterator[Steps]:
    """Connect confluent-kafka's producer and consumer to the topic."""
    from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition

    # With the default backoff, the producer would wait 100 ms if the previous commit is being completed.
    producer = Producer(contender.connection | AT_ONCE | {"transactional.id": topic, "retry.backoff.ms": 5})
    producer.init_transactions(TIMEOUT_S)
    settings = contender.connection | CONSUMER | {"isolation.level": "read_committed"}
    with closing(Consumer(settings)) as consumer:
        consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])

        def write_value(value: bytes) -> Commit:
            producer.begin_transaction()
            producer.produce(topic, value)
            drain(producer)
            return partial(producer.commit_transaction, TIMEOUT_S)

        def receive() -> list[bytes | None]:
            message = consumer.poll(TIMEOUT_S)
            return [] if message is None else [message.value()]

        yield Steps(write_value, receive)


def measure(contender: Contender, connect: Connect, transactions: int, pause_s: float) -> Metrics:
    """Measure how soon each commit returns, and how soon the consumer has its record.

    Raises:
        ValueError: The consumer did not receive exactly the committed record.
    """
    delays_s: dict[str, list[float]] = {"returned": [], "received": []}
    with scratch_topic(contender) as topic, connect(topic) as steps:
        for number in range(UNCOUNTED + transactions):
            value = b"%d %s" % (number, VALUE)
            commit = steps.write(value)

            began = time.perf_counter()
            commit()
            delays_s["returned"].append(time.perf_counter() - began)
            received = steps.receive()
            delays_s["received"].append(time.perf_counter() - began)

            if received != [value]:
                raise ValueError(f"expected only the record of transaction {number}, got {received!r}")
            time.sleep(pause_s)

    return {
        f"{event}_p{percent}_ms": percentile(seconds[UNCOUNTED:], percent) * 1e3
        for event, seconds in delays_s.items()
        for percent in (50, 99)
    }


def main() -> None:
    """Measure and report."""
    parser = arguments(__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--transactions", type=int, default=200, help="transactions in each measurement")
    add_warm_up_option(parser)
    options = parser.parse_args()

    with ExitStack() as stack:
        log = stack.enter_context(own_cluster(kafka_port=0))
        kafka = stack.enter_context(running(local_brokers()))
        native = Raftlog(log)
        with_kafka_client = {
            "raftlog-kafka": KafkaOnRaftlog(log),
            "kafka-synced": Kafka(kafka, SYNCED),
            "kafka-unsynced": Kafka(kafka),
        }
        runs = {"raftlog": partial(measure, native, partial(native_client, native))}
        for name, contender in with_kafka_client.items():
            runs[name] = partial(measure, contender, partial(kafka_client, contender))

        def commit_without_pauses() -> None:
            for name in ("kafka-synced", "kafka-unsynced"):
                runs[name](options.transactions, 0.0)

        warm_up(kafka, commit_without_pauses, options.warm_up)
        paused = {name: partial(run, options.transactions, PAUSE_S) for name, run in runs.items()}
        results = alternate("commit", paused, options.rounds)

    write(options.json, {"transactions": options.transactions, "pause_s": PAUSE_S, "delays": results})


if __name__ == "__main__":
    main()
