"""Tests in virtual time for late records, idle inputs, drains, timers and the identity stored with state."""

import asyncio
import json

import pytest

import raftlog
from raftlog import EventTime, Output, State, joins, serde, windows
from raftlog.errors import ConfigError, InvalidRecord, StateMismatch
from raftlog.model.stateful import FOREVER
from raftlog.processing.engine.function import KeyedFunction
from raftlog.processing.planning.arguments import describe_work
from raftlog.processing.stateful_stage.loading import StateLoader
from raftlog.processing.stateful_stage.topic import StateTopic
from raftlog.processing.stored_state import values
from raftlog.processing.stored_state.store import Store
from tests.processing.event_time.event_time_kit import DAY, at
from tests.processing.stateful_stage.state_kit import COUNT, ON_TIME, StateWorld, count

FORWARD = EventTime(0, forward=True)
UPSTREAM = EventTime("upstream")
FIRST, SECOND = ("in", "middle", "first"), ("middle", "out", "second")


@pytest.fixture
def world():
    with StateWorld() as world:
        yield world


@pytest.fixture
def stages():
    """Provide a world with a two-partition source, and a topic ``middle`` to connect two stages."""
    with StateWorld(partitions=2) as world:
        world.ask(lambda log: log.create_topic("middle"))
        yield world


def regroup(_):
    return Output(b"", b"all")


# -- late records and failed windows -------------------------------------------------------------------------


@pytest.mark.slow
def test_late_records_name_their_origin_and_are_logged_without_flooding(world, caplog):
    world.write(at(1500, 1200, *[900] * 50))
    stats = world.process(COUNT, event_time=ON_TIME, batch_records=5)
    assert (stats.late, stats.watermarks) == (50, {0: 1500})
    assert dict(world.records("g.late")[0].headers) == {
        "late.topic": b"in",
        "late.partition": b"0",
        "late.offset": b"2",
        "late.watermark": b"1500",
    }
    first, rest = [each for each in caplog.messages if "late record" in each]
    assert "3 late records" in first
    assert "47 late records have gone to the topic g.late. The last was in[0] offset 51" in rest


def test_a_dead_letter_that_is_retried_after_a_drain_is_explained(world, caplog):
    world.write([(b"k", value, 0) for value in (b"1", b"x", b"1")])
    world.process(
        windows.tumbling("1s", lambda n, r: n + int(r.value), 0), "drain", event_time=ON_TIME, retries=0
    )
    world.ask(lambda log: log.retry_dead_letters("in", "all", group="g"))
    assert world.process(COUNT, "drain", event_time=ON_TIME).late == 1
    (message,) = [each for each in caplog.messages if "late record" in each]
    assert "A drain had closed all windows" in message
    assert "lateness" not in message


@pytest.mark.slow
def test_late_records_after_an_idle_upstream_partition_mention_idle(stages, caplog):
    stages.write(at(DAY), partition=0)
    stages.start(regroup, "first", FIRST, event_time=EventTime(0, idle="1s", forward=True))
    stages.start(COUNT, "second", SECOND, event_time=UPSTREAM)
    stages.loop.run_for(5.0)
    stages.write(at(0), partition=1)
    stages.loop.run_for(2.0)
    (message,) = [each for each in caplog.messages if "second.late" in each]
    assert "raise idle above that pause" in message


@pytest.mark.quick_cases("1s")
@pytest.mark.parametrize("size", ["1s", "2s"])
def test_a_window_that_cannot_be_written_affects_no_other(size):
    def key_of(key, start, end):
        return b"x" * 5000 if end == 2000 else key

    with StateWorld() as world:
        world.ask(lambda log: log.alter_topic("out", {"max_message_bytes": 4096}))
        world.write(at(0, 1000, 2000, 3000))
        window = windows.hopping(size, "1s", lambda n, _: n + 1, 0, key=key_of)
        world.process(window, "drain", event_time=EventTime("1h"), dead_letter_on=InvalidRecord)
        assert [each[2] for each in world.windows()] == [1000, 3000, 4000, 5000][: 3 if size == "1s" else 4]
        assert world.values("in.dead") == ["[[1000,2000,1]]" if size == "1s" else "[[0,2000,2]]"]
        assert not any(
            {each.key: each.value for each in world.records("g.state") if each.key != b"p"}.values()
        )


