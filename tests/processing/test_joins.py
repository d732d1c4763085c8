"""Tests for ``raftlog.joins``.

The join rules are tested with the test driver. Restarts, failures and stages are tested in virtual time.
"""

import random
import sys
from collections import Counter
from typing import Any

import pytest

from raftlog import EventTime, Output, Record, joins, regroup, serde, windows
from raftlog.errors import ConfigError, DeserializationError, ProcessingFailed, StateMismatch
from raftlog.processing.planning.stages import plan_stages
from raftlog.testing import ProcessDriver
from tests.processing.stateful_stage.state_kit import StateWorld

DAY_MS = 24 * 3600 * 1000
NAMES = (["in", "right"], "out", "g")


def pair(left: Record, right: Record | None) -> bytes:
    return left.value + b"+" + (b"none" if right is None else right.value)


class Driver(ProcessDriver):
    def __init__(self, join: joins.Join, lateness: Any = 0, idle: Any = None, **settings: Any) -> None:
        super().__init__(join, ["left", "right"], event_time=EventTime(lateness, idle=idle), **settings)

    def left(self, at: int, key: bytes = b"k") -> list[tuple[str, int]]:
        return shown(self.send(b"L%d" % at, key, topic="left", timestamp_ms=at))

    def right(self, at: int, key: bytes = b"k", *, deletes: bool = False) -> list[tuple[str, int]]:
        return shown(self.send(None if deletes else b"R%d" % at, key, topic="right", timestamp_ms=at))

    @property
    def entries(self) -> int:
        return len(self._last_stage.part.store.entries)


def shown(records: list[Record]) -> list[tuple[str, int]]:
    return [(each.value.decode(), each.timestamp_ms) for each in records]


# -- interval ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_left_first", [True, False])
def test_both_bounds_are_inclusive_whichever_record_arrives_first(is_left_first: bool) -> None:
    driver = Driver(joins.interval(pair, before="10ms", after="20ms"), lateness="1s")
    if is_left_first:
        driver.left(100)
    for at in (89, 90, 120, 121):
        driver.right(at)
    driver.right(100, b"other")
    if not is_left_first:
        driver.left(100)
    assert shown(driver.outputs) == [("L100+R90", 100), ("L100+R120", 120)]


def test_a_left_join_writes_a_record_without_a_match_when_the_watermark_passes_its_bound() -> None:
    driver = Driver(joins.interval(pair, before=0, after="20ms", how="left"), lateness="1s")
    driver.left(100)
    driver.left(200)
    assert driver.right(210) == [("L200+R210", 210)]
    assert driver.advance_watermark(120) == []
    assert shown(driver.advance_watermark(121)) == [("L100+none", 100)]
    assert driver.advance_watermark(231) == []
    assert driver.entries == 0


def test_a_record_is_late_only_if_both_watermarks_have_passed_it() -> None:
    driver = Driver(joins.interval(pair, before="5ms", after="5ms"))
    driver.left(1000)
    driver.right(100)
    assert driver.left(100) == [("L100+R100", 100)]
    assert driver.left(99) == driver.right(99) == []
    late = [(each.value, dict(each.headers)["late.topic"]) for each in driver.late]
    assert late == [(b"L99", b"left"), (b"R99", b"right")]


# -- as-of joins ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["inner", "left"])
def test_a_record_joins_the_table_version_that_was_valid_at_its_time(how: Any) -> None:
    driver = Driver(joins.as_of(pair, how=how), lateness="1s")
    for at in (45, 5, 10, 25, 30):
        driver.left(at)
    driver.right(40)
    driver.right(30, deletes=True)
    driver.right(20, deletes=True)
    driver.right(20)
    assert driver.right(10) == []
    expected = [("L5+none", 5), ("L10+R10", 10), ("L25+R20", 25), ("L30+none", 30), ("L45+R40", 45)]
    assert shown(driver.advance_watermark(46)) == [
        each for each in expected if how == "left" or "none" not in each[0]
    ]
    assert driver.entries == 1


def test_a_late_version_counts_from_now_on_unless_a_newer_one_has_replaced_it() -> None:
    driver = Driver(joins.as_of(pair))
    driver.right(10)
    driver.advance_watermark(100)
    driver.right(50)
    driver.right(30)
    driver.left(99)
    driver.left(100)
    assert shown(driver.advance_watermark(101)) == [("L100+R50", 100)]
    assert ([each.value for each in driver.late], driver.entries) == ([b"L99"], 1)


