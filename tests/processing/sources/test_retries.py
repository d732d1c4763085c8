"""Tests in virtual time that a retried dead letter is reprocessed only by the group that failed on it."""

import asyncio

import pytest

from raftlog import EventTime, State, joins, serde, windows
from raftlog.client.work import dead_letters
from raftlog.client.work.retries import retry_topic_for
from raftlog.processing.failures import failure_report
from raftlog.processing.planning.arguments import describe_work
from raftlog.processing.workers.meter import measure_backlog
from tests.processing.failures.failures_kit import MODES, Pipeline, cases
from tests.processing.sources.sources_kit import echo, numbers
from tests.processing.stateful_stage.state_kit import StateWorld

RETRIES = "raftlog.retry.g.in"


def retry(world, topic="in", letters="all", **options):
    return world.ask(lambda log: log.retry_dead_letters(topic, letters, **options))


def listed(world, topic="in", **options):
    return world.ask(lambda log: log.dead_letters(topic, **options))


def broken(record, state=None):
    raise ValueError("a bug")


def fail_some(pipeline, bad=(2, 3), count=6, **settings):
    pipeline.bad = set(bad)
    pipeline.feed(count)
    pipeline.to_end(**settings)
    pipeline.bad = set()


@pytest.fixture
def world():
    with StateWorld() as world:
        world.write([(b"k", b"1", 1000), (b"k", b"2", 2000)])
        yield world


@pytest.mark.quick_cases("batches and threads-raises")
@cases()
def test_a_processor_that_starts_later_runs_each_retry_once(mode, kind):
    with Pipeline(mode) as pipeline:
        fail_some(pipeline, retries=0)
        assert RETRIES not in pipeline.ask(lambda log: log.topics())
        assert [each.group for each in retry(pipeline)] == ["g", "g"]
        assert retry(pipeline) == listed(pipeline) == []
        pipeline.to_end()
        pipeline.to_end()
        assert numbers(pipeline) == numbers(pipeline, "in") == list(range(6))
        if "state" in MODES[mode]:
            assert pipeline.values()[-2:] == ["2 5", "3 6"]


@pytest.mark.slow
@cases()
def test_a_running_processor_retries_records_that_fail_again(mode, kind):
    with Pipeline(mode) as pipeline:
        pipeline.bad = set(range(20))
        pipeline.feed(22)
        pipeline.begin(dead_letter_on=ZeroDivisionError)
        pipeline.catch_up(60)
        retry(pipeline)
        pipeline.loop.run_until(lambda: pipeline.processing.stats.dead_letters == 40, 20)
        letters = listed(pipeline)
        assert {(each.topic, each.group, len(each.headers)) for each in letters} == {("in", "g", 7)}
        assert sorted(int(dict(each.headers)["dead.offset"]) for each in letters) == list(range(20))
        pipeline.bad = set()
        retry(pipeline)
        pipeline.feed(8)
        pipeline.loop.run_for(10)
        assert numbers(pipeline) == numbers(pipeline, "in") == list(range(30))
        assert listed(pipeline) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings", [{}, {"order": "none"}, {"state": State()}], ids=["plain", "none", "state"]
)
def test_retries_run_once_although_workers_are_killed(settings):
    with StateWorld(partitions=3) as world:
        world.write((b"%d" % n, b"%d" % n, 0) for n in range(60))
        world.process(broken, retries=0, failures_max=None, **settings)

        async def slow(record):
            await asyncio.sleep(0.2)
            return record.value

        fn = echo if "state" in settings else slow
        settings = {**settings, "batch_records": 4, "transaction_timeout_ms": 5000}
        world.start(fn, "steady", **settings)
        retry(world)
        for number in range(4):
            world.start(fn, f"victim{number}", **settings)
            world.loop.run_for(0.7)
            world.loop.kill(f"victim{number}")
        world.loop.run_for(90)
        assert numbers(world) == list(range(60))


def test_at_most_once_runs_a_retry_once(world):
    world.process(broken, semantics="at-most-once")
    retry(world)
    for _ in range(2):
        world.process(echo, semantics="at-most-once")
    assert numbers(world) == [1, 2]


@pytest.mark.slow
def test_the_function_gets_the_original_record(world):
    async def send(log):
        async with log.producer() as producer:
            await producer.send("in", b"3", headers=[("dead.topic", b"older"), ("trace", b"1")])

    world.ask(send)
    world.process(broken, retries=0)
    retry(world)
    seen = []
    world.process(seen.append)
    assert sorted(seen, key=lambda each: each.offset) == world.records("in")


