"""How a broker derives a processor's state from its workers' reports, and bounds their number."""

import pytest

from raftlog.broker.coordinators import worker_reports
from raftlog.broker.coordinators.worker_reports import WorkerReports
from raftlog.errors import Busy, ConfigError
from raftlog.model.worker_status import ProcessorSetup, WorkerReport
from raftlog.net.rpc_processors import ReportWorkerRequest


def add(reports, at, worker, state, group="g", **fields):
    request = ReportWorkerRequest(group, worker, ProcessorSetup(("t",)), WorkerReport(state, **fields))
    reports.add(request, "client", at)


@pytest.mark.parametrize(
    ("history", "now", "expected"),
    [
        ([(0, "a", "working"), (1, "b", "waiting"), (2, "c", "stuck")], 3, "stuck"),
        ([(0, "a", "stuck"), (15, "b", "working")], 25, "working"),
        ([(0, "a", "working")], 25, "lost"),
        ([(0, "a", "working"), (1, "b", "working"), (5, "b", "stopped")], 99, "stopped"),
        ([(0, "a", "working"), (1, "a", "stopped"), (5, "b", "working")], 99, "lost"),
        ([(0, "a", "working"), (0, "b", "working"), (1, "a", "failed"), (2, "b", "stopped")], 9, "failed"),
        ([(0, "a", "failed"), (1, "b", "working"), (2, "b", "finished")], 9, "finished"),
    ],
)
def test_the_state_of_a_processor_is_derived_from_its_workers(history, now, expected):
    reports = WorkerReports()
    for each in history:
        add(reports, *each)
    assert reports.find("g", now).describe(now).summary.state == expected


def test_the_latest_error_outlives_its_worker():
    reports = WorkerReports()
    add(reports, 100, "a", "stopped", error="new", error_age_s=1, frames=(("new.py", 1, "f"),))
    add(reports, 101, "b", "working", error="old", error_age_s=50, frames=(("old.py", 1, "f"),))
    summary = reports.find("g", 110).describe(110).summary
    assert (summary.error, summary.error_age_s, summary.frames) == ("new", 11, (("new.py", 1, "f"),))


def test_workers_that_do_not_time_their_calls_are_left_out_of_the_mean():
    reports = WorkerReports()
    add(reports, 0, "of release 1.6", "working", busy=1.0)
    add(reports, 0, "a", "working", call_s=1.0, batch_size=10.0)
    add(reports, 0, "b", "working", call_s=3.0, batch_size=20.0)
    summary = reports.find("g", 1).describe(1).summary
    assert (summary.call_s, summary.batch_size) == (2, 15)


def test_only_ended_processors_and_silent_workers_are_evicted(monkeypatch):
    monkeypatch.setattr(worker_reports, "GROUPS_MAX", 2)
    monkeypatch.setattr(worker_reports, "ALL_WORKERS_MAX", 3)
    reports = WorkerReports()
    add(reports, 0, "a", "working", "running")
    add(reports, 1, "a", "stopped", "ended")
    add(reports, 2, "a", "working", "new")
    assert list(reports.groups()) == ["running", "new"]
    with pytest.raises(Busy, match="2 running processors"):
        add(reports, 3, "a", "working", "third")
    add(reports, 3, "b", "working", "new")
    with pytest.raises(Busy, match="3 workers in total"):
        add(reports, 3, "c", "working", "new")
    add(reports, 21, "c", "working", "new")


@pytest.mark.parametrize(
    "fields",
    [
        {"error": "x" * 1001},
        {"for_s": float("nan")},
        {"error_age_s": -1},
        {"call_s": float("inf")},
        {"frames": (("a.py", 1, "f"),) * 11},
        {"frames": (("a" * 201, 1, "f"),)},
    ],
)
def test_an_invalid_report_is_rejected(fields):
    with pytest.raises(ConfigError):
        add(WorkerReports(), 0, "a", "working", **fields)