def test_a_deletion_outlasts_late_versions_and_is_freed_after_a_day() -> None:
    driver = Driver(joins.as_of(pair, how="left"))
    driver.right(10)
    driver.right(20, deletes=True)
    driver.advance_watermark(DAY_MS)
    driver.right(15)
    driver.left(DAY_MS)
    assert shown(driver.advance_watermark(DAY_MS + 21)) == [(f"L{DAY_MS}+none", DAY_MS)]
    assert driver.entries == 0


def test_an_idle_table_does_not_hold_the_stream_back() -> None:
    driver = Driver(joins.as_of(pair), idle="1m")
    driver.right(0)
    driver.advance_clock("59s")
    assert driver.left(DAY_MS) == driver.left(DAY_MS + 1) == []
    assert shown(driver.advance_clock("2s")) == [(f"L{DAY_MS}+R0", DAY_MS)]


# -- both kinds of join --------------------------------------------------------------------------------------

KINDS = {
    "interval": lambda combine: joins.interval(combine, before="10ms", after="10ms", how="left"),
    "as_of": lambda combine: joins.as_of(combine, how="left"),
}
each_kind = pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)


@pytest.mark.parametrize("kind", KINDS)
def test_shuffled_records_give_the_result_of_a_nested_loop(kind: str) -> None:
    chance, driver = random.Random(1), Driver(KINDS[kind](pair), lateness="30ms")
    sides = [{(chance.choice([b"a", b"b"]), chance.randrange(2000)) for _ in range(150)} for _ in range(2)]
    events = sorted((side, *each) for side in (0, 1) for each in sides[side])
    for side, key, at in sorted(events, key=lambda each: each[2] + chance.randrange(30)):
        (driver.right if side else driver.left)(at, key)
        assert driver.entries < 40
    driver.drain()
    expected = Counter()
    for key, at in sides[0]:
        times = sorted(other for other_key, other in sides[1] if other_key == key)
        near = [each for each in times if abs(each - at) <= 10]
        matches = near if kind == "interval" else [each for each in times if each <= at][-1:]
        expected.update((key, f"L{at}+{each}") for each in [f"R{each}" for each in matches] or ["none"])
    assert Counter((each.key, each.value.decode()) for each in driver.outputs) == expected


@pytest.mark.slow
@each_kind
def test_the_work_for_a_record_does_not_grow_with_the_buffers_of_its_key(make: Any) -> None:
    def count_calls(buffered: int) -> int:
        driver, calls = Driver(make(pair), lateness="1h"), []
        for number in range(buffered):
            driver.left(1000 + 100 * number)
            driver.right(1050 + 100 * number)
        sys.setprofile(lambda *_: calls.append(None))
        try:
            driver.right(100)
            driver.left(100)
            driver.advance_watermark(500)
        finally:
            sys.setprofile(None)
        assert shown(driver.outputs) == [("L100+R100", 100)]
        return len(calls)

    assert count_calls(500) <= count_calls(5)


@each_kind
def test_serializers_and_headers_apply_to_buffered_records(make: Any) -> None:
    def combine(left: Record, right: Record | None) -> Any:
        left.value.append(right and [right.topic, right.offset, right.value])
        return left.value

    settings = {"value_deserializer": serde.json, "value_serializer": serde.json, "inherit_metadata": True}
    driver = Driver(make(combine), lateness="1s", **settings)
    driver.send(b"[1]", b"k", topic="left", timestamp_ms=5, headers=[("trace", b"1")])
    driver.send(b"[2]", b"alone", topic="left", timestamp_ms=6, headers=[("trace", b"2")])
    driver.send(b"3", b"k", topic="right", timestamp_ms=5, headers=[("trace", b"3")])
    with pytest.raises(DeserializationError):
        driver.send(b"{", b"k", topic="right", timestamp_ms=5)
    driver.drain()
    assert [(each.key, each.value, each.timestamp_ms, each.headers) for each in driver.outputs] == [
        (b"k", b'[1,["right",0,3]]', 5, (("trace", b"1"),)),
        (b"alone", b"[2,null]", 6, (("trace", b"2"),)),
    ]


def test_mistakes_are_found_before_any_record() -> None:
    async def asynchronous(left: Record, right: Record) -> None: ...

    for problem, make in {
        "two source topics": lambda: ProcessDriver(joins.as_of(pair), event_time=EventTime(0)),
        "requires event_time": lambda: ProcessDriver(joins.as_of(pair), ["a", "b"]),
        "two records": lambda: Driver(joins.as_of(lambda record: None)),
        "regular function": lambda: joins.as_of(asynchronous),
        "'inner' or 'left'": lambda: joins.as_of(pair, how="outer"),
        "before must be": lambda: joins.interval(pair, before=-1, after=0),
    }.items():
        with pytest.raises(ConfigError, match=problem):
            make()