def test_a_group_selects_dead_letters(world):
    for group in ("g", "h"):
        world.process(broken, names=("in", "out", group), retries=0)
    other, _ = listed(world, group="h")
    assert "belongs to group 'h'" in retry(world, letters=[other.id], group="g")[0].refusal
    assert len(retry(world, group="g")) == 2
    world.process(echo, names=("in", "out", "h"))
    assert numbers(world) == []
    assert len(world.ask(lambda log: log.remove_dead_letters("in", "all", group="h"))) == 2
    assert listed(world) == []


@pytest.mark.quick_cases("True")
@pytest.mark.parametrize("is_old", [False, True])
def test_a_join_with_a_custom_dead_letter_topic(world, monkeypatch, is_old):
    if is_old:
        monkeypatch.setattr(failure_report, "dead_letter", dead_letters.plain_dead_letter)
    world.ask(lambda log: log.create_topic("right", 1))
    world.write([(b"k", b"3", 3000)], "right")
    settings = {"names": (["in", "right"], "out", "g"), "state": State(), "dead_letters": "failed"}
    world.process(broken, retries=0, **settings)
    assert len(retry(world, source="failed")) == 2
    assert [each.value for each in listed(world, "right", source="failed")] == [b"3"]
    retry(world, "right", source="failed")
    world.process(lambda record, state: b"%s %s" % (record.value, record.topic.encode()), **settings)
    assert sorted(world.values()) == ["1 in", "2 in", "3 right"]
    assert numbers(world, "in") == [1, 2]


@pytest.mark.slow
def test_an_old_dead_letter_of_a_queue_mode_follows_an_existing_retry_topic(world, monkeypatch):
    monkeypatch.setattr(failure_report, "dead_letter", dead_letters.plain_dead_letter)
    world.process(broken, retries=0, order="none")
    world.ask(lambda log: log.create_topic(RETRIES, 1))
    retry(world)
    world.process(echo, order="none")
    assert numbers(world) == numbers(world, "in") == [1, 2]


@pytest.mark.slow
def test_a_retried_task_has_its_result_in_the_queue_of_the_retry_topic(world):
    world.process(broken, retries=0, order="none")
    first, second = (each.task for each in retry(world))

    def with_one_result(task):
        task.result = b"done" if task.value == b"1" else None

    world.process(with_one_result, order="none")
    tasks = [
        world.ask(lambda log, id=id: log.describe_task(RETRIES, id, group="g")) for id in (first, second)
    ]
    assert [(each.state, each.result) for each in tasks] == [("done", b"done"), ("done", None)]


def test_a_retried_record_that_has_become_late_is_set_aside(world):
    settings = {"state": State(), "event_time": EventTime(0), "retries": 0}
    world.process(lambda record, state: broken(record) if record.value == b"1" else record.value, **settings)
    retry(world)
    assert world.process(echo, **settings).late == 1
    assert (numbers(world), numbers(world, "g.late")) == ([2], [1])


