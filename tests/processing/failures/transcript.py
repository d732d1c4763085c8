"""Plays scripts against the real ``Calls``, ``CallOutcomes`` and failure policy, in virtual time.

A script has the format of the Raft core's (``tests/raft/transcript.py``). A list stands for the topic, and
the function calls a scripted service. Each method of :class:`Stage` whose name ends in an underscore is a
command.
"""

from __future__ import annotations

import ast
import asyncio
import itertools
import textwrap
import zlib
from collections import Counter, deque
from random import Random
from types import SimpleNamespace

from raftlog import ProcessStats, Record, RetryLater
from raftlog.errors import InvalidField
from raftlog.processing.calling.caller import Caller
from raftlog.processing.calling.calls import Calls
from raftlog.processing.calling.output_check import OutputCheck
from raftlog.processing.failures.evidence import Findings
from raftlog.processing.item import Item
from raftlog.processing.planning.arguments import describe_work
from simulator.environment.loop import SimLoop
from tests.raft.transcript import Block, parse

LISTED_CALLS_MAX = 40
"""A run with more calls prints only their number and a checksum of their records, times and outcomes."""
LOOKAHEAD = 1000


class HTTPError(Exception):
    """An error of the kind that requests and httpx raise."""

    def __init__(self, status, retry_after=None):
        super().__init__(status)
        headers = {} if retry_after is None else {"Retry-After": str(retry_after)}
        self.response = SimpleNamespace(status_code=status, headers=headers)


ERRORS = {
    "bug": lambda _: KeyError("amount"),
    "invalid": lambda _: InvalidField("no field 'amount'"),
    "timeout": lambda _: TimeoutError(),
    "refused": lambda _: ConnectionRefusedError(),
    "429": lambda after: HTTPError(429, after),
    "later": RetryLater,
}


class AcceptingCheck(OutputCheck):
    """Accepts every output, because there is no producer to ask."""

    def sink_accepts(self, value, key):
        return True


def numbers_in(text):
    """Parse ranges such as ``3,7-9``."""
    ranges = (each.split("-") for each in str(text).split(","))
    return {n for each in ranges for n in range(int(each[0]), int(each[-1]) + 1)}


def as_ranges(numbers):
    runs = (list(run) for _, run in itertools.groupby(enumerate(numbers), lambda each: each[1] - each[0]))
    return ",".join(f"{run[0][1]}-{run[-1][1]}" if run[1:] else str(run[0][1]) for run in runs)


