"""Producers and workers of task queues. A task's result is a record in another topic, which is written in the
same transaction that finishes the task. Each task must therefore have exactly one result.
"""

from raftlog.errors import RaftlogError
from tests.published.client import Client
from tests.world.clients.trying import trying

ATTEMPTS = 1000
"""Killing a worker uses up an attempt of its tasks. This limit is so high that no task is dead-lettered."""


def putter(client: Client, topic: str, group: str = "workers", rate: float = 5) -> None:
    """Put ``rate`` numbered tasks per second on a queue."""
    number = 0

    def put() -> None:
        nonlocal number
        with client.log.queue(topic, group=group) as queue:
            while not client.over.wait(1 / rate):
                value = f"{client.name}:{number}"
                fields = {"topic": topic, "partition": -1, "value": value}
                number += 1
                try:
                    queue.put(value.encode())
                except RaftlogError as error:
                    client.history.note("failed", error=type(error).__name__, maybe=True, **fields)
                    raise
                client.history.note("acknowledged", offset=None, **fields)

    while not client.over.is_set():
        trying(client, put)


def worker(client: Client, topic: str, target: str, transactional_id: str) -> None:
    """Copy each task to the target topic, in the transaction that finishes the task."""

    def work() -> None:
        with (
            client.log.queue(topic, retries=ATTEMPTS) as queue,
            client.log.producer(
                transactional_id=transactional_id, transaction_timeout_ms=10_000, linger_ms=0
            ) as producer,
        ):
            while not client.over.is_set():
                for task in queue.take(3, timeout=0.5):
                    with producer.transaction() as transaction:
                        transaction.send(target, task.value)
                        transaction.finish(task)

    while not client.over.is_set():
        trying(client, work)
