"""Regrouping whole runs of records gives the same outputs as one call and one ``send`` for each record."""

import json
import random
from unittest.mock import Mock

import pytest

from raftlog import EventTime, regroup, serde
from raftlog.errors import InvalidRecord
from raftlog.processing.calling.output_check import OutputCheck
from raftlog.processing.engine import copying, function
from raftlog.processing.workers import sending
from tests.processing.aggregates.aggregates_kit import seeds
from tests.processing.stateful_stage.state_kit import COUNT, ON_TIME, StateWorld

START = 10**12
PAGES = [["/", "é", ""], [7, -1, 2**70], ["7", 7, True, 1]]
HEADERS = [(), [("trace", b"1")], [("é", None), ("é", b"")]]


def records_of(rng):
    pages = rng.choice(PAGES)
    for number in range(400):
        at = START + 10 * number - rng.randrange(100)
        is_odd = number < 380 and rng.random() < 0.04
        if is_odd and rng.random() < 0.5:
            at, is_odd = rng.choice([-5, at + 10**8, 4 * START]), False
        value = json.dumps({"page": rng.choice(pages), "user": rng.choice([1, None]), "at": at}).encode()
        if is_odd:
            value = rng.choice([None, b"", b"[]", b'{"page": 1.5}', b'{"page": "\xff"}'])
        yield value, rng.choice([None, b"old"]), rng.choice(HEADERS), 0, min(at, START + 10**8)


def regrouped(seed):
    async def write(log):
        async with log.producer() as producer:
            for each in records_of(rng):
                await producer.send("in", *each)

    rng, seen = random.Random(seed), []
    settings = rng.choice([{}, {"value_deserializer": serde.json}, {"inherit_metadata": True}])
    time = EventTime("1s", rng.choice([None, "at"]))
    with StateWorld(partitions=2) as world:
        world.ask(write)
        names = regroup("in", key=rng.choice(["page", ["page", "user"]])), "out", "g"
        stats = world.process(
            seen.append,
            names=names,
            event_time=time,
            dead_letters="dead",
            dead_letter_on=InvalidRecord,
            **settings,
        )
        dead = [(each.value, each.key) for each in world.records("dead")]
        progress = {
            each.partition: json.loads(each.value)["watermark"] for each in world.records(state_of(world))
        }
    assert stats.records_in + len(dead) == 400
    seen.sort(key=lambda each: each.partition)
    return [(r.partition, r.key, r.value, r.timestamp_ms, r.headers) for r in seen], dead, progress


def state_of(world):
    return next(
        name for name in world.ask(lambda log: log.topics()) if "-by-" in name and name.endswith(".state")
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1, 10))
def test_runs_give_the_same_records_dead_letters_and_watermarks(seed, monkeypatch):
    monkeypatch.setattr(copying, "OutputRun", copy := Mock(wraps=copying.OutputRun))
    monkeypatch.setattr(sending, "TimedRows", rows := Mock(wraps=sending.TimedRows))
    in_runs = regrouped(seed)
    assert 0 < copy.call_count < 100
    assert rows.called
    monkeypatch.setattr(function, "copy_run", lambda *_: False)
    monkeypatch.setattr(sending, "_plain_rows", lambda _: None)
    monkeypatch.setattr(sending, "_rows_of", lambda _: None)
    assert in_runs == regrouped(seed)


@pytest.mark.quick_cases("True")
@pytest.mark.parametrize("is_limit_new", [False, True])
def test_only_the_result_that_is_too_large_for_the_sink_becomes_a_dead_letter(is_limit_new, monkeypatch):
    def bytes_max(check):
        return 10**6 if is_limit_new and steps.count("polled") < 2 else real(check)

    real, steps = OutputCheck.sink_bytes_max, []
    monkeypatch.setattr(OutputCheck, "sink_bytes_max", bytes_max)
    with StateWorld() as world:
        world.ask(lambda log: log.alter_topic("out", {"max_message_bytes": 2000}))
        keys = [b"%d" % n for n in range(100)]
        world.write([*((key, b"", 0) for key in [*keys, b"5" * 3000]), (b"next", b"", 5000)])
        stats = world.process(COUNT, event_time=ON_TIME, on_step=steps.append, dead_letter_on=InvalidRecord)
        assert [each.key for each in world.records()] == sorted(keys)
    assert (stats.dead_letters, stats.timers_fired, stats.rewinds) == (1, 100, is_limit_new)
