"""Helpers that use the queues of a simulated cluster through the public API."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

from raftlog import aio
from raftlog.client.consumer.aio_consumer import Consumer
from raftlog.queues.aio_queue import Queue
from raftlog.queues.task import Task
from raftlog.record.types import Record
from tests.broker.broker_kit import TOPIC, World

T = TypeVar("T")


class QueueWorld(World):
    """A simulated cluster whose topic is used as a queue. Each simulated process has a name and its own
    Log.
    """

    def log(self, node: str) -> aio.Log:
        """Return a Log in the simulated process ``node``."""
        return aio.Log(self.cluster.bootstrap, lambda _: self.cluster.client(node))

    def start(self, node: str, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a coroutine in the simulated process ``node``, and return its task."""
        return self.loop.run_as(node, work)

    def run(self, work: Coroutine[Any, Any, T], node: str = "main", seconds: float = 120.0) -> T:
        """Run a coroutine in the simulated process ``node``, and return its result."""
        return self.cluster.run(work, node=node, seconds=seconds)

    def use(self, use: Callable[[aio.Log], Awaitable[T]], node: str = "user") -> T:
        """Call ``use`` with a new Log in a simulated process, and return its result."""

        async def run() -> T:
            async with self.log(node) as log:
                return await use(log)

        return self.run(run(), node)

    def kill(self, node: str) -> None:
        """Kill a simulated process."""
        self.loop.kill(node)

    def put(self, *values: bytes, **options: Any) -> list[str]:
        """Put one task for each value, and return the task ids."""

        async def put() -> list[str]:
            async with self.log("putter") as log, log.queue(TOPIC) as queue:
                return [await queue.put(value, **options) for value in values]

        return self.run(put(), "putter")

    def read(self, topic: str) -> list[Record]:
        """Return all records of a topic."""

        async def read() -> list[Record]:
            async with self.log("reader") as log, log.consumer(topic) as consumer:
                return [record async for record in consumer.records(until="end")]

        return self.run(read(), "reader")

    def finished(self) -> int:
        """Return the number of finished offsets according to the leaders, including transaction markers."""
        count = 0
        for number in range(len(self.image.topics[TOPIC].partitions)):
            replica = self.replica(self.leader(number), number)
            queue = replica.machine.queues.by_group.get("workers")
            count += 0 if queue is None else queue.start + queue.done.size
        return count

    def is_over(self) -> bool:
        """Return whether every offset of the queue is finished, including transaction markers."""
        machines = [
            self.replica(self.leader(number), number).machine
            for number in range(len(self.image.topics[TOPIC].partitions))
        ]
        return all(each.queues.queue("workers").start == each.next_offset for each in machines)

    @property
    def image(self) -> Any:
        """The newest metadata image that any broker has."""
        return max(
            (broker.metadata.image for broker in self.cluster.brokers.values()),
            key=lambda image: image.applied_index,
        )


async def work(
    log: aio.Log, done: list[bytes], *, seconds: float = 0.0, stop: int | None = None, **settings: Any
) -> None:
    """Process tasks one at a time, each for ``seconds``, and append their values to ``done``."""
    async with log.queue(TOPIC, **settings) as queue:
        async for task in queue:
            async with task:
                await asyncio.sleep(seconds)
                done.append(task.value)
            if stop is not None and len(done) >= stop:
                return


async def take_all(queue: Queue, seconds: float = 2.0) -> list[Task]:
    """Take tasks, without settling them, until none has arrived for ``seconds``."""
    tasks: list[Task] = []
    while more := await queue.take(100, seconds):
        tasks += more
    return tasks


__all__ = ["TOPIC", "Consumer", "Queue", "QueueWorld", "take_all", "work"]
