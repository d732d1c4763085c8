"""Tests in virtual time for ``raftlog.regroup``, and for the rules of time between stages and in tables."""

import asyncio
import json
import re
import zlib
from collections.abc import Iterator
from itertools import permutations
from typing import Any

import pytest

from raftlog import EventTime, KeyState, Output, Record, State, joins, regroup, serde, windows
from raftlog.client.admin.health.groups import backlogs, scattered_keys
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.errors import (
    ConfigError,
    GroupNotEmpty,
    InvalidRecord,
    ProcessingFailed,
    StateMismatch,
    UnknownTopic,
)
from raftlog.processing.planning.stages import plan_stages
from raftlog.record.partitioner import murmur2
from raftlog.testing import ProcessDriver
from tests.client.admin.health_kit import found_by
from tests.processing.planning.planning_kit import BY_VALUE, NAMES, World, by_value, pair
from tests.processing.stateful_stage.state_kit import COUNT, ON_TIME, count

HOUR = 3_600_000


AS_OF = joins.as_of(pair, how="left")


@pytest.fixture
def world() -> Iterator[World]:
    with World(partitions=2) as world:
        yield world


# -- the arguments -------------------------------------------------------------------------------------------


def test_stages_are_named_after_their_first_topic_and_numbered() -> None:
    inner = regroup("shop.sales", by_value)
    sources = [regroup(inner, by_value), regroup("shop.sales", name="all")]
    stages = plan_stages(sources, "out", "g", AS_OF, None, {"event_time": ON_TIME})
    assert [(each.work.group, each.work.feeds_table) for each in stages] == [
        ("raftlog.stage.g.shop-sales-by_value-1of2", False),
        ("raftlog.stage.g.shop-sales-by_value-2of2", False),
        ("raftlog.stage.g.all", True),
        ("g", False),
    ]


def test_stages_that_differ_only_by_position_are_told_the_names_that_keep_their_state() -> None:
    def groups(inner=None, outer=None, last=None, **settings):
        sources = [regroup(regroup("in", keep, name=inner, **settings), keep, name=outer)]
        sources.append(regroup("in", keep, name=last))
        return [each.work.group for each in plan_stages(sources, "out", "g", by_value, None, {})]

    def keep(record, state=None):
        return record

    with pytest.raises(ConfigError, match="would swap their state") as raised:
        groups(state=State())
    assert groups(*re.findall(r"'(.+?)'", raised.value.hint), state=State()) == groups()


def test_the_field_is_also_part_of_a_chosen_name() -> None:
    first, _ = plan_stages(regroup("in", "item", name="s"), "out", "g", by_value, None, {})
    assert first.work.group == "raftlog.stage.g.s-by-item"


def test_fields_and_named_functions_identify_their_stages_in_any_order() -> None:
    functions = {"in-by-order-item": "order.item", "in-by_value": by_value, "in-repr": repr}
    for names in permutations(functions):
        stages = plan_stages(
            [regroup("in", functions[each]) for each in names], "out", "g", by_value, None, {}
        )
        assert tuple(each.work.group.rpartition(".")[2] for each in stages[:-1]) == names


