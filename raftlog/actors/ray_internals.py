"""Gives safe access to Ray's private API, any part of which may disappear in the next Ray release."""

from __future__ import annotations

from typing import Any, NamedTuple

import ray


def ray_private(*names: str) -> Any:
    """Return ``ray._private.<names>``, or None if any part of that path does not exist."""
    found: Any = ray
    for name in ("_private", *names):
        found = getattr(found, name, None)
    return found


class TaskRetry(NamedTuple):
    """One repeated run of a Ray task."""

    task_id: str
    name: str
    number: int
    """1 for the task's second run."""


def current_retry() -> TaskRetry | None:
    """Return the retry that this thread is running, or None if it runs none or if Ray does not tell.

    Ray does not tell in async actors, or in threads that the task has started.
    """
    worker = ray_private("worker", "global_worker")
    try:
        # Do not ask in a driver, where another thread may be shutting the core worker down.
        number = worker.core_worker.get_current_task_attempt_number() if worker.mode == ray.WORKER_MODE else 0
        if number > 0:
            return TaskRetry(worker.current_task_id.hex(), worker.current_task_name, number)
    except (AttributeError, TypeError):  # Ray has changed its private API, which only costs a warning.
        pass
    return None
