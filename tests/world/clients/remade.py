"""Repeatedly deletes a topic and recreates it under the same name, as nightly jobs do. The producer stays
open, while a second client deletes the topic. The history has these events:

=======  =============================================================================================
kind     fields
=======  =============================================================================================
made     topic, round: the topic was created and is empty
wrote    topic, round, partition, value: the record was acknowledged
found    topic, round, values: all that a new reader found before the topic was deleted again
=======  =============================================================================================
"""

from contextlib import suppress

from raftlog import Log
from raftlog.errors import RaftlogError, TopicExists, UnknownTopic
from tests.published.client import Client
from tests.published.plain_clients import value_of
from tests.world.clients.trying import trying


def remaker(client: Client, topic: str, partitions: int = 6, pause_s: float = 2.0) -> None:
    """Repeatedly delete the topic, recreate it, write to each partition, and read everything back."""
    number = 0
    with Log(client.log.bootstrap) as others, client.log.producer(linger_ms=0) as producer:
        while not client.over.is_set():
            number += 1
            fields = {"topic": topic, "round": f"{client.name}:{number}"}
            if not trying(client, lambda: delete(others, topic)):
                return
            if not trying(client, lambda: make(client.log, topic, partitions)):
                return
            client.history.note("made", **fields)
            sent = []
            for partition in range(partitions):
                value = f"{client.name}:{number}:{partition}"
                sent.append((partition, value, producer.send(topic, value.encode(), partition=partition)))
            for partition, value, delivery in sent:
                try:
                    delivery.result(60)
                except RaftlogError as error:
                    client.history.note("trouble", **fields, partition=partition, error=repr(error)[:200])
                else:
                    client.history.note("wrote", **fields, partition=partition, value=value)
            if not trying(client, lambda: client.history.note("found", **fields, values=read(others, topic))):  # noqa: B023  # called at once
                return
            client.over.wait(pause_s)


def make(log: Log, topic: str, partitions: int) -> None:
    with suppress(TopicExists):  # An earlier attempt may have succeeded and lost its response.
        log.create_topic(topic, partitions=partitions)


def delete(log: Log, topic: str) -> None:
    with suppress(UnknownTopic):
        log.delete_topic(topic)


def read(log: Log, topic: str) -> list[str]:
    with log.consumer(topic) as consumer:
        return [value_of(record) for record in consumer.records(until="end")]