@pytest.mark.parametrize(
    ("source", "group", "settings", "message"),
    [
        (lambda: regroup([]), "g", {}, "at least one source"),
        (lambda: regroup("in", 7), "g", {}, "fn must be a field name, a function"),
        (lambda: regroup("in", "order..item"), "g", {}, "fn must be the name of a field"),
        (lambda: regroup("in", "item", state=State()), "g", {}, "without a function"),
        (lambda: regroup("in", name="a.b"), "g", {}, "name must consist of"),
        (lambda: regroup("in", state=State()), "g", {}, "without a function"),
        (lambda: regroup("in", COUNT), "g", {}, "requires event_time"),
        (lambda: [regroup("a", name="x"), regroup("b", name="x")], "g", {}, "its own name"),
        (lambda: BY_VALUE, "raftlog.stage.g.in", {}, "reserved for regroup"),
        (lambda: BY_VALUE, "my group", {}, "names its topic after the group"),
        (lambda: BY_VALUE, "g", {"order": "key"}, "requires order='partition'"),
        (lambda: BY_VALUE, "g", {"event_time": "10s"}, "must be a raftlog.EventTime"),
    ],
)
def test_invalid_arguments_are_rejected(source: Any, group: str, settings: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        plan_stages(source(), "out", group, by_value, None, settings)


# -- one pipeline --------------------------------------------------------------------------------------------


def test_a_serde_and_a_timestamp_function_are_given_once(world: World) -> None:
    world.write((b"%d" % at, b'{"page": "home", "at": %d}' % at, 0) for at in range(0, 2000, 100))
    by_page = regroup(regroup("in"), lambda click: Output({"n": 2}, click.value["page"].encode()))
    total = windows.tumbling("1s", lambda total, record: total + record.value["n"], 0)
    time = EventTime(0, timestamp=lambda record: record.value["at"])
    stats = world.process(
        total, "drain", (by_page, "out", "g"), event_time=time, value_deserializer=serde.json
    )
    assert world.windows() == [(b"home", 0, 1000, 20), (b"home", 1000, 2000, 20)]
    assert (stats.records_in, stats.records_out, stats.late, stats.dead_letters) == (20, 2, 0, 0)


@pytest.mark.quick_cases("True-settings0")
@pytest.mark.parametrize("settings", [{}, pytest.param({"event_time": ON_TIME}, marks=pytest.mark.slow)])
@pytest.mark.parametrize("is_json", [True, False])
def test_a_field_becomes_the_key(world: World, settings: Any, is_json: bool) -> None:
    items = ["Tée", None, 7, 1.5, True]
    values = [json.dumps({"order": {"item": each}}).encode() for each in items]
    world.write([(b"a", each if is_json else zlib.compress(each), 5) for each in values])
    if not is_json:
        settings = {**settings, "value_deserializer": lambda data: json.loads(zlib.decompress(data))}
    names = regroup("in", "order.item"), "out", "g"
    world.process(
        lambda each: each.value if is_json else json.dumps(each.value).encode(),
        names=names,
        dead_letter_on=InvalidRecord,
        **settings,
    )
    assert {each.key.decode(): each.value for each in world.records()} == dict(
        zip(["Tée", "7", "true"], values[::2], strict=True)
    )
    assert len(world.records("in.dead")) == 2


@pytest.mark.slow
def test_a_misspelt_field_stalls_the_pipeline_until_it_is_corrected(world: World) -> None:
    world.write([(b"a", b'{"item": "tea"}', 0)] * 20)
    world.start(COUNT, names=(regroup("in", "itme"), "out", "g"), event_time=ON_TIME)
    world.loop.run_for(60)
    assert "'itme' is missing" in world.describe("raftlog.stage.g.in-by-itme").processor.error
    world.loop.kill("worker")
    world.process(COUNT, "drain", (regroup("in", "item"), "out", "g"), event_time=ON_TIME)
    assert world.windows() == [(b"tea", 0, 1000, 20)]


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"event_time": ON_TIME}])
def test_regrouped_records_keep_their_headers(world: World, settings: Any) -> None:
    world.add("a")
    traced = regroup("in", lambda _: Output(b'{"n": 1}', headers=[("trace", b"7")]))
    names = regroup(regroup(traced, "n"), by_value), "out", "g"
    world.process(lambda record: dict(record.headers)["trace"], names=names, **settings)
    assert world.values() == ["7"]


@pytest.mark.slow
def test_without_event_time_records_keep_their_timestamps(world: World) -> None:
    def stamp(record: Record, state: KeyState) -> bytes:
        return b"%s at %d" % (count(record, state), record.timestamp_ms)

    for at in (5, 7):
        world.write([(b"%d" % at, b"x", at)])
        world.process(stamp, names=NAMES, state=State())
    assert world.values() == ["x1 at 5", "x2 at 7"]


@pytest.mark.slow
def test_a_regrouped_stream_joins_a_plain_table_with_other_partitions(world: World) -> None:
    world.create("prices", 3)
    world.write([(b"%d" % item, b"price", 0) for item in range(10)], "prices")
    world.write([(b"user", b"%d" % item, 1000 + item) for item in range(10)])
    world.process(AS_OF, "drain", ([BY_VALUE, "prices"], "out", "g"), event_time=ON_TIME)
    assert sorted(world.values()) == [f"{item}+price" for item in range(10)]


@pytest.mark.slow
def test_the_failure_of_one_stage_ends_the_pipeline_and_prevents_a_drain(world: World) -> None:
    world.write([(b"a", b"x", 0), (b"a", b"", 1)])
    names = regroup("in", lambda record: Output(b"%d" % record.value[0], b"k")), "out", "g"
    for until in (None, "drain"):
        with pytest.raises(ProcessingFailed, match=r"g\.in"):
            world.process(COUNT, until, names, event_time=ON_TIME, on_error="raise")
    assert world.values() == []


