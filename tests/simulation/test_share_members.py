"""Tests share group members in the simulator, and the checks on them."""

from __future__ import annotations

import pytest

from raftlog.kafka import dead_letters
from simulator.run import Verdict, run_once
from simulator.swarm import Profile
from simulator.workloads.queue_workers import QueueProfile

PROFILE = Profile(
    1,
    fault_count=4,
    values=60,
    weights={"kill": 1.0, "isolate": 1.0},
    queue=QueueProfile(partitions=2, putters=1, tasks=30, workers=0, members=2, failures=0.7, buries=True),
)


@pytest.mark.slow
def test_records_that_members_fail_are_dead_lettered() -> None:
    result = run_once(PROFILE)
    assert result.verdict is Verdict.GOOD, result.text
    assert result.counts["tasks done by share consumers"]
    assert result.counts["dead letters of the share group"]


@pytest.mark.slow
def test_missing_dead_letters_are_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    async def write_none(*_: object, **__: object) -> None:
        """Drop the dead letters. This is the planted bug."""

    monkeypatch.setattr(dead_letters, "write_dead_letters", write_none)
    result = run_once(PROFILE)
    assert result.verdict is Verdict.CORRECTNESS
    assert "no worker has done putter-0/" in result.text
