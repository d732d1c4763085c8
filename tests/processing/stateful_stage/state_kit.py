"""A simulated cluster for processors with keyed state, and functions for them."""

import json
import re
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from raftlog import EventTime, KeyState, ProcessStats, Record, State, aio, windows
from tests.client.transaction_kit import TransactionWorld

Row = tuple[bytes | None, bytes, int]
COUNT = windows.tumbling("1s", lambda n, _: n + 1, 0)
ON_TIME = EventTime(lateness=0)


class StateWorld(TransactionWorld):
    """A cluster with the topics ``in`` and ``out``, which the group ``g`` processes."""

    def __init__(self, partitions: int = 1, brokers: int = 1, **options: Any) -> None:
        super().__init__(brokers=brokers, **options)
        # Disable the simulator's invariant checks, which do not allow deleted groups and records.
        self.loop.on_step = None
        for topic in ("in", "out"):
            self.ask(lambda log, topic=topic: log.create_topic(topic, partitions))

    def ask(self, use: Callable[[aio.Log], Awaitable[Any]]) -> Any:
        async def work() -> Any:
            async with self.log() as log:
                return await use(log)

        return self.run(work())

    def write(self, rows: Iterable[Row], topic: str = "in", partition: int | None = None) -> None:
        self.ask(lambda log: write(log, topic, rows, partition))

    def add(self, keys: str, at: int = 0) -> None:
        """Write one record for each character of ``keys``, with that character as its key."""
        self.write((key.encode(), b"", at) for key in keys)

    def process(self, fn: Any, until: Any = "end", names: Any = ("in", "out", "g"), **settings: Any) -> Any:
        return self.ask(lambda log: log.process(*names, fn, until=until, **settings).wait())

    def count(self, **settings: Any) -> ProcessStats:
        return self.process(count, state=State(), **settings)

    def start(self, fn: Any, node: str = "worker", names: Any = ("in", "out", "g"), **settings: Any) -> None:
        async def work() -> None:
            async with self.log(node) as log:
                await log.process(*names, fn, **settings).wait()

        self.loop.run_as(node, work())

    def records(self, topic: str = "out") -> list[Record]:
        return self.ask(lambda log: read(log, topic))

    def values(self, topic: str = "out") -> list[str]:
        return [each.value.decode() for each in self.records(topic)]

    def windows(self, topic: str = "out") -> list[tuple[Any, ...]]:
        return [(each.key, *json.loads(each.value).values()) for each in self.records(topic)]

    def follow(self, advice: str) -> None:
        """Run the ``raftlog`` commands that an error message quotes."""
        commands = re.findall(r"`raftlog (\w+ \w+) (\S+?)(?: --\w+ (\S+))? --cluster sim`", advice)
        assert commands
        for command, name, option in commands:
            self.ask(
                {
                    "topics delete": lambda log, name=name: log.delete_topic(name),
                    "groups delete": lambda log, name=name: log.delete_group(name),
                    "groups rewind": lambda log, name=name, to=option: log.rewind_group(name, to),
                    "topics create": lambda log, name=name, n=option: log.create_topic(name, int(n)),
                    "topics alter": lambda log, name=name, to=option: log.alter_topic(
                        name, dict([to.split("=")])
                    ),
                }[command]
            )


async def write(log: aio.Log, topic: str, rows: Iterable[Row], partition: int | None = None) -> None:
    async with log.producer() as producer:
        for key, value, at in rows:
            await producer.send(topic, value, key, partition=partition, timestamp_ms=at)


async def read(log: aio.Log, topic: str) -> list[Record]:
    async with log.consumer(topic) as consumer:
        return [record async for record in consumer.records(until="end")]


def count(record: Record, state: KeyState) -> bytes:
    state.value = (state.value or 0) + 1
    return b"%s%d" % (record.key, state.value)
