"""Tests how bench/regress.py orders its runs and compares their costs."""

from __future__ import annotations

import itertools
import math
import random

import pytest
import regress


def version(costs, calls=None, name=""):
    """Return a stand-in for a running version. ``costs`` is called for the result of each run."""

    def run(workload):
        if calls is not None:
            calls.append(name)
        return costs()

    return run


def verdicts(baseline, current):
    found = regress.compare("send", baseline, current, regress.TOLERANCE, regress.PAIRS_MAX)
    return {each.name: each.verdict(regress.TOLERANCE) for each in found}


def noisy(rng, factor):
    """Return a function that generates costs with about 10% noise. One cost in ten is five times too high."""
    return lambda: {"elapsed": factor * rng.lognormvariate(0, 0.1) * rng.choice([1] * 9 + [5])}


@pytest.mark.parametrize(
    ("count", "interval"), [(7, (0.0, math.inf)), (8, (1, 8)), (12, (2, 11)), (20, (4, 17)), (40, (12, 29))]
)
def test_interval_has_the_ranks_of_a_sign_test(count, interval):
    assert regress.Comparison("elapsed", [1] * count, range(count, 0, -1)).interval == interval


def test_order_alternates_and_clear_results_end_the_comparison_early():
    calls = []
    old, new = (version(lambda: {"elapsed": 1.0}, calls, name) for name in ("old", "new"))
    assert verdicts(old, new) == {"elapsed": "ok"}
    assert calls == ["old", "new"] + ["old", "new", "new", "old"] * (regress.PAIRS_PER_STEP // 2)


@pytest.mark.parametrize(("factor", "least", "most"), [(0.7, 0, 0), (1.0, 0, 1), (1.3, 98, 100)])
def test_noise_neither_fakes_nor_hides_a_regression(factor, least, most):
    rng = random.Random(0)
    found = [verdicts(version(noisy(rng, 1.0)), version(noisy(rng, factor))) for _ in range(100)]
    assert least <= found.count({"elapsed": "SLOWER"}) <= most


def test_machine_that_slows_down_is_not_a_regression():
    runs = iter(range(1000))
    slowing = version(lambda: {"elapsed": 1.2 ** next(runs)})
    assert verdicts(slowing, slowing) == {"elapsed": "ok"}


@pytest.mark.parametrize(("cost", "status"), [("elapsed", 0), ("client", 2)])
def test_high_median_that_noise_could_explain_is_unclear(cost, status, capsys):
    values = itertools.cycle([0.5, 0.5, 1.5, 1.5, 1.5])
    old, new = version(lambda: {cost: 1.0}), version(lambda: {cost: next(values)})
    assert regress.report(regress.parse_arguments(["--only", "send"]), old, new) == status
    assert f"Too noisy to judge, so try more --pairs: send ({cost})" in capsys.readouterr().out


@pytest.mark.parametrize(("brokers", "status"), [(1.05, 0), (1.2, 1)])
def test_processor_time_alone_can_fail_the_check(brokers, status, capsys):
    old = version(lambda: {"elapsed": 1.0, "brokers": 1.0})
    new = version(lambda: {"elapsed": 1.0, "brokers": brokers})
    assert regress.report(regress.parse_arguments(["--only", "send"]), old, new) == status
    assert ("Slower by more than 10%: send (brokers)\n" in capsys.readouterr().out) == bool(status)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--only", "sned"], "no workload matches 'sned'"),
        (["--pairs", "3"], "--pairs must be at least 10, got 3"),
        (["--tolerance", "nan"], "--tolerance must be a fraction"),
    ],
)
def test_invalid_arguments_are_rejected(arguments, message, capsys):
    with pytest.raises(SystemExit):
        regress.parse_arguments(arguments)
    assert message in capsys.readouterr().err


def test_unknown_baseline_is_reported(tmp_path):
    with pytest.raises(regress.CannotCompare, match="cannot read commit no-such-commit"):
        regress.unpack("no-such-commit", tmp_path / "release")
