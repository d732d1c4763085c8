"""The benchmark of windows and joins checks its results, and reports each target that is missed."""

import json
from types import SimpleNamespace

import _answers
import operators
import pytest
from _inputs import rows_of
from _job_runs import Runner
from _jobs import JOBS

from raftlog.testing import LocalCluster


def output(name, value):
    return SimpleNamespace(key=name[0], value=json.dumps({"start": name[1], "value": value}).encode())


def test_a_wrong_repeated_or_missing_result_is_an_error():
    answers = JOBS["sum"].answers(rows_of(JOBS["sum"].input, 20))
    outputs = [output(name, answer.value) for name, answer in answers.items()]
    _answers.check(outputs, answers, set(answers), is_join=False)

    wrong = output(next(iter(answers)), -1)
    faults = {"got -1": [wrong, *outputs[1:]], "repeated": [*outputs, outputs[0]], "missing": outputs[1:]}
    for message, found in faults.items():
        with pytest.raises(ValueError, match=message):
            _answers.check(found, answers, set(answers), is_join=False)


def costs(worker_us, broker_us):
    return {"per_cpu_s": [1e6 / worker_us], "broker_us": [broker_us]}


def test_a_gain_counts_the_broker_and_is_compared_with_the_target():
    readme = {"raftlog": costs(1, 1), "1.9.0": costs(6, 1), "flink": costs(2, 0.5)}
    live = {"raftlog": costs(10, 10), "1.9.0": costs(10, 8)}
    missed = operators.report({"readme": {"1000": readme, "live": live}})
    assert missed == ["readme, 1000: expected a gain of 4 against 1.9.0, got 3.50"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["readme-invalid", "session", "join-as-of", "million-keys"])
def test_a_job_runs_and_its_results_are_correct(name):
    with LocalCluster() as cluster:
        measured = Runner(cluster).backlog(name, 4000, None)
    assert {"per_cpu_s", "broker_us", "peak_mb"} <= measured.keys()
    assert measured.get("transaction_mb", 0) > 0 or name != "million-keys"