@pytest.mark.parametrize("unordered", [set, frozenset])
@pytest.mark.parametrize("join", [joins.as_of(pair), joins.interval(pair, before=0, after=10)])
@pytest.mark.parametrize(
    "use",
    [
        lambda source, fn: plan_stages(source, "out", "g", fn, None, {"event_time": EventTime(0)}),
        lambda source, fn: ProcessDriver(fn, source, event_time=EventTime(0)),
        regroup,
    ],
    ids=["process", "driver", "regroup"],
)
def test_only_a_join_rejects_a_set_of_sources(use, join, unordered) -> None:
    with pytest.raises(ConfigError, match=r"\[left, right\], got a set"):
        use(unordered(["sales", "prices"]), join)
    use(["sales", "prices"], join)
    use({"sales": 1, "prices": 2}.keys(), join)
    use(unordered(["sales", "prices"]), lambda record: record.value)


# -- with brokers --------------------------------------------------------------------------------------------


@pytest.fixture
def world():
    with StateWorld() as world:
        world.ask(lambda log: log.create_topic("right", 1))
        yield world


@pytest.mark.slow
@each_kind
def test_buffers_survive_a_restart_and_belong_to_their_sides(world: StateWorld, make: Any) -> None:
    world.write([(b"a", b"1", 100), (b"b", b"2", 100)])
    world.process(make(pair), names=NAMES, event_time=EventTime("1s"))
    with pytest.raises(StateMismatch, match="'in' with 'right'"):
        world.process(make(pair), names=(["right", "in"], "out", "g"), event_time=EventTime("1s"))
    world.write([(b"a", b"x", 95)], "right")
    world.process(make(pair), "drain", NAMES, event_time=EventTime("1s"))
    assert world.values() == ["1+x", "2+none"]


@pytest.mark.slow
@each_kind
def test_no_output_is_late_in_the_next_stage(world: StateWorld, make: Any) -> None:
    world.ask(lambda log: log.create_topic("counts", 1))
    join = make(lambda left, right: Output(b"", b"all"))
    for start in range(0, 300, 50):
        world.write((b"a", b"", at) for at in range(start, start + 50))
        world.write([(b"b", b"", start + 49)], "right")
        world.process(join, names=NAMES, event_time=EventTime(0, forward=True))
    world.process(join, "drain", NAMES, event_time=EventTime(0, forward=True))
    count = windows.tumbling("1ms", lambda n, _: n + 1, 0)
    stats = world.process(count, "drain", ("out", "counts", "second"), event_time=EventTime("upstream"))
    assert stats.late == 0
    assert world.windows("counts") == [(b"all", at, at + 1, 1) for at in range(300)]


@pytest.mark.quick_cases("as_of")
@each_kind
def test_only_the_record_for_which_the_function_fails_is_a_dead_letter(world: StateWorld, make: Any) -> None:
    world.write((b"a", b"%d" % number, number) for number in range(5))
    join = make(lambda left, right: b"%d" % (12 // (int(left.value) - 2)))
    world.process(join, "drain", NAMES, event_time=EventTime("1s"), retries=3)
    assert (world.values(), world.values("in.dead")) == (["-6", "-12", "12", "6"], ["2"])


@pytest.mark.slow_cases("as_of")
@each_kind
def test_a_broken_function_consumes_nothing(world: StateWorld, make: Any) -> None:
    for topic in ("in", "right"):
        world.write(((b"%d" % key, b"1", at) for at in (0, 100, 200) for key in range(10)), topic)
    with pytest.raises(ProcessingFailed, match="all calls have failed"):
        world.process(make(lambda left, right: 1 // 0), "drain", NAMES, event_time=EventTime(0))
    stats = world.process(make(pair), "drain", NAMES, event_time=EventTime(0))
    assert (world.values(), stats.dead_letters) == (["1+1"] * 30, 0)


@pytest.mark.slow
def test_a_running_join_continues_without_its_idle_table(world: StateWorld) -> None:
    world.write([(b"a", b"old", 0)], "right")
    world.start(joins.as_of(pair), names=NAMES, event_time=EventTime("1s", idle="5s"))
    for number in range(10):
        world.write([(b"a", b"%d" % number, DAY_MS + 1000 * number)])
        world.loop.run_for(1)
    world.loop.run_for(1.0)  # the idle input is checked again
    assert world.values() == [f"{number}+old" for number in range(8)]
