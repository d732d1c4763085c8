"""Clients that test ``auto_offset_reset="latest"`` while partitions are added to a topic.

At regular intervals, a simulated *deployment* briefly stops all members of the group. Meanwhile, the writer
adds a partition and writes to it. Members also leave and rejoin between deployments.
"""

import math
import random

from tests.published.client import Client
from tests.published.plain_clients import seen
from tests.world.clients.trying import trying

DEPLOYMENT_S = 30.0
"""The interval between deployments. All clients derive the schedule from their shared clock."""
AWAY_S = 2.0
LIVES_S = 6.0


def since_deployment(client: Client) -> float:
    """Return the number of seconds since the last deployment began."""
    return client.history.now() % DEPLOYMENT_S


def member(client: Client, topic: str, group: str) -> None:
    """Read records and commit their offsets. Leave and rejoin the group at each deployment, and also a few
    seconds after each membership's first records.
    """

    def take_part() -> None:
        client.history.note("opened", topic=topic, group=group)
        end = math.inf
        with client.log.consumer(topic, group=group, auto_offset_reset="latest") as consumer:
            while not client.over.is_set() and client.history.now() < end:
                if since_deployment(client) < AWAY_S:
                    return
                if records := consumer.poll(0.3):
                    end = min(end, client.history.now() + random.uniform(0.3, 1) * LIVES_S)
                    client.history.note("read", topic=topic, group=group, records=seen(records))
                    consumer.commit()
                    at = {f"{topic}/{each.partition}": each.offset + 1 for each in records}
                    client.history.note("position committed", group=group, at=at)

    while not client.over.wait(max(0.0, AWAY_S - since_deployment(client))):
        trying(client, take_part)


def writer(client: Client, topic: str, partitions_max: int = 16) -> None:
    """Write one record per second to each partition. At each deployment, add a partition and write to it
    immediately.
    """
    number = 0

    def count() -> int:
        return len(client.log.describe_topic(topic).partitions)

    def grow() -> None:
        if count() < partitions_max:
            client.log.add_partitions(topic, 1, allow_key_reorder=True)

    def write() -> None:
        nonlocal number
        partitions = count()
        with client.log.producer(linger_ms=0) as producer:
            while True:
                for partition in range(partitions):
                    value = f"{client.name}:{number}"
                    number += 1
                    fields = {"topic": topic, "partition": partition, "value": value}
                    offset = producer.send(topic, value.encode(), partition=partition).result(60).offset
                    client.history.note("acknowledged", offset=offset, **fields)
                if client.over.wait(min(1.0, DEPLOYMENT_S - since_deployment(client))):
                    return
                if since_deployment(client) < 1:
                    return

    while not client.over.is_set():
        trying(client, write)
        trying(client, grow)
