"""A command that is slow says why, if one of the cluster's problems can block it."""

import threading

import pytest

from raftlog.cli import session
from raftlog.client.admin import health
from raftlog.testing.local_cluster import LocalCluster


@pytest.mark.quick_cases("scrub-")
@pytest.mark.parametrize(("kind", "said"), [("repair", "still waiting: the summary\n"), ("scrub", "")])
def test_a_blocked_repair_is_explained(
    cluster: LocalCluster,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    kind: str,
    said: str,
) -> None:
    found = health.Health([health.Problem(kind, "attention", "what", "do")], "the summary")
    monkeypatch.setattr(health, "check", lambda log, timeout: found)
    monkeypatch.setattr(session, "LATE_S", 0)
    session._explain_if_slow(cluster.log, threading.Event(), None)
    assert capsys.readouterr().err == said


def test_a_command_that_stalls_later_is_explained(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The brokers find the damage only when the command reads it, so the first checks report nothing."""
    blocked = health.Health([health.Problem("repair", "attention", "what", "do")], "the summary")
    results = [health.Health([]), health.Health([]), blocked, blocked]
    counts = iter(range(1, 20))
    monkeypatch.setattr(health, "check", lambda log, timeout: results.pop(0))
    monkeypatch.setattr(session, "LATE_S", 0)
    session._explain_if_slow(cluster.log, threading.Event(), lambda: next(counts, 20))
    assert capsys.readouterr().err == "still waiting: the summary\n"
    assert not list(counts), "nothing should be reported while the command advances"
