"""Helpers that test_process_loop.py shares with other tests."""

from __future__ import annotations

from typing import Any

from raftlog.client.work.work import ProcessStats
from raftlog.record.types import Record
from tests.client.transaction_kit import OTHER, PARTITIONS, TOPIC, TransactionWorld

GROUP = "workers"


def upper(record: Record) -> bytes:
    """Return the record's value in angle brackets. Most of these tests process with this function."""
    return b"<%s>" % record.value


def expected(count: int) -> list[bytes]:
    return sorted(b"<%d>" % number for number in range(count))


class ProcessWorld(TransactionWorld):
    """A simulated cluster with helpers to fill TOPIC with numbers and process it into OTHER."""

    def fill(self, count: int) -> None:
        """Write the numbers 0 to ``count - 1``, round-robin across the partitions."""

        async def fill() -> None:
            async with self.log() as log, log.producer() as producer:
                for number in range(count):
                    await producer.send(TOPIC, b"%d" % number, key=b"k", partition=number % PARTITIONS)

        self.run(fill())

    async def write(self, partition: int) -> None:
        """Write one record to the partition."""
        async with self.log() as log, log.producer() as producer:
            await producer.send(TOPIC, b"0", partition=partition)

    def process(self, function: Any = upper, **settings: Any) -> ProcessStats:
        """Process the source topic to its end, and return the statistics."""

        async def work() -> ProcessStats:
            async with self.log() as log:
                return await log.process(TOPIC, OTHER, GROUP, function, until="end", **settings).wait()

        return self.run(work())

    def start(self, node: str, function: Any = upper, **settings: Any) -> None:
        """Start a worker that runs indefinitely in the simulated process ``node``. Its errors fail the
        test.
        """

        async def work() -> None:
            async with self.log(node) as log:
                await log.process(TOPIC, OTHER, GROUP, function, **settings).wait()

        self.loop.run_as(node, work())

    def records(self, topic: str) -> list[Record]:
        """Return the committed records of a topic."""

        async def work() -> list[Record]:
            async with self.log("reader") as log, log.consumer(topic) as consumer:
                return [record async for record in consumer.records(until="end")]

        return self.run(work(), node="reader")

    def lag(self) -> int:
        """Return the group's lag, summed over all partitions."""

        async def work() -> int:
            async with self.log("reader") as log:
                group = await log.describe_group(GROUP)
                return sum(each.lag or 0 for each in group.offsets)

        return self.run(work(), node="reader")

    def until_done(self, count: int) -> None:
        """Wait until the output topic has ``count`` distinct values."""
        for _ in range(200):
            if len(set(self.read(OTHER))) >= count:
                return
            self.loop.run_for(1.0)
        raise AssertionError(f"only {len(set(self.read(OTHER)))} of {count} values reached the output topic")


STEPS = ("polled", "transformed", "sent", "committed")
