"""One call starts any processor over, and a run says when it needs that call or a drain."""

import ast
import asyncio
import re

import pytest

import raftlog
from raftlog import agg
from raftlog.client.admin.sync_methods import AllMethods
from raftlog.errors import (
    ConfigError,
    ConnectionLost,
    GroupNotEmpty,
    StateMismatch,
    UnknownGroup,
    UnknownTopic,
)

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


def write_by_hand(log):
    with log.producer() as producer:
        producer.send("out", "7")


def write_in_a_transaction(log):
    with log.producer(transactional_id="loader") as producer, producer.transaction() as txn:
        txn.send("out", "7")


def write_in_another_group(log):
    log.process("in", "out", "g-2", lambda record: "7", until="end").wait()


@pytest.mark.quick_cases("a producer without transactions")
@pytest.mark.parametrize("writer", ["a producer without transactions", "'loader'", "group 'g-2'"])
def test_an_output_with_the_records_of_others_is_kept(log, writer):
    run(log, 1)
    {"'loader'": write_in_a_transaction, "group 'g-2'": write_in_another_group}.get(writer, write_by_hand)(
        log
    )
    before = results(log)
    with pytest.raises(ConfigError, match=f"{writer}, which group 'g' would not write again"):
        log.rewind_group("g", "earliest", outputs="out")
    assert results(log) == before

    log.rewind_group("g", "earliest")
    log.delete_topic("out")
    log.create_topic("out")
    run(log, 10)
    assert results(log) == [0, 10, 20, 30, 40, 50]


def test_a_topic_that_the_group_never_wrote_is_kept_unless_it_is_empty(log):
    run(log, 1)
    log.create_topic("orders")
    log.rewind_group("g", "earliest", outputs="orders")
    with log.once("order-1") as txn:
        txn.send("orders", "7")
    with pytest.raises(ConfigError, match="records from other producers"):
        log.rewind_group("g", "earliest", outputs=["out", "orders"])
    assert results(log) == [*range(6)]


def test_aborted_records_of_others_do_not_keep_an_output(log):
    run(log, 1)
    with (
        log.producer(transactional_id="loader") as producer,
        pytest.raises(ZeroDivisionError),
        producer.transaction() as txn,
    ):
        raise ZeroDivisionError(txn.send("out", "7").result())
    log.rewind_group("g", "earliest", outputs="out")
    assert results(log) == []


def test_a_compacted_source_keeps_its_dead_letters(log):
    log.alter_topic("in", {"cleanup_policy": "compact"})
    log.process("in", "out", "g", lambda _: 1 / 0, until="end", dead_letter_on=ZeroDivisionError).wait()
    log.rewind_group("g", "earliest", outputs="out")
    assert len(log.dead_letters("in")) == 6


def test_an_interrupted_rewind_says_how_to_recreate_its_output(log, monkeypatch, caplog):
    create_topic = AllMethods.create_topic

    async def fail_if_deleted(admin, name, *arguments, **keywords):
        if name not in await admin.topics():
            raise ConnectionLost("the network is down")
        return await create_topic(admin, name, *arguments, **keywords)

    run(log, 1)
    with monkeypatch.context() as patch:
        patch.setattr(AllMethods, "create_topic", fail_if_deleted)
        with pytest.raises(ConnectionLost):
            log.rewind_group("g", "earliest", outputs="out")

    log.create_topic(*ast.literal_eval(re.search(r"log.create_topic(.*), and repeat", caplog.text)[1]))
    log.rewind_group("g", "earliest", outputs="out")
    run(log, 10)
    assert results(log) == [0, 10, 20, 30, 40, 50]
    described = log.describe_topic("out")
    assert (len(described.partitions), described.config["max_message_bytes"]) == (3, 2_000_000)


def test_a_group_without_transactions_starts_over(log):
    run(log, 1, semantics="at-least-once")
    log.rewind_group("g", "earliest", outputs="out")
    assert results(log) == []


@pytest.mark.parametrize("kind", KINDS)
def test_old_dead_letters_cannot_repeat_the_new_results(log, kind):
    settings = {"source": "in", "until": "end", "dead_letter_on": ZeroDivisionError} | KINDS[kind]
    log.process(sink="out", group="g", fn=lambda record, *_: str(1 // record.json()["n"]), **settings).wait()
    log.process("in", None, "other", lambda _: 1 / 0, until="end", dead_letter_on=ZeroDivisionError).wait()

    def dead_letters():
        sources = [name.removesuffix(".dead") for name in log.topics() if name.endswith(".dead")]
        return [letter.group for source in sources for letter in log.dead_letters(source)]

    (warning,) = log.rewind_group("g", "earliest", outputs="out", dry_run=True).warnings
    assert "dead letters" in warning
    assert len(dead_letters()) == 7
    log.rewind_group("g", "earliest", outputs="out")
    assert dead_letters() == ["other"] * 6


def test_a_pipeline_that_reads_an_emptied_output_is_told_to_start_over(log):
    def count(_, state):
        state.value = (state.value or 0) + 1

    def totals():
        log.process("out", None, "totals", count, state=raftlog.State(), until="end").wait()
        with log.state("totals") as state:
            return sum(state.values())

    run(log, 1)
    assert totals() == 6
    log.rewind_group("g", "earliest", outputs="out")
    run(log, 10)
    with pytest.raises(StateMismatch, match="raftlog groups rewind totals --to earliest"):
        totals()
    log.rewind_group("totals", "earliest")
    assert totals() == 6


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
