"""Seeded tests of the failure policy, for every kind of function, of traffic and of failure, in virtual time.

Every good record must be processed exactly once, every bad one must become a dead letter, and the worker may
wait only while a service is down. The seed chooses where the bad records are, how they fail, and when the
outage begins.
"""

from __future__ import annotations

import itertools
import json
import os
from random import Random

import pytest

from raftlog import EventTime, State, joins, windows
from raftlog.processing.failures.pacer import PAUSE_MAX_S
from tests.processing.stateful_stage.state_kit import StateWorld

KINDS = ("plain", "batch", "filter", "webhooks", "state", "timers", "window", "join", "as of")
TRAFFIC = {"busy": (1.0, 3), "quiet": (9.0, 1), "bursts": (30.0, 40)}
"""The seconds between writes, and the number of records in each."""
FAILURES = ("bad records", "outage", "both")
QUICK = {("batch", "quiet", "both"), ("timers", "quiet", "both"), ("join", "bursts", "bad records")}
SEEDS = int(os.environ.get("POLICY_SEEDS", "1"))
DURATION_S = 240
OUTAGE_S = 120
RECOVERY_S = 2 * PAUSE_MAX_S + 3
"""The time in which a worker must notice the end of an outage, or of a run of bad records.

A verdict needs two witnesses, each of which may follow a full backoff. Timers lag three seconds behind.
"""


class Scenario(StateWorld):
    """A processor whose code calls a service for each record. A record's key is its number.

    A bad record is *malformed* if the deserializer rejects it, and *invalid* if the code that calls the
    service does.
    """

    def __init__(self, kind, traffic, failure, seed):
        super().__init__()
        random = Random(f"{kind} {traffic} {failure} {seed}")
        self.kind, (self.gap_s, self.size) = kind, TRAFFIC[traffic]
        self.writes = int(DURATION_S / self.gap_s)
        self.count = self.writes * self.size
        self.malformed, self.invalid, self.called = set(), set(), set()
        for _ in range(0 if failure == "outage" else 3):
            length = random.choice([1, 1, 3, 6, 8 if traffic == "quiet" else 50])
            first = random.randrange(self.count - length)
            random.choice([self.malformed, self.invalid]).update(range(first, first + length))
        self.skipped = set()
        if kind in ("filter", "webhooks"):
            share = 0.2 if kind == "webhooks" else random.choice([0.2, 0.8])
            self.skipped = {n for n in range(self.count) if random.random() < share} - self.invalid
        begins_at = self.loop.time() + random.choice([0, random.uniform(0, 100)])
        self.outage = (0, 0) if failure == "bad records" else (begins_at, begins_at + OUTAGE_S)
        self.ask(lambda log: log.create_topic("right", 1))

    def serve(self, number):
        """Call the service for a record, and return the record's output."""
        if self.outage[0] <= self.loop.time() < self.outage[1]:
            raise RuntimeError("the SDK has failed") from ConnectionRefusedError()
        if number in self.invalid:
            raise KeyError("amount")
        self.called.add(number)
        return b"%d" % number

    def arguments(self):
        """Return the function and the settings for ``log.process``."""

        def plain(record):
            return None if record.value in self.skipped else self.serve(record.value)

        def webhook(record):
            plain(record)

        def count(record, state):
            state.value = (state.value or 0) + 1
            return self.serve(record.value) * state.value

        def set_timer(record, state):
            state.timer_ms = self.loop.wall_ms() + 2000

        def combine(left, _right):
            return self.serve(left.value)

        def key_of(key, _start, _end):
            return self.serve(int(key))

        timed = {"event_time": EventTime(0)}
        return {
            "plain": (plain, {}),
            "batch": (lambda records: list(map(plain, records)), {"batch_size": 8}),
            "filter": (plain, {}),
            "webhooks": (webhook, {}),
            "state": (count, {"state": State()}),
            "timers": (set_timer, {"state": State(lambda key, _: self.serve(int(key)))}),
            "window": (windows.tumbling("1s", lambda n, _: n + 1, 0, key=key_of), timed),
            "join": (joins.interval(combine, before="1s", after="1s"), timed),
            "as of": (joins.as_of(combine), timed),
        }[self.kind]

    def feed(self, numbers):
        rows = [(b"%d" % n, b"%d" % n, self.loop.wall_ms()) for n in numbers]
        if self.kind in ("join", "as of"):
            self.write(((key, value, at - 1) for key, value, at in rows), "right")
        self.write((key, b"<html>" if int(key) in self.malformed else value, at) for key, value, at in rows)

    def play(self):
        """Feed the processor, and return the times at which it was waiting."""
        function, settings = self.arguments()
        source = ["in", "right"] if self.kind in ("join", "as of") else "in"
        sink = None if self.kind == "webhooks" else "out"
        waiting = []

        async def work():
            async with self.log("worker") as log:
                processing = log.process(
                    source, sink, "g", function, value_deserializer=json.loads, **settings
                )
                self.activity = processing._loop.activity
                await processing.wait()

        async def read_activity():
            return self.activity()

        self.loop.run_as("worker", work())
        for write in range(self.writes):
            self.feed(range(write * self.size, (write + 1) * self.size))
            self.loop.run_for(self.gap_s)
            if self.run(read_activity(), node="worker").state == "waiting":
                waiting.append((self.loop.time(), (write + 1) * self.size - 1))
        # A few more records close the last windows, and are the witnesses for a run at the very end.
        for number in range(self.count, self.count + 3):
            self.feed([number])
            self.loop.run_for(5)
        self.loop.run_for(10)
        assert self.run(read_activity(), node="worker").state == "working"
        return waiting

    def numbers_in(self, topic):
        exists = topic in self.ask(lambda log: log.topics())
        return (
            sorted(n for each in self.records(topic) if (n := int(each.key)) < self.count) if exists else []
        )


def scenarios():
    for case in itertools.product(KINDS, TRAFFIC, FAILURES):
        for seed in range(SEEDS):
            is_quick = case in QUICK and seed == 0
            yield pytest.param(*case, seed, marks=[] if is_quick else pytest.mark.slow)


@pytest.mark.quick_cases("batch-quiet-both-0")
@pytest.mark.parametrize(("kind", "traffic", "failure", "seed"), list(scenarios()))
def test_exactly_the_bad_records_become_dead_letters(kind, traffic, failure, seed):
    with Scenario(kind, traffic, failure, seed) as scenario:
        waiting = scenario.play()
        bad = scenario.malformed | scenario.invalid
        good = [n for n in range(scenario.count) if n not in bad | scenario.skipped]
        assert scenario.numbers_in("in.dead") == sorted(bad)
        assert scenario.called >= set(good)
        assert scenario.numbers_in("out") == ([] if kind == "webhooks" else good)
        if kind == "state":
            assert all(each.key == each.value for each in scenario.records())
        for at, newest in waiting:
            is_down = scenario.outage[0] <= at < scenario.outage[1] + RECOVERY_S
            # Until two good records have followed them, bad records may be the start of an outage. Timers and
            # windows lag one write behind.
            writes = max(3, int(RECOVERY_S / scenario.gap_s))
            lacks_witnesses = not bad.isdisjoint(range(newest - writes * scenario.size, newest + 1))
            assert is_down or lacks_witnesses, f"the worker was waiting for no reason at record {newest}"
