"""One call starts any processor over, and a run says when it needs that call or a drain."""

import asyncio

import pytest

import raftlog
from raftlog import agg
from raftlog.errors import ConfigError, GroupNotEmpty, UnknownGroup, UnknownTopic

pytestmark = pytest.mark.slow
NOON_MS = 1_700_000_040_000


@pytest.fixture
def log(raftlog_connected):
    raftlog_connected.create_topic("in", partitions=2)
    raftlog_connected.create_topic("out", partitions=3, config={"max_message_bytes": 2_000_000})
    with raftlog_connected.producer() as producer:
        for number in range(6):
            producer.send("in", {"n": number}, key=number % 3, timestamp_ms=NOON_MS + number * 30_000)
    return raftlog_connected


def results(log):
    with log.consumer("out") as consumer:
        return sorted(record.json() for record in consumer.records(until="end"))


def run(log, factor, source="in", **settings):
    def multiply(record, state=None):
        if state is not None:
            state.value = (state.value or 0) + 1
            assert state.value <= 2, "the state should have started empty"
        return b"%d" % (record.json()["n"] * factor)

    return log.process(source, "out", "g", multiply, until="end", **settings).wait()


KINDS = {
    "partition": {},
    "none": {"order": "none"},
    "key": {"order": "key"},
    "state": {"state": raftlog.State()},
    "regroup": {"source": raftlog.regroup("in", "n")},
}


@pytest.mark.quick_cases("partition")
@pytest.mark.parametrize("kind", KINDS)
def test_a_corrected_function_replaces_its_results(log, kind, caplog):
    run(log, 1, **KINDS[kind])
    assert "rewind_group" not in caplog.text
    run(log, 10, **KINDS[kind])
    assert caplog.text.count("log.rewind_group('g', 'earliest')") == 1
    log.commit_offsets("reader", {("out", 0): 0})

    plan = log.rewind_group("g", "earliest", outputs="out", dry_run=True)
    assert [(each.name, each.records, each.readers) for each in plan.emptied] == [("out", 6, ["reader"])]
    assert results(log) == [0, 1, 2, 3, 4, 5]

    assert log.rewind_group("g", "earliest", outputs=["out"]).offsets == {("in", 0): 0, ("in", 1): 0}
    run(log, 10, **KINDS[kind])
    assert results(log) == [0, 10, 20, 30, 40, 50]
    described = log.describe_topic("out")
    assert (len(described.partitions), described.config["max_message_bytes"]) == (3, 2_000_000)


def test_outputs_that_are_not_named_stay(log):
    run(log, 1)
    log.rewind_group("g", "earliest")
    run(log, 1)
    assert results(log) == sorted([*range(6)] * 2)


def test_a_rejected_rewind_changes_nothing(log):
    run(log, 1)
    for error, group, point, outputs in [
        (UnknownGroup, "typo", "earliest", ["out"]),
        (UnknownTopic, "g", "earliest", ["out", "typo"]),
        (ConfigError, "g", "earliest", ["out", "in"]),
        (ConfigError, "g", "a-point", ["out"]),
    ]:
        with pytest.raises(error):
            log.rewind_group(group, point, outputs=outputs)

    log.delete_records("in", "latest")
    with pytest.raises(ConfigError, match="could not be written again"):
        log.rewind_group("g", "earliest", outputs="out")
    assert results(log) == [*range(6)]


@pytest.mark.parametrize("order", ["partition", "none"])
def test_a_running_processor_keeps_its_outputs(log, order):
    with (
        log.process("in", "out", "g", lambda record: record.value, order=order),
        log.consumer("out") as consumer,
    ):
        assert len(list(zip(range(6), consumer.records(), strict=False))) == 6
        with pytest.raises(GroupNotEmpty):
            log.rewind_group("g", "earliest", outputs="out")
    assert sum(each.records for each in log.describe_topic("out").partitions) == 6


def test_an_asyncio_run_that_finds_nothing_says_so(log, caplog):
    async def run_twice():
        async with await raftlog.aio.connect() as aio_log:
            for _ in range(2):
                await aio_log.process("in", "out", "g", lambda record: record.value, until="end").wait()
            await aio_log.rewind_group("g", "earliest", outputs="out")

    asyncio.run(run_twice())
    assert caplog.text.count("rewind_group") == 1
    assert results(log) == []


@pytest.mark.parametrize(
    ("window", "count"),
    [
        (raftlog.windows.tumbling("1m", agg.count()), 3),
        (raftlog.windows.tumbling("1m", lambda total, _: total + 1, initial=0), 3),
        (raftlog.windows.hopping("2m", "1m", agg.count()), 4),
        (raftlog.windows.hopping("2m", "1m", lambda total, _: total + 1, initial=0), 4),
        (raftlog.windows.session("10s", agg.count()), 6),
    ],
)
def test_a_run_to_the_end_counts_its_open_windows(log, window, count, caplog):
    settings = {"event_time": raftlog.EventTime("1h")}
    log.process("in", "out", "g", window, until="end", **settings).wait()
    assert f"has left {count} windows open" in caplog.text
    caplog.clear()
    log.process("in", "out", "g", window, until="drain", **settings).wait()
    assert caplog.text == ""
