"""Runs every situation against every way to execute user code, on a simulated cluster in virtual time."""

from __future__ import annotations

import asyncio
import math
from dataclasses import replace
from pathlib import Path

import pytest

from raftlog import State
from raftlog.client.admin.kept_offsets import keep_offsets
from raftlog.client.work.patience import NETWORK_WAIT_S
from raftlog.errors import ProcessingFailed
from raftlog.processing.calling.caller import Caller
from raftlog.processing.planning.arguments import describe_work
from raftlog.processing.sources.task_source import source_for
from raftlog.processing.workers.meter import measure_backlog
from raftlog.processing.workers.process_loop import ProcessLoop
from raftlog.processing.workers.supervisor import Report, Supervisor
from tests.processing.failures.situations import SITUATIONS, Result, Service, manual_table
from tests.processing.stateful_stage.state_kit import StateWorld

WAYS = {
    "function": {},
    "threads": {"threads": 16},
    "batches": {"batch_size": 8},
    "batches and threads": {"batch_size": 4, "threads": 4},
    "state": {"state": State()},
    "no order": {"order": "none"},
    "no order and threads": {"order": "none", "threads": 8},
    "key order": {"order": "key"},
    "pool": {},
    "queue": {},
}
PARTITIONS = 4
SUCCESSES_MAX = 6
"""How often a record may succeed. A batch of eight repeats its first records each time that it is halved, and
a record may be tried ahead of its turn for each bad record of its key.
"""
RUN_S_MAX = 700
WATCH_S = 100
"""How long a run that must not end is watched."""


class PoolWorker:
    """A worker of a real supervisor. It runs on the simulated event loop instead of in a Ray actor."""

    resources = ""

    def __init__(self, cluster, work, function):
        caller = Caller(function, work, may_use_loop=True)
        self.loop, self.running = ProcessLoop(cluster, work, source_for, caller, is_in_pool=True), None

    async def place(self):
        pass

    load = place

    async def begin(self):
        self.running = asyncio.ensure_future(self.loop.run())

    async def report(self):
        await asyncio.wait([self.running], timeout=0.5)
        stats = replace(self.loop.stats, findings=tuple(self.loop.findings()))
        return Report(stats, self.loop.busy_s(), self.running.done())

    async def note_peers(self, peers):
        self.loop.note_peers(peers)

    async def result(self):
        self.running.result()

    async def stop(self):
        self.loop.stop()

    def kill(self):
        if self.running is not None and not self.running.cancel() and not self.running.cancelled():
            self.running.exception()


