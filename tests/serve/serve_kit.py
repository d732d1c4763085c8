"""Fixtures and helpers that run the Ray Serve adapter without Ray."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
from waiting import until

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    from ray.serve.config import AutoscalingConfig, AutoscalingPolicy
    from ray.serve.schema import TaskProcessorConfig
    from ray.serve.task_consumer import instantiate_adapter_from_config, task_consumer, task_handler

from raftlog.serve import Backlog, TaskQueue, consumer

__all__ = ["instantiate_adapter_from_config", "task_handler"]

Configures = Callable[..., TaskProcessorConfig]


@pytest.fixture
def configure(login: dict[str, Any], request: pytest.FixtureRequest) -> Configures:
    """Provide a function that builds the configuration for a queue named after the test."""
    name = request.node.name.partition("[")[0]

    def config(settings: dict[str, Any] | None = None, **given: Any) -> TaskProcessorConfig:
        own = {"login": login, "partitions": 2, **(settings or {})}
        given = {"queue_name": name, "adapter": "raftlog.serve.TaskQueue", **given}
        return TaskProcessorConfig(adapter_config=own, **given)

    return config


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove all backoff, so that retries start immediately."""
    monkeypatch.setattr(consumer, "BACKOFF_S_MAX", 0.0)
    monkeypatch.setattr(consumer, "UNKNOWN_HANDLER_BACKOFF_S", 0.0)
    monkeypatch.setattr(consumer, "REDELIVERY_DELAY_S", 0.0)


class Replica:
    """Creates, initialises and deletes a deployment, as Serve does for a replica."""

    def __init__(self, config: TaskProcessorConfig, deployment: type[Any], concurrency: int = 5) -> None:
        self.callable = task_consumer(task_processor_config=config)(deployment)()
        self.callable.initialize_callable(concurrency)

    def __enter__(self) -> Any:
        return self.callable

    def __exit__(self, *_: object) -> None:
        self.callable.__del__()


def ended(queue: TaskQueue, task_id: str) -> Any:
    """Wait until a task has ended, and return its status."""
    until(
        "the task ends",
        lambda: queue.get_task_status_sync(task_id).status in ("SUCCESS", "FAILURE", "REVOKED"),
    )
    return queue.get_task_status_sync(task_id)


def policy_of(**arguments: Any) -> Any:
    """Return the policy as Serve's controller gets it, after it has been pickled by value."""
    given = AutoscalingPolicy(policy_function=Backlog, policy_kwargs=arguments)
    return given.get_policy()(**given.policy_kwargs)


def context(requests: float = 0.0, replicas: int = 3) -> Any:
    """Return the context that Serve passes to an autoscaling policy."""
    config = AutoscalingConfig(min_replicas=0, max_replicas=9, target_ongoing_requests=2)
    return SimpleNamespace(total_num_requests=requests, target_num_replicas=replicas, config=config)


def until_wanted(policy: Any, replicas: float, ctx: Any) -> None:
    """Wait until the policy asks for ``replicas`` replicas."""

    def is_wanted() -> bool:
        policy._asked_at = float("-inf")  # Pretend that the two seconds between queries have passed.
        return bool(policy(ctx) == (replicas, {}))

    until(f"the policy wants {replicas} replicas", is_wanted)
