"""Tests in virtual time for adding and removing the stages of a pipeline, also after a failed deploy."""

import asyncio
import random
import threading
from collections.abc import Iterator
from itertools import count as numbers
from itertools import permutations
from types import SimpleNamespace
from typing import Any

import pytest
from waiting import PATIENCE_S, until

from raftlog import EventTime, Output, Record, aio, regroup, windows
from raftlog.client.admin import groups
from raftlog.client.admin.health.groups import backlogs
from raftlog.client.admin.topic_changes import remove_topic
from raftlog.client.admin.topics import Admin
from raftlog.client.work import gate
from raftlog.client.work.protocol import VARIABLE, Instruction, JobIdentity
from raftlog.deployment.verdict import guard_of
from raftlog.errors import ConfigError, ProcessingFailed, StateMismatch
from raftlog.processing.planning.stages import plan_stages
from raftlog.processing.workers import pipeline_handles
from raftlog.processing.workers.gating import loop_id_of
from tests.client.admin.health_kit import found_by
from tests.processing.planning.planning_kit import BY_VALUE, NAMES, World, by_value
from tests.processing.stateful_stage.state_kit import COUNT, ON_TIME


@pytest.fixture
def world() -> Iterator[World]:
    with World(partitions=2) as world:
        yield world


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"event_time": EventTime("1h")}])
def test_without_state_a_pipeline_continues_through_every_change_of_shape(
    world: World, settings: Any
) -> None:
    shapes = "in", BY_VALUE, regroup(BY_VALUE, by_value), regroup("in", by_value, name="new"), "in"
    for number, source in enumerate(shapes):
        world.write([(b"%d" % key, b"%d" % number, 0) for key in range(4)])
        world.process(by_value, names=(source, "out", "g"), **settings)
    assert sorted(world.values()) == [str(number) for number in range(5) for _ in range(4)]
    assert [each for each in world.topics() if each.endswith(".regrouped")] == []
    assert world.ask(lambda log: log.groups()) == ["g"]


@pytest.mark.slow
def test_workers_that_start_together_hand_the_offsets_over_once(world: World) -> None:
    world.write([(b"a", b"old", 0)])
    world.process(by_value)
    world.write([(b"a", b"new", 0)])
    for node in "abc":
        world.start(by_value, node, NAMES)
    world.loop.run_for(20)
    assert sorted(world.values()) == ["new", "old"]


@pytest.mark.slow
def test_a_slow_worker_keeps_the_state_topic_that_a_faster_one_has_recreated(
    world: World, monkeypatch: Any
) -> None:
    wide = regroup(regroup("in", name="spread", partitions=4), by_value)
    world.write([(b"a", b"old", 0)])
    world.process(by_value, names=(wide, "out", "g"), event_time=ON_TIME)
    delete, deletions = Admin._with_point, numbers()

    async def delete_late(admin: Admin, change: Any, *rest: Any, **options: Any) -> Any:
        if getattr(change, "func", None) is remove_topic:
            await asyncio.sleep(10 if next(deletions) else 1)
        return await delete(admin, change, *rest, **options)

    monkeypatch.setattr(Admin, "_with_point", delete_late)
    for node in "ab":
        world.start(by_value, node, NAMES, event_time=ON_TIME)
    world.loop.run_for(30)
    world.write([(b"a", b"new", 0)])
    world.loop.run_for(10)
    assert next(deletions) > 1, "several workers must have tried to delete the topic"
    assert world.values() == ["old", "new"]


@pytest.mark.quick_cases("shapes0")
@pytest.mark.parametrize("shapes", [("in", BY_VALUE), (BY_VALUE, "in")])
def test_state_that_cannot_carry_over_is_left_to_the_former_program(world: World, shapes: Any) -> None:
    before, after = ((each, "out", "g") for each in shapes)
    world.write([(b"x", b"x", 0)])
    world.count(names=before)
    world.write([(b"x", b"x", 0)])
    with pytest.raises(StateMismatch, match="cannot carry over") as raised:
        world.count(names=after)
    for advice in ("undo the change", "let the former version catch up", "groups rewind g --to current"):
        assert advice in str(raised.value)
    world.count(names=before)
    assert world.values() == ["x1", "x2"]


