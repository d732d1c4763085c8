"""Tests in virtual time for keyed state, timers, event time, windows and joins in ``log.process``."""

import asyncio
import contextlib
import json
from collections.abc import Iterator
from typing import Any

import pytest

import raftlog
from raftlog import EventTime, KeyState, Output, Record, State, aio, windows
from raftlog.client.consumer.assignment import Assignment
from raftlog.errors import ConfigError, InvalidRecord, ProcessingFailed, StateMismatch
from raftlog.processing.planning.arguments import describe_work
from raftlog.processing.stored_state.layout import InputProgress, Progress
from tests.broker.archiving.archive_kit import Site
from tests.processing.stateful_stage.state_kit import COUNT, ON_TIME, StateWorld, count, read, write


@pytest.fixture
def world() -> Iterator[StateWorld]:
    with StateWorld() as world:
        yield world


# -- state ---------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_state_survives_a_redeployment_with_another_function(world: StateWorld) -> None:
    def count_down(record: Record, state: KeyState) -> bytes:
        state.value = state.value - 1 or None
        return b"%s%d" % (record.key, state.value or 0)

    world.add("aba")
    world.count()
    world.add("ab")
    world.process(count_down, state=State())
    world.add("ab")
    world.count()
    assert world.values() == ["a1", "b1", "a2", "a1", "b0", "a2", "b1"]


