"""Tests when raftlog tries the command with which Ray starts workers. ``test_uv`` runs the real uv."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import ray
from ray.exceptions import GetTimeoutError, RayError

import raftlog
from raftlog.actors import uv_hook
from raftlog.actors.cluster import launch
from raftlog.errors import ConfigError, RequestTimeout


@pytest.fixture
def head(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Pretend that this is a job under ``uv run``, and return stand-ins for the head node and the clock.

    ``head.start`` starts a trial, ``head.get`` waits for its result, and ``head.now`` tells the time.
    """
    head = Mock()
    head.now.return_value = 0.0
    monkeypatch.setattr(uv_hook, "_try_on_head_node", head.start)
    monkeypatch.setattr(uv_hook, "_trial", None)
    monkeypatch.setattr(uv_hook, "time", SimpleNamespace(monotonic=head.now))
    monkeypatch.setattr(uv_hook, "worker_command", lambda: "uv run python")
    monkeypatch.setattr(ray, "get", head.get)
    monkeypatch.setattr(ray, "get_runtime_context", lambda: head)
    return head


@pytest.mark.parametrize("changed", ["get_job_id", "get_node_id"])
def test_a_command_that_has_worked_is_tried_again_only_in_another_job(head: Mock, changed: str) -> None:
    head.get.return_value = None
    uv_hook.check_workers_can_start()
    uv_hook.check_workers_can_start()
    assert (head.start.call_count, head.get.call_count) == (1, 1)

    getattr(head, changed).return_value = "another"
    uv_hook.check_workers_can_start()
    assert head.start.call_count == 2


def test_an_unfinished_trial_is_reported_and_a_launch_waits_for_it(head: Mock, caplog) -> None:
    head.get.side_effect = [GetTimeoutError(), "no such file"]
    uv_hook.warn_if_workers_cannot_start()
    assert "has not finished" in caplog.text
    assert uv_hook.VARIABLE in caplog.text

    with pytest.raises(ConfigError, match="no such file"):
        uv_hook.check_workers_can_start()
    assert head.start.call_count == 1


def test_a_trial_that_never_ends_delays_a_job_only_once(head: Mock) -> None:
    head.get.side_effect = GetTimeoutError()
    for now in (0.0, 100.0, 500.0):
        head.now.return_value = now
        uv_hook.check_workers_can_start()
    assert [call.kwargs["timeout"] for call in head.get.call_args_list] == [120, 20, 0]
    assert head.start.call_count == 1


@pytest.mark.parametrize("outcome", ["cannot reach the index", RayError()])
def test_a_trial_that_has_failed_is_repeated(head: Mock, outcome: object) -> None:
    head.get.side_effect = [outcome, None]
    uv_hook.warn_if_workers_cannot_start()
    uv_hook.check_workers_can_start()
    assert head.start.call_count == 2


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
