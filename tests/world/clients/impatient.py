"""Clients that do not wait for responses: a producer with a short delivery timeout, and a group member that
relies on automatic commits.
"""

from collections.abc import Sequence

from raftlog.client.producer.delivery import Delivery
from raftlog.errors import RaftlogError
from tests.published.client import Client
from tests.published.plain_clients import payload, seen
from tests.world.clients.trying import trying

GIVES_UP_MS = 1500
AT_ONCE = 20


def writer(client: Client, topics: Sequence[str], pause_s: float = 1.0) -> None:
    """Write to several topics in turn, with one producer whose delivery timeout is 1.5 s."""
    number = 0
    producer = client.log.producer(linger_ms=5, delivery_timeout_ms=GIVES_UP_MS)
    while not client.over.is_set():
        sent: list[tuple[str, str, Delivery]] = []
        for _ in range(AT_ONCE):
            topic, value = topics[number % len(topics)], f"{client.name}:{number}"
            number += 1
            try:
                sent.append((topic, value, producer.send(topic, payload(value, 500), partition=0)))
            except RaftlogError as error:
                refuse(client, topic, value, error)
        for topic, value, delivery in sent:
            try:
                offset = delivery.result(60).offset
            except RaftlogError as error:
                refuse(client, topic, value, error)
            else:
                client.history.note("acknowledged", topic=topic, partition=0, offset=offset, value=value)
        client.over.wait(pause_s)


def refuse(client: Client, topic: str, value: str, error: RaftlogError) -> None:
    name, maybe = type(error).__name__, error.indeterminate
    client.history.note("failed", topic=topic, partition=0, value=value, error=name, maybe=maybe)


def member(client: Client, topic: str, group: str) -> None:
    """Read records as a group member, and leave the commits to ``auto_commit``."""

    def take_part() -> None:
        with client.log.consumer(topic, group=group, auto_commit=True) as consumer:
            while not client.over.is_set():
                if records := consumer.poll(0.5):
                    client.history.note("read", topic=topic, group=group, records=seen(records))

    while not client.over.is_set():
        client.history.note("opened", topic=topic, group=group)
        trying(client, take_part)
