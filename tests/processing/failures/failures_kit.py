"""Simulated processors whose functions fail, in each mode of ``log.process``."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter

import pytest

from raftlog import EventTime, Output, State
from tests.processing.stateful_stage.state_kit import StateWorld

MODES = {
    "plain": {},
    "async": {},
    "batches": {"batch_size": 8},
    "threads": {"threads": 16},
    "batches and threads": {"batch_size": 4, "threads": 4},
    "state": {"state": State()},
    "event time": {"state": State(), "event_time": EventTime("1h")},
    "no order": {"order": "none"},
    "no order and threads": {"order": "none", "threads": 8},
    "key order": {"order": "key"},
    "at least once": {"semantics": "at-least-once"},
}
MAIN_MODES = ("plain", "batches and threads", "state", "key order")


def cancelled():
    raise asyncio.CancelledError


FAILURES = {
    "raises": lambda: 1 // 0,
    "returns an exception": lambda: ValueError("no result"),
    "rejected output": lambda: Output(b"", headers=[("model", ["neither bytes nor a string"])]),
    "exits": lambda: sys.exit(1),
    "is cancelled": cancelled,
}


def cases(kinds=("raises",)):
    """Parametrize a test with every pair of mode and failure. All but the main pairs are marked as slow."""
    return pytest.mark.parametrize(
        ("mode", "kind"),
        [
            pytest.param(
                mode, kind, marks=[] if mode in MAIN_MODES and kind == "raises" else pytest.mark.slow
            )
            for mode in MODES
            for kind in kinds
        ],
    )


class Pipeline(StateWorld):
    """A processor in one mode. Its function fails for the records in ``bad``, and while ``is_down``."""

    def __init__(self, mode, kind="raises"):
        super().__init__(partitions=2)
        self.mode, self.fail = mode, FAILURES[kind]
        self.bad, self.is_down = set(), lambda: False
        self.calls = Counter()
        self.count = 0
        self.processing = None

    def result(self, record, state=None):
        number = int(record.value)
        self.calls[number] += 1
        if state is not None:
            state.value = (state.value or 0) + 1
        if number in self.bad or self.is_down():
            return self.fail()
        return b"%d %d" % (number, 0 if state is None else state.value)

    @property
    def function(self):
        settings = MODES[self.mode]

        async def one(record):
            await asyncio.sleep(0.001)
            return self.result(record)

        async def several(records):
            await asyncio.sleep(0.001)
            return [self.result(record) for record in records]

        if "batch_size" in settings:
            return several
        return one if self.mode == "async" or "threads" in settings else self.result

    def feed(self, count):
        """Write the next ``count`` records.

        They all have the same key, so no call for another key can show that the service works.
        """
        self.write(((b"k", b"%d" % n, 1000 + n) for n in range(self.count, self.count + count)), partition=0)
        self.count += count

    def begin(self, **settings):
        async def work():
            async with self.log("worker") as log:
                self.processing = log.process("in", "out", "g", self.function, **MODES[self.mode], **settings)
                await self.processing.wait()

        self.loop.run_as("worker", work())
        self.loop.run_until(lambda: self.processing is not None, 10.0)

    def to_end(self, **settings):
        """Process the topic to its end, and return how many seconds that took."""
        began = self.loop.time()

        async def work():
            async with self.log() as log:
                settings.update(MODES[self.mode])
                await log.process("in", "out", "g", self.function, until="end", **settings).wait()

        self.run(work(), seconds=600)
        return self.loop.time() - began

    def catch_up(self, seconds):
        self.loop.run_until(lambda: self.processing.stats.records_in == self.count, seconds)

    def activity(self):
        async def read():
            return self.processing._loop.activity()

        return self.run(read(), node="worker")

    def dead(self):
        exists = "in.dead" in self.ask(lambda log: log.topics())
        return sorted(map(int, self.values("in.dead"))) if exists else []

    def check(self):
        """Check that exactly the bad records are dead letters, and that the others have the right results."""
        good = [n for n in range(self.count) if n not in self.bad]
        results = [tuple(map(int, each.split())) for each in self.values()]
        if MODES[self.mode].get("order") == "none":
            results.sort()
        has_state = "state" in MODES[self.mode]
        assert self.dead() == sorted(self.bad)
        assert results == [(n, position * has_state) for position, n in enumerate(good, 1)]


class World(StateWorld):
    def numbers(self, numbers, topic="in", bad=(), bad_value=b"<html>"):
        """Write records whose keys and values are these numbers, with the current time."""
        now = self.loop.wall_ms()
        self.write(((b"%d" % n, bad_value if n in bad else b"%d" % n, now) for n in numbers), topic)

    def keys(self, topic="out"):
        exists = topic in self.ask(lambda log: log.topics())
        return sorted(int(each.key) for each in self.records(topic)) if exists else []

    def down_for(self, seconds, error=ConnectionRefusedError):
        """Return a function that raises for this long, and then returns an output."""
        until = self.loop.time() + seconds

        def serve(*_):
            if self.loop.time() < until:
                raise error
            return b"served"

        return serve
