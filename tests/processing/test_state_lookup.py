"""Tests for ``log.state``, which looks up the committed state of a pipeline."""

import asyncio
import pickle
from contextlib import suppress
from typing import Any

import msgspec
import pytest

from raftlog import EventTime, State, aio, joins, serde, windows
from raftlog.errors import ConfigError, StateMismatch, UnknownTopic
from raftlog.testing import LocalCluster
from tests.processing.stateful_stage.state_kit import StateWorld, count

OLD_PROGRESS = b'{"version":1,"partitions":1,"watermark":0,"inputs":{}}'
HOPS = windows.hopping("2s", "1s", lambda seen, record: seen | {record.timestamp_ms}, set())


@pytest.fixture
def world():
    with StateWorld(partitions=2) as world:
        yield world


def look_up(world: StateWorld, **options: Any) -> dict[bytes, Any]:
    async def read(log: aio.Log) -> dict[bytes, Any]:
        async with log.state("g", **options) as table:
            return dict(table.items())

    return world.ask(read)


def store(world: StateWorld, *records: tuple[bytes, bytes | None]) -> None:
    world.ask(lambda log: log.create_topic("g.state", 1, exist_ok=True))
    world.write(((key, value, 0) for key, value in records), "g.state")


@pytest.mark.slow
def test_values_come_back_as_the_function_stored_them(world: StateWorld) -> None:
    def remember(record, state):
        state.value, state.timer_ms = {b"a": {1: b"x"}, b"zero": 0}.get(record.key), 2**50

    world.write((key, b"", 0) for key in (b"a", b"zero", b"only a timer"))
    world.process(remember, state=State())
    assert look_up(world) == {b"a": {1: b"x"}, b"zero": 0}


def test_open_windows_appear_and_closed_ones_disappear(world: StateWorld) -> None:
    async def follow(log: aio.Log) -> None:
        async with log.state("g", windows=True) as table, log.producer() as producer:
            before = table.snapshot()
            await (await producer.send("in", b"", b"a", partition=0, timestamp_ms=3000))
            await log.process("in", "out", "g", HOPS, until="end", event_time=EventTime(0)).wait()
            await table.catch_up()
            assert table == {
                b"a": [
                    {"start": 2000, "end": 4000, "value": {3000}},
                    {"start": 3000, "end": 5000, "value": {3000}},
                ]
            }
            assert before[b"b"] == [
                {"start": 0, "end": 2000, "value": {1500}},
                {"start": 1000, "end": 3000, "value": {1500}},
            ]
            assert table.memory_usage() > 0

    world.write([(b"a", b"", 1000), (b"b", b"", 1500)], partition=0)
    world.process(HOPS, event_time=EventTime(0))
    world.ask(follow)


@pytest.mark.slow
def test_sessions_with_a_serde(world: StateWorld) -> None:
    text = windows.session(
        "1s", lambda all_, each: all_ + each.value.decode(), "", str.__add__, serde=serde.string
    )
    world.write([(b"a", b"x", 0), (b"a", b"y", 5000), (b"a", b"z", 500)])
    world.process(text, event_time=EventTime("1m"))
    assert look_up(world, windows=True, serde=serde.string) == {
        b"a": [{"start": 0, "end": 1500, "value": "xz"}, {"start": 5000, "end": 6000, "value": "y"}]
    }


@pytest.mark.quick_cases("999 [[0,1000,2]]-options2-expected2")
@pytest.mark.parametrize(
    ("entry", "options", "expected"),
    [
        (b" 5", {}, 5),
        (b"77 a b", {"serde": serde.string}, "a b"),
        (b"999 [[0,1000,2]]", {"windows": True}, [{"start": 0, "end": 1000, "value": 2}]),
        (
            b"999 " + msgspec.msgpack.encode([[0, 1000, b"x"]]),
            {"windows": True, "serde": serde.string},
            [{"start": 0, "end": 1000, "value": "x"}],
        ),
    ],
)
def test_state_in_the_format_of_release_1_1_can_be_read(
    world: StateWorld, entry: bytes, options: Any, expected: Any
) -> None:
    store(world, (b"ka", entry), (b"kb", entry), (b"p", OLD_PROGRESS), (b"kb", None), (b"p", OLD_PROGRESS))
    assert look_up(world, **options) == {b"a": expected}


