"""The old version runs again after a failed deploy, and a rollback returns to the version that ran before."""

import asyncio
import operator
import pickle
from functools import partial
from itertools import permutations
from types import SimpleNamespace

import pytest

import raftlog
from raftlog.broker.metrics.broker_metrics import BrokerSampler
from raftlog.errors import ConfigError
from raftlog.telemetry.catalogue import GROUP_LAG
from raftlog.telemetry.counters import Latency
from raftlog.windows import hopping, session, tumbling
from tests.deployment.program_kit import pipeline, stage


def works(record, *_):
    return record.value


def broken(*_):
    raise NameError("a typing error")


def window(kind, *sizes, **options):
    def make(fn):
        return kind(*sizes, lambda total, record: total + bool(fn(record)), 0, **options)

    return lambda fn: {"fn": make(fn), "event_time": TIME}


def with_timer(**settings):
    def call(fn, record, state):
        state.value = 1
        state.timer_ms = record.timestamp_ms + 3_600_000
        return fn(record)

    return lambda fn: {"fn": partial(call, fn), "state": STATE} | settings


def join(fn):
    """The deserializer is the only code that a join calls for a record without a partner."""
    return {
        "fn": raftlog.joins.interval(works, before="1h", after="1h"),
        "value_deserializer": bytes if fn is works else fn,
        "source": ["in", "more"],
        "event_time": TIME,
    }


def function(**settings):
    return lambda fn: {"fn": fn} | settings


def concurrently(fn):
    async def call(record):
        return fn(record)

    return {"fn": call, "threads": 2, "rate_limit": 100, "time_limit": 5, "batch_records": 2}


def in_batches(fn):
    return {"fn": lambda records: [fn(each) for each in records], "batch_size": 4}


STATE, TIME = raftlog.State(), raftlog.EventTime("1s")
PICKLE = SimpleNamespace(serialize=pickle.dumps, deserialize=pickle.loads)
SETTINGS = {
    "plain": function(),
    "two sources": function(source=["in", "more"]),
    "another sink": function(sink="middle"),
    "batches": in_batches,
    "at-least-once": function(semantics="at-least-once"),
    "no order": function(order="none"),
    "order by key": function(order="key"),
    "time": function(event_time=TIME),
    "state": function(state=STATE),
    "state and time": function(state=STATE, event_time=TIME),
    "state and two sources": function(state=STATE, source=["in", "more"]),
    "timers": with_timer(),
    "timers and time": with_timer(event_time=TIME),
    "window": window(tumbling, "10s"),
    "longer window": window(tumbling, "1m"),
    "join": join,
}
"""Each of these is tested after each other one."""
VARIANTS = {
    "at-most-once": ("plain", function(semantics="at-most-once")),
    "no sink": ("plain", lambda fn: {"fn": lambda record: fn(record) and None, "sink": None}),
    "threads and limits": ("plain", concurrently),
    "transactional id": ("plain", function(transactional_id="one", transaction_timeout_ms=5000)),
    "own dead letters": ("no order", function(dead_letters="middle")),
    "no order and own dead letters": ("plain", function(order="none", dead_letters="middle")),
    "queue with own dead letters": ("no order", function(order="none", dead_letters="middle")),
    "lateness": ("time", function(event_time=raftlog.EventTime("1h"))),
    "idle": ("time", function(event_time=raftlog.EventTime("1s", idle="1s"))),
    "forward": ("time", function(event_time=raftlog.EventTime("1s", forward=True))),
    "serde": ("timers", with_timer(state=raftlog.State(serde=PICKLE))),
    "window serde": ("window", window(tumbling, "10s", serde=PICKLE)),
    "early results": ("window", window(tumbling, "10s", early=True)),
    "shifted window": ("window", window(tumbling, "10s", offset="1s")),
    "hopping window": ("window", window(hopping, "10s", "5s")),
    "session": ("window", window(session, "10s", merge=operator.add)),
}
"""Each of these is tested before and after the settings that it names."""
PAIRS = [
    *permutations(SETTINGS, 2),
    *(pair for name, (other, _) in VARIANTS.items() for pair in permutations((name, other))),
]
SETTINGS |= {name: settings for name, (_, settings) in VARIANTS.items()}
QUICK = [("state", "state and two sources"), ("time", "window"), ("plain", "no order"), ("no order", "plain")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new"),
    [pytest.param(old, new, marks=() if (old, new) in QUICK else pytest.mark.slow) for old, new in PAIRS],
)
def test_the_old_settings_work_again_after_a_version_without_a_success(site, old, new):
    """This runs the three processors directly, because a deploy would add only waiting."""

    async def run(log, settings):
        async with log.producer() as producer:
            for _ in range(3):
                await producer.send("in", b"value", b"key")
        return await log.process(**stage(until="end", **settings)).wait()

    assert site.kit.with_log(lambda log: run(log, SETTINGS[old](works))).succeeded == 3
    try:
        failed = site.kit.with_log(lambda log: run(log, SETTINGS[new](broken) | {"retries": 0}))
    except raftlog.errors.StateMismatch, ConfigError:
        dead_letters = 0
    else:
        assert (failed.succeeded, dead_letters := failed.dead_letters) == (0, 3)
    again = site.kit.with_log(lambda log: run(log, SETTINGS[old](works)))
    assert again.succeeded in (6 - dead_letters, 6)


