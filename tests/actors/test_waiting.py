"""A slow step is logged as a warning only if it takes unusually long."""

from __future__ import annotations

import logging
import queue

import pytest
from waiting import PATIENCE_S

from raftlog.actors import waiting


@pytest.mark.parametrize(("is_routine", "first"), [(True, logging.INFO), (False, logging.WARNING)])
def test_a_routine_wait_becomes_a_warning_only_when_it_lasts(is_routine, first, monkeypatch) -> None:
    levels: queue.SimpleQueue[int] = queue.SimpleQueue()
    monkeypatch.setattr(logging.getLogger("ray.raftlog"), "log", lambda level, *_: levels.put(level))
    monkeypatch.setattr(waiting, "tell", None)
    monkeypatch.setattr(waiting, "FIRST_S", 0.001)
    monkeypatch.setattr(waiting, "_REPEAT_INTERVAL_S", 0.01)
    with waiting.waiting_for("Ray to start", is_routine=is_routine):
        assert [levels.get(timeout=PATIENCE_S) for _ in range(2)] == [first, logging.WARNING]