@pytest.mark.slow
def test_hold_keeps_old_outputs_from_being_late_in_the_next_stage(stages):
    def keep(record, state):
        state.value, state.timer_ms = record.timestamp_ms, record.timestamp_ms + 5000

    def release(key, state):
        return Output(b"", b"all", timestamp_ms=state.value)

    for first, until in ((0, "end"), (10, "end"), (20, "drain")):
        for partition in (0, 1):
            stages.write([(b"%d" % n, b"", n * 1000) for n in range(first, first + 10)], partition=partition)
        time = EventTime(0, forward=True, hold="5s")
        stages.process(keep, until, FIRST, state=State(release), event_time=time)
    assert stages.process(COUNT, names=SECOND, event_time=UPSTREAM).late == 0
    assert [each[3] for each in stages.windows()] == [2] * 30


@pytest.mark.slow
def test_the_advised_regrouping_makes_no_record_late():
    with StateWorld(partitions=2) as world:
        world.write((b"%d" % (n % 7), b"", n * 100) for n in range(200))
        world.process(COUNT, event_time=ON_TIME)
        world.ask(lambda log: log.add_partitions("in", 1, allow_key_reorder=True, force=True))
        world.write(at(20_000), partition=2)
        with pytest.raises(StateMismatch, match="has 3 partitions") as caught:
            world.process(COUNT, event_time=ON_TIME)
        assert 'raftlog.regroup("in")' in caught.value.hint
        stats = world.process(COUNT, names=(raftlog.regroup("in"), "out", "new"), event_time=ON_TIME)
        assert (stats.records_in, stats.late) == (201, 0)


@pytest.mark.slow
def test_the_advised_regrouping_keeps_the_event_time_settings_of_a_join(world):
    def time_of(record):
        return int(record.value) * 1000

    world.ask(lambda log: log.create_topic("wide", 2))
    world.write((b"k", b"%d" % second, 0) for second in (10, 12, 11, 14, 13))
    world.write([(b"k", b"20", 0), (b"k", b"19", 0)], "wide")
    join = joins.interval(lambda left, right: left.value + right.value, before=0, after="1m")
    time = EventTime("1m", time_of, idle="1h", forward=True, hold="1s")
    with pytest.raises(ConfigError, match="same number of partitions") as caught:
        world.process(join, names=(["in", "wide"], "out", "g"), event_time=time)
    assert 'raftlog.regroup("in")' in caught.value.hint
    stats = world.process(join, names=([raftlog.regroup("in"), "wide"], "out", "g"), event_time=time)
    assert (stats.records_out, stats.late) == (10, 0)


# -- timers --------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_periodic_timer_fires_for_every_tick_and_ends_with_a_drain(world):
    def start(record, state):
        if record.key == b"meter":
            state.timer_ms = 1000

    def tick(key, state):
        state.timer_ms = state.fired_ms + 1000
        return b"%d" % state.fired_ms

    world.write([*at(0, key=b"meter"), *at(8500)])
    world.process(start, "drain", state=State(tick), event_time=EventTime("3s"))
    assert [(int(each.value), each.timestamp_ms) for each in world.records()] == [
        (time, time) for time in range(1000, 9000, 1000)
    ]


@pytest.mark.slow
def test_a_timer_that_is_set_to_its_own_time_does_not_loop(world):
    def again(key, state):
        state.timer_ms = state.fired_ms
        return b""

    world.write(at(0, 5000))
    world.process(lambda _, state: setattr(state, "timer_ms", 10), state=State(again), event_time=ON_TIME)
    assert len(world.records()) == 1