def test_a_bounded_run_ends_if_only_aborted_records_precede_a_newer_one(
    world: StateWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    find_ends = Assignment.end_offsets

    async def run(log: aio.Log) -> None:
        async def find_ends_and_write(*args: Any, **kwargs: Any) -> Any:
            ends = await find_ends(*args, **kwargs)
            monkeypatch.undo()
            await write(log, "in", [(b"b", b"", 0)])
            return ends

        with contextlib.suppress(KeyError):
            async with log.producer(transactional_id="t") as producer, producer.transaction() as txn:
                await txn.send("in", b"", b"a")
                await producer.flush()
                raise KeyError
        monkeypatch.setattr(Assignment, "end_offsets", find_ends_and_write)
        await log.process("in", "out", "g", count, until="end", state=State()).wait()

    world.ask(run)
    assert world.values() == []
    world.count()
    assert world.values() == ["b1"]


def test_loading_waits_for_a_former_owner_that_can_still_commit(world: StateWorld) -> None:
    """The former owner has staged its offsets and left the group, but writes its state only later."""

    async def hand_over(log: aio.Log) -> None:
        topic = await log._connected().topic("in", timeout=5.0)
        progress = Progress(1, 1, 0, {"in": InputProgress(topic.topic_id.hex(), offset=1)})
        await log.create_topic("g.state", config={"cleanup_policy": "compact"})
        async with log.producer(transactional_id="former") as producer, producer.transaction() as txn:
            async with log.consumer("in", group="g") as consumer:
                assert len(await consumer.poll(10.0, 1)) == 1
                await txn.send_offsets(consumer)
            processing = log.process("in", "out", "g", count, until="end", state=State())
            await asyncio.sleep(3.0)
            await txn.send("g.state", b" 1", b"ka")
            await txn.send("g.state", raftlog.serde.json.serialize(progress), b"p")
        await processing.wait()

    world.add("aa")
    world.ask(hand_over)
    assert world.values() == ["a2"]


@pytest.mark.slow
def test_an_empty_value_is_not_a_missing_one(world: StateWorld) -> None:
    def remember(_: Record, state: KeyState) -> bytes:
        before, state.value = state.value, ""
        return repr(before).encode()

    for _ in range(2):
        world.add("a")
        world.process(remember, state=State(serde=raftlog.serde.string))
    assert world.values() == ["None", "''"]


def test_a_failed_call_or_rejected_output_leaves_the_state_unchanged(world: StateWorld) -> None:
    def risky(record: Record, state: KeyState) -> Any:
        made = count(record, state)
        if record.value == b"raise":
            raise ValueError("after the change")
        state.value = {b"nan": float("nan"), b"huge": "x" * 5000}.get(record.value, state.value)
        return Output(made, topic="nowhere") if record.value == b"reject" else made

    config = {"cleanup_policy": "compact", "max_message_bytes": 4096}
    world.ask(lambda log: log.create_topic("g.state", config=config))
    values = [b"", b"raise", b"nan", b"", b"huge", b"reject", b""]
    world.write([*((b"a", each, 0) for each in values), (None, b"keyless", 0)])
    stats = world.process(risky, state=State(), retries=1)
    assert world.values() == ["a1", "a2", "a3"]
    assert world.values("in.dead") == ["raise", "nan", "huge", "reject", "keyless"]
    assert (stats.records_in, stats.dead_letters) == (8, 5)


def test_a_retried_call_counts_once_and_a_broken_function_stops_the_worker(world: StateWorld) -> None:
    failures = iter([True, True])

    def flaky(record: Record, state: KeyState) -> bytes:
        made = count(record, state)
        if next(failures, False):
            raise TimeoutError
        return made

    world.add("aa")
    assert world.process(flaky, state=State()).retries == 2
    world.add("a" * 12)
    with pytest.raises(ProcessingFailed, match="10 consecutive records"):
        world.process(lambda record, state: 1 // 0, state=State(), retries=0)
    world.count()
    assert world.values() == [f"a{n}" for n in range(1, 5)]
    assert len(world.values("in.dead")) == 10


def test_clock_timers_fire_after_a_restart_and_expire_keys(world: StateWorld) -> None:
    def beat(record: Record, state: KeyState) -> bytes:
        state.timer_ms = state.watermark_ms + 5_000
        return count(record, state)

    def silent(key: bytes, state: KeyState) -> bytes:
        if key == b"b":
            raise ValueError("never")
        return b"silent after %d" % state.value

    world.add("aab")
    world.process(beat, state=State(silent))
    world.loop.run_for(6.0)
    world.process(beat, state=State(silent), retries=0)
    assert world.values()[3:] == ["silent after 2"]
    assert [(each.key, each.value) for each in world.records("in.dead")] == [(b"b", b"1")]
    for _ in range(2):  # without on_timer, the timer deletes the key
        world.add("a")
        world.process(beat, state=State())
        world.loop.run_for(6.0)
    assert world.values()[4:] == ["a3", "a1"]


# -- event time ----------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("batch_records", [1, 500])
def test_windows_late_records_and_invalid_times(world: StateWorld, batch_records: int) -> None:
    times = [100, 1100, 950, 1200, 999, -5, 10**15, 2300]
    world.write((b"a", b"%d" % at, 1) for at in times)
    time = EventTime("200ms", timestamp=lambda record: int(record.value))
    stats = world.process(COUNT, event_time=time, batch_records=batch_records, dead_letter_on=InvalidRecord)
    assert world.windows() == [(b"a", 0, 1000, 2), (b"a", 1000, 2000, 2)]
    assert [each.timestamp_ms for each in world.records()] == [999, 1999]
    assert (world.values("g.late"), world.values("in.dead")) == (["999"], ["-5", str(10**15)])
    assert (stats.records_in, stats.records_out, stats.late) == (8, 2, 1)
    world.process(COUNT, "drain", event_time=time)
    assert world.windows()[2:] == [(b"a", 2000, 3000, 1)]
    world.write([(b"a", b"9000", 1)])
    with pytest.raises(StateMismatch, match="was drained"):
        world.process(COUNT, event_time=time)


def test_dead_letter_on_does_not_cover_the_lookup_of_an_outputs_topic(world: StateWorld) -> None:
    world.ask(lambda log: log.create_topic("other", 1))
    world.add("ab")

    def route(record: Record, state: KeyState) -> Output:
        return Output(count(record, state), topic="other")

    stats = world.process(route, state=State(), dead_letter_on=Exception)
    assert (stats.dead_letters, world.values("other")) == (0, ["a1", "b1"])


def test_dead_letter_on_does_not_cover_an_invalid_return_value(world: StateWorld) -> None:
    world.add("a")
    with pytest.raises(InvalidRecord, match="the function returned a value of type int"):
        world.process(lambda _record, _state: 5, state=State(), dead_letter_on=TypeError)


def apply(window: windows.Window, times: list[int]) -> list[tuple[Any, ...]]:
    """Pass records with these times through a window, storing its state after each, and then close it."""
    data, settings = None, window.state
    for at in times:
        state = KeyState(None if data is None else settings.serde.deserialize(data))
        window(Record("in", 0, 0, at, b"k", b""), state)
        data = settings.serde.serialize(state.value)
    outputs = settings.on_timer(b"k", KeyState(settings.serde.deserialize(data), None, 10**9))
    return [(each.key, *json.loads(each.value).values()) for each in outputs]


def test_hopping_and_session_windows() -> None:
    def note(times: list[int], record: Record) -> list[int]:
        times.append(record.timestamp_ms)
        return times

    hopping = windows.hopping("2s", "1s", note, [], key=lambda key, start, end: b"%d" % end)
    assert apply(hopping, [2500, 1000]) == [
        (b"2000", 0, 2000, [1000]),
        (b"3000", 1000, 3000, [2500, 1000]),
        (b"4000", 2000, 4000, [2500]),
    ]
    sessions = windows.session("1s", note, [], lambda earlier, later: earlier + later)
    assert apply(sessions, [0, 1500, 2501, 800]) == [
        (b"k", 0, 2500, [0, 800, 1500]),
        (b"k", 2501, 3501, [2501]),
    ]
    letters = windows.tumbling(1, lambda text, _: text + "x", "", serde=raftlog.serde.string)
    assert apply(letters, [1, 2]) == [(b"k", 0, 1000, "xx")]


@pytest.mark.slow
def test_idle_advances_the_watermark_by_the_elapsed_time(world: StateWorld, caplog: Any) -> None:
    world.add("a", at=1000)
    world.start(windows.tumbling("10s", lambda n, _: n + 1, 0), event_time=EventTime(0, idle="2s"))
    world.loop.run_for(7.0)
    assert world.windows() == [], "the watermark should not jump to the current time"
    world.loop.run_for(7.0)
    assert world.windows() == [(b"a", 0, 10_000, 1)]


@pytest.mark.slow
def test_waiting_timers_cause_one_warning(world: StateWorld, caplog: Any) -> None:
    world.add("a")
    world.start(COUNT, event_time=ON_TIME)
    world.loop.run_for(70.0)
    assert caplog.text.count("set EventTime(idle=...)") == 1


@pytest.mark.slow
def test_a_join_takes_the_oldest_record_and_follows_the_slower_input(world: StateWorld) -> None:
    def note(record: Record, state: KeyState) -> bytes:
        return b"%d@%d" % (record.timestamp_ms, max(state.watermark_ms, 0))

    world.ask(lambda log: log.create_topic("right"))
    world.write((b"k", b"", at) for at in (10, 30, 50))
    world.write(((b"k", b"", at) for at in (20, 25)), "right")
    world.process(
        note, names=(["in", "right"], "out", "g"), state=State(), event_time=ON_TIME, batch_records=1
    )
    assert world.values() == ["10@0", "20@10", "25@10", "30@25", "50@25"]
    with pytest.raises(ConfigError, match="same number of partitions"):
        world.process(note, names=(["in", "orders"], "out", "h"), state=State())


@pytest.mark.slow
def test_forwarded_watermarks_make_regrouping_correct_and_survive_new_partitions() -> None:
    def regroup(until: str) -> None:
        time = EventTime(0, forward=True)
        world.process(lambda _: Output(b"", b"all"), until, ("in", "middle", "a"), event_time=time)
        stats = world.process(COUNT, names=("middle", "out", "b"), event_time=EventTime("upstream"))
        assert stats.late == 0

    with StateWorld(partitions=2) as world:
        world.ask(lambda log: log.create_topic("middle", 2))
        world.write(((b"x", b"", at) for at in (0, 1500, 5000)), partition=0)
        world.write(((b"y", b"", at) for at in (100, 1100)), partition=1)
        regroup("end")
        assert world.windows() == [(b"all", 0, 1000, 2)]
        world.ask(lambda log: log.add_partitions("in", 1, allow_key_reorder=True))
        world.write([(b"z", b"", 5100)], partition=2)
        regroup("drain")
        assert world.windows()[1:] == [(b"all", 1000, 2000, 2), (b"all", 5000, 6000, 2)]


@pytest.mark.slow
def test_an_idle_upstream_partition_without_records_is_ignored() -> None:
    with StateWorld(partitions=2) as world:
        world.ask(lambda log: log.create_topic("middle"))
        world.write([(b"x", b"", 0)], partition=0)
        time = EventTime(0, idle="1s", forward=True)
        world.start(lambda record: b"", "first", ("in", "middle", "a"), event_time=time)
        world.start(COUNT, "second", ("middle", "out", "b"), event_time=EventTime("upstream"))
        world.loop.run_for(8.0)
        assert world.windows() == [(b"x", 0, 1000, 1)]


@pytest.mark.parametrize(
    ("fn", "settings", "message"),
    [
        (count, {"state": State(), "threads": 2}, "two stages"),
        (count, {"state": State(), "order": "key"}, "order='partition'"),
        (count, {"state": State(), "until": "drain"}, "requires event_time"),
        (count, {"state": {}}, "State"),
        (lambda record: None, {"state": State()}, "a record and its state"),
        (count, {"state": State(lambda key: None)}, "a key and its state"),
        (asyncio.sleep, {"state": State()}, "regular functions"),
        (COUNT, {}, "requires event_time"),
    ],
)
def test_invalid_combinations_are_rejected(fn: Any, settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        describe_work("in", "out", "g", fn, settings.pop("until", None), settings)


def test_invalid_spans_are_rejected() -> None:
    for make in (
        lambda: EventTime("soon"),
        lambda: EventTime(-1),
        lambda: EventTime("upstream", idle="1m"),
        lambda: windows.tumbling(0, max, 0),
        lambda: windows.tumbling("1s", max, object()),
        lambda: windows.hopping("1s", "2s", max, 0),
        lambda: State(serde=json),
    ):
        with pytest.raises(ConfigError):
            make()


# -- errors, and the advice that they give -------------------------------------------------------------------


def mismatch(world: StateWorld, pattern: str) -> str:
    with pytest.raises(StateMismatch, match=pattern) as caught:
        world.count()
    return caught.value.hint


@pytest.mark.slow
@pytest.mark.parametrize(("choice", "values"), [(0, ["a3"]), (1, ["a1", "a2", "a3"])])
def test_offsets_that_are_behind_the_state_are_handled(
    world: StateWorld, choice: int, values: list[str]
) -> None:
    world.add("aa")
    world.count()
    world.add("a")
    world.ask(lambda log: log.commit_offsets("g", {("in", 0): 0}))
    world.follow(mismatch(world, "already includes the records below offset 2").split("; or,")[choice])
    world.count()
    assert world.values()[2:] == values


@pytest.mark.quick_cases("invalid progress")
@pytest.mark.parametrize("cause", ["recreated", "foreign key", "invalid progress"])
def test_state_that_must_be_rebuilt_is_detected(world: StateWorld, cause: str) -> None:
    world.add("a")
    world.count()
    if cause == "recreated":
        world.ask(lambda log: log.delete_topic("in"))
        world.ask(lambda log: log.create_topic("in"))
        world.add("a")
    else:
        world.write([(b"x" if cause == "foreign key" else b"p", b"?", 0)], "g.state")
    world.follow(mismatch(world, cause))
    world.count()
    assert world.values() == ["a1", "a1"]


def test_a_state_topic_that_is_not_compacted(world: StateWorld) -> None:
    world.ask(lambda log: log.create_topic("g.state"))
    world.add("a")
    world.follow(mismatch(world, "cleanup_policy"))
    assert world.count().records_out == 1


def test_a_state_topic_with_too_many_partitions(world: StateWorld) -> None:
    world.ask(lambda log: log.create_topic("g.state", 2, config={"cleanup_policy": "compact"}))
    world.add("a")
    world.follow(mismatch(world, "has 2 partitions, but the source has 1").split("; or,")[0])
    assert world.count().records_out == 1


def test_a_source_that_is_recreated_with_fewer_partitions(world: StateWorld) -> None:
    for partitions in (2, 1):
        world.ask(lambda log: log.delete_topic("in"))
        world.ask(lambda log, partitions=partitions: log.create_topic("in", partitions))
        world.add("a")
        if partitions == 1:
            world.follow(mismatch(world, "has 2 partitions, but the source has 1").split("; or,")[1])
        assert world.count().records_out == 1


def test_a_state_topic_that_is_deleted_while_the_pipeline_runs(world: StateWorld) -> None:
    async def delete_while_running(log: aio.Log) -> str:
        processing = log.process("in", "out", "g", count, state=State())
        await asyncio.sleep(2.0)
        await log.delete_topic("g.state")
        with pytest.raises(StateMismatch, match="was deleted while") as caught:
            await processing.wait(10.0)
        return caught.value.hint

    world.add("a")
    world.follow(world.ask(delete_while_running))
    world.count()
    assert world.values() == ["a1", "a1"]


@pytest.mark.slow
def test_state_of_a_newer_release(world: StateWorld) -> None:
    world.add("a")
    world.count()
    progress = json.loads(world.records("g.state")[-1].value)
    world.write([(b"p", json.dumps({"version": 6}).encode(), 0)], "g.state")
    world.add("a")
    assert "install the newer release" in mismatch(world, "has format version 6, but this release reads 5")
    world.write([(b"p", json.dumps(progress).encode(), 0)], "g.state")
    world.count()
    assert world.values() == ["a1", "a2"]


def test_a_source_that_has_lost_records(world: StateWorld) -> None:
    """The state's offset is beyond the end of the source, as after the source's only replica was lost."""
    world.add("a")
    world.count()
    progress = json.loads(world.records("g.state")[-1].value)
    progress["inputs"]["in"]["offset"] = 5
    world.write([(b"p", json.dumps(progress).encode(), 0)], "g.state")
    world.ask(lambda log: log.delete_group("g"))
    world.follow(mismatch(world, "has lost records that the state includes"))
    world.count()
    assert world.values() == ["a1", "a1"]


def test_a_join_of_topics_with_different_partition_counts(world: StateWorld) -> None:
    world.ask(lambda log: log.create_topic("wide", 2))
    world.add("abcd")
    world.write([(key.encode(), b"", 0) for key in "abcd"], "wide")
    with pytest.raises(ConfigError, match="same number of partitions") as caught:
        world.count(names=(["in", "wide"], "out", "g"))
    assert caught.value.hint == 'pass raftlog.regroup("in") in place of "in"'
    world.count(names=([raftlog.regroup("in"), "wide"], "out", "g"))
    assert sorted(world.values()) == [f"{key}{n}" for key in "abcd" for n in (1, 2)]


@pytest.mark.slow
def test_a_source_that_gains_partitions(world: StateWorld) -> None:
    async def grow_while_running(log: aio.Log) -> None:
        processing = log.process("in", "out", "g", count, state=State())
        await asyncio.sleep(2.0)
        await log.add_partitions("in", 3, allow_key_reorder=True, force=True)
        with pytest.raises(StateMismatch):
            await processing.wait(10.0)

    world.add("abcd")
    world.ask(grow_while_running)
    world.add("abcd")
    advice = mismatch(world, "has 4 partitions, but the state of group g was built for 1")
    assert 'raftlog.regroup("in")' in advice
    world.count(names=(raftlog.regroup("in"), "out", "new"))
    assert sorted(world.values()[4:]) == [f"{key}{n}" for key in "abcd" for n in (1, 2)]


# -- routine operations, such as rescaling and restarts ------------------------------------------------------


@pytest.mark.slow
def test_one_worker_to_four_and_back_and_a_restart_of_all_brokers() -> None:
    def pass_time() -> None:
        world.add("abcdefgh")
        world.loop.run_for(8.0)

    with StateWorld(partitions=4) as world:
        for number in range(4):
            world.start(count, f"worker-{number}", state=State(), transaction_timeout_ms=2000)
            pass_time()
        world.cluster.kill_broker(0)
        world.cluster.start_all()
        for number in range(3):
            world.loop.kill(f"worker-{number}")
            pass_time()
        world.loop.run_for(40.0)
        assert sorted(world.values()) == [f"{key}{n}" for key in "abcdefgh" for n in range(1, 8)]


@pytest.mark.slow
def test_a_pipeline_resumes_after_a_pause_that_outlasts_its_offsets() -> None:
    """The pipeline is stopped for so long that its transactional id expires. The test also deletes its
    offsets, which would have expired below feature level 9.
    """
    config = raftlog.config.BrokerConfig(offsets_retention_ms=7000, transactional_id_expiry_ms=7000)
    with StateWorld(config=config) as world:
        world.add("aa")
        world.count(transactional_id="worker")
        world.loop.run_for(120.0)
        (group,) = world.ask(lambda log: log.groups())
        world.ask(lambda log: log.delete_group(group))
        assert not world.ask(lambda log: log.groups())
        world.add("a")
        world.count(transactional_id="worker")
        assert world.values() == ["a1", "a2", "a3"]


@pytest.mark.quick_cases("reset")
@pytest.mark.parametrize("cause", ["retention", "reset"])
def test_records_that_are_gone_or_skipped_cause_a_warning(world: StateWorld, caplog: Any, cause: str) -> None:
    world.add("a")
    world.count()
    world.add("aa")
    if cause == "retention":
        world.ask(lambda log: log.delete_records("in", "latest"))
    else:
        world.ask(lambda log: log.reset_offsets("g", "in", "latest"))
    world.add("a")
    world.count(consumer={"auto_offset_reset": "earliest"})
    assert world.values() == ["a1", "a2"]
    assert ("continuing at the earliest" if cause == "retention" else "misses the records") in caplog.text


@pytest.mark.slow
def test_state_survives_a_restore_from_the_archive() -> None:
    def add_and_count(site: Site) -> None:
        site.ask(lambda log: write(log, "in", [(b"a", b"", 0)] * 2))
        site.ask(lambda log: log.process("in", "out", "g", count, until="end", state=State()).wait())

    site = Site(1)
    try:
        for topic in ("in", "out"):
            site.create(topic)
        add_and_count(site)
        site.save()
        site = site.next()
        site.restore()
        add_and_count(site)
        add_and_count(site)
        assert [each.value for each in site.ask(lambda log: read(log, "out"))] == [
            b"a%d" % n for n in range(1, 7)
        ]
    finally:
        site.cluster.close()