@pytest.mark.quick_cases("plain-no order")
@pytest.mark.parametrize(("old", "new"), QUICK[:3])
def test_the_old_settings_are_still_rejected_after_a_success(site, old, new):
    async def run(log, name):
        async with log.producer() as producer:
            await producer.send("in", b"value", b"key")
        await log.process(**stage(until="end", **SETTINGS[name](works))).wait()

    for name in (old, new):
        site.kit.with_log(lambda log, name=name: run(log, name))
    with pytest.raises((raftlog.errors.StateMismatch, ConfigError)):
        site.kit.with_log(lambda log: run(log, old))


@pytest.mark.slow
@pytest.mark.parametrize(("old", "new"), QUICK)
def test_the_old_version_continues_after_a_failed_deploy(site, old, new):
    site.start_traffic()
    assert site.deploy(pipeline(stage(**SETTINGS[old](works))))[0] == 0
    assert site.deploy(pipeline(stage(retries=0, **SETTINGS[new](broken))))[0] == 1
    site.loop.run_for(60)
    status, results = site.kit.status(), site.read("out")
    assert (status.state, status.version, status.restarts) == ("running", 1, 0)
    assert {*results, *site.read("in.dead")} >= set(site.sent[:-1])
    assert len(results) == len(set(results))


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [{"state": STATE}, *(pytest.param(s, marks=pytest.mark.slow) for s in ({}, {"event_time": TIME}))],
)
def test_a_source_that_a_failed_version_has_added_causes_no_lag_and_no_loss(site, settings):
    sampler = BrokerSampler(*site.cluster.brokers.values(), Latency(), 1000)

    async def run(log, fn, source):
        async with log.producer() as producer:
            for topic in ("in", "more"):
                await producer.send_batch(topic, [b"value"] * 10, [b"key"] * 10)
        processor = log.process(**stage(fn=fn, source=source, **settings))
        await asyncio.sleep(5)
        group = await log.describe_group("g")
        await sampler.refresh()
        assert sum(each.values[0] for each in sampler.sample(1) if each.metric is GROUP_LAG) == group.lag
        await processor.stop()
        return group.lag, processor.stats.succeeded, processor.stats.skipped

    async def scenario(log):
        await run(log, works, "in")
        await run(log, broken, ["in", "more"])
        returned = await run(log, works, "in")
        await log.delete_records("more", {("more", 0): 25})
        return returned, await run(log, works, ["in", "more"])

    assert site.kit.with_log(scenario) == ((0, 20, 0), (0, 25, 0))


@pytest.mark.slow
def test_records_behind_the_watermark_of_a_failed_version_are_kept_as_late_records(site):
    async def run(log, fn, lateness, timestamp_ms):
        async with log.producer() as producer:
            await producer.send("in", b"%d" % timestamp_ms, b"key", timestamp_ms=timestamp_ms)
        settings = stage(fn=fn, state=STATE, event_time=raftlog.EventTime(lateness), retries=0, until="end")
        await log.process(**settings).wait()

    for version in ((works, "1h", 1000), (broken, "1s", 9000), (works, "1h", 2000), (works, "1h", 9500)):
        site.kit.with_log(lambda log, version=version: run(log, *version))
    assert [*map(site.read, ("out", "in.dead", "g.late"))] == [[b"1000", b"9500"], [b"9000"], [b"2000"]]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("history", "expected"),
    [
        ("deploy deploy back deploy", 1),
        ("deploy pause deploy deploy resume", 1),
        ("deploy deploy begin", 2),
        pytest.param("deploy pause deploy resume deploy", 2, marks=pytest.mark.slow),
        pytest.param("deploy deploy deploy back", 1, marks=pytest.mark.slow),
        pytest.param("deploy deploy back deploy fail fail fail fail", 1, marks=pytest.mark.slow),
    ],
)
def test_a_rollback_returns_to_the_version_that_ran_before(deployments, history, expected):
    def back(request):
        return deployments.call("rollback", "app", None, 60, False, True, request).version

    steps = {
        "deploy": lambda: deployments.deploy("works"),
        "fail": lambda: deployments.deploy("exits"),
        "begin": lambda: deployments.start_deploy("unplaced"),
        "back": lambda: deployments.outcome(back("first")),
        "pause": lambda: deployments.call("pause", "app"),
        "resume": lambda: (deployments.call("resume", "app"), deployments.loop.run_for(10)),
    }
    for step in history.split():
        steps[step]()
    assert deployments.status().rollback_version == back("last") == expected
    deployments.until(lambda: deployments.ray.working() == [expected])
