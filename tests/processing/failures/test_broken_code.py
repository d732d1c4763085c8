"""A run with ``until`` does not consume its input if the user's code has never worked."""

from __future__ import annotations

import asyncio
import re
import traceback

import pytest

from raftlog import RetryLater, regroup
from raftlog.errors import ProcessingFailed
from raftlog.processing.failures.evidence import Findings
from tests.processing.failures.failures_kit import MODES, Pipeline, cases


def broken(mode, kind="raises", count=30):
    pipeline = Pipeline(mode, kind)
    pipeline.is_down = lambda: True
    pipeline.feed(count)
    return pipeline


def fail_to_end(pipeline, match="succeeded for none"):
    """Expect the run to fail without dead letters, and return its duration and its error."""
    began = pipeline.loop.time()
    with pytest.raises(ProcessingFailed, match=match) as caught:
        pipeline.to_end()
    seconds = pipeline.loop.time() - began
    assert pipeline.dead() == []
    return seconds, caught.value


def correct_and_check(pipeline):
    pipeline.is_down = lambda: False
    pipeline.to_end()
    pipeline.check()


@cases(("raises", "returns an exception", "rejected output"))
def test_a_typo_fails_within_seconds_and_the_corrected_function_gets_every_record(mode, kind):
    with broken(mode, kind) as pipeline:
        seconds, error = fail_to_end(pipeline, "failed for 30 records and succeeded for none")
        assert seconds < 12
        if kind == "raises":
            assert "1 // 0" in "".join(traceback.format_exception(error))
        correct_and_check(pipeline)


@pytest.mark.slow
@cases()
def test_repeated_runs_of_broken_code_use_up_no_retries(mode, kind):
    with broken(mode, kind, count=6) as pipeline:
        for _ in range(6):
            fail_to_end(pipeline)
        correct_and_check(pipeline)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["plain", "batches", "state", "no order", "key order"])
def test_the_search_ends_in_a_topic_that_is_longer_than_a_worker_reads_ahead(mode, monkeypatch):
    for module in ("trials", "sources.partition_source", "sources.task_source", "stateful_stage.source"):
        monkeypatch.setattr(f"raftlog.processing.{module}.WITNESS_RECORDS_MAX", 200)
    with broken(mode, count=3_000) as pipeline:
        assert fail_to_end(pipeline)[0] < 15
        assert len(pipeline.calls) < 3_000


@pytest.mark.slow
@cases()
def test_five_bad_records_alone_still_become_dead_letters(mode, kind):
    with Pipeline(mode, kind) as pipeline:
        pipeline.bad = set(range(5))
        pipeline.feed(5)
        assert pipeline.to_end() < 12
        pipeline.check()


@pytest.mark.slow
@cases()
def test_the_setting_that_the_error_names_gets_past_bad_records(mode, kind):
    with Pipeline(mode, kind) as pipeline:
        pipeline.bad = set(range(12))
        pipeline.feed(12)
        fail_to_end(pipeline, "pass failures_max=1_000_000")
        pipeline.to_end(failures_max=1_000_000)
        pipeline.check()


def refuse_connection():
    raise ConnectionRefusedError


@pytest.mark.slow
@cases()
def test_network_failures_are_waited_out_for_three_minutes_and_consume_nothing(mode, kind):
    with broken(mode, kind) as pipeline:
        pipeline.fail = refuse_connection
        assert 180 < fail_to_end(pipeline, "none has succeeded for 180 s")[0] < 195
        up_at = pipeline.loop.time() + 40
        pipeline.is_down = lambda: pipeline.loop.time() < up_at
        pipeline.to_end()
        pipeline.check()


@pytest.mark.slow
def test_the_setting_that_the_outage_error_names_gets_past_dead_hosts(caplog):
    with Pipeline("plain") as pipeline:
        pipeline.fail, pipeline.bad = refuse_connection, set(range(1, 12))
        pipeline.feed(12)
        fail_to_end(pipeline, "because of the network.*pass failures_max=1_000_000")
        assert "reconnect in the call" in caplog.text
        pipeline.to_end(failures_max=1_000_000)
        pipeline.check()
    assert "That is most of its 11 records, so the code is the likely cause" in caplog.text


@pytest.mark.slow
@cases()
def test_a_worker_stops_at_once_while_its_calls_are_refused(mode, kind):
    with broken(mode, kind) as pipeline:
        pipeline.fail = refuse_connection
        pipeline.begin()
        pipeline.loop.run_for(20)
        assert pipeline.activity().state == "waiting"
        pipeline.run(pipeline.processing.stop(), "worker", seconds=2)
        correct_and_check(pipeline)


def test_retry_later_is_not_taken_for_broken_code():
    def postpone():
        raise RetryLater(1)

    with broken("plain") as pipeline:
        up_at = pipeline.loop.time() + 30
        pipeline.fail, pipeline.is_down = postpone, lambda: pipeline.loop.time() < up_at
        pipeline.to_end()
        pipeline.check()


def run_to_end(pipeline, function, prepare=lambda processing: None, **settings):
    async def work():
        async with pipeline.log() as log:
            processing = log.process("in", "out", "g", function, until="end", **settings)
            prepare(processing)
            return await processing.wait()

    return pipeline.run(work(), seconds=900)


@pytest.mark.slow
def test_a_function_that_fails_for_fewer_than_six_records_in_a_minute_consumes_nothing():
    async def slow(record):
        await asyncio.sleep(20)
        raise KeyError("txt")

    with broken("plain") as pipeline:
        with pytest.raises(ProcessingFailed, match="succeeded for none"):
            run_to_end(pipeline, slow)
        assert pipeline.dead() == []