@pytest.mark.slow
def test_a_timer_is_not_retried(world):
    def set_timer(record, state):
        state.value, state.timer_ms = 1, record.timestamp_ms + 5000

    settings = {"event_time": EventTime(0), "retries": 0}
    world.process(set_timer, state=State(lambda key, state: 1 // 0), **settings)
    world.write([(b"other", b"3", 8000)])
    world.process(set_timer, state=State(lambda key, state: 1 // 0), **settings)
    (outcome,) = retry(world)
    assert "set the timer again" in outcome.refusal
    assert "not the only copy" in outcome.refusal
    assert numbers(world, "in") == [1, 2, 3]
    # Follow the error's advice, and set the timer again.
    world.write([(b"k", b"4", 9000)])
    world.process(set_timer, "drain", state=State(lambda key, state: key), **settings)
    assert "k" in world.values()
    world.ask(lambda log: log.remove_dead_letters("in", [outcome.letter]))
    assert listed(world) == []


@pytest.mark.quick_cases("custom")
@pytest.mark.parametrize("codec", [serde.json, serde.Serde(lambda n: b"%d" % n, int)], ids=["json", "custom"])
def test_a_retried_window_is_written_once(world, codec):
    def run(key_of):
        window = windows.hopping("2s", "1s", lambda n, _: n + 1, 0, serde=codec, key=key_of)
        return world.process(window, "drain", event_time=EventTime(0), inherit_metadata=True, retries=0)

    def fails_once_a_second(key, start, end):
        return broken(key) if start == 1000 else key

    assert run(fails_once_a_second).dead_letters == 1
    retry(world)
    assert run(fails_once_a_second).dead_letters == 1
    assert [each.refusal for each in retry(world)] == [None]
    assert [each.key for each in world.records(RETRIES)] == [None, None]
    for _ in range(2):
        assert run(None).records_in == 0
    assert world.windows() == [(b"k", 0, 2000, 1), (b"k", 2000, 4000, 1), (b"k", 1000, 3000, 2)]
    assert [(each.timestamp_ms, each.headers) for each in world.records()][-1] == (2999, ())
    assert listed(world) == []


@pytest.mark.slow
def test_the_timer_of_a_join_is_called_the_only_copy(world):
    world.ask(lambda log: log.create_topic("right", 1))
    join = joins.as_of(broken, how="left")
    world.process(join, "drain", (["in", "right"], "out", "g"), event_time=EventTime(0), retries=0)
    for outcome in retry(world):
        assert "is the only copy" in outcome.refusal
        assert "remove" not in outcome.refusal
    assert [each.value for each in listed(world)] == [b"1", b"2"]


def test_the_timer_of_an_older_release_may_be_the_only_copy(world):
    origin = {"topic": b"in", "partition": b"0", "offset": b"-1", "group": b"g", "kind": b"processor"}

    async def write_letter(log):
        await log.create_topic("in.dead", 1)
        async with log.producer() as producer:
            headers = [(f"dead.{name}", value) for name, value in origin.items()]
            await producer.send("in.dead", b"[[0,1000,2]]", b"k", headers)

    world.ask(write_letter)
    assert "is the only copy of the result or of the left record, so keep it" in retry(world)[0].refusal


@pytest.mark.quick_cases("no order")
@pytest.mark.parametrize("mode", ["plain", "state", "no order"])
def test_a_group_that_starts_over_processes_each_record_once(world, mode):
    world.process(broken, retries=0, **MODES[mode])
    first, second = listed(world)
    retry(world, letters=[first.id])
    world.ask(lambda log: log.delete_queue("in", "g") if mode == "no order" else log.delete_group("g"))
    if mode == "state":
        world.ask(lambda log: log.delete_topic("g.state"))
    assert "has no position" in retry(world, letters=[second.id])[0].refusal
    world.process(echo, **MODES[mode])
    assert numbers(world) == [1, 2]


@pytest.mark.quick_cases("plain")
@pytest.mark.parametrize("mode", ["plain", "state"])
def test_a_worker_survives_the_deletion_of_its_retry_topic(world, mode):
    world.process(broken, retries=0, **MODES[mode])
    world.start(echo, **MODES[mode])
    for letter in listed(world):
        retry(world, letters=[letter.id])
        world.loop.run_for(5)
        world.ask(lambda log: log.delete_topic(RETRIES))
    assert numbers(world) == [1, 2]


@pytest.mark.slow
def test_waiting_retries_count_as_lag(world):
    work = describe_work("in", "out", "g", echo, None, {})
    world.process(broken, retries=0)
    retry(world)
    assert world.ask(lambda log: measure_backlog(log._cluster, work)).lag == 2
    assert world.process(echo).lag == 0


def test_every_group_has_its_own_retry_prefix():
    pairs = [("a", "b.c"), ("a.b", "c"), ("a_b", "c"), ("a b", "c"), ("x" * 300, "y" * 249)]
    names = [retry_topic_for(*each) for each in pairs]
    assert len({name.split(".")[2] for name in names}) == len(pairs)
    assert max(map(len, names)) <= 249


@pytest.mark.slow
def test_headers_cannot_send_a_record_to_a_group_that_does_not_read_the_topic(world):
    origin = {"topic": b"in", "partition": b"0", "offset": b"0", "group": b"other", "kind": b"processor"}

    async def write_letter(log):
        await log.create_topic("in.dead", 1)
        async with log.producer() as producer:
            headers = [(f"dead.{name}", value) for name, value in {**origin, "left_out": b"1"}.items()]
            await producer.send("in.dead", None, headers=headers)

    world.ask(write_letter)
    assert "has no position" in retry(world)[0].refusal
    assert retry_topic_for("other", "in") not in world.ask(lambda log: log.topics())


@pytest.mark.slow
def test_a_retried_record_that_kills_its_workers_becomes_a_dead_letter_again(world):
    world.process(broken, retries=0)
    retry(world)
    calls = []

    async def hang(record):
        calls.append(record.value)
        await asyncio.sleep(1000 if record.value == b"1" else 0)
        return record.value

    for number in range(5):
        calls.clear()
        world.start(hang, f"worker{number}", retries=1)
        world.loop.run_for(30)
        if b"1" not in calls:
            break
        world.loop.kill(f"worker{number}")
    assert [(each.topic, each.group, each.value) for each in listed(world)] == [("in", "g", b"1")]
    assert numbers(world) == [2]
    assert [each.group for each in retry(world)] == ["g"]