class Trial(StateWorld):
    """One situation, and one way to execute the function. A record's value is its number."""

    def __init__(self, situation, way):
        super().__init__(partitions=PARTITIONS if way == "pool" else 1)
        self.situation, self.way, self.service = situation, way, Service(self.loop.time)
        self.settings = WAYS[way] | situation.settings
        self.first_dead_after_s, self.early = math.inf, []
        for partition in range(PARTITIONS) if way == "pool" else [0]:
            numbers = [n for n in range(situation.count) if way != "pool" or n % PARTITIONS == partition]
            self.write(
                ((b"%d" % (n % 12), b"%d" % n, self.loop.wall_ms()) for n in numbers), partition=partition
            )

    def serve(self, record, size):
        service, number = self.service, int(record.value)
        service.calls += 1
        if self.loop.time() < service.not_before.get(number, 0):
            self.early.append(number)
        outcome = self.situation.serve(service, number, size)
        if isinstance(outcome, BaseException):
            raise outcome
        service.successes[number] += outcome != "hang"
        return outcome or record.value

    async def several(self, records):
        await asyncio.sleep(0.02)
        results = []
        for record in records:
            if (result := self.serve(record, len(records))) == "hang":
                await asyncio.Future()
            results.append(None if result == "skip" else result)
        return results

    async def one(self, record):
        return (await self.several([record]))[0]

    def with_state(self, record, state):
        return None if (result := self.serve(record, 1)) == "skip" else result

    async def execute(self, until):
        async with self.log("worker") as log:
            if self.way == "queue":
                await self.run_queue(log, until)
            elif self.way == "pool":
                await self.run_pool(log._connected(), until)
            else:
                function = self.several if "batch_size" in self.settings else self.one
                function = self.with_state if self.way == "state" else function
                await log.process("in", "out", "g", function, until=until, **self.settings).wait()

    async def run_queue(self, log, until):
        async def work():
            async with log.queue("in", group="g", **self.settings) as queue:
                await queue.work(self.one, until=until)

        workers = [work() for _ in range(self.situation.queue_workers)]
        for error in filter(None, await asyncio.gather(*workers, return_exceptions=True)):
            raise error

    async def run_pool(self, cluster, until):
        size = PARTITIONS, PARTITIONS
        work = describe_work("in", "out", "g", self.one, until, self.settings, actors=size)
        await Supervisor(
            work,
            size,
            lambda number: PoolWorker(cluster, replace(work, name=f"{work.name}-{number}"), self.one),
            lambda: asyncio.ensure_future(measure_backlog(cluster, work)),
            lambda: keep_offsets(cluster, "g"),
        ).run()

    def play(self, seconds):
        """Run until the worker ends or every record is settled. Return the worker's error, or else whether
        all records are settled.
        """

        async def catching():
            try:
                await self.execute(self.situation.until)
            except ProcessingFailed as error:
                return error
            return True

        running, began = self.loop.run_as("worker", catching()), self.loop.time()
        while not running.done() and self.loop.time() < began + seconds:
            self.loop.run_for(5)
            if dead := self.dead():
                self.first_dead_after_s = min(self.first_dead_after_s, self.loop.time() - began)
            if not self.situation.until and len({*+self.service.successes, *dead}) == self.situation.count:
                self.loop.run_for(10)
                return True
        return running.done() and running.result()

    def dead(self):
        exists = "in.dead" in self.ask(lambda log: log.topics())
        return set(map(int, self.values("in.dead"))) if exists else set()


def pairs():
    for name in SITUATIONS:
        for way in WAYS:
            # A function with state is not ``async``, so a hang would block the simulation's event loop.
            if way != "state" or "hang" not in name:
                is_quick = name == "429 for one tenant" and way in ("function", "queue")
                yield pytest.param(name, way, marks=[] if is_quick else pytest.mark.slow)


@pytest.mark.parametrize(("name", "way"), list(pairs()))
def test_a_situation_has_the_result_that_the_manual_shows(name, way):
    situation = SITUATIONS[name]
    result = situation.queue if way == "queue" else situation.process
    with Trial(situation, way) as trial:
        numbers, successes = range(situation.count), trial.service.successes
        affected = {n for n in numbers if situation.affected(n)}
        if result is Result.LOSES_SOME:
            affected.update(filter(situation.at_risk, numbers))
        ending = trial.play(WATCH_S if result in (Result.WAITS, Result.HANGS) else RUN_S_MAX)
        dead = trial.dead()
        assert max(successes.values(), default=0) <= SUCCESSES_MAX
        assert trial.early == [], "Retry-After must be obeyed"
        if result is Result.RAISES:
            assert isinstance(ending, ProcessingFailed)
            assert not dead
            trial.situation = replace(situation, serve=lambda *_: None)
            assert trial.play(RUN_S_MAX) is True
        elif result in (Result.WAITS, Result.HANGS):
            assert (ending, dead) == (False, set())
            return
        else:
            assert ending is True
        assert dead == affected if result is Result.BAD_ONLY else dead <= affected
        assert result is not Result.CLEAN or not dead
        assert result is not Result.AFTER_GRACE or trial.first_dead_after_s >= NETWORK_WAIT_S
        good = [n for n in numbers if n not in dead]
        assert all(successes[n] for n in good)
        if way != "queue" and "filter" not in name:
            assert sorted(map(int, trial.values())) == good


def test_the_reference_begins_with_the_table():
    page = (Path(__file__).parents[3] / "docs/reference/failure-rules.md").read_text()
    assert manual_table() in page.partition("\n## ")[0]
