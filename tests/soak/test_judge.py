"""Tests that the soak test's judge passes a healthy run, and flags each kind of fault."""

import random

import pytest
from msgspec.structs import replace

from tests.soak.judge import KIB, MIB, judge
from tests.soak.recording import Files, Latency, Outcome, Plan, Process, Recording, Sample

HEALTHY = {
    # Each value is a function of the minute.
    "memory": lambda minute: 100 * MIB,
    "threads": lambda minute: 30,
    "files": lambda minute: 50,
    "cpu_s": lambda minute: 6 * minute,
    "broker_memory": lambda minute: 100 * MIB,
    "short_lived": lambda minute: 1 + int(minute) % 3,
    "data_logs": lambda minute: Files(1, 20 * KIB),
    "worker_logs": lambda minute: Files(2, KIB),
    "latency": lambda minute: Latency(0.01, 0.05),
    "rounds": lambda minute: int(60 * minute),
    "volumes": lambda minute: int(420 * minute),
    "term": lambda minute: 1,
}
WORKERS_PER_MINUTE = 5


def record(minutes=60, **changes):
    """Return the recording of a healthy run, except for these functions of the minute."""
    samples = []
    for step in range(1, 2 * minutes + 1):
        now = {name: function(step / 2) for name, function in (HEALTHY | changes).items()}
        processes = [
            Process(1, "gcs_server", now["memory"], now["threads"], now["files"], now["cpu_s"]),
            Process(2, "broker 0", now["broker_memory"], 40, 200, 0),
            *(
                Process(100 * step + each, "ray::IDLE", 10 * MIB, 1, 3, 1)
                for each in range(now["short_lived"])
            ),
        ]
        folder = {"logs/ray-data/ray-data-dataset_*": now["data_logs"], "logs/worker-*": now["worker_logs"]}
        counts = {
            "volumes": now["rounds"],
            "volume": now["volumes"],
            "worker": WORKERS_PER_MINUTE * step // 2,
        }
        latencies, terms = {"volumes": now["latency"]}, {"volumes/0": now["term"]}
        samples.append(Sample(30 * step, processes, folder, counts, latencies, terms))
    return Recording(Plan(minutes, ["volumes"]), samples, Outcome([]))


LEVEL = {
    "constant": {},
    "a cache fills": {"memory": lambda minute: (100 + 10 * min(minute, 30)) * MIB},
    "a sawtooth": {"memory": lambda minute: (100 + 20 * (minute % 5)) * MIB},
    "noise": {"memory": lambda minute: random.Random(minute).randint(100, 110) * MIB},
    "files come and go": {"files": lambda minute: random.Random(minute).randint(180, 330)},
    "Ray keeps two logs of each worker": {"worker_logs": lambda minute: Files(10 * minute, KIB)},
    "a peak at the end": {"threads": lambda minute: 30 if minute < 58 else 90},
    "one slow round": {"latency": lambda minute: Latency(0.01, 3 if minute == 55 else 0.05)},
}
FAULTS = {
    "gcs_server (1): memory grew": {"memory": lambda minute: (100 + minute / 2) * MIB},
    "by 120.0 MiB an hour": {"memory": lambda minute: (100 + 2 * minute + 20 * (minute % 5)) * MIB},
    "memory grew from 100.0 MiB to": {"memory": lambda minute: (100 + 5 * max(minute - 40, 0)) * MIB},
    "threads grew": {"threads": lambda minute: 30 + minute // 5},
    "open files grew": {"files": lambda minute: 50 + minute // 2},
    "broker 0 (2): memory grew": {"broker_memory": lambda minute: 100 * MIB + 420 * minute * KIB},
    "short-lived processes: count grew": {"short_lived": lambda minute: int(minute / 8)},
    "or 3 per worker (2 allowed)": {"worker_logs": lambda minute: Files(15 * minute, KIB)},
    "dataset_*: files grew": {"data_logs": lambda minute: Files(int(minute), 0)},
    "dataset_*: size grew": {"data_logs": lambda minute: Files(1, 20 * KIB * minute)},
    "a typical round went": {"latency": lambda minute: Latency(0.01 + minute / 1000, 0.1)},
    "a slow round went": {"latency": lambda minute: Latency(0.01, 0.05 + (minute / 60) ** 2)},
    "of a core": {"cpu_s": lambda minute: minute**2 / 4},
    "load volumes has stalled": {"rounds": lambda minute: min(minute, 40)},
    "expected at least 20,000 volumes, got 19,980": {"volumes": lambda minute: int(333 * minute)},
    "first election in minute 41.0": {"term": lambda minute: 1 if minute < 41 else 2},
}


@pytest.mark.parametrize("case", LEVEL)
def test_a_run_that_levels_off_passes(case):
    assert judge(record(**LEVEL[case])).failures == []


@pytest.mark.parametrize("message", FAULTS)
def test_each_fault_is_flagged_and_nothing_else(message):
    (failure,) = judge(record(**FAULTS[message])).failures
    assert message in failure


def test_a_wrong_result_and_an_incomplete_run_fail():
    whole = record()
    wrong = Recording(whole.plan, whole.samples, Outcome(["load pool: 1 is missing"]))
    assert judge(wrong).failures == ["load pool: 1 is missing"]
    assert judge(Recording(whole.plan, whole.samples, None)).failures == ["the run has not ended"]
    longer = Recording(replace(whole.plan, minutes=61), whole.samples, whole.outcome)
    assert judge(longer).failures == ["the run covers 60.0 of its 61 minutes"]
    assert judge(Recording(whole.plan, [], whole.outcome)).failures == ["expected at least 8 samples, got 0"]


def test_a_short_run_shows_a_leak_without_judging_it_but_fails_for_an_election():
    verdict = judge(record(10, memory=lambda minute: 10 * minute * MIB, term=lambda minute: 1 + minute // 9))
    (failure,) = verdict.failures
    assert "election" in failure
    assert any(each.startswith("not judged") and "600.0 MiB an hour" in each for each in verdict.figures)