def test_a_deployment_may_change_the_stages_but_not_the_group() -> None:
    def loops(source: Any, group: str = "g") -> tuple[Any, ...]:
        return tuple(loop_id_of(each.work) for each in plan_stages(source, "out", group, by_value, None, {}))

    def guard(old: Any, new: Any) -> Any:
        return guard_of(SimpleNamespace(loops=new, inherited=old), [])

    for before, after in permutations(["in", BY_VALUE, regroup(BY_VALUE, name="more")], 2):
        assert guard(loops(before), loops(after)).missing == ()
        renamed = loops(after, "other")
        assert guard(loops(before), renamed).replaced_by(renamed[0]) is not None


@pytest.mark.slow
def test_a_failed_version_without_one_source_leaves_its_position(world: World) -> None:
    world.create("more")
    world.write([(b"a", b"x", 0)], "more")
    for source in ([BY_VALUE, regroup("more")], BY_VALUE, [BY_VALUE, regroup("more")]):
        world.process(by_value, names=(source, "out", "g"))
    assert world.values() == ["x"]


@pytest.mark.slow
def test_a_second_stage_on_a_topic_begins_where_the_first_is(world: World) -> None:
    for value, source in ((b"old", BY_VALUE), (b"new", [BY_VALUE, regroup("in", name="copy")])):
        world.write([(b"a", value, 0)])
        world.process(by_value, names=(source, "out", "g"))
    assert sorted(world.values()) == ["new", "new", "old"]


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"event_time": ON_TIME}])
@pytest.mark.parametrize("topic", ["other", "in"])
def test_state_is_not_continued_from_a_replaced_source(world: World, topic: str, settings: Any) -> None:
    world.add("a")
    world.count(names=(regroup("in", name="x"), "out", "g"), **settings)
    if topic == "in":
        world.ask(lambda log: log.delete_topic("in"))
    world.create(topic, 2)
    with pytest.raises(StateMismatch, match="groups rewind g"):
        world.count(names=(regroup(topic, name="x"), "out", "g"), **settings)


@pytest.mark.slow
@pytest.mark.parametrize("versions", list(permutations([{"order": "none"}, {"names": NAMES}])))
def test_the_order_and_the_stages_do_not_change_together(world: World, versions: Any) -> None:
    world.write([(b"a", b"x", 0)])
    world.process(by_value, **versions[0])
    with pytest.raises(ConfigError, match="in one step"):
        world.process(by_value, **versions[1])
    world.process(by_value, **versions[0])
    assert world.values() == ["x"]


# -- going back ----------------------------------------------------------------------------------------------


def broken(*_: Any) -> None:
    raise ValueError("the new version is broken")


def spoil(record: Record) -> Output:
    return Output(b"spoilt", record.value)


def fail(world: World, source: Any, function: Any = broken, **settings: Any) -> None:
    with pytest.raises(ProcessingFailed):
        world.process(function, names=(source, "out", "g"), on_error="raise", retries=0, **settings)


def feed(world: World, start: int) -> None:
    world.write([(b"%d" % each, b"%d" % each, each * 1000) for each in range(start, start + 6)])


def results(world: World) -> list[int]:
    return sorted(map(int, world.values()))


def problems(world: World) -> list[tuple[str, str]]:
    groups = [world.describe(each) for each in world.ask(lambda log: log.groups())]
    return [(each.what, each.do) for each in found_by(backlogs, groups=groups)]


SPOILT = regroup("in", spoil)
NAMED = regroup("in", by_value, name="named")
TIMED = {"event_time": ON_TIME}
CHANGES = {
    "added": ("in", {}, SPOILT, broken, {}),
    "added in event time": ("in", TIMED, SPOILT, broken, TIMED),
    "two added": ("in", {}, regroup(SPOILT), broken, {}),
    "added behind": (NAMED, TIMED, regroup(NAMED, spoil), broken, TIMED),
    "added in front": (NAMED, TIMED, regroup(SPOILT, broken, name="named"), by_value, TIMED),
    "renamed": (NAMED, {}, SPOILT, broken, {}),
    "removed": (NAMED, TIMED, "in", broken, TIMED),
    "window in the stage": ("in", {}, regroup("in", COUNT), broken, TIMED),
    "window behind the stage": ("in", TIMED, SPOILT, windows.tumbling("1s", broken, 0), TIMED),
    "window instead of the stage": (NAMED, TIMED, "in", windows.tumbling("1s", broken, 0), TIMED),
    "event time added": (NAMED, {}, NAMED, broken, TIMED),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "change", [pytest.param(each, marks=() if each == "added" else pytest.mark.slow) for each in CHANGES]
)
def test_after_two_failed_versions_the_former_one_has_each_record_once(world: World, change: str) -> None:
    old, old_settings, new, function, settings = CHANGES[change]
    for start in (0, 6, 12):
        feed(world, start)
        if start:
            fail(world, new, function, **settings)
        world.process(by_value, names=(old, "out", "g"), **old_settings)
    assert results(world) == list(range(18))
    assert problems(world) == []
    assert sum(each.endswith(".regrouped") for each in world.topics()) == (old != "in")


