"""Functions that write and read records through the ordinary API of each Kafka client."""

import asyncio
import itertools
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

import confluent_kafka
import kafka
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from waiting import PATIENCE_S

from raftlog import Log

Headers = list[tuple[str, bytes | None]]


class Row(NamedTuple):
    """A record to be written."""

    key: bytes | None
    value: bytes | None
    headers: Headers = []  # noqa: RUF012 - the list is never mutated


class Found(NamedTuple):
    """A record that a client has read."""

    partition: int
    offset: int
    key: bytes | None
    value: bytes | None
    headers: Headers


Write = Callable[[str, str, Sequence[Row], str], list[int]]
"""A function that takes (servers, topic, rows, compression), and returns the partition of each row."""


def write_confluent(servers: str, topic: str, rows: Sequence[Row], compression: str) -> list[int]:
    # Select Kafka's murmur2 partitioner, because librdkafka uses a different one by default.
    producer = confluent_kafka.Producer(
        {
            "bootstrap.servers": servers,
            "compression.type": compression,
            "enable.idempotence": True,
            "partitioner": "murmur2_random",
        }
    )
    places: dict[int, int] = {}

    def delivered(number: int, error: Any, message: Any) -> None:
        assert error is None, error
        places[number] = message.partition()

    for number, row in enumerate(rows):
        producer.produce(
            topic,
            row.value,
            row.key,
            headers=row.headers,
            on_delivery=lambda error, message, number=number: delivered(number, error, message),
        )
    assert producer.flush(PATIENCE_S) == 0
    return [places[number] for number in range(len(rows))]


def write_kafka_python(servers: str, topic: str, rows: Sequence[Row], compression: str) -> list[int]:
    producer = kafka.KafkaProducer(
        bootstrap_servers=servers, compression_type=None if compression == "none" else compression
    )
    sent = [producer.send(topic, row.value, row.key, headers=row.headers) for row in rows]
    places = [each.get(PATIENCE_S).partition for each in sent]
    producer.close()
    return places


def write_aiokafka(servers: str, topic: str, rows: Sequence[Row], compression: str) -> list[int]:
    async def write() -> list[int]:
        kind = None if compression == "none" else compression
        async with AIOKafkaProducer(
            bootstrap_servers=servers, compression_type=kind, enable_idempotence=True
        ) as producer:
            sent = [await producer.send(topic, row.value, row.key, headers=row.headers) for row in rows]
            return [each.partition for each in await asyncio.gather(*sent)]

    return asyncio.run(write())


Stream = Callable[[str, str, threading.Event, list[bytes], list[str]], None]
"""A function that takes (servers, topic, is_over, delivered, failed).

It writes each number once until ``is_over`` is set, and then waits for all outcomes. It appends the delivered
values to ``delivered`` and the errors to ``failed``.
"""


def stream_confluent(
    servers: str, topic: str, is_over: threading.Event, delivered: list[bytes], failed: list[str]
) -> None:
    producer = confluent_kafka.Producer(
        {"bootstrap.servers": servers, "enable.idempotence": True, "linger.ms": 1}
    )

    def on_delivery(error: Any, message: Any) -> None:
        if error is None:
            delivered.append(message.value())
        else:
            failed.append(str(error))

    for number in itertools.count():
        if is_over.is_set():
            break
        producer.produce(topic, b"%d" % number, on_delivery=on_delivery)
        producer.poll(0.001)
    assert producer.flush(PATIENCE_S) == 0


def stream_kafka_python(
    servers: str, topic: str, is_over: threading.Event, delivered: list[bytes], failed: list[str]
) -> None:
    producer = kafka.KafkaProducer(bootstrap_servers=servers, enable_idempotence=True)
    for number in itertools.count():
        if is_over.wait(0.001):
            break
        value = b"%d" % number
        sent = producer.send(topic, value)
        sent.add_callback(lambda _, value=value: delivered.append(value))
        sent.add_errback(lambda error: failed.append(repr(error)))
    producer.close(PATIENCE_S)


