"""Situations in which aggregating before the exchange could lose records, or show blocks to the user.

A *block* is a record of an internal topic that stands for many input records. A ``regroup`` writes blocks
only for a backlog, so each situation here has one.
"""

import json
from collections import Counter
from random import Random

import pytest

from raftlog import EventTime, agg, joins, regroup, windows
from raftlog.errors import RaftlogError, StateMismatch
from raftlog.model.stateful import FOREVER, NEVER
from raftlog.processing.event_time.window_bounds import bounds_at
from raftlog.processing.stateful_stage.block_permit import BlockPermit
from raftlog.testing import ProcessDriver
from tests.processing.oracles.events import BLOCK_HEADER, FORGED_HEADERS, Traits
from tests.processing.oracles.join_oracle import Join
from tests.processing.oracles.pipeline import Pipeline, Program
from tests.processing.oracles.scenario import PAST_MS
from tests.processing.oracles.window_oracle import DAY_MS, HOUR_MS, Window

MINUTE_MS = 60_000
START_MS = PAST_MS - PAST_MS % HOUR_MS
BACKLOG = 100
INTERNAL = "raftlog.stage.g.in-by-page.regrouped"
MINUTES = Window(MINUTE_MS, MINUTE_MS, ("records", "sum"))


class Clicks(Pipeline):
    def __init__(self, operation=MINUTES, traits=None, **changes):
        program = Program(operation, **{"regroup_by": "page", "lateness_ms": 1000} | changes)
        super().__init__(program, partitions=1)
        self.source = self.stream(Random(1), traits or Traits(pages=3))

    def feed(self, start_s, end_s, places=None):
        self.send(
            self.source.take(BACKLOG, START_MS + start_s * 1000, START_MS + end_s * 1000, places=places)
        )

    def drain(self):
        self.finish("drain")
        return self.check()


# -- changed programs ----------------------------------------------------------------------------------------


@pytest.mark.slow_cases("None")
@pytest.mark.parametrize("until", ["end", None])
def test_the_records_of_a_rejected_window_count_in_the_original_one(until):
    with Clicks() as world:
        world.feed(1, 90)
        world.finish()
        world.feed(90, 359)
        with pytest.raises(StateMismatch):
            world.finish(until, world.program.changed(size_ms=5 * MINUTE_MS, step_ms=5 * MINUTE_MS))
        assert world.drain() == Counter(records=200, results=18)


@pytest.mark.slow_cases("original")
@pytest.mark.parametrize("waiting_minutes", [1, 2], ids=["original", "rejected"])
def test_a_rewind_to_the_current_offsets_keeps_nothing_of_a_former_window(waiting_minutes):
    with Clicks() as world:
        world.feed(1, 5)
        world.finish()
        world.feed(10, 599)
        size_ms = waiting_minutes * MINUTE_MS
        world.regroup_only(world.program.changed(size_ms=size_ms, step_ms=size_ms))

        processed = BACKLOG
        try:
            world.rewind("current")
        except RaftlogError:  # Blocks cannot be put into other windows, so they must be processed first.
            world.finish()
            processed = 2 * BACKLOG
            world.rewind("current")
        world.keep_only()
        del world.events[:processed]

        world.program = world.program.changed(size_ms=5 * MINUTE_MS, step_ms=5 * MINUTE_MS)
        world.feed(600, 899)
        assert world.drain()["late"] == 0


def test_a_version_that_never_changes_a_window_drops_no_aggregate():
    with Clicks() as world:
        world.feed(1, 90)
        world.finish()
        world.feed(90, 359)
        world.regroup_only(world.program.changed(aggregates=("records", "max")))
        assert world.drain() == Counter(records=200, results=18)


def test_a_version_with_a_misspelt_field_drops_no_aggregate_of_waiting_blocks():
    with Clicks() as world:
        world.feed(1, 90)
        world.finish()
        world.feed(90, 359)
        world.regroup_only()

        misspelt = windows.tumbling("1m", {"records": agg.count(), "sum": agg.sum("typo")})
        with pytest.raises(StateMismatch, match="run the former version once"):
            world.finish(operator=misspelt)
        world.finish()
        assert world.drain() == Counter(records=200, results=18)


# -- late records --------------------------------------------------------------------------------------------


def add_partition(world):
    world.ask(lambda log: log.add_partitions("in", 1, allow_key_reorder=True))
    return [("in", world.source.add_partition("in"))]


def delete_stage_state(world):
    world.ask(lambda log: log.delete_topic("raftlog.stage.g.in-by-page.state"))


def rewind_while_a_watermark_waits(world):
    """Keep the internal topic, with a watermark that the emptied state of the ``regroup`` no longer has."""
    world.send(world.source.take(1, START_MS + 400_000, START_MS + 400_000))
    world.regroup_only()
    world.rewind("current")
    world.keep_only()
    del world.events[:-1]