def test_a_missing_source_is_named_and_leaves_no_topics(world: World) -> None:
    with pytest.raises(UnknownTopic, match="'ni'"):
        world.process(by_value, None, (regroup("ni"), "out", "g"))
    assert not any("g." in each for each in world.topics())


@pytest.mark.slow
def test_committed_records_are_deleted_and_the_topics_go_with_the_group(world: World) -> None:
    world.write([(b"a", b"x", 0)])
    world.process(by_value, names=(regroup("in"), "out", "g.other"))
    assert world.records("raftlog.stage.g.other.in.regrouped") == []
    world.start(COUNT, names=NAMES, event_time=ON_TIME)
    world.loop.run_for(5)
    assert b"x" in [each.value for each in world.records("raftlog.stage.g.in.regrouped")]
    with pytest.raises(GroupNotEmpty):
        world.ask(lambda log: log.delete_group("g"))
    world.loop.run_for(60)
    assert world.records("raftlog.stage.g.in.regrouped") == []
    world.loop.kill("worker")
    world.loop.run_for(60)
    world.ask(lambda log: log.delete_group("g"))
    assert [each for each in world.topics() if "." in each] == [
        "g.late",
        "raftlog.stage.g.other.in.regrouped",
    ]
    assert world.ask(lambda log: log.groups()) == ["g.other", "raftlog.stage.g.other.in"]


@pytest.mark.slow
def test_a_stage_is_not_reset_or_deleted_alone_and_a_deleted_pipeline_starts_afresh(world: World) -> None:
    world.write([(b"a", b"x", 0)])
    world.count(names=NAMES)
    for group in ("g", "raftlog.stage.g.in"):
        with pytest.raises(ConfigError, match="groups rewind g"):
            world.ask(lambda log, group=group: log.reset_offsets(group, "in", "earliest"))
    with pytest.raises(ConfigError, match="groups delete g"):
        world.ask(lambda log: log.delete_group("raftlog.stage.g.in"))
    world.ask(lambda log: log.delete_group("g"))
    world.count(names=NAMES)
    assert world.values() == ["x1", "x1"]


def test_create_does_not_allow_a_reset_that_the_pipeline_would_ignore(world: World) -> None:
    world.write([(b"a", b"x", 0)])
    world.count(names=NAMES)
    with pytest.raises(ConfigError, match=r"ignores a reset(?s:.*)groups rewind g"):
        world.ask(lambda log: log.reset_offsets("g", "in", "earliest", create=True))
    described = world.ask(lambda log: log.describe_group("g"))
    assert {row.topic for row in described.offsets} == {"raftlog.stage.g.in.regrouped"}


def test_create_does_not_allow_a_reset_of_one_stage(world: World) -> None:
    world.write([(b"a", b"x", 0)])
    world.count(names=NAMES)
    with pytest.raises(ConfigError, match=r"is a stage(?s:.*)groups rewind g"):
        world.ask(lambda log: log.reset_offsets("raftlog.stage.g.in", "in", "earliest", create=True))
    world.count(names=NAMES)
    assert world.values() == ["x1"]


def test_an_output_of_a_regroup_cannot_choose_its_partition(world: World) -> None:
    world.add("a")
    with pytest.raises(ConfigError, match="remove partition="):
        world.count(names=(regroup("in", lambda _: Output(b"", b"k", partition=0)), "out", "g"))


@pytest.mark.slow
def test_the_dead_letters_of_an_earlier_stage_are_retried_by_the_group(world: World) -> None:
    world.write([(b"a", b"x", 0)])
    world.process(by_value, names=(regroup("in", lambda _: 1 / 0), "out", "g"), retries=0)
    world.ask(lambda log: log.retry_dead_letters("in", "all", group="g"))
    world.process(by_value, names=NAMES)
    assert world.values() == ["x"]
    assert any(each.startswith("raftlog.retry.g.") for each in world.topics())


@pytest.mark.slow
def test_health_reports_a_backlog_between_stages(world: World) -> None:
    world.write([(b"a", b"x", 0)] * 20)
    world.start(by_value, names=NAMES, rate_limit=0.02)
    world.loop.run_for(30)
    assert found_by(backlogs, groups=[world.describe(), world.describe("raftlog.stage.g.in")]) == []
    world.loop.run_for(320)
    stages = [world.describe(), world.describe("raftlog.stage.g.in")]
    (problem,) = (each.what for each in found_by(backlogs, groups=stages))
    assert "raftlog.stage.g.in.regrouped" in problem


