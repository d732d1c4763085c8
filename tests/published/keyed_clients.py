"""Clients of a compacted topic. Their records have keys, and some are deletions, which have no value."""

import random
import time

from raftlog.client.producer.delivery import Delivery
from raftlog.errors import RaftlogError
from tests.published.client import Client
from tests.published.plain_clients import PATIENCE_S, payload, value_of

KEYS = 1000
"""The number of keys per writer. A few are written often, and most rarely."""
DELETED_SHARE = 0.1
AT_ONCE = 20


def writer(client: Client, topic: str, partitions: int = 1, rate: float = 300, size: int = 300) -> None:
    """Write ``rate`` records per second to this client's own keys. Some of the records are tombstones."""
    producer = client.log.producer(linger_ms=0)
    number = 0
    while not client.over.is_set():
        begin = time.monotonic()
        sent: list[tuple[str, str, int, Delivery]] = []
        for _ in range(AT_ONCE):
            key, value = f"{client.name}/{int(KEYS * random.random() ** 4)}", f"{client.name}:{number}"
            if random.random() < DELETED_SHARE:
                value = ""
                # If this client is killed before the answer, only this event explains why the key is gone.
                client.history.note("deleting", topic=topic, key=key)
            partition = hash(key) % partitions
            data = payload(value, size) if value else None
            sent.append(
                (key, value, partition, producer.send(topic, data, key=key.encode(), partition=partition))
            )
            number += 1
        for key, value, partition, delivery in sent:
            fields = {"topic": topic, "partition": partition, "key": key, "value": value}
            try:
                offset = delivery.result(PATIENCE_S).offset
            except RaftlogError as error:
                name, maybe = type(error).__name__, error.indeterminate
                client.history.note("failed", error=name, maybe=maybe, **fields)
            else:
                client.history.note("acknowledged", offset=offset, **fields)
        client.over.wait(max(0.0, begin + AT_ONCE / rate - time.monotonic()))


def table_reader(client: Client, topic: str, pause_s: float = 1.0) -> None:
    """Repeatedly read the whole topic, as a program does that rebuilds a table from it."""
    while not client.over.is_set():
        since = time.monotonic()
        try:
            read_table(client, topic, since)
        except RaftlogError as error:
            client.history.note("trouble", error=repr(error))
        client.over.wait(pause_s)


def last_reader(client: Client, topic: str) -> None:
    """Read the whole topic once."""
    read_table(client, topic, time.monotonic())


def read_table(client: Client, topic: str, since: float) -> None:
    rows = []
    with client.log.consumer(topic) as consumer:
        for record in consumer.records(until="end"):
            key = (record.key or b"").decode()
            rows.append((record.partition, record.offset, key, value_of(record)))
    client.history.note("table", topic=topic, since=since, rows=rows)