@pytest.mark.slow
def test_racing_workers_take_back_a_version_that_has_hung_for_minutes(world: World) -> None:
    feed(world, 0)
    time = EventTime("1h", idle="1s")
    world.process(by_value, names=(NAMED, "out", "g"), event_time=time)
    feed(world, 6)
    feed(world, 12)
    world.start(broken, names=(regroup(NAMED, spoil), "out", "g"), event_time=time)
    world.loop.run_for(130)
    world.loop.kill("worker")
    for node in "abc":
        world.start(by_value, node, (NAMED, "out", "g"), event_time=time)
    world.loop.run_for(75)
    assert results(world) == list(range(18))


@pytest.mark.slow
def test_going_back_may_be_interrupted_at_each_deletion(world: World, monkeypatch: Any) -> None:
    feed(world, 0)
    fail(world, regroup(regroup("in", COUNT), spoil), **TIMED)
    remove, seen = groups.remove_topic, set()

    async def remove_at_second_attempt(cluster: Any, name: str, *rest: Any) -> None:
        if name not in seen:
            seen.add(name)
            raise InterruptedError
        await remove(cluster, name, *rest)

    monkeypatch.setattr(groups, "remove_topic", remove_at_second_attempt)
    for _ in range(4):
        with pytest.raises(InterruptedError):
            world.process(by_value)
    world.process(by_value)
    assert (results(world), problems(world)) == (list(range(6)), [])


@pytest.mark.slow
@pytest.mark.parametrize("source", [BY_VALUE, regroup(BY_VALUE)], ids=["one stage", "two stages"])
@pytest.mark.parametrize("why", ["partly processed", "other outputs", "retention", "recreated"])
def test_records_that_cannot_be_taken_back_wait_for_their_stage(world: World, why: str, source: Any) -> None:
    feed(world, 0)
    if why == "partly processed":
        calls = numbers()
        fail(world, source, lambda record: by_value(record) if next(calls) < 2 else broken())
    elif why == "other outputs":
        world.create("audit")
        source = regroup(source.source, lambda record: [by_value(record), Output(b"", topic="audit")])
        fail(world, source)
    elif why == "recreated":
        fail(world, source)
        world.ask(lambda log: log.delete_topic("in"))
        world.create("in", 2)
    else:
        fail(world, source)
        world.ask(lambda log: log.delete_records("in", {("in", 0): 1}))
    before = results(world)
    feed(world, 6)
    for _ in range(2):
        world.process(by_value)
    assert results(world) == [*before, *range(6, 12)]
    ((problem, _),) = problems(world)
    assert "unprocessed records" in problem
    world.process(by_value, names=(source, "out", "g"))
    assert (results(world), problems(world)) == (list(range(12)), [])


@pytest.mark.slow
@pytest.mark.parametrize(("failed", "fixed"), [(regroup("in", broken), "in"), ("in", BY_VALUE)])
def test_a_retried_dead_letter_goes_to_the_present_reader(world: World, failed: Any, fixed: Any) -> None:
    feed(world, 0)
    world.process(broken, names=(failed, "out", "g"), retries=0)
    world.process(by_value, names=(fixed, "out", "g"))
    world.ask(lambda log: log.retry_dead_letters("in", "all"))
    world.process(by_value, names=(fixed, "out", "g"))
    assert results(world) == list(range(6))


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"event_time": EventTime("1h")}])
def test_an_internal_topic_stays_until_its_dead_letters_are_processed(world: World, settings: Any) -> None:
    topic = "raftlog.stage.g.in.regrouped"
    feed(world, 0)
    world.process(by_value, names=NAMES, **settings)
    feed(world, 6)
    world.process(broken, names=NAMES, retries=0, **settings)
    world.process(by_value, **settings)
    assert [each.count for each in world.describe().dead_letters] == [6]
    assert problems(world) == []
    world.ask(lambda log: log.retry_dead_letters(topic, "all"))
    for source in ("in", BY_VALUE, "in"):
        world.process(by_value, names=(source, "out", "g"), **settings)
    assert results(world) == list(range(12))
    assert topic not in world.topics()