@pytest.mark.slow
def test_a_slow_function_gets_past_a_few_bad_records_at_the_start():
    async def slow(record):
        await asyncio.sleep(20)
        return pipeline.result(record)

    with Pipeline("plain") as pipeline:
        pipeline.bad = {0, 1}
        pipeline.feed(8)
        run_to_end(pipeline, slow)
        pipeline.check()


def test_slow_calls_in_flight_may_still_show_that_the_function_works():
    async def slow_unless_bad(record):
        assert int(record.value) >= 8
        await asyncio.sleep(20)
        return record.value

    with broken("threads", count=12) as pipeline:
        stats = run_to_end(pipeline, slow_unless_bad, threads=16)
        assert stats.records_out == 4


def test_records_that_a_filter_drops_do_not_show_that_the_serializer_works():
    def keep_odd(record):
        return int(record.value) % 2 or None

    with broken("plain") as pipeline:
        with pytest.raises(ProcessingFailed, match="15 records and succeeded for none"):
            run_to_end(pipeline, keep_odd, value_serializer=lambda value: value.encode())
        assert pipeline.dead() == []


@pytest.mark.slow
def test_a_worker_judges_by_the_findings_of_its_whole_pool():
    def run_with(peers, later=None):
        def prepare(processing):
            processing._loop.note_peers(peers)
            asyncio.get_running_loop().call_later(20, processing._loop.note_peers, later or peers)

        return run_to_end(pipeline, pipeline.result, prepare)

    with broken("plain", count=3) as pipeline:
        with pytest.raises(ProcessingFailed, match="failed for 6 records"):
            run_with(Findings(failing=3))
        pipeline.feed(10)
        assert run_with(Findings(is_searching=True), Findings(working={"function"})).dead_letters == 13


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"dead_letters": "rejects"}])
@pytest.mark.parametrize("mode", ["plain", "state", "key order"])
def test_a_run_says_how_to_retry_its_dead_letters_and_retries_are_not_taken_for_broken_code(
    mode, settings, caplog
):
    async def follow_advice():
        [call] = re.findall(r"has written 8 dead letters\. .* call (log\.\S+\(.*\)), and", caplog.text)
        caplog.clear()
        async with pipeline.log() as log:
            assert len(await eval(call, {"log": log})) == 8

    with Pipeline(mode) as pipeline:
        pipeline.bad = set(range(8))
        pipeline.feed(10)
        for _ in range(2):
            assert run_to_end(pipeline, pipeline.result, **MODES[mode], **settings).dead_letters == 8
            pipeline.run(follow_advice())
        pipeline.bad = set()
        pipeline.to_end(**settings)
        assert len(pipeline.values()) == 10
    assert "dead letter" not in caplog.text


def test_a_run_that_stops_with_an_error_also_counts_its_dead_letters(caplog):
    with broken("plain") as pipeline:
        fail_to_end(pipeline)
        assert "this run has written" not in caplog.text
        with pytest.raises(ProcessingFailed):
            pipeline.to_end(failures_max=4)
    assert "this run has written 3 dead letters" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("typo_in", ["key", "function"])
def test_a_typo_in_either_stage_of_a_pipeline_consumes_nothing(typo_in):
    def key_of(record):
        return record.valeu if typo_in == "key" else record.value

    def copy(record):
        return record.valeu if typo_in == "function" else record.value

    async def work():
        async with pipeline.log() as log:
            await log.process(regroup("in", key=key_of), "out", "g", copy, until="end").wait()

    with broken("plain") as pipeline:
        with pytest.raises(ProcessingFailed, match=r"30 records and succeeded for none.*valeu"):
            pipeline.run(work(), seconds=20)
        typo_in = None
        pipeline.run(work())
        assert sorted(map(int, pipeline.values())) == list(range(30))


@pytest.mark.slow
def test_the_advice_retries_the_dead_letters_of_a_later_stage_and_of_several_sources(caplog):
    async def work(source):
        async with pipeline.log() as log:
            await log.create_topic("quiet", exist_ok=True)
            await log.process(source, "out", "g", pipeline.result, until="end").wait()

    async def follow_advice():
        async with pipeline.log() as log:
            for call in re.findall(r"log\.retry_dead_letters\(.*?\)", caplog.text):
                await eval(call, {"log": log})
        caplog.clear()

    for source in (regroup("in", key=lambda record: record.value), ["quiet", "in"]):
        with Pipeline("plain") as pipeline:
            pipeline.bad = {3}
            pipeline.feed(10)
            pipeline.run(work(source))
            pipeline.run(follow_advice())
            pipeline.bad = set()
            pipeline.run(work(source))
            assert sorted(map(int, (each.split()[0] for each in pipeline.values()))) == list(range(10))


def test_two_bad_records_do_not_block_a_function_that_is_slower_than_the_backoff():
    with Pipeline("plain") as pipeline:
        pipeline.bad = {0, 1}
        pipeline.feed(8)

        async def slow(record):
            await asyncio.sleep(8)
            return pipeline.result(record)

        async def work():
            async with pipeline.log() as log:
                processing = log.process("in", "out", "g", slow)
                await asyncio.sleep(200)
                return processing.stats

        stats = pipeline.run(work(), seconds=600)
    assert (stats.records_in, stats.dead_letters) == (8, 2)
