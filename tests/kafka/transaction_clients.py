"""Functions that copy a topic exactly once, through the ordinary API of each Kafka client.

Each transaction writes some of the records, and commits the source offsets that follow them.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from typing import Any, Final

import confluent_kafka
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from waiting import PATIENCE_S

from tests.kafka.record_clients import kafka

Copy = Callable[[str, str, str, int], None]
"""A function that takes (servers, source, target, count), and copies ``count`` records. It uses the target's
name as its group id and transactional id.
"""

RECORDS: Final = 50
"""The maximum number of records in one transaction."""
GROUP: Final = {"auto.offset.reset": "earliest", "session.timeout.ms": 6_000, "heartbeat.interval.ms": 500}


def copy_confluent(servers: str, source: str, target: str, count: int) -> None:
    producer = confluent_kafka.Producer({"bootstrap.servers": servers, "transactional.id": target})
    consumer = confluent_kafka.Consumer(
        {"bootstrap.servers": servers, "group.id": target, "enable.auto.commit": False, **GROUP}
    )
    _again(lambda: producer.init_transactions(PATIENCE_S))
    consumer.subscribe([source])
    copied = 0
    while copied < count:
        records = [each for each in consumer.consume(RECORDS, 1.0) if each.error() is None]
        if not records:
            continue
        producer.begin_transaction()
        try:
            for each in records:
                producer.produce(target, each.value(), each.key())
                producer.poll(0)
            positions = consumer.position(consumer.assignment())
            member = consumer.consumer_group_metadata()
            _again(lambda: producer.send_offsets_to_transaction(positions, member, PATIENCE_S))  # noqa: B023
            _again(lambda: producer.commit_transaction(PATIENCE_S))
        except confluent_kafka.KafkaException as error:
            if not error.args[0].txn_requires_abort():
                raise
            _again(lambda: producer.abort_transaction(PATIENCE_S))
            for each in _first_of_partitions(records, lambda each: each.partition()):
                # The seek fails if the partition has moved to another member.
                with contextlib.suppress(confluent_kafka.KafkaException):
                    consumer.seek(confluent_kafka.TopicPartition(source, each.partition(), each.offset()))
        else:
            copied += len(records)
    consumer.close()


def _again(call: Callable[[], None]) -> None:
    """Repeat a call for as long as confluent-kafka reports a retriable error."""
    while True:
        try:
            return call()
        except confluent_kafka.KafkaException as error:
            if not error.args[0].retriable():
                raise


def _first_of_partitions(records: Iterable[Any], partition: Callable[[Any], int]) -> Iterable[Any]:
    return {partition(each): each for each in reversed(list(records))}.values()


def copy_kafka_python(servers: str, source: str, target: str, count: int) -> None:
    producer = kafka.KafkaProducer(bootstrap_servers=servers, transactional_id=target)
    consumer = kafka.KafkaConsumer(
        source,
        bootstrap_servers=servers,
        group_id=target,
        enable_auto_commit=False,
        max_poll_records=RECORDS,
        **{name.replace(".", "_"): value for name, value in GROUP.items()},
    )
    producer.init_transactions()
    copied = 0
    while copied < count:
        records = [each for rows in consumer.poll(1_000).values() for each in rows]
        if not records:
            continue
        producer.begin_transaction()
        try:
            for each in records:
                producer.send(target, each.value, each.key)
            positions = {
                partition: kafka.OffsetAndMetadata(consumer.position(partition), "", -1)
                for partition in consumer.assignment()
            }
            producer.send_offsets_to_transaction(positions, consumer.group_metadata())
            producer.commit_transaction()
        except kafka.errors.KafkaError:
            producer.abort_transaction()
            for each in _first_of_partitions(records, lambda each: each.partition):
                # The seek fails if the partition has moved to another member.
                with contextlib.suppress(AssertionError):
                    consumer.seek(kafka.TopicPartition(source, each.partition), each.offset)
        else:
            copied += len(records)
    consumer.close()
    producer.close()


def copy_aiokafka(servers: str, source: str, target: str, count: int) -> None:
    async def copy() -> None:
        names = {name.replace(".", "_"): value for name, value in GROUP.items()}
        producer = AIOKafkaProducer(bootstrap_servers=servers, transactional_id=target)
        consumer = AIOKafkaConsumer(
            source, bootstrap_servers=servers, group_id=target, enable_auto_commit=False, **names
        )
        async with producer, consumer:
            copied = 0
            while copied < count:
                found = await consumer.getmany(timeout_ms=1_000, max_records=RECORDS)
                if not found:
                    continue
                async with producer.transaction():
                    for rows in found.values():
                        for each in rows:
                            await producer.send(target, each.value, each.key)
                    positions = {partition: rows[-1].offset + 1 for partition, rows in found.items()}
                    await producer.send_offsets_to_transaction(positions, target)
                copied += sum(map(len, found.values()))

    asyncio.run(copy())


COPIERS: Final[dict[str, Copy]] = {
    "confluent-kafka": copy_confluent,
    "kafka-python": copy_kafka_python,
    "aiokafka": copy_aiokafka,
}
