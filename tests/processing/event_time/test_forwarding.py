"""A summary of a worker's watermarks means what its separate entries would, and its size does not grow."""

import asyncio
import random

import msgspec
import pytest

from raftlog import EventTime, agg, regroup, windows
from raftlog.model.stateful import FOREVER, NEVER
from raftlog.processing.event_time.clock import InputClock, highest
from raftlog.processing.event_time.forwarding import Forwarder
from raftlog.processing.event_time.partition import Promise
from raftlog.processing.planning.arguments import describe_work
from raftlog.processing.stored_state.layout import Forwarded, InputProgress, Summary, forwarded_in
from tests.processing.stateful_stage.state_kit import COUNT, ON_TIME, StateWorld

WORK = describe_work("in", "out", "g", lambda record: None, None, {"event_time": EventTime(0, forward=True)})


class Part:
    """Stands for a partition whose promise the test sets."""

    idle_after_ms = 0
    inputs = (InputProgress("id", 0),)

    def __init__(self, index, promise):
        self.index, self.forwarded, self.current = index, None, promise

    def promise(self):
        return self.current


class Stages:
    """Three workers that forward to one input, which is restored from its progress after each record."""

    def __init__(self, partitions, *, summarises):
        self.partitions, self.summarises = partitions, summarises
        self.shares = [{}, {}, {}]
        self.forwarders = [Forwarder(WORK, each) for each in self.shares]
        self.clock = InputClock(None, None)
        self.clock.restore(InputProgress("", 0))

    def assign(self, index, worker, promise):
        if (part := self.shares[worker].get(index)) is None:
            for share in self.shares:
                share.pop(index, None)
            part = self.shares[worker][index] = Part(index, promise)
        part.current = promise

    def forward(self, worker):
        forwarder = self.forwarders[worker]
        if self.summarises:
            groups = [forwarder.unsent(self.partitions)]
        else:
            # A message for a single partition has no summary, like all messages below feature level 11.
            parts = self.shares[worker].values()
            groups = [{part: part.current} for part in parts if part.current != part.forwarded]
        for promises in filter(None, groups):
            self.clock.accept_forwarded(forwarder.message(promises, self.partitions))
            forwarder.note_committed(promises, 0.0)
        self.clock.follow_upstream(FOREVER)
        self.clock.restore(msgspec.json.decode(self.stored, type=InputProgress))

    @property
    def stored(self):
        return msgspec.json.encode(self.clock.progress("", 0))

    @property
    def meaning(self):
        clock = self.clock
        return (
            clock.upstream.slowest[0],
            highest(clock.upstream.marks),
            clock.checked_ms,
            clock.has_upstream_ended,
        )


@pytest.mark.parametrize("seed", range(5))
def test_summaries_equal_separate_entries_while_partitions_move_and_summaries_replace_stored_entries(seed):
    rng, marks, owners = random.Random(seed), [NEVER] * 7, [0, 0, 0, 1, 1, 2, 2]
    exact, summarised = Stages(7, summarises=False), Stages(7, summarises=False)
    for now in range(100, 10_000, 100):
        summarised.summarises = now >= 1000
        for index in rng.sample(range(7), rng.randint(1, 3)):
            if rng.random() < 0.3:
                owners[index] = rng.randrange(3)
            if rng.random() < 0.5:
                marks[index] = max(marks[index], now - rng.randrange(1, 1000))
            promise = Promise(marks[index], None, rng.random() < 0.8)
            if rng.random() < 0.4:
                promise = Promise(None if marks[index] == NEVER else marks[index], now, False, now)
            for each in (exact, summarised):
                each.assign(index, owners[index], promise)
        for worker in range(3):
            for each in (exact, summarised):
                each.forward(worker)
        assert summarised.meaning == exact.meaning
        # Between the records of two workers, a summary may have held the watermark back for longer.
        assert summarised.clock.watermark <= exact.clock.watermark
    assert len(summarised.clock.upstream.watermarks) <= 3
    assert summarised.clock.watermark > 5000


def test_the_progress_of_600_upstream_partitions_has_less_than_a_kilobyte():
    stages = Stages(600, summarises=True)
    for index in range(600):
        stages.assign(index, index % 3, Promise(1_700_000_000_000 + index, None, False))
    for worker in range(3):
        stages.forward(worker)
    assert stages.clock.watermark == 1_700_000_000_000
    assert len(stages.stored) < 1000


@pytest.mark.parametrize(
    ("stored_id", "new_id", "slowest"),
    [("wide", "narrow", (9, 0)), (None, "narrow", (9, 0)), ("wide", "wide", (1, 3)), ("wide", None, (1, 3))],
)
def test_partitions_are_forgotten_only_if_the_stage_reads_another_topic(stored_id, new_id, slowest):
    stored = Forwarded(4, {3: 1}, summaries={3: Summary("f", 2)}, topic_id=stored_id)
    assert stored.updated(Forwarded(2, {0: 9, 1: 9}, topic_id=new_id)).slowest == slowest


@pytest.mark.parametrize(
    "fields",
    [
        '"watermarks":{"-1":0}',
        '"watermarks":{"99999999999":0}',
        '"watermarks":{"0":0},"summaries":{"0":["x",0]}',
    ],
)
def test_a_malformed_partition_or_mask_is_rejected(fields):
    with pytest.raises(msgspec.DecodeError):
        msgspec.json.decode(f'{{"partitions":1,{fields}}}', type=Forwarded)


@pytest.mark.slow
def test_a_worker_with_several_partitions_forwards_a_summary():
    with StateWorld(partitions=3) as world:
        world.ask(lambda log: log.create_topic("next", 1))
        world.add("abcdef", 500)
        world.process(
            lambda record: None, names=("in", "next", "first"), event_time=EventTime(0, forward=True)
        )
        assert any(forwarded_in(each).summaries for each in world.records("next"))
        world.process(COUNT, "drain", (regroup("in"), "out", "g"), event_time=ON_TIME)
        assert len(world.windows()) == 6


@pytest.mark.slow
@pytest.mark.parametrize(("settings", "commits"), [({}, range(3, 6)), ({"batch_ms": 250}, range(12, 18))])
def test_a_wide_pipeline_commits_less_often_and_at_most_a_second_later(settings, commits):
    steps, closed_at = [], []

    async def feed(log):
        async with log.producer() as producer:
            for _ in range(40):
                for partition in range(30):
                    await producer.send("in", b"", b"k", partition=partition)
                await asyncio.sleep(0.1)

    def note_closed(key, _start, end):
        closed_at.append(world.loop.wall_ms() - end)
        return key

    with StateWorld(partitions=30) as world:
        world.loop.lift_limits()
        window = windows.tumbling("1s", agg.count(), key=note_closed)
        world.start(window, event_time=ON_TIME, on_step=steps.append, **settings)
        world.loop.run_for(3)
        steps.clear()
        world.ask(feed)
        assert steps.count("committed") in commits
        assert 0 < max(closed_at) < 1400
