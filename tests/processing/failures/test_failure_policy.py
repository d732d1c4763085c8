"""Tests for ``FailurePolicy`` in isolation, against simulated services with many different timings."""

from __future__ import annotations

import heapq
import itertools
from collections import deque
from random import Random

import pytest

from raftlog import Record
from raftlog.processing.failures.evidence import Failure, Success
from raftlog.processing.failures.failure_policy import FailurePolicy
from raftlog.processing.failures.pacer import Next
from raftlog.processing.failures.rules import Rules
from raftlog.processing.item import Item


def run(count, threads, call_s, fails, seed=0):
    """Process a backlog, and return the records that the policy judged to be bad and the elapsed time.

    Args:
        fails: Decides whether a call fails, given the record's number and the call's start time.
    """
    random, order = Random(seed), itertools.count()
    policy = FailurePolicy(Rules(threads=threads, is_ordered=threads == 1), random)
    waiting, running, bad, now = (
        deque(Item(Record("in", 0, n, 0, None, None, ())) for n in range(count)),
        [],
        set(),
        0.0,
    )
    while waiting or running or policy.failing:
        choice = policy.next_call(now, len(running), has_new=bool(waiting))
        if choice is not Next.NOTHING:
            item = waiting.popleft() if choice is Next.NEW else choice
            ends_at = now + call_s * random.uniform(0.5, 1.5)
            heapq.heappush(
                running, (ends_at, next(order), item, policy.ticket(now), fails(item.record.offset, now))
            )
        elif running and running[0][0] <= policy.pacer.wake_at:
            now, _, item, ticket, has_failed = heapq.heappop(running)
            if has_failed:
                ruling = policy.failed(item, OSError(), Failure(), ticket, now)
            else:
                ruling = policy.succeeded([item], Success(), ticket, now)
            if ruling is not None:
                bad.update(each.item.record.offset for each in ruling.bad)
                waiting.extendleft(reversed(ruling.again))
        else:
            now = policy.pacer.wake_at
            assert now < 1e6, "the policy is stuck: it has work left, but no call to make and no wake-up time"
    return bad, now


timings = pytest.mark.parametrize(
    ("threads", "call_s"),
    [
        pytest.param(threads, call_s, marks=[] if call_s == 0.01 else pytest.mark.slow)
        for threads in (1, 8, 128)
        for call_s in (0.0001, 0.01, 1.0)
    ],
)


@pytest.mark.slow
@timings
def test_an_outage_never_turns_a_good_record_into_a_dead_letter(threads, call_s):
    for seed in range(20):
        random = Random(seed)
        begins_at = random.uniform(0, 100 * call_s / threads)
        ends_at = begins_at + random.choice([0.05, 0.5, 5, 120]) * random.uniform(0.5, 1.5)
        bad = set(random.sample(range(400), 4))

        def fails(number, now, bad=bad, begins_at=begins_at, ends_at=ends_at):
            return number in bad or begins_at <= now < ends_at

        assert run(400, threads, call_s, fails, seed)[0] == bad, f"seed {seed}"


@pytest.mark.slow_cases(*(f"{rate}-1-{threads}-0.01" for rate in (0.5, 1, 2) for threads in (1, 8, 128)))
@timings
@pytest.mark.parametrize(("per_second", "burst"), [(0.5, 1), (1, 1), (2, 1), (10, 1), (10, 20), (1000, 100)])
def test_a_rate_limit_lets_nearly_all_records_through(threads, call_s, per_second, burst):
    bucket = {"tokens": burst, "at": 0.0}

    def fails(_number, now):
        bucket.update(tokens=min(burst, bucket["tokens"] + per_second * (now - bucket["at"])), at=now)
        is_allowed = bucket["tokens"] >= 1
        bucket["tokens"] -= is_allowed
        return not is_allowed

    bad, seconds = run(500, threads, call_s, fails)
    assert len(bad) <= 5
    assert seconds < 5 + 10 * 500 * max(1 / per_second, call_s / threads)


def test_the_backoff_starts_afresh_after_each_outage():
    tokens = {"at": 0.0}

    def is_limited(_number, now):
        if now < tokens["at"]:
            return True
        tokens["at"] = now + 0.1
        return False

    assert run(20, 1, 0.0001, is_limited)[1] < 10


@pytest.mark.slow_cases("0.3-128-0.01")
@timings
@pytest.mark.parametrize("share", [0.01, 0.1, 0.3])
def test_random_failures_never_turn_a_good_record_into_a_dead_letter(threads, call_s, share):
    random = Random(1)
    bad, _ = run(1000, threads, call_s, lambda *_: random.random() < share)
    assert len(bad) <= 1


@pytest.mark.quick_cases("1-0.01")
@timings
def test_bad_records_delay_the_pipeline_by_at_most_three_retries(threads, call_s):
    bad, seconds = run(10_000, threads, call_s, lambda number, _: number % 100 == 50)
    assert bad == set(range(50, 10_000, 100))
    each_s = 3 * call_s + 0.08
    # The last term allows for bad records at the end of the backlog. They take longer to judge, because no
    # other call is left whose success would show that the service works.
    assert seconds <= 1.01 * (10_000 * call_s + 100 * each_s) / threads + (threads > 1) * (9 + each_s)