@pytest.mark.slow
def test_lookups_fail_once_the_state_is_deleted(world: StateWorld) -> None:
    async def delete(log: aio.Log) -> None:
        async with log.state("g") as table:
            await log.delete_topic("g.state")
            await asyncio.sleep(15)
            with pytest.raises(UnknownTopic):
                table.get(b"a")

    world.add("a")
    world.count()
    world.ask(delete)


def test_lookups_fail_once_a_rewind_has_replaced_the_state(world: StateWorld) -> None:
    async def rewind(log: aio.Log) -> None:
        async with log.state("g") as table:
            await log.delete_topic("g.state")
            await log.create_topic("g.state", 2)
            await asyncio.sleep(15)
            with pytest.raises(UnknownTopic, match="deleted and recreated"):
                table.get(b"a")
        async with log.state("g") as table:
            assert table == {}

    world.add("a")
    world.count()
    world.ask(rewind)


@pytest.mark.slow
def test_only_whole_committed_transactions_are_visible(world: StateWorld) -> None:
    async def follow(log: aio.Log) -> None:
        async with log.state("g") as table, log.producer(transactional_id="worker") as producer:
            with suppress(InterruptedError):
                async with producer.transaction():
                    await producer.send("g.state", b" 2", b"ka")
                    await (await producer.send("g.state", OLD_PROGRESS, b"p"))
                    await asyncio.sleep(1)
                    assert table == {b"a": 1}
                    raise InterruptedError
            # This imitates a fetch that returns only the first part of a transaction.
            async with producer.transaction():
                await producer.send("g.state", b" 3", b"kb")
            await table.catch_up()
            assert table == {b"a": 1}

    store(world, (b"ka", b" 1"), (b"p", OLD_PROGRESS))
    world.ask(follow)


def test_loading_waits_for_the_progress_record_that_compaction_has_moved(world: StateWorld) -> None:
    async def load(log: aio.Log) -> None:
        table = log.state("g")
        loading = asyncio.ensure_future(table.catch_up())
        await asyncio.sleep(1)
        assert not loading.done()
        async with log.producer() as producer:
            await producer.send("g.state", OLD_PROGRESS, b"p")
        await loading
        assert table == {b"a": 1}

    store(world, (b"ka", b" 1"))
    world.ask(load)


@pytest.mark.quick_cases("function2-settings2-False-as_of")
@pytest.mark.parametrize(
    ("function", "settings", "has_windows", "advice"),
    [
        (count, {"state": State()}, True, "windows=False"),
        (HOPS, {"event_time": EventTime(0)}, False, "windows=True"),
        (
            joins.as_of(lambda *_: None),
            {"event_time": EventTime(0), "names": (["in", "out"], None, "g")},
            False,
            "as_of",
        ),
    ],
)
def test_another_kind_of_pipeline_is_an_error(
    world: StateWorld, function: Any, settings: Any, has_windows: bool, advice: str
) -> None:
    world.add("a")
    world.process(function, **settings)
    with pytest.raises(ConfigError, match=advice):
        look_up(world, windows=has_windows)


@pytest.mark.parametrize(
    ("key", "value", "problem"),
    [
        (b"x", b"1", "no pipeline wrote"),
        (b"p", b"?", "no pipeline wrote"),
        (b"p", b'{"version":99}', "newer release"),
    ],
)
def test_an_unknown_format_is_an_error(world: StateWorld, key: bytes, value: bytes, problem: str) -> None:
    store(world, (key, value))
    with pytest.raises(StateMismatch, match=problem):
        look_up(world)


def test_the_blocking_table_can_be_pickled() -> None:
    with LocalCluster(brokers=1) as cluster:
        log = cluster.log
        log.create_topic("in")
        with pytest.raises(UnknownTopic, match=r"g\.state"):
            log.state("g")
        with log.producer() as producer:
            producer.send("in", b"", b"ada")
        log.process("in", "in", "g", count, until="end", state=State()).wait()
        with pickle.loads(pickle.dumps(log.state("g", key_serde=serde.string))) as table:
            assert table == {"ada": 1}
            log.process("in", "in", "g", count, until="end", state=State()).wait()
            table.catch_up()
            assert table["ada"] == 2
        table._log.close()
