"""Tests when raftlog tries the command with which Ray starts workers. ``test_uv`` runs the real uv."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import ray
from ray.exceptions import GetTimeoutError

import raftlog
from raftlog.actors import launch, uv_hook
from raftlog.errors import ConfigError, RequestTimeout


@pytest.fixture
def trial(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Pretend that this is a job under ``uv run``, and return the stand-in for the trial on the head node."""
    trial = Mock()
    monkeypatch.setattr(uv_hook, "_try_on_head_node", trial)
    monkeypatch.setattr(uv_hook, "_checked_job", None)
    monkeypatch.setattr(uv_hook, "worker_command", lambda: "uv run python")
    monkeypatch.setattr(ray, "get_runtime_context", lambda: SimpleNamespace(get_job_id=lambda: "01"))
    return trial


def test_a_command_that_has_worked_is_not_tried_again(trial: Mock) -> None:
    trial.return_value = None
    uv_hook.check_workers_can_start()
    uv_hook.check_workers_can_start()
    assert trial.call_count == 1


def test_a_trial_that_has_timed_out_is_repeated_before_a_launch(trial: Mock) -> None:
    trial.side_effect = [GetTimeoutError(), "no such file"]
    uv_hook.warn_if_workers_cannot_start()
    with pytest.raises(ConfigError, match="no such file"):
        uv_hook.check_workers_can_start()


@pytest.mark.parametrize("command", ["uv run python", None])
def test_a_start_that_a_node_does_not_answer_names_the_hook_if_it_is_used(
    monkeypatch: pytest.MonkeyPatch, command: str | None
) -> None:
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    monkeypatch.setattr(uv_hook, "worker_command", lambda: command)
    monkeypatch.setattr(launch, "_run", Mock(side_effect=RequestTimeout("node 2 did not respond")))
    with pytest.raises(RequestTimeout, match="node 2") as raised:
        raftlog.start(ephemeral=True)
    assert (uv_hook.VARIABLE in str(raised.value)) == (command is not None)
