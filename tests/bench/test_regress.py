"""Tests how bench/regress.py counts the costs of two versions, and how it compares them."""

import json
import os
import shutil
import subprocess
import sys

import pytest
import regress
from _regress_workloads import WORKLOADS

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs abstract Unix sockets")

BATCH_IS_CHECKED_AGAIN = """
_check_batch = check_batch
def check_batch(*arguments, **options):
    return [_check_batch(*arguments, **options) for _ in range(20)][0]
"""
BATCH_IS_COPIED = """
_check_batch = check_batch
def check_batch(buffer, *arguments, **options):
    return _check_batch(bytearray(buffer), *arguments, **options)
"""
BATCH_WAITS = """
from _virtual_time import scheduler
_check_batch = check_batch
def check_batch(*arguments, **options):
    scheduler.sleep(0.001)
    return _check_batch(*arguments, **options)
"""
THREADS = """
import _virtual_time
_virtual_time.install()
import json, queue, threading, time
began, events, done = time.monotonic(), queue.SimpleQueue(), threading.Event()
def work(hours):
    done.wait(hours * 3600)
    events.put([hours, round((time.monotonic() - began) / 3600)])
threads = [threading.Thread(target=work, args=(hours,)) for hours in (3, 1, 9)]
for thread in threads:
    thread.start()
found = [events.get(), events.get()]
_virtual_time.scheduler.sleep(3600)
done.set()
threads[2].join()
print(json.dumps([*found, events.get()]), flush=True)
threading.Event().wait()
"""


def runs(*costs, profile=None):
    return [{"records": 100, "costs": each, "profile": profile or {}} for each in costs]


def status(baseline, current):
    return regress.report(regress.parse_arguments(["--only", "send"]), [baseline], [current])


def count(code, workload):
    with regress.counting(code, [workload], seeds=1) as results:
        return next(results)


@pytest.mark.parametrize(("cost", "expected"), [(50, 0), (109, 0), (111, 1)])
def test_a_cost_may_grow_by_the_tolerance(cost, expected):
    assert status(runs({"brokers calls": 100}), runs({"brokers calls": cost})) == expected


@pytest.mark.parametrize(("costs", "expected"), [((100, 100, 500), 0), ((50, 125, 125), 1)])
def test_one_unusual_seed_neither_fakes_nor_hides_a_regression(costs, expected):
    current = runs(*({"elapsed µs": each} for each in costs))
    assert status(runs(*[{"elapsed µs": 100}] * 3), current) == expected


@pytest.mark.parametrize(("sends", "expected"), [(0.1, 0), (0.2, 1)])
def test_a_few_more_events_in_a_whole_run_are_no_regression(sends, expected):
    assert status(runs({"client sends": 0.05}), runs({"client sends": sends})) == expected


def test_a_cost_that_the_baseline_lacks_is_a_regression():
    assert status(runs({}), runs({"client bytes allocated": 100})) == 1


def test_a_regression_is_reported_with_the_functions_that_have_grown(capsys):
    old = runs({"client instructions": 100}, profile={"grown": 60, "shrunk": 40})
    new = runs({"client instructions": 125}, profile={"grown": 90, "shrunk": 35})
    assert status(old, new) == 1
    printed = capsys.readouterr().out
    assert "REGRESSED client instructions: 1.25 times" in printed
    assert "+30.0 instructions in grown" in printed
    assert "shrunk" not in printed


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--only", "sned"], "no workload matches 'sned'"),
        (["--seeds", "0"], "--seeds must be at least 1, got 0"),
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


def test_threads_wake_in_the_order_of_virtual_time_and_a_deadlock_ends_the_process():
    environment = os.environ | {"PYTHONPATH": str(regress.ROOT / "bench")}
    done = subprocess.run([sys.executable, "-c", THREADS], env=environment, capture_output=True, text=True)
    assert json.loads(done.stdout) == [[1, 1], [3, 3], [9, 4]]
    assert (done.returncode, done.stderr) == (1, "deadlock of ['main']\n")


@on_linux
@pytest.mark.slow
def test_every_workload_runs_and_its_counts_repeat():
    with (
        regress.counting(regress.ROOT, list(WORKLOADS), seeds=1) as first,
        regress.counting(regress.ROOT, list(WORKLOADS), seeds=1) as second,
    ):
        for workload, one, other in zip(WORKLOADS, first, second, strict=True):
            costs = regress.compare(one, other)
            assert costs["brokers instructions"].current[0] > 0, workload
            ratios = {name: each.ratio for name, each in costs.items()}
            assert ratios == pytest.approx(dict.fromkeys(ratios, 1), abs=0.02), workload


@on_linux
@pytest.mark.slow
@pytest.mark.parametrize(
    ("addition", "workload", "cost"),
    [
        (BATCH_IS_CHECKED_AGAIN, "latency", "brokers instructions"),
        (BATCH_IS_COPIED, "large-values", "brokers bytes allocated"),
        (BATCH_WAITS, "latency", "elapsed µs"),
    ],
    ids=["work", "copy", "wait"],
)
def test_a_planted_slowdown_is_found(tmp_path, addition, workload, cost):
    shutil.copytree(regress.ROOT / "raftlog", tmp_path / "raftlog")
    with (tmp_path / "raftlog/record/batch.py").open("a") as file:
        file.write(addition)
    costs = regress.compare(count(regress.ROOT, workload), count(tmp_path, workload))
    assert costs[cost].has_regressed(regress.TOLERANCE)
    assert not costs["client instructions"].has_regressed(regress.TOLERANCE)