# -- the rules of time, which hand-built stages follow too ---------------------------------------------------


@pytest.mark.slow
def test_a_stopped_stage_that_was_idle_holds_the_join_back(world: World) -> None:
    for name in ("pay", "left", "right"):
        world.create(name, 2)
    first = {"event_time": EventTime("1s", idle="1s", forward=True), "consumer": {"session_timeout_ms": 1000}}
    first["transaction_timeout_ms"] = 3000
    join = joins.interval(pair, before=0, after="2s", how="left")
    world.start(by_value, "orders", ("in", "left", "orders"), **first)
    world.start(by_value, "payments", ("pay", "right", "pay"), **first)
    world.start(join, "join", (["left", "right"], "out", "g"), event_time=EventTime("upstream"))
    world.loop.run_for(8)
    world.loop.kill("payments")
    for topic in ("in", "pay"):
        world.write([(b"k", b"x", world.now_ms())], topic)
    world.loop.run_for(15)
    assert world.values() == []
    world.start(by_value, "again", ("pay", "right", "pay"), **first)
    world.loop.run_for(8)
    assert world.values() == ["x+x"]


@pytest.mark.slow
@pytest.mark.parametrize("workers", ["a", "ab"])
def test_in_a_replay_an_idle_partition_follows_the_others(world: World, workers: str) -> None:
    hourly = windows.tumbling("1h", lambda n, _: n + 1, 0, key=lambda *_: b"all")
    total = windows.tumbling("1h", lambda n, record: n + json.loads(record.value)["value"], 0)
    for node in workers:
        world.start(total, node, (regroup("in", hourly), "out", "g"), event_time=EventTime(0, idle="2s"))
    world.loop.run_for(10)
    world.write([(b"rare", b"", 0)], partition=1)
    world.write([(b"busy", b"", hour * HOUR) for hour in range(4)], partition=0)
    world.loop.run_for(20)
    assert [each[-1] for each in world.windows()] == [2, 1, 1]


def test_a_record_counts_while_its_window_is_open_although_it_is_behind_the_watermark(world: World) -> None:
    world.write([(b"a", b"x", at) for at in (900, 100)])
    assert world.process(COUNT, "drain", NAMES, event_time=ON_TIME).late == 0
    assert world.windows() == [(b"x", 0, 1000, 2)]


def test_a_hand_built_stage_rejects_a_second_writer(world: World) -> None:
    for name in ("app", "both"):
        world.create(name)
    for name in ("in", "app"):
        world.write([(b"a", b"x", 0)], name)
        world.process(by_value, names=(name, "both", name), event_time=EventTime(0, forward=True))
    with pytest.raises(StateMismatch, match=r"one writer.* reads in .* reads app "):
        world.process(COUNT, names=("both", "out", "g"), event_time=EventTime("upstream"))


# -- tables --------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("table", ["prices", regroup("prices")], ids=["plain", "regrouped"])
def test_a_table_in_key_order_is_loaded_before_anything_is_joined(world: World, table: Any) -> None:
    world.create("prices", 2)
    rows = [(b"%d" % key, value, at) for key in range(8) for value, at in ((b"old", 0), (b"new", HOUR))]
    world.write(rows, "prices")
    world.write([(b"%d" % (at % 8), b"sale", 1000 + at) for at in range(16)])
    world.start(AS_OF, names=(["in", table], "out", "g"), event_time=EventTime(0, idle="1s"), batch_records=2)
    world.loop.run_for(10)
    assert world.values() == ["sale+old"] * 16
    assert world.records("g.late") == []


@pytest.mark.slow
@pytest.mark.parametrize("table", ["prices", regroup("prices")], ids=["plain", "regrouped"])
def test_latest_skips_the_stream_but_not_the_table(world: World, table: Any) -> None:
    world.create("prices", 2)
    world.write([(b"k", b"price", 0)], "prices")
    settings = {"event_time": ON_TIME, "consumer": {"auto_offset_reset": "latest"}}
    for until, value in (("end", b"old"), ("drain", b"new")):
        world.write([(b"k", value, 1000)])
        world.process(AS_OF, until, ([regroup("in"), table], "out", "g"), **settings)
    assert world.values() == ["new+price"]


