"""Tests that run each kind of failure against every mode of ``log.process``, in virtual time."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from raftlog import RetryLater
from raftlog.errors import ProcessingFailed
from tests.processing.failures.failures_kit import FAILURES, MODES, Pipeline, cases


@pytest.mark.slow
@cases(FAILURES)
def test_an_outage_costs_no_dead_letters(mode, kind, caplog):
    with Pipeline(mode, kind) as pipeline:
        pipeline.feed(10)
        pipeline.begin()
        pipeline.catch_up(10)
        pipeline.is_down = lambda: True
        for _ in range(40):
            pipeline.feed(3)
            pipeline.loop.run_for(3.0)
        activity = pipeline.activity()
        assert (activity.state, round(activity.for_s, -1)) == ("waiting", 120)
        assert activity.error
        assert sum(pipeline.calls.values()) < 1500, "the worker should back off during the outage"
        pipeline.is_down = lambda: False
        pipeline.catch_up(10)
        pipeline.check()
        assert pipeline.activity().state == "working"
    assert 1 <= caplog.text.count("the worker is waiting") <= 3
    assert "the worker continues after" in caplog.text


@pytest.mark.slow
@cases(FAILURES)
def test_bad_records_do_not_hold_up_good_ones(mode, kind):
    with Pipeline(mode, kind) as pipeline:
        pipeline.bad = {3, *range(20, 70)}
        pipeline.feed(100)
        assert pipeline.to_end() < 15
        pipeline.check()


@pytest.mark.slow
@cases()
def test_a_run_of_bad_records_is_passed_although_only_one_good_record_follows(mode, kind):
    with Pipeline(mode, kind) as pipeline:
        pipeline.bad = set(range(50))
        pipeline.feed(51)
        assert pipeline.to_end() < 30
        pipeline.check()


@pytest.mark.quick_cases("key order-raises")
@cases(FAILURES)
def test_a_lone_bad_record_becomes_a_dead_letter_within_ten_seconds(mode, kind):
    with Pipeline(mode, kind) as pipeline:
        pipeline.bad = {1}
        pipeline.feed(1)
        pipeline.begin()
        pipeline.catch_up(10)
        pipeline.feed(1)
        pipeline.catch_up(10)
        pipeline.check()


@pytest.mark.slow
@cases()
def test_a_bad_record_does_not_hide_the_end_of_an_outage(mode, kind):
    with Pipeline(mode, kind) as pipeline:
        pipeline.bad = {0, 17}
        pipeline.is_down = lambda: True
        pipeline.feed(30)
        pipeline.begin()
        pipeline.loop.run_for(60)
        pipeline.is_down = lambda: False
        pipeline.catch_up(40)
        pipeline.check()


@pytest.mark.slow
@cases()
def test_a_service_that_keeps_going_down_costs_no_dead_letters(mode, kind):
    with Pipeline(mode, kind) as pipeline:
        # The service answers twenty calls, and is then down for seven seconds.
        down_until, answered = [0.0], Counter()

        def is_down():
            if pipeline.loop.time() < down_until[0]:
                return True
            answered["calls"] += 1
            if answered["calls"] % 20 == 0:
                down_until[0] = pipeline.loop.time() + 7
            return False

        pipeline.is_down = is_down
        pipeline.feed(112)
        pipeline.begin()
        pipeline.loop.run_until(lambda: pipeline.processing.stats.records_in >= 80, 200)
        pipeline.is_down = lambda: False
        pipeline.catch_up(20)
        pipeline.check()


@pytest.mark.slow
@cases()
def test_a_few_bad_records_at_the_end_delay_it_by_seconds(mode, kind):
    with Pipeline(mode, kind) as pipeline:
        pipeline.bad = {7, 8, 9}
        pipeline.feed(10)
        assert pipeline.to_end() < 10
        pipeline.check()


@pytest.mark.slow
@cases(("raises", "returns an exception", "rejected output"))
def test_a_run_with_an_end_waits_a_minute_for_a_function_that_has_worked(mode, kind):
    with Pipeline(mode, kind) as pipeline:
        pipeline.bad = set(range(1, 31))
        pipeline.feed(31)
        began = pipeline.loop.time()
        if MODES[mode].keys() & {"batch_size", "threads", "state"}:
            with pytest.raises(ProcessingFailed, match="10 consecutive records") as caught:
                pipeline.to_end()
            assert caught.value.outage_s == 60
            assert len(pipeline.dead()) <= 9
        else:
            pipeline.to_end()
            assert len(pipeline.dead()) == 30
        assert 60 < pipeline.loop.time() - began < 75


@pytest.mark.slow
@cases(("raises", "returns an exception", "rejected output"))
def test_explicit_settings_count_failures_as_before(mode, kind):
    with Pipeline(mode, kind) as pipeline:
        pipeline.is_down = lambda: True
        pipeline.feed(30)
        began = pipeline.loop.time()
        with pytest.raises(ProcessingFailed, match="at in"):
            pipeline.to_end(on_error="raise")
        assert pipeline.dead() == []
        with pytest.raises(ProcessingFailed, match="5 consecutive records"):
            pipeline.to_end(failures_max=5)
        assert len(pipeline.dead()) <= 4
        pipeline.to_end(retries=1, failures_max=None)
        assert len(pipeline.dead()) == 30
        assert pipeline.loop.time() - began < 15


@pytest.mark.parametrize(
    ("delay", "seconds"),
    [("5m", 300), ("30s", 30), ("1h30m", 5400), ("120", 120), ("9d", 86_400), ("soon", 1)],
)
def test_retry_later_understands_durations(delay, seconds):
    assert RetryLater(delay).delay == seconds


@pytest.mark.slow
@cases()
def test_retry_later_pauses_the_worker_and_is_never_counted(mode, kind):
    with Pipeline(mode, kind) as pipeline:
        times = []

        def refuse():
            times.append(pipeline.loop.time())
            raise RetryLater(7, "429")

        pipeline.fail, pipeline.is_down = refuse, lambda: len(times) < 3
        pipeline.feed(1)
        assert 21 < pipeline.to_end(retries=0) < 25
        assert [round(later - times[0]) for later in times] == [0, 7, 14]
        pipeline.check()


@pytest.mark.slow
@cases()
def test_rate_limit_spaces_out_the_calls(mode, kind):
    with Pipeline(mode, kind) as pipeline:
        pipeline.feed(100)
        assert 4 < pipeline.to_end(rate_limit=20) < 8
        pipeline.check()


@pytest.mark.slow
@pytest.mark.parametrize("per_second", [2, 3, 20, 100])
@cases()
def test_a_rate_limited_service_gets_its_records_without_a_setting(mode, kind, per_second):
    with Pipeline(mode, kind) as pipeline:
        bucket = {"tokens": 10.0, "at": pipeline.loop.time()}

        def is_limited():
            now = pipeline.loop.time()
            bucket.update(tokens=min(10.0, bucket["tokens"] + per_second * (now - bucket["at"])), at=now)
            if bucket["tokens"] < 1:
                return True
            bucket["tokens"] -= 1
            return False

        pipeline.is_down = is_limited
        pipeline.feed(200)
        assert pipeline.to_end() < 10 + 3 * 200 / per_second
        assert len(pipeline.dead()) <= 2


@pytest.mark.slow
@pytest.mark.parametrize("mode", [name for name, settings in MODES.items() if "state" not in settings])
def test_time_limit_turns_a_hung_call_into_a_failure(mode):
    async def hangs(given):
        records = given if isinstance(given, list) else [given]
        if any(record.value == b"5" for record in records):
            await asyncio.Future()
        results = [pipeline.result(record) for record in records]
        return results if records is given else results[0]

    class Hanging(Pipeline):
        function = staticmethod(hangs)

    with Hanging(mode) as pipeline:
        pipeline.bad = {5}
        pipeline.feed(20)
        # With threads, all other records end before the limit does. A timeout without a witness looks like an
        # outage, which a call with ``until`` waits out for three minutes.
        wait_s = 180 if "threads" in mode else 0
        assert pipeline.to_end(time_limit="1s") < wait_s + 20
        pipeline.check()
        (letter,) = pipeline.records("in.dead")
        assert b"time_limit=1 s" in dict(letter.headers)["dead.error"]


def test_a_pause_counts_as_waiting_although_a_call_in_flight_succeeds():
    def refuse():
        raise RetryLater(600)

    with Pipeline("threads") as pipeline:
        pipeline.bad, pipeline.fail = {0}, refuse
        pipeline.feed(40)
        pipeline.begin()
        pipeline.loop.run_for(5)
        assert pipeline.activity().state == "waiting"


@pytest.mark.slow
def test_a_retry_delay_is_shown_and_holds_up_only_its_partition_if_there_are_threads():
    with Pipeline("threads") as pipeline:
        pipeline.bad = {0}
        pipeline.feed(100)
        pipeline.write([(b"j", b"1000", 0)] * 100, partition=1)
        pipeline.begin(retry_delay=10, batch_records=20)
        pipeline.loop.run_for(5)
        assert len(pipeline.values()) == 100
    with Pipeline("plain") as pipeline:
        pipeline.bad = {0}
        pipeline.feed(10)
        pipeline.begin(retry_delay=10)
        pipeline.loop.run_for(75)
        pipeline.catch_up(30)
        pipeline.check()