@pytest.mark.slow
def test_a_timer_before_the_first_watermark_counts_from_the_record(stages):
    def first_of_the_day(record, state):
        if state.value is None:
            state.value, state.timer_ms = True, state.watermark_ms + DAY
            return b"first"
        return None

    for time in (5 * DAY, 5 * DAY + 1000):
        for partition in (0, 1):
            stages.write(at(time), partition=partition)
        stages.process(regroup, names=FIRST, event_time=FORWARD)
    stages.process(first_of_the_day, names=SECOND, state=State(), event_time=UPSTREAM)
    assert stages.values() == ["first"]


# -- idle and stalled inputs ---------------------------------------------------------------------------------


@pytest.mark.slow
def test_an_idle_input_does_not_hold_back_a_join(world):
    world.ask(lambda log: log.create_topic("table"))
    world.write(at(0), "table")
    world.start(COUNT, names=(["table", "in"], "out", "g"), event_time=EventTime(0, idle="2s"))
    for second in range(5):
        world.write(at(DAY + second * 1000))
        world.loop.run_for(1.0)
    world.loop.run_for(0.9)  # the idle input is checked again
    assert [each[1] for each in world.windows()] == [0, *range(DAY, DAY + 4000, 1000)]


@pytest.mark.slow
def test_an_idle_partition_does_not_hold_back_the_next_stage(stages):
    stages.write(at(0), partition=0)
    stages.start(regroup, "first", FIRST, event_time=EventTime(0, idle="2s", forward=True))
    stages.start(COUNT, "second", SECOND, event_time=UPSTREAM)
    for second in range(6):
        stages.write(at(DAY + second * 1000), partition=1)
        stages.loop.run_for(1.0)
    assert [each[1] for each in stages.windows()][:4] == [0, DAY, DAY + 1000, DAY + 2000]
    assert not stages.records("second.late")


@pytest.mark.slow
def test_the_open_window_of_an_idle_partition_is_not_late_in_the_next_stage(stages):
    stages.write(at(0), partition=0)
    stages.write(at(DAY), partition=1)
    first = windows.tumbling("6s", lambda n, _: n + 1, 0)
    stages.start(first, "first", FIRST, event_time=EventTime(0, idle="1s", forward=True))
    stages.start(COUNT, "second", SECOND, event_time=UPSTREAM)
    stages.loop.run_for(12.0)
    assert [each[1] for each in stages.windows()] == [5000, DAY + 5000]


@pytest.mark.slow
def test_idle_time_survives_restarts(world):
    session = windows.session("8s", lambda n, _: n + 1, 0, max)
    world.add("a")
    for expected in ([], [], [(b"a", 0, 8000, 1)]):
        world.process(session, event_time=EventTime(0, idle="2s"))
        assert world.windows() == expected
        world.loop.run_for(5.0)


@pytest.mark.slow
def test_both_stages_name_the_partition_that_they_wait_for(stages, caplog):
    stages.start(regroup, "first", FIRST, event_time=FORWARD)
    stages.start(COUNT, "second", SECOND, event_time=UPSTREAM)
    for number in range(7):
        stages.write(at(number * 10_000), partition=0)
        stages.loop.run_for(10.0)
    first, second = sorted(each for each in caplog.messages if "timers and windows are waiting" in each)
    assert "time of in[1] has" in first
    assert "time of in[1] has" in second


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "partitions", "holder"),
    [(ON_TIME, (0, 1), "middle[0]"), (FORWARD, (0,), "in[1]"), (FORWARD, (0, 1), None)],
)
def test_a_run_that_ends_without_upstream_watermarks_warns(stages, caplog, first, partitions, holder):
    for partition in partitions:
        stages.write(at(0, 5000), partition=partition)
    stages.process(regroup, names=FIRST, event_time=first)
    stages.process(COUNT, names=SECOND, event_time=UPSTREAM)
    (message,) = caplog.messages
    assert ("window open" if holder is None else f"no watermark has come from {holder}:") in message


