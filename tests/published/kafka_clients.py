"""Clients that speak Kafka's protocol: confluent-kafka, which is librdkafka."""

import random
from collections.abc import Mapping

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer

from tests.published.client import Client
from tests.published.transaction_clients import ABORTED_SHARE

TIMEOUT_S = 5
GIVES_UP_MS = 900_000


def writer(
    client: Client,
    servers: str,
    topic: str = "t",
    partitions: int = 2,
    rate: float = 200,
    settings: Mapping[str, str] | None = None,
) -> None:
    """Send numbered records to all partitions in turn, with an idempotent producer.

    Args:
        settings: Additional librdkafka settings, such as credentials.
    """
    producer = Producer(
        {
            "bootstrap.servers": servers,
            "enable.idempotence": True,
            "linger.ms": 1,
            "socket.timeout.ms": 2000,
            "request.timeout.ms": 2000,
            # Use a very long timeout. After one message times out, librdkafka resends the other pending
            # messages under a new epoch, which can duplicate them.
            "message.timeout.ms": GIVES_UP_MS,
            **(settings or {}),
        }
    )

    def tell(error: KafkaError | None, message: Message) -> None:
        fields = {
            "topic": topic,
            "partition": message.partition(),
            "value": (message.value() or b"").decode(),
        }
        if error is None:
            client.history.note("acknowledged", offset=message.offset(), **fields)
        else:
            client.history.note("failed", error=error.name(), maybe=True, **fields)

    number = 0
    while not client.over.wait(1 / rate):
        value = f"{client.name}:{number}".encode()
        try:
            producer.produce(topic, value, partition=number % partitions, on_delivery=tell)
            number += 1
        except BufferError:  # The buffer is full of unacknowledged messages.
            pass
        producer.poll(0)
    producer.flush(100)


def transactions(
    client: Client,
    servers: str,
    topic: str = "t",
    partitions: int = 2,
    size: int = 4,
    pause_s: float = 0.005,
    request_timeout_ms: int = 1000,
) -> None:
    """Write transactions of ``size`` records across all partitions, and abort some of them."""
    producer = open_producer(client, servers, request_timeout_ms)
    number = 0
    while producer is not None and not client.over.wait(pause_s):
        number += 1
        if not write(client, producer, f"{client.name}:{number}", topic, partitions, size):
            producer = open_producer(client, servers, request_timeout_ms)


def open_producer(client: Client, servers: str, request_timeout_ms: int) -> Producer | None:
    """Return an initialised transactional producer, or None if the client is told to stop first."""
    while not client.over.is_set():
        producer = Producer(
            {
                "bootstrap.servers": servers,
                "transactional.id": client.name,
                "transaction.timeout.ms": 10_000,
                "socket.timeout.ms": request_timeout_ms,
                "request.timeout.ms": request_timeout_ms,
                "linger.ms": 0,
                "retry.backoff.ms": 50,
            }
        )
        try:
            producer.init_transactions(2 * TIMEOUT_S)
        except KafkaException as error:
            client.history.note("trouble", error=str(error))
        else:
            return producer
    return None


def write(client: Client, producer: Producer, name: str, topic: str, partitions: int, size: int) -> bool:
    """Write one transaction, and return whether the producer can still be used."""
    note = client.history.note
    may_have_committed = False
    try:
        producer.begin_transaction()
        note("began", topic=topic, transaction=name, size=size)
        for index in range(size):
            value = f"{name}:{index}:{size}".encode()
            producer.produce(topic, value, partition=(int(name.split(":")[1]) + index) % partitions)
        if random.random() < ABORTED_SHARE:
            producer.flush(TIMEOUT_S)
            producer.abort_transaction(TIMEOUT_S)
            note("aborted", topic=topic, transaction=name)
            return True
        note("committing", topic=topic, transaction=name)
        may_have_committed = True
        commit(client, producer)
        note("committed", topic=topic, transaction=name)
    except KafkaException as error:
        note("trouble", transaction=name, error=str(error))
        if error.args[0].fatal() or (may_have_committed and error.args[0].retriable()):
            return False
        return abort(client, producer)
    return True


def commit(client: Client, producer: Producer) -> None:
    """Commit, and retry until the outcome is known or the client is told to stop."""
    while True:
        try:
            return producer.commit_transaction(TIMEOUT_S)
        except KafkaException as error:
            if not error.args[0].retriable() or client.over.is_set():
                raise


def abort(client: Client, producer: Producer) -> bool:
    """Abort the transaction with retries, and return whether that succeeded."""
    while not client.over.is_set():
        try:
            producer.abort_transaction(TIMEOUT_S)
        except KafkaException as error:
            if error.args[0].fatal() or not error.args[0].retriable():
                return False
        else:
            return True
    return False


def reader(
    client: Client, servers: str, topic: str = "t", group: str = "kafka", protocol: str = "classic"
) -> None:
    """Read as a group member, and commit after each batch."""
    consumer = Consumer(
        {
            "bootstrap.servers": servers,
            "group.id": group,
            "group.protocol": protocol,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
        }
    )
    consumer.subscribe([topic])
    client.history.note("opened", topic=topic, group=group)
    while not client.over.is_set():
        messages = [each for each in consumer.consume(500, 0.5) if each.error() is None]
        if not messages:
            continue
        records = [
            (each.partition() or 0, each.offset() or 0, (each.value() or b"").split(b" ", 1)[0].decode())
            for each in messages
        ]
        client.history.note("read", topic=topic, group=group, records=records)
        try:
            consumer.commit(asynchronous=False)
        except KafkaException as error:
            client.history.note("trouble", error=str(error))
        else:
            at = {f"{topic}/{partition}": offset + 1 for partition, offset, _ in records}
            client.history.note("position committed", group=group, at=at)
    consumer.close()
