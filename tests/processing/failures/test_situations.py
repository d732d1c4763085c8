"""Runs every situation against every way to execute user code, on a simulated cluster in virtual time."""

import asyncio
import json
from dataclasses import replace

import pytest

from raftlog import EventTime, State, joins, windows
from raftlog.errors import ProcessingFailed
from tests.processing.failures.failures_kit import run_pool
from tests.processing.failures.situations import SITUATIONS, Result, Service
from tests.processing.stateful_stage.state_kit import StateWorld

WAYS = {
    "function": {},
    "threads": {"threads": 16},
    "batches": {"batch_size": 8},
    "batches and threads": {"batch_size": 4, "threads": 4},
    "state": {"state": State()},
    "window": {"event_time": EventTime(0)},
    "join": {"event_time": EventTime(0, idle="1s")},
    "no order": {"order": "none"},
    "no order and threads": {"order": "none", "threads": 8},
    "key order": {"order": "key"},
    "pool": {},
    "queue": {},
}
WITH_STATE = ("state", "window", "join")
KEYS = 12
PARTITIONS = 4
RUN_S_MAX = 900
WATCH_S = 100
"""How long a run that must not end is watched."""


class Trial(StateWorld):
    """One situation, and one way to execute the function. A record's value is its number."""

    def __init__(self, situation, way):
        partitions = PARTITIONS if way == "pool" else 1
        super().__init__(partitions=partitions)
        self.situation, self.way, self.service = situation, way, Service(self.loop.time)
        self.settings = WAYS[way] | situation.settings
        self.early = []
        """The records that were sent again before the time that ``Retry-After`` had asked for."""

        began_ms = self.loop.wall_ms() - 1000
        for partition in range(partitions):
            numbers = range(partition, situation.count, partitions)
            self.write(((b"%d" % (n % KEYS), b"%d" % n, began_ms + n) for n in numbers), partition=partition)
        if way == "join":
            self.ask(lambda log: log.create_topic("table"))
            self.write(((b"%d" % key, b"row", 0) for key in range(KEYS)), "table")

    def serve(self, record, size=1):
        service, number = self.service, int(record.value)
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
            results.append(result)
        return results

    async def one(self, record):
        return (await self.several([record]))[0]

    def function(self):
        if self.way == "state":
            return lambda record, _state: self.serve(record)
        if self.way == "window":
            return windows.tumbling("1d", lambda seen, record: [*seen, int(self.serve(record))], [])
        if self.way == "join":
            return joins.as_of(lambda record, _row: self.serve(record))
        return self.several if "batch_size" in self.settings else self.one

    async def execute(self, until):
        async with self.log("worker") as log:
            if self.way == "queue":
                await self.run_queue(log, until)
            elif self.way == "pool":
                await run_pool(log, self.one, PARTITIONS, until, **self.settings)
            else:
                source = ["in", "table"] if self.way == "join" else "in"
                until = "drain" if until and "event_time" in self.settings else until
                await log.process(source, "out", "g", self.function(), until=until, **self.settings).wait()

    async def run_queue(self, log, until):
        async def work():
            async with log.queue("in", group="g", **self.settings) as queue:
                await queue.work(self.one, until=until)

        workers = [work() for _ in range(self.situation.queue_workers)]
        for error in filter(None, await asyncio.gather(*workers, return_exceptions=True)):
            raise error

    def play(self, seconds):
        """Run until the worker ends, or every record has succeeded. Return the worker's error, or else
        whether that has happened in time.
        """

        async def catching():
            try:
                await self.execute(self.situation.until)
            except ProcessingFailed as error:
                return error
            return True

        running, began = self.loop.run_as("worker", catching()), self.loop.time()
        is_done = False
        while not (running.done() or is_done) and self.loop.time() < began + seconds:
            is_done = not self.situation.until and len(+self.service.successes) == self.situation.count
            self.loop.run_for(5)
        if running.done():
            return running.result()
        running.cancel()
        self.loop.run_until(running.done, 100)  # A worker whose call hangs keeps its partitions for a while.
        return is_done

    def dead(self):
        exists = "in.dead" in self.ask(lambda log: log.topics())
        return sorted(map(int, self.values("in.dead"))) if exists else []

    def check_outputs(self, good):
        """Check that exactly these records have results, and that the order which the way promises holds."""
        if self.way == "queue":
            assert sorted(+self.service.successes) == good
            return
        if self.way == "window":
            written = [number for value in self.values() for number in json.loads(value)["value"]]
        else:
            written = list(map(int, self.values()))

        assert sorted(written) == good
        if self.way in ("window", "key order", "pool"):
            assert sorted(written, key=lambda n: n % KEYS) == sorted(good, key=lambda n: n % KEYS)
        elif "order" not in self.settings:
            assert written == good


def pairs():
    for name in SITUATIONS:
        for way in WAYS:
            # A function with state is not ``async``, so a hang would block the simulation's event loop.
            if way not in WITH_STATE or "hang" not in name:
                is_quick = name in ("two minutes down with until", "few bad records") and way in (
                    "batches",
                    "window",
                    "queue",
                )
                yield pytest.param(name, way, marks=[] if is_quick else pytest.mark.slow)


@pytest.mark.parametrize(("name", "way"), list(pairs()))
def test_no_record_is_skipped_unless_the_program_says_so(name, way):
    situation = SITUATIONS[name]
    numbers = range(situation.count)
    with Trial(situation, way) as trial:
        ending = trial.play(WATCH_S if situation.result is Result.WAITS else RUN_S_MAX)
        assert trial.dead() == []
        assert trial.early == [], "Retry-After must be obeyed"
        if situation.result is Result.RAISES:
            assert isinstance(ending, ProcessingFailed)
        else:
            assert ending is (situation.result is Result.FINISHES)

        if situation.result is Result.WAITS:
            trial.loop.run_for(500)  # The throttling ends, which would fail every call of the next run.

        # Either the program names the error of its bad records, or the cause of the failures is removed.
        if situation.bad_error is None:
            trial.situation = replace(situation, serve=lambda *_: None, until="end")
        else:
            assert situation.result is Result.WAITS or situation.bad_error.__name__ in ending.hint
            trial.settings["dead_letter_on"] = situation.bad_error
            trial.situation = replace(situation, until="end")
        if ending is not True or not situation.until:
            assert trial.play(RUN_S_MAX) is True

        assert trial.dead() == [n for n in numbers if situation.is_bad(n)]
        trial.check_outputs([n for n in numbers if not situation.is_bad(n)])