# -- drains --------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_drain_waits_for_the_previous_stage(stages):
    async def drain_both(log):
        second = log.process(*SECOND, COUNT, until="drain", event_time=UPSTREAM)
        await asyncio.sleep(3.0)
        await log.process(*FIRST, regroup, until="drain", event_time=FORWARD).wait()
        return await second.wait()

    for partition in (0, 1):
        stages.write(at(0, 1000), partition=partition)
    assert stages.ask(drain_both).watermarks == {0: FOREVER}
    assert [each[3] for each in stages.windows()] == [2, 2]


@pytest.mark.slow
def test_a_drain_may_follow_a_previous_stage_that_ran_until_the_end(stages):
    stages.write(at(0, 1000), partition=0)
    stages.process(regroup, names=FIRST, event_time=FORWARD)
    stages.process(COUNT, "drain", SECOND, event_time=UPSTREAM)
    assert [each[3] for each in stages.windows()] == [1, 1]


@pytest.mark.slow
def test_a_drain_waits_for_the_partitions_of_a_dead_member():
    """A running worker hands one partition over to the draining processor, and then dies. The drain must wait
    for the dead worker's session to expire, to get the other partition.
    """

    async def drain(log):
        processing = log.process("in", "out", "g", COUNT, until="drain", event_time=ON_TIME)
        while not processing.stats.records_out:  # noqa: ASYNC110  time is virtual
            await asyncio.sleep(0.01)
        world.loop.kill("worker")
        await processing.wait()

    with StateWorld(partitions=2) as world:
        for partition in (0, 1):
            world.write(at(0), partition=partition)
        world.start(COUNT, event_time=ON_TIME, consumer={"session_timeout_ms": 6000})
        world.loop.run_for(2.0)
        world.ask(drain)
        assert len(world.windows()) == 2


@pytest.mark.slow
def test_a_drain_waits_for_records_behind_an_open_transaction(world):
    async def drain(log):
        async with log.producer(transactional_id="slow") as producer, producer.transaction() as txn:
            await txn.send("in", b"", b"k", timestamp_ms=1)
            await producer.flush()
            processing = log.process("in", "out", "g", COUNT, until="drain", event_time=ON_TIME)
            await asyncio.sleep(2.0)
        await processing.wait()

    world.write(at(0))
    world.ask(drain)
    assert world.windows() == [(b"k", 0, 1000, 2)]


@pytest.mark.slow
def test_a_drain_can_be_repeated_but_a_new_record_stops_the_next_run(world):
    world.write(at(0))
    for _ in range(2):
        world.process(COUNT, "drain", event_time=ON_TIME)
    world.write(at(5000))
    for until in ("end", "drain", None):
        with pytest.raises(StateMismatch, match=r"in\[0\] has a new record at offset 1") as caught:
            world.process(COUNT, until, event_time=ON_TIME)
        assert "`raftlog groups rewind g --to current --cluster sim`" in caught.value.hint
    assert (len(world.windows()), world.records("g.late")) == (1, [])


@pytest.mark.slow
def test_the_advice_for_a_drained_second_stage_works(stages):
    def rewind_to_current(group):
        stages.ask(lambda log: log.delete_topic(f"{group}.state"))

    def drain_both():
        stages.process(COUNT, "drain", FIRST, event_time=FORWARD)
        stages.process(COUNT, "drain", SECOND, event_time=UPSTREAM)

    stages.write(at(0), partition=0)
    drain_both()
    stages.write(at(5000), partition=0)
    rewind_to_current("first")
    with pytest.raises(StateMismatch, match="group second was drained") as caught:
        drain_both()
    assert "second --to current --cluster sim`, and start the previous stage again" in caught.value.hint
    assert "earliest" not in caught.value.hint
    rewind_to_current("second")
    drain_both()
    assert stages.windows() == [(b"k", 0, 1000, 1), (b"k", 5000, 6000, 1)]


