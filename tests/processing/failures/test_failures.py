"""Tests that run each kind of failure against every mode of ``log.process``, in virtual time."""

import asyncio
import concurrent.futures
import re
import zipfile
from collections import Counter
from itertools import pairwise

import pydantic
import pytest

import raftlog
from raftlog import RetryLater
from raftlog.client.work.failure_rule import FailureRule
from raftlog.errors import AlreadyCommitted, InvalidRecord, ProcessingFailed, TimeLimitExceeded
from tests.processing.failures.failures_kit import FAILURES, MODES, Pipeline, World, cases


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
        pipeline.catch_up(130)
        pipeline.check()
        assert pipeline.activity().state == "working"
    assert 1 <= caplog.text.count("the worker is waiting") <= 3
    assert "the worker continues after" in caplog.text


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
        pipeline.catch_up(70)
        pipeline.check()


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
        assert pipeline.dead() == []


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
        assert pipeline.to_end(time_limit="1s", dead_letter_on=TimeLimitExceeded) < 20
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
        pipeline.begin(retry_delay=10, retries=3)
        pipeline.loop.run_for(75)
        pipeline.catch_up(30)
        pipeline.check()


def advised(text):
    """Return the settings that a message advises, as a program would pass them."""
    argument = re.search(r"dead_letter_on=([\w.]+\w|\(.*?\))", text)[1]
    return {"dead_letter_on": eval(argument, {"raftlog": raftlog, "asyncio": asyncio})}


@pytest.mark.quick_cases("plain-raises")
@cases(FAILURES)
def test_a_bad_record_is_named_and_the_advice_skips_exactly_the_bad_ones(mode, kind, caplog):
    with Pipeline(mode, kind) as pipeline:
        pipeline.bad = {3, *range(20, 50)}
        pipeline.feed(60)
        with pytest.raises(ProcessingFailed, match=r"all calls have failed for 1[89]\d s") as caught:
            pipeline.to_end()
        assert pipeline.dead() == []
        assert caught.value.offset in pipeline.bad
        assert re.search(r"the call for in\[0\] offset \d+ has failed", caplog.text)
        assert advised(caplog.text) == advised(caught.value.hint)

        pipeline.calls.clear()
        assert pipeline.to_end(**advised(caught.value.hint)) < 15
        pipeline.check()
        if "batch_size" not in MODES[mode]:
            assert {pipeline.calls[number] for number in pipeline.bad} == {1}


@pytest.mark.quick_cases("state-raises")
@cases()
def test_the_status_names_the_record_and_nothing_commits_past_it(mode, kind):
    with Pipeline(mode, kind) as pipeline:
        pipeline.bad = {3}
        pipeline.feed(10)
        pipeline.begin()
        pipeline.loop.run_for(70)
        processor = pipeline.ask(lambda log: log.describe_group("g")).processor
        assert (processor.state, processor.record) == ("waiting", "in[0] offset 3")
        assert processor.error.startswith("ZeroDivisionError")
        assert processor.skip_argument == "dead_letter_on=ZeroDivisionError"
        assert len(pipeline.values()) == (9 if MODES[mode].get("order") == "none" else 3)


@pytest.mark.quick_cases("plain-raises")
@cases()
def test_a_typo_is_reported_within_seconds_and_consumes_nothing(mode, kind):
    with Pipeline(mode, kind) as pipeline:
        pipeline.is_down = lambda: True
        pipeline.feed(30)
        began = pipeline.loop.time()
        with pytest.raises(ProcessingFailed, match=r"failed for 1\d s: ZeroDivisionError"):
            pipeline.to_end()
        assert pipeline.loop.time() - began < 25

        pipeline.is_down = lambda: False
        pipeline.to_end()
        pipeline.check()


@pytest.mark.slow
@cases(("raises", "returns an exception", "rejected output"))
def test_retries_on_error_and_failures_max(mode, kind):
    with Pipeline(mode, kind) as pipeline:
        pipeline.is_down = lambda: True
        pipeline.feed(30)
        with pytest.raises(ProcessingFailed, match="at in"):
            pipeline.to_end(on_error="raise")
        assert pipeline.dead() == []
        if MODES[mode].keys().isdisjoint({"batch_size", "threads", "order"}):
            assert pipeline.calls == {0: 4}

        with pytest.raises(ProcessingFailed, match="5 consecutive records"):
            pipeline.to_end(retries=1, failures_max=5)
        assert len(pipeline.dead()) == 5 or ("threads" in MODES[mode] and len(pipeline.dead()) <= 20)
        pipeline.to_end(retries=1, failures_max=None)
        assert pipeline.dead() == list(range(30))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "settings", "limit"),
    [
        ("plain", {"retries": 0}, 100),
        ("state", {"retries": 0}, 10),
        ("batches", {"retries": 0}, 10),
        ("plain", {"dead_letter_on": ZeroDivisionError}, 1000),
        ("state", {"dead_letter_on": ZeroDivisionError}, 1000),
    ],
)
def test_the_default_of_failures_max_counts_only_dead_letters_in_a_row(mode, settings, limit):
    with Pipeline(mode) as pipeline:
        pipeline.bad = set(range(2 * limit + 20)) - {limit - 1}
        pipeline.feed(2 * limit + 20)
        with pytest.raises(ProcessingFailed, match=f"after {limit} consecutive records"):
            pipeline.to_end(**settings)
        assert len(pipeline.dead()) == 2 * limit - 1