@pytest.mark.slow
def test_a_version_that_has_only_written_dead_letters_is_taken_back(world: World) -> None:
    for start in (0, 6):
        feed(world, start)
        world.process(broken, names=(regroup(SPOILT), "out", "g"), retries=0)
        world.process(by_value)
    assert results(world) == list(range(12))
    assert not any("stage" in each for each in world.topics())


@pytest.mark.slow
def test_a_stop_lets_the_later_stages_finish(world: World) -> None:
    async def run_briefly(log: aio.Log) -> None:
        began = asyncio.Event()

        async def slowly(record: Record) -> Output:
            began.set()
            await asyncio.sleep(0.5)
            return by_value(record)

        async with log.process(*NAMES, slowly):
            await began.wait()

    feed(world, 0)
    world.ask(run_briefly)
    world.process(by_value)
    assert (results(world), problems(world)) == (list(range(6)), [])


@pytest.mark.slow
def test_a_deployment_stops_the_stages_in_order(
    raftlog_log: Any, raftlog_topic: str, monkeypatch: Any
) -> None:
    log, topic, job = raftlog_log, raftlog_topic, JobIdentity("default", "shop", 1, 0, "job")
    monkeypatch.setenv(VARIABLE, job.encode())
    monkeypatch.setattr(gate, "_current", (own := gate.Gate(job), None))
    monkeypatch.setattr(pipeline_handles, "CATCH_UP_S", PATIENCE_S)
    log.create_topic(topic)
    with log.producer() as producer:
        producer.send_batch(topic, [b"x"] * 5)
    may_finish = threading.Event()

    def hold(_: Record) -> None:
        may_finish.wait()

    own.obey(Instruction("run"))
    work = log.process(regroup(topic), None, topic, hold, batch_records=1)
    until("the first stage is through", lambda: own.report().loops[0].succeeded == 5)
    own.obey(Instruction("stop"))
    until("the first stage has ended", lambda: own.report().loops[0].state == "ended")
    may_finish.set()
    assert work.wait(PATIENCE_S).records_in == 5


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_two_replicas_go_through_good_and_failed_deploys_while_records_arrive(seed: int) -> None:
    rng, sent = random.Random(seed), []
    shapes = ["in", BY_VALUE, NAMED, regroup(NAMED), regroup(regroup("in"), by_value, name="named")]
    settings = {"event_time": EventTime("1h", idle="2s")} if seed % 2 else {}

    async def keep_feeding() -> None:
        async with world.log("feeder") as log, log.producer() as producer:
            while not is_over:
                sent.append(len(sent))
                await producer.send("in", b"%d" % sent[-1], b"%d" % sent[-1])
                await asyncio.sleep(rng.uniform(0, 0.4))

    async def replica(node: str, source: Any, function: Any) -> None:
        await asyncio.sleep(rng.uniform(0, 0.05))
        async with world.log(node) as log, log.process(source, "out", "g", function, **settings):
            await asyncio.sleep(4)

    def deploy(source: Any, function: Any) -> None:
        replicas = [world.loop.run_as(node, replica(node, source, function)) for node in "ab"]
        while not all(each.done() for each in replicas):
            world.loop.run_for(0.5)
        for each in replicas:
            each.result()

    with World(partitions=2, seed=seed) as world:
        is_over = False
        world.loop.run_as("feeder", keep_feeding())
        for shape in rng.sample(shapes, 3):
            deploy(shape, by_value)
            deploy(rng.choice([regroup("in", spoil, name="bad"), regroup(shape, spoil, name="bad")]), broken)
            deploy(shape, by_value)
        is_over = True
        deploy(shape, by_value)
        assert (results(world), problems(world)) == (sent, [])