def test_the_last_progress_is_found_behind_aborted_records(world):
    async def look_up(log):
        async with log.producer(transactional_id="former") as producer, producer.transaction() as txn:
            await txn.send_batch("g.state", [b"{}"] * 100, [b"p"] * 100)
            await producer.flush()
            await txn.abort()
        topic = StateTopic(
            log._connected(), describe_work("in", "out", "g", COUNT, None, {"event_time": ON_TIME}), COUNT
        )
        await topic.open()
        return await topic.last_progress(0)

    world.process(COUNT, "drain", event_time=ON_TIME)
    assert world.ask(look_up).is_drained


# -- what the state belongs to -------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    "other",
    [
        windows.tumbling("2s", max, 0),
        windows.tumbling("1s", max, 0, offset="1ms"),
        windows.tumbling("1s", max, 0, timezone="Asia/Tokyo"),
        windows.hopping("1s", "500ms", max, 0),
        windows.session("1s", max, 0, max),
        count,
    ],
    ids=lambda each: getattr(each, "identity", "function"),
)
def test_a_changed_window_definition_is_rejected(world, other):
    world.add("a")
    world.process(COUNT, event_time=ON_TIME)
    with pytest.raises(StateMismatch, match=r"belongs to tumbling\(size=1000ms\), but"):
        world.process(other, event_time=ON_TIME, **({"state": State()} if other is count else {}))
    world.process(windows.tumbling("1000ms", max, 0, early=True), "drain", event_time=EventTime("5s"))
    assert world.windows() == [(b"a", 0, 1000, 1, True)]


def expire(record, state):
    state.value, state.timer_ms = 1, max(state.watermark_ms, record.timestamp_ms) + DAY


@pytest.mark.quick_cases("None-after1-timers that follow the wall clock")
@pytest.mark.parametrize(
    ("before", "after", "problem"),
    [(ON_TIME, None, "timers in event time"), (None, ON_TIME, "timers that follow the wall clock")],
)
def test_timers_cannot_change_their_clock(stages, before, after, problem):
    state = State(lambda key, state: b"fired")
    stages.write(at(0), partition=1)
    stages.process(expire, state=state, event_time=before)
    stages.write(at(0), partition=0)
    with pytest.raises(StateMismatch, match=problem):
        stages.process(expire, state=state, event_time=after)
    assert stages.process(expire, state=state, event_time=before).records_in == 1
    assert not stages.records()


@pytest.mark.slow
def test_a_partition_without_timers_does_not_change_its_clock_alone(stages):
    async def check_partition_0(log):
        work = describe_work("in", "out", "g", expire, None, {"state": State()})
        topic = StateTopic(log._connected(), work, KeyedFunction(expire, State(), skips_late=False))
        await topic.open()
        await StateLoader(log._connected(), work, topic)._check_timers(await topic.last_progress(0), Store())

    stages.write(at(0), partition=1)
    stages.process(expire, state=State(), event_time=ON_TIME)
    with pytest.raises(StateMismatch, match="timers in event time"):
        stages.ask(check_partition_0)


def test_state_without_timers_may_change_its_clock(world):
    for time in (ON_TIME, None, ON_TIME):
        world.add("a")
        world.count(event_time=time)
    assert world.values() == ["a1", "a2", "a3"]


@pytest.mark.quick_cases("serdes1")
@pytest.mark.parametrize("serdes", [(serde.json, serde.string), (serde.string, serde.json)])
def test_open_windows_cannot_change_their_serde(serdes):
    before, after = (windows.tumbling("1s", lambda text, _: text + "x", "", serde=each) for each in serdes)
    with StateWorld() as world:
        world.add("a")
        world.process(before, event_time=ON_TIME)
        with pytest.raises(StateMismatch, match="open windows that were stored with") as caught:
            world.process(after, "drain", event_time=ON_TIME)
        assert "former serde" in caught.value.hint
        world.process(before, "drain", event_time=ON_TIME)
        assert world.windows() == [(b"a", 0, 1000, "x")]