@pytest.mark.quick_cases("added partition")
@pytest.mark.parametrize(
    "forget",
    [lambda world: None, add_partition, delete_stage_state, rewind_while_a_watermark_waits],
    ids=["nothing", "added partition", "deleted state", "rewind"],
)
def test_late_records_arrive_whole_after_the_regroup_has_forgotten_its_watermark(forget):
    with Clicks(partitions=1) as world:
        world.feed(1, 200)
        world.finish()
        places = forget(world)
        for _ in range(2):  # The second backlog follows the first watermark that the partition has stored.
            world.feed(2, 100, places)
            assert world.finish().late == BACKLOG
        assert world.drain()["late"] == 2 * BACKLOG


@pytest.mark.slow
@pytest.mark.parametrize("forget", [lambda world: None, add_partition], ids=["nothing", "added partition"])
def test_a_fault_in_the_rule_for_promises_is_noticed(forget, monkeypatch):
    update = BlockPermit.update

    async def ignore_promises(self, parts):
        await update(self, parts)
        for part in parts:
            if part.blocks_after != FOREVER:
                part.blocks_after = NEVER

    monkeypatch.setattr(BlockPermit, "update", ignore_promises)
    with pytest.raises(StateMismatch, match="cannot use offset"):
        test_late_records_arrive_whole_after_the_regroup_has_forgotten_its_watermark(forget)


# -- the header ----------------------------------------------------------------------------------------------


@pytest.mark.quick_cases("window-page")
@pytest.mark.parametrize("regroup_by", [None, "page"])
@pytest.mark.parametrize("kind", ["window", "join"])
def test_a_record_with_the_header_of_a_block_is_an_ordinary_record(kind, regroup_by):
    operation, topics = (
        (MINUTES, ("in",)) if kind == "window" else (Join((900, 900), "left"), ("in", "right"))
    )
    traits = Traits(pages=3, forged_headers=0.7, faults=0.3 if kind == "window" else 0)
    with Clicks(operation, traits, topics=topics, regroup_by=regroup_by) as world:
        for start_s, end_s in ((1, 200), (2, 100)):
            world.feed(start_s, end_s)
            world.finish()
        assert {dict(each.headers).get(BLOCK_HEADER) for each in world.events} == set(FORGED_HEADERS)
        counts = world.drain()
        assert counts["late"]
        assert counts["dead"] or kind == "join"


def test_a_function_after_a_regroup_receives_the_header_unchanged():
    def add_headers(found, record):
        return [*found, repr(record.headers)]

    with Clicks(traits=Traits(pages=1, forged_headers=0.7)) as world:
        world.feed(1, 50)
        world.finish("drain", operator=windows.tumbling("1m", add_headers, []))
        assert [found for *_, found in world.windows()] == [[repr(each.headers) for each in world.events]]


@pytest.mark.slow_cases("False")
@pytest.mark.parametrize("is_regrouped", [False, True])
def test_the_records_of_an_internal_topic_are_ordinary_in_a_users_topic(is_regrouped):
    with Clicks() as world:
        world.feed(1, 5)
        world.finish()
        world.feed(10, 50)
        world.regroup_only()
        copies = [each for each in world.records(INTERNAL) if each.value]

        async def copy(log):
            async with log.producer() as producer:
                for each in copies:
                    await producer.send("right", each.value, b"copy", each.headers, timestamp_ms=START_MS)

        world.ask(copy)
        names = regroup("right") if is_regrouped else "right", "out", "copies"
        world.process(windows.tumbling("1m", agg.count()), "drain", names, event_time=EventTime("1s"))
        assert world.windows() == [(b"copy", START_MS, START_MS + MINUTE_MS, len(copies))]


# -- one entry for many records or windows -------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["interval", "as_of"])
def test_a_due_record_that_fails_is_the_only_dead_letter(kind):
    def combine(left, right):
        if left.value == b"50":
            raise ValueError("this record is bad")
        return left.value

    join = joins.as_of(combine, how="left")
    if kind == "interval":
        join = joins.interval(combine, before=0, after="1s", how="left")
    with Clicks() as world:
        world.write([(b"k%d" % number, b"%d" % number, 1000 + number) for number in range(100)])
        world.write([(b"other", b"", 1000)], "right")
        names = ["in", "right"], "out", "g"
        world.process(join, "drain", names, event_time=EventTime("1s"), retries=0, dead_letters="dead")
        assert sorted(map(int, world.values())) == [number for number in range(100) if number != 50]
        assert [(each.key, each.value) for each in world.records("dead")] == [(b"k50", b"50")]


def test_hopping_windows_that_share_an_end_are_all_written():
    zone, first_ms = "Europe/Berlin", 1_679_767_200_000  # seven hours before the clocks go forward
    times = [first_ms + number * HOUR_MS // 2 for number in range(40)]
    expected = Counter(each for at in times for each in bounds_at(at, DAY_MS, HOUR_MS, 0, zone))
    assert len({end for _, end in expected}) < len(expected)

    window = windows.hopping("1d", "1h", agg.count(), timezone=zone)
    driver = ProcessDriver(window, event_time=EventTime("10m"))
    outputs = [each for at in times for each in driver.send(b"{}", b"k", timestamp_ms=at)] + driver.drain()
    rows = [json.loads(each.value) for each in outputs]
    assert sorted(((row["start"], row["end"]), row["value"]) for row in rows) == sorted(expected.items())
