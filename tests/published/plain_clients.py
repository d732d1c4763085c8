"""Clients that write and read without transactions."""

import queue
import random
import threading
import time
from collections.abc import Iterable
from typing import Literal

from raftlog.client.producer.delivery import Delivery
from raftlog.errors import RaftlogError
from raftlog.record.types import Record
from tests.published.client import Client

PATIENCE_S = 120


def payload(value: str, size: int) -> bytes:
    """Return the value, padded with a space and random bytes to ``size`` bytes."""
    head = value.encode() + b" "
    return head + random.randbytes(max(0, size - len(head)))


def value_of(record: Record) -> str:
    return (record.value or b"").split(b" ", 1)[0].decode()


def seen(records: Iterable[Record]) -> list[tuple[int, int, str]]:
    """Convert records to the (partition, offset, value) form that histories use."""
    return [(record.partition, record.offset, value_of(record)) for record in records]


def writer(
    client: Client,
    topic: str = "t",
    partitions: int = 2,
    rate: float = 200,
    size: int = 100,
    linger_ms: int = 0,
    delivery_timeout_ms: int = 60_000,
) -> None:
    """Send ``rate`` numbered records per second to all partitions in turn."""
    producer = client.log.producer(linger_ms=linger_ms, delivery_timeout_ms=delivery_timeout_ms)
    sent: list[queue.Queue[tuple[str, Delivery] | None]] = [queue.Queue() for _ in range(partitions)]

    def collect(partition: int) -> None:
        while (item := sent[partition].get()) is not None:
            value, delivery = item
            try:
                offset = delivery.result(PATIENCE_S).offset
            except RaftlogError as error:
                refuse(partition, value, error)
            else:
                client.history.note(
                    "acknowledged", topic=topic, partition=partition, offset=offset, value=value
                )

    def refuse(partition: int, value: str, error: RaftlogError) -> None:
        name, maybe = type(error).__name__, error.indeterminate
        client.history.note("failed", topic=topic, partition=partition, value=value, error=name, maybe=maybe)

    threads = [threading.Thread(target=collect, args=(each,), daemon=True) for each in range(partitions)]
    for thread in threads:
        thread.start()
    number, begin = 0, time.monotonic()
    while not client.over.is_set():
        partition, value = number % partitions, f"{client.name}:{number}"
        try:
            sent[partition].put((value, producer.send(topic, payload(value, size), partition=partition)))
        except RaftlogError as error:
            refuse(partition, value, error)
        number += 1
        early = begin + number / rate - time.monotonic()
        if early > 0:
            client.over.wait(early)
        elif early < -1:  # After a stall, do not send a burst to catch up.
            begin -= early
    for each in sent:
        each.put(None)
    for thread in threads:
        thread.join()


def reader(
    client: Client,
    topic: str = "t",
    isolation: Literal["read_committed", "read_uncommitted"] = "read_committed",
) -> None:
    """Read a topic continuously, and restart from its beginning after an error."""
    while not client.over.is_set():
        client.history.note("opened", topic=topic, uncommitted=isolation == "read_uncommitted")
        try:
            with client.log.consumer(topic, isolation=isolation) as consumer:
                while not client.over.is_set():
                    if records := consumer.poll(0.5):
                        client.history.note("read", topic=topic, records=seen(records))
        except RaftlogError as error:
            client.history.note("trouble", error=repr(error))
            client.over.wait(0.2)


def last_reader(client: Client, topic: str = "t") -> None:
    """Read a topic to its current end, and exit."""
    with client.log.consumer(topic) as consumer:
        batch: list[tuple[int, int, str]] = []
        for record in consumer.records(until="end"):
            batch += seen([record])
            if len(batch) == 1000:
                client.history.note("read", topic=topic, records=batch)
                batch = []
        client.history.note("read", topic=topic, records=batch)
    client.history.note("end", topic=topic)


def member(client: Client, topic: str = "t", group: str = "readers") -> None:
    """Read as a group member, and commit after each poll."""
    while not client.over.is_set():
        client.history.note("opened", topic=topic, group=group)
        try:
            with client.log.consumer(topic, group=group, semantics="at-least-once") as consumer:
                while not client.over.is_set():
                    if records := consumer.poll(0.5):
                        client.history.note("read", topic=topic, group=group, records=seen(records))
                        at = {f"{topic}/{each.partition}": each.offset + 1 for each in records}
                        consumer.commit()
                        client.history.note("position committed", group=group, at=at)
        except RaftlogError as error:
            client.history.note("trouble", error=repr(error))
            client.over.wait(0.2)


def watcher(client: Client, group: str = "readers", pause_s: float = 0.2) -> None:
    """Poll and record a group's committed offsets."""
    while not client.over.is_set():
        since = time.monotonic()
        try:
            offsets = client.log.describe_group(group).offsets
        except RaftlogError as error:
            client.history.note("trouble", error=repr(error))
        else:
            at = {
                f"{each.topic}/{each.partition}": each.committed
                for each in offsets
                if each.committed is not None
            }
            client.history.note("positions", group=group, since=since, at=at)
        client.over.wait(pause_s)