@pytest.mark.slow
def test_a_source_may_be_added_but_not_removed_or_replaced(world):
    world.ask(lambda log: log.create_topic("refunds"))
    world.add("a")
    world.write(at(0, key=b"a"), "refunds")
    world.count()
    with pytest.raises(StateMismatch, match=r"the sources \['in'\]"):
        world.count(names=("refunds", "out", "g"))
    world.count(names=(["refunds", "in"], "out", "g"))
    with pytest.raises(StateMismatch, match="the sources"):
        world.count()
    assert world.values() == ["a1", "a2"]


def test_deleted_state_causes_a_warning(world, caplog):
    world.add("a")
    world.count()
    assert not caplog.messages
    world.ask(lambda log: log.delete_topic("g.state"))
    world.count()
    assert "g.state holds no state, but the group is at offset 1 of in[0]" in caplog.text


def leave_state_of_release_1_1(world, entry):
    """Store an entry for the key ``a``, with a progress record that has no identity."""
    world.process(lambda record: None, event_time=ON_TIME)
    progress = json.loads(world.records("g.state")[-1].value) | {"version": 1}
    del progress["identity"]
    progress.pop("former", None)
    world.write([(b"ka", entry, 0), (b"p", json.dumps(progress).encode(), 0)], "g.state")


@pytest.mark.slow
def test_old_state_adopts_its_first_window_and_windows_without_a_timer_close(world):
    leave_state_of_release_1_1(world, b" [[0,1000,2],[1000,2000,3]]")
    world.process(COUNT, event_time=ON_TIME)
    with pytest.raises(StateMismatch, match="belongs to tumbling"):
        world.process(windows.tumbling("2s", max, 0), event_time=ON_TIME)
    world.add("b", at=1000)
    world.process(COUNT, event_time=ON_TIME)
    assert world.windows() == [(b"a", 0, 1000, 2)]


def test_the_state_of_a_function_in_format_1_is_continued_with_any_type(world):
    def remember(record, state):
        state.value = {state.value, record.value}

    leave_state_of_release_1_1(world, b" 5")
    world.write([(b"a", b"x", 0)])
    world.process(remember, state=State(), event_time=ON_TIME)
    stored = {each.key: each.value for each in world.records("g.state")}
    assert values.decode(stored[b"ka"][1:]) == {5, b"x"}
    assert json.loads(stored[b"p"])["version"] == 2


def test_a_window_in_format_1_is_continued_and_survives_a_failed_output(world):
    def key_of(key, start, end):
        return b"x" * 5000 if end == 1000 else key

    world.ask(lambda log: log.alter_topic("out", {"max_message_bytes": 4096}))
    leave_state_of_release_1_1(world, b"999 [[0,1000,2],[1000,2000,3]]")
    world.add("a", at=1500)
    world.process(
        windows.tumbling("1s", lambda n, _: n + 1, 0, key=key_of),
        "drain",
        event_time=ON_TIME,
        dead_letter_on=InvalidRecord,
    )
    assert world.windows() == [(b"a", 1000, 2000, 4)]
    assert world.values("in.dead") == ["[[0,1000,2]]"]


def test_a_window_does_not_adopt_the_old_state_of_a_function(world):
    leave_state_of_release_1_1(world, b" 5")
    with pytest.raises(StateMismatch, match="belongs to another function"):
        world.process(COUNT, event_time=ON_TIME)


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [(ON_TIME, None), (None, ON_TIME)])
def test_the_timers_of_old_state_cannot_change_their_clock(world, before, after):
    world.add("a")
    world.process(expire, state=State(), event_time=before)
    last = world.records("g.state")[-1]
    old = {name: json.loads(last.value)[name] for name in ("partitions", "watermark", "inputs")}
    world.write([(b"p", json.dumps(old | {"version": 1}).encode(), last.timestamp_ms)], "g.state")
    with pytest.raises(StateMismatch, match="has timers"):
        world.process(expire, state=State(), event_time=after)
    world.process(expire, state=State(), event_time=before)
