"""Simulated processors whose functions fail, in each mode of ``log.process``."""

import asyncio
import sys
from collections import Counter
from dataclasses import replace
from functools import partial

import pytest

from raftlog import EventTime, Output, State
from raftlog.client.admin.kept_offsets import keep_offsets
from raftlog.processing.calling.caller import Caller
from raftlog.processing.planning.arguments import describe_work
from raftlog.processing.sources.task_source import source_for
from raftlog.processing.workers.meter import measure_backlog
from raftlog.processing.workers.process_loop import ProcessLoop
from raftlog.processing.workers.supervisor import LoadFailed, Report, Supervisor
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


class PoolWorker:
    """A worker of a real supervisor. It runs on the simulated event loop instead of in a Ray actor."""

    resources = ""

    def __init__(self, cluster, work, function):
        caller = self.caller = Caller(function, work, may_use_loop=True)
        self.make_loop = partial(ProcessLoop, cluster, work, source_for, caller, is_in_pool=True)
        self.running = None

    async def place(self):
        pass

    async def load(self):
        try:
            await self.caller.load()
        except Exception as error:
            raise LoadFailed(repr(error), error) from error

    async def begin(self, history):
        self.loop = self.make_loop(history=history)
        self.running = asyncio.ensure_future(self.loop.run())

    async def report(self):
        await asyncio.wait([self.running], timeout=0.5)
        loop = self.loop
        return Report(replace(loop.stats), loop.busy_s(), self.running.done(), loop.failure_history())

    async def result(self):
        self.running.result()

    async def stop(self):
        if self.running is not None:
            self.loop.stop()

    def kill(self):
        if self.running is not None and not self.running.cancel() and not self.running.cancelled():
            self.running.exception()


async def run_pool(log, function, size, until, **settings):
    """Process ``in`` with a pool of this many simulated workers."""
    cluster = log._connected()
    work = describe_work("in", "out", "g", function, until, settings, actors=(size, size))
    return await Supervisor(
        work,
        (size, size),
        lambda number: PoolWorker(cluster, replace(work, name=f"{work.name}-{number}"), function),
        lambda: asyncio.ensure_future(measure_backlog(cluster, work)),
        lambda: keep_offsets(cluster, "g"),
        cluster.runtime.random,
    ).run()
