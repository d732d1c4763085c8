"""Helpers that test_regroup.py shares with other tests."""

from __future__ import annotations

from typing import Any

from raftlog import Output, Record, regroup
from tests.processing.stateful_stage.state_kit import StateWorld


def by_value(record: Record) -> Output:
    return Output(record.value, record.value)


def pair(left: Record, right: Record | None) -> bytes:
    return left.value + b"+" + (b"none" if right is None else right.value)


BY_VALUE = regroup("in", by_value)
NAMES = BY_VALUE, "out", "g"


class World(StateWorld):
    def create(self, name: str, partitions: int = 1) -> None:
        self.ask(lambda log: log.create_topic(name, partitions))

    def topics(self) -> list[str]:
        return self.ask(lambda log: log.topics())

    def describe(self, group: str = "g") -> Any:
        return self.ask(lambda log: log.describe_group(group))

    def now_ms(self) -> int:
        async def read(log: Any) -> int:
            return log._connected().runtime.wall_ms()

        return self.ask(read)