@pytest.mark.parametrize("mode", ["plain", "threads", "batches"])
def test_failures_max_loses_no_record_that_at_most_once_has_committed(mode):
    with Pipeline(mode) as pipeline:
        pipeline.bad = set(range(2, 40))
        pipeline.feed(60)
        with pytest.raises(ProcessingFailed, match="3 consecutive records"):
            pipeline.to_end(semantics="at-most-once", failures_max=3)
        pipeline.to_end(semantics="at-most-once")
        written = [int(each.split()[0]) for each in pipeline.values()]
        assert sorted(written + pipeline.dead()) == list(range(60))


@pytest.mark.parametrize("error", [RetryLater(1), AlreadyCommitted("an earlier call's transaction")])
def test_some_errors_are_no_attempt_and_match_nothing(error):
    def refuse():
        raise error

    with Pipeline("plain") as pipeline:
        pipeline.fail, pipeline.is_down = refuse, lambda: pipeline.calls[0] < 4
        pipeline.feed(2)
        pipeline.to_end(retries=0, dead_letter_on=Exception)
        pipeline.check()


def test_the_delay_is_random_and_its_bound_doubles_up_to_a_minute():
    with Pipeline("plain") as pipeline:
        times = []
        pipeline.is_down = lambda: times.append(pipeline.loop.time()) or True
        pipeline.feed(1)
        pipeline.begin()
        pipeline.loop.run_until(lambda: len(times) == 15, 600)
    for failures, (earlier, later) in enumerate(pairwise(times)):
        bound = min(0.1 * 2**failures, 60)
        assert bound / 2 <= later - earlier <= bound + 0.01


@pytest.mark.slow
def test_a_record_behind_a_failed_one_of_its_key_is_called_again_after_it():
    effects = []

    def call(records):
        results = []
        for record in records:
            if record.value == b"1" and not effects.count("failed"):
                effects.append("failed")
                results.append(OSError())
            else:
                effects.append(int(record.value))
                results.append(record.value)
        return results

    with Pipeline("plain") as pipeline:
        pipeline.feed(3)
        pipeline.process(call, batch_size=8)
        assert pipeline.values() == ["0", "1", "2"]
    assert effects == [0, "failed", 2, 1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["plain", "state", "no order"])
def test_a_deserializers_outage_is_no_invalid_record(mode):
    with Pipeline(mode) as pipeline:
        up_at = pipeline.loop.time() + 8

        def deserialize(value):
            if pipeline.loop.time() < up_at:
                raise ConnectionRefusedError("the registry is down")
            return int(b"bad" if value == b"2" else value)

        pipeline.bad = {2}
        pipeline.feed(5)
        pipeline.to_end(value_deserializer=deserialize, dead_letter_on=InvalidRecord)
        pipeline.check()


@pytest.mark.parametrize(
    ("error", "name"),
    [
        (pydantic.ValidationError.from_exception_data("Order", []), "pydantic.ValidationError"),
        (zipfile.BadZipFile(), "zipfile.BadZipFile"),
        (concurrent.futures.CancelledError(), "concurrent.futures.CancelledError"),
    ],
)
def test_the_advised_argument_uses_the_public_name_of_a_class(error, name):
    assert FailureRule().skip_argument(error) == f"dead_letter_on={name}"


@pytest.mark.parametrize("order", ["none", "key"])
def test_a_record_that_always_asks_for_a_delay_does_not_starve_a_queue(order):
    def serve(record):
        if record.key == b"2":
            raise RetryLater(20)
        return b"served"

    async def work():
        async with world.log("worker") as log:
            await log.process("in", "out", "g", serve, order=order).wait()

    with World() as world:
        world.numbers(range(20))
        world.loop.run_as("worker", work())
        world.loop.run_for(65)
        assert world.keys() == [n for n in range(20) if n != 2]