def test_a_late_row_applies_and_is_reported_if_a_record_may_have_missed_it() -> None:
    driver = ProcessDriver(AS_OF, ["left", "right"], event_time=ON_TIME)
    driver.send(b"first", b"k", topic="left", timestamp_ms=100)
    driver.advance_watermark(500)
    driver.send(b"missed", b"k", topic="right", timestamp_ms=50)
    driver.send(b"harmless", b"other", topic="right", timestamp_ms=200)
    driver.send(b"second", b"k", topic="left", timestamp_ms=600)
    driver.drain()
    assert [each.value for each in driver.outputs] == [b"first+none", b"second+missed"]
    assert [each.value for each in driver.late] == [b"missed"]


# -- equal keys, and drains ----------------------------------------------------------------------------------


def has_scattered_keys(world: World) -> bool:
    return any("raftlog.regroup" in each.do for each in found_by(scattered_keys, groups=[world.describe()]))


ORDERS = [(b"order-%d" % each, b"x", 0) for each in range(100)]


def join_orders(world: World, right: Any, group: str = "g") -> None:
    join = joins.interval(pair, before=0, after=0, how="left")
    world.process(join, "drain", (["in", right], "out", group), event_time=ON_TIME)


@pytest.mark.quick_cases("crc32")
@pytest.mark.parametrize("place", [zlib.crc32, lambda key: murmur2(key) + 1], ids=["crc32", "custom"])
def test_a_join_stops_if_its_sources_have_different_partitioners(world: World, place: Any) -> None:
    world.create("right", 2)
    world.write(ORDERS)
    for index in range(2):
        world.write([row for row in ORDERS if place(row[0]) % 2 == index], "right", index)
    with pytest.raises(ConfigError, match=r"equal keys do not meet.*raftlog.regroup"):
        join_orders(world, "right")
    before = world.values()
    assert set(before) <= {"x+x"}, "no order may be reported as unmatched"
    join_orders(world, regroup("right"), "h")
    assert world.values() == before + ["x+x"] * 100


@pytest.mark.slow
@pytest.mark.parametrize("copied", [ORDERS, [(b"note", b"x", 0)]], ids=["all", "one"])
def test_a_join_continues_if_keys_are_copied_to_every_partition(world: World, copied: Any) -> None:
    world.create("right", 2)
    world.write(ORDERS)
    for index in range(2):
        world.write(copied, "right", index)
    if copied is not ORDERS:
        world.write(ORDERS, "right")
    join_orders(world, "right")
    assert world.values() == ["x+x"] * 100


@pytest.mark.quick_cases("2")
@pytest.mark.parametrize("added", [0, 2])
def test_a_window_stops_if_added_partitions_have_split_its_keys(world: World, added: int) -> None:
    rows = [(b"user-%d" % each, b"x", 0) for each in range(100)]
    world.write(rows)
    if added:
        world.ask(lambda log: log.add_partitions("in", added, allow_key_reorder=True))
    world.write(rows)
    if added:
        with pytest.raises(ConfigError, match="has records from when it had fewer than 4 partitions"):
            world.process(COUNT, "drain", event_time=ON_TIME)
        assert has_scattered_keys(world)
    world.process(COUNT, "drain", (regroup("in") if added else "in", "out", "h"), event_time=ON_TIME)
    assert [each[3] for each in world.windows()] == [2] * 100


def test_a_drain_says_how_many_timers_it_has_left(world: World, caplog: pytest.LogCaptureFixture) -> None:
    def remind(record: Record, state: KeyState) -> None:
        state.timer_ms = record.timestamp_ms + HOUR

    def again(_key: bytes, state: KeyState) -> None:
        state.timer_ms = state.fired_ms + HOUR

    world.add("abc")
    world.process(remind, "drain", state=State(again), event_time=ON_TIME)
    assert "the drain has left 3 timers unfired" in caplog.text


@pytest.mark.quick_cases("source1")
@pytest.mark.parametrize("source", ["in", BY_VALUE])
def test_a_worker_downloads_only_its_own_topics_when_others_are_created(world: World, source, monkeypatch):
    world.create("unrelated")
    downloaded, apply = [], ClusterClient._apply_metadata

    def record(client, response):
        downloaded.extend((client, row.name) for row in response.topics)
        apply(client, response)

    world.add("a")
    world.start(lambda record: record.value, names=(source, "out", "g"))
    world.run(asyncio.sleep(10))
    monkeypatch.setattr(ClusterClient, "_apply_metadata", record)
    world.create("new")
    world.run(asyncio.sleep(10))
    workers = {client for client, name in downloaded if name == "in"}
    assert workers
    assert not {name for client, name in downloaded if client in workers} & {"unrelated", "new"}
