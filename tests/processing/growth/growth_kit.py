"""A simulated cluster in which a processor's input gets more partitions."""

import asyncio
from collections import Counter
from typing import Any

import pytest

from raftlog import KeyState, Record, State, aio, regroup
from raftlog.processing.growth import marker, mover
from raftlog.processing.planning.stages import plan_stages
from raftlog.processing.sources.task_source import source_for
from raftlog.restoring.empty_rewind import EmptyRewind
from tests.processing.stateful_stage.state_kit import StateWorld

INTERNAL = "raftlog.stage.g.in.regrouped"
KEYS = [b"key-%d" % number for number in range(24)]
QUICK = {"transaction_timeout_ms": 3000, "consumer": {"session_timeout_ms": 1000}}


def collect(record: Record, state: KeyState) -> bytes:
    """Append the record's number to its key's state, which shows losses, repetitions and the order."""
    state.value = [*(state.value or []), int(record.value)]
    return record.value


class GrowthWorld(StateWorld):
    def __init__(self, **options: Any) -> None:
        super().__init__(partitions=2, **options)
        self.rounds = 0

    def feed(self) -> None:
        self.write((key, b"%d" % self.rounds, 1000) for key in KEYS)
        self.rounds += 1

    def settings(self, **more: Any) -> dict[str, Any]:
        return {"state": State(), **QUICK, **more}

    def collect(self, partitions: int | None, fn: Any = collect, **more: Any) -> Any:
        names = regroup("in", partitions=partitions), "out", "g"
        return self.process(fn, names=names, **self.settings(**more))

    def launch(self, partitions: int | None, node: str, **more: Any) -> None:
        self.start(collect, node, (regroup("in", partitions=partitions), "out", "g"), **self.settings(**more))

    def regroup_only(self, **more: Any) -> None:
        """Run only the first stage, whose outputs then wait in the internal topic."""
        stage = plan_stages(regroup("in"), "out", "g", collect, "end", self.settings(**more))[0]
        self.ask(lambda log: aio.Processing(log._connected(), *stage, source_for).wait())

    def state(self) -> dict[bytes, Any]:
        async def look(log: aio.Log) -> dict[bytes, Any]:
            async with log.state("g") as table:
                return dict(table.items())

        return self.ask(look)

    def sizes(self) -> list[int]:
        return [
            len(self.ask(lambda log, n=n: log.describe_topic(n)).partitions) for n in (INTERNAL, "g.state")
        ]

    def has_marker(self) -> bool:
        return marker.move_in(self.ask(lambda log: marker.describe(log._connected(), "g"))) is not None

    def rewind(self, to: str) -> None:
        async def rewind(log: aio.Log) -> None:
            await (await EmptyRewind.plan(log._connected(), "g")).run(to)

        self.ask(rewind)

    def check(self) -> None:
        assert self.state() == {key: list(range(self.rounds)) for key in KEYS}
        outputs = Counter((each.key, int(each.value)) for each in self.records())
        assert outputs == Counter((key, number) for key in KEYS for number in range(self.rounds))

    def with_backlog(self) -> GrowthWorld:
        """Give the pipeline state, records in its internal topic, and records in its source."""
        self.feed()
        self.collect(None)
        for _ in range(2):
            self.feed()
        self.regroup_only()
        self.feed()
        return self


class Interruption:
    """Holds the mover forever, or until it is resumed, at the ``at``-th call of one of its methods."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, at: int, method: str = "_store_marker") -> None:
        self.calls, self.is_held = 0, False
        original = getattr(mover.Mover, method)

        async def hold(*arguments: Any) -> Any:
            self.calls += 1
            if self.calls == at:
                self.is_held = True
                while self.is_held:  # noqa: ASYNC110  the test resumes the mover from outside the loop
                    await asyncio.sleep(0.1)
            return await original(*arguments)

        monkeypatch.setattr(mover.Mover, method, hold)