class Stage:
    """One worker, its topic, and the service that its function calls."""

    def __init__(self):
        self.loop = None

    def run(self, command):
        name, *words = command.split()
        plain, named = [each for each in words if "=" not in each], {}
        for key, _, text in (each.partition("=") for each in words if "=" in each):
            is_number = text.replace(".", "").isdigit()
            named[key] = ast.literal_eval(text) if is_number or text in ("None", "True") else text
        return getattr(self, name.replace("-", "_") + "_")(*plain, **named) or []

    def now(self):
        return self.loop.time() - self.began_at

    def close(self):
        if self.loop is not None:
            self.loop.close()

    # -- commands --------------------------------------------------------------------------------------------

    def worker_(self, until=None, sink="out", call_s=0.03, **settings):
        """Start afresh, with these arguments of ``log.process`` and this mean duration of a call."""
        self.close()
        self.loop, self.random, self.call_s = SimLoop(0), Random(0), call_s
        self.began_at = self.loop.time()
        self.unread, self.pending, self.count, self.committed = deque(), deque(), 0, 0
        self.faults, self.skipped, self.successes = [], set(), Counter()
        self.made, self.events, self.dead, self.end = [], [], [], None
        function = self.call_batch if "batch_size" in settings else self.call_one
        self.work = describe_work("in", sink or None, "g", function, until, settings)
        caller = Caller(function, self.work, may_use_loop=True)
        self.calls = Calls(
            self.work, caller, AcceptingCheck(sink), ProcessStats(), Random(1), has_windows=False
        )
        self.loop.run_as("worker", self.process())

    def records_(self, count, keys=1_000_000, retried=False):
        """Append records, which take turns among this many keys, and may be retried dead letters."""
        for number in range(self.count, self.count + int(count)):
            record = Record("in", 0, number, 0, b"%d" % (number % keys), b"%d" % number, ())
            self.unread.append(Item(record, was_judged=retried))
        self.count += int(count)

    def fail_(self, kind, records=None, every=1, share=1.0, per_s=None, burst=1, after=None, returned=False):
        """Make calls fail: for some records, for a random share, or above a rate."""
        chosen, bucket = None if records is None else numbers_in(records), [burst, self.loop.time()]

        def fault(number):
            if number % every or (chosen is not None and number not in chosen):
                return None
            if per_s is not None:
                bucket[:] = min(burst, bucket[0] + per_s * (self.loop.time() - bucket[1])), self.loop.time()
                if bucket[0] >= 1:
                    bucket[0] -= 1
                    return None
            return (kind, ERRORS[kind](after), returned) if self.random.random() < share else None

        self.faults.append(fault)

    def recover_(self):
        """End the failure that was added last."""
        self.faults.pop()

    def skip_(self, records):
        """Make the function return nothing for these records, without calling the service."""
        self.skipped |= numbers_in(records)

    def peers_(self, failing=0, working=False, searching=False):
        """Tell the worker what the other workers of its pool have found."""
        self.calls.policy.deadline.peers = Findings(
            failing, frozenset(["function"] if working else []), searching
        )

    def run_(self, seconds):
        """Let time pass, and print the calls, the decisions and the worker's state."""
        self.loop.run_for(float(seconds))
        made, events, dead = self.made, self.events, self.dead
        self.made, self.events, self.dead = [], [], []
        if len(made) > LISTED_CALLS_MAX:
            lines = [f"{len(made)} calls, checksum {zlib.crc32(' '.join(made).encode()):08x}"]
        else:
            lines = [each.replace("_", " ") for each in textwrap.wrap(", ".join(made), 110)]
        if dead:
            times = dict.fromkeys(f"{at:.2f}" for at in (dead[0][1], dead[-1][1]))
            events.insert(
                0, f"{' to '.join(times)} dead letters: {as_ranges([number for number, _ in dead])}"
            )
        state = f"{self.committed} of {self.count} committed"
        if (most := max(self.successes.values(), default=0)) > 1:
            state += f", one record has succeeded {most} times"
        if self.end is None and (since := self.calls.policy.waiting_since(self.loop.time())) is not None:
            state += f", waiting since {since - self.began_at:.2f}"
        return [*lines, *(line for each in events for line in textwrap.wrap(each, 110)), state]

    # -- the user's function and the worker's loop -----------------------------------------------------------

    async def call_one(self, record):
        return (await self.call_batch([record]))[0]

    async def call_batch(self, records):
        began, outcomes, results = self.now(), [], []
        await asyncio.sleep(self.call_s * self.random.uniform(0.5, 1.5))
        try:
            for number in (each.offset for each in records):
                faults = () if number in self.skipped else (each(number) for each in self.faults)
                kind, error, is_returned = next(filter(None, faults), (None, None, False))
                outcomes += [kind] if kind else []
                if error is not None and not is_returned:
                    raise error
                self.successes[number] += error is None
                results.append(error or (None if number in self.skipped or not self.work.sink else b"out"))
        finally:
            offsets = as_ranges([each.offset for each in records])
            self.made.append(f"{began:.3f}_#{offsets}_{'+'.join(dict.fromkeys(outcomes)) or 'ok'}")
        return results

    async def process(self):
        """Do what ``ProcessLoop`` and ``PartitionSource`` do for one partition."""
        calls, room = self.calls, self.work.config.batch_records
        while self.end is None:
            calls.changed.clear()
            calls.update_status(self.loop.time())
            while self.pending and self.pending[0].is_done:
                if (item := self.pending.popleft()).is_dead:
                    self.dead.append((item.record.offset, self.now()))
                self.committed += 1
            if calls.error is not None:
                self.end = f"raises: {getattr(calls.error, 'message', None) or repr(calls.error)}"
            elif self.work.until_end and self.count and self.committed == self.count:
                self.end = "the run ends"
            else:
                count = room - len(self.pending)
                if count <= 0 and calls.wants_witnesses and len(self.pending) < room + LOOKAHEAD:
                    count = 32
                items = [self.unread.popleft() for _ in range(min(count, len(self.unread)))]
                self.pending += items
                calls.submit(items)
                timer = self.loop.call_later(0.25, calls.changed.set)
                await calls.changed.wait()
                timer.cancel()
        self.events.append(f"{self.now():.2f} {self.end}")
        calls.close()


def play(text):
    """Run a script, and return it with the actual output in place of the expected output."""
    stage, played = Stage(), []
    try:
        for block in parse(text):
            printed = [line for command in block.commands for line in stage.run(command)]
            played.append(str(Block(block.head, tuple(printed or ["ok"]))))
    finally:
        stage.close()
    return "\n\n".join(played) + "\n"