def stream_aiokafka(
    servers: str, topic: str, is_over: threading.Event, delivered: list[bytes], failed: list[str]
) -> None:
    async def stream() -> None:
        async with AIOKafkaProducer(bootstrap_servers=servers, enable_idempotence=True) as producer:

            def settled(value: bytes, sent: asyncio.Future[Any]) -> None:
                if sent.exception() is None:
                    delivered.append(value)
                else:
                    failed.append(repr(sent.exception()))

            for number in itertools.count():
                if is_over.is_set():
                    break
                sent = await producer.send(topic, b"%d" % number)
                sent.add_done_callback(partial(settled, b"%d" % number))
                await asyncio.sleep(0.001)
            await producer.flush()

    asyncio.run(stream())


STREAMS: Final[dict[str, Stream]] = {
    "confluent-kafka": stream_confluent,
    "kafka-python": stream_kafka_python,
    "aiokafka": stream_aiokafka,
}

WRITERS: Final[dict[str, Write]] = {
    "confluent-kafka": write_confluent,
    "kafka-python": write_kafka_python,
    "aiokafka": write_aiokafka,
}


def write_raftlog(log: Log, topic: str, rows: Sequence[Row], compression: str) -> list[int]:
    with log.producer(compression=compression) as producer:
        sent = [producer.send(topic, row.value, key=row.key, headers=row.headers) for row in rows]
        return [each.result(PATIENCE_S).partition for each in sent]


def read_confluent(
    servers: str, topic: str, partitions: int, count: int, isolation: str = "read_committed"
) -> list[Found]:
    consumer = confluent_kafka.Consumer(
        {
            "bootstrap.servers": servers,
            "group.id": "unused",
            "enable.auto.commit": False,
            "isolation.level": isolation,
        }
    )
    consumer.assign([confluent_kafka.TopicPartition(topic, each, 0) for each in range(partitions)])
    found: list[Found] = []
    end = time.monotonic() + PATIENCE_S
    while len(found) < count and time.monotonic() < end:
        message = consumer.poll(1.0)
        if message is not None and message.error() is None:
            place = message.partition(), message.offset()
            found.append(Found(*place, message.key(), message.value(), list(message.headers() or [])))
    consumer.close()
    return sorted(found)


def read_kafka_python(
    servers: str, topic: str, partitions: int, count: int, isolation: str = "read_committed"
) -> list[Found]:
    consumer = kafka.KafkaConsumer(
        bootstrap_servers=servers, auto_offset_reset="earliest", isolation_level=isolation
    )
    consumer.assign([kafka.TopicPartition(topic, each) for each in range(partitions)])
    found = []
    for each in consumer:
        found.append(Found(each.partition, each.offset, each.key, each.value, list(each.headers)))
        if len(found) == count:
            break
    consumer.close()
    return sorted(found)


def read_aiokafka(
    servers: str, topic: str, partitions: int, count: int, isolation: str = "read_committed"
) -> list[Found]:
    async def read() -> list[Found]:
        found: list[Found] = []
        async with AIOKafkaConsumer(
            bootstrap_servers=servers, auto_offset_reset="earliest", isolation_level=isolation
        ) as consumer:
            consumer.assign([kafka.TopicPartition(topic, each) for each in range(partitions)])
            while len(found) < count:
                each = await consumer.getone()
                found.append(Found(each.partition, each.offset, each.key, each.value, list(each.headers)))
        return found

    return sorted(asyncio.run(read()))


class Read(Protocol):
    """Reads ``count`` records of a topic from its beginning."""

    def __call__(
        self, servers: str, topic: str, partitions: int, count: int, isolation: str = "read_committed"
    ) -> list[Found]: ...


READERS: Final[dict[str, Read]] = {
    "confluent-kafka": read_confluent,
    "kafka-python": read_kafka_python,
    "aiokafka": read_aiokafka,
}


def read_raftlog(log: Log, topic: str) -> list[Found]:
    with log.consumer(topic) as consumer:
        return sorted(
            Found(each.partition, each.offset, each.key, each.value, list(each.headers))
            for each in consumer.records(until="end")
        )
