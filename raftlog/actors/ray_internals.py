"""Gives safe access to Ray's private API, any part of which may disappear in the next Ray release."""

import enum
import logging
import threading
import warnings
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from typing import Any, NamedTuple

import ray

logger = logging.getLogger("raftlog.ray")


def ray_private(*names: str) -> Any:
    """Return ``ray._private.<names>``, or None if a part of that path is None or does not exist.

    A part that does not exist causes one warning, because the caller continues without it.
    """
    member: Any = ray
    for name in ("_private", *names):
        if member is None:
            break
        try:
            member = getattr(member, name)
        except AttributeError:
            warn_about_changed_api(".".join(names))
            return None
    return member


@cache
def warn_about_changed_api(name: str) -> None:
    """Warn, once for each name, that this Ray release lacks a part of ``ray._private`` or has changed it."""
    logger.warning(
        "Ray %s has changed its private API %s, so the protections of raftlog that need it are off: upgrade "
        "raftlog, or install a Ray release that this raftlog was tested with",
        ray.__version__,
        name,
    )


def has_never_started(actor: Any) -> bool:
    """Return whether Ray is still creating an actor for the first time, or False if Ray does not tell."""
    describe = ray_private("state", "actors")
    try:
        state = describe(actor._actor_id.hex())["State"]
    except AttributeError, TypeError:
        warn_about_changed_api("state.actors")
        return False
    except KeyError, ray.exceptions.RayError, ray.exceptions.RaySystemError:
        return False
    return state in ("DEPENDENCIES_UNREADY", "PENDING_CREATION")


class TaskRetry(NamedTuple):
    """One repeated run of a Ray task."""

    task_id: str
    name: str
    number: int
    """1 for the task's second run, or 0 if all that is known is that the task's actor was restarted."""


def current_retry() -> TaskRetry | None:
    """Return the retry that this thread is running, or None if it runs none or if Ray does not tell.

    Ray tells only the thread in which it has started the task. In any other thread of an actor, such as the
    one that calls a class in ``map_batches``, a restart of the actor counts as a retry.
    """
    worker = ray_private("worker", "global_worker")
    try:
        # Do not ask in a driver, where another thread may be shutting the core worker down.
        number = worker.core_worker.get_current_task_attempt_number() if worker.mode == ray.WORKER_MODE else 0
        if number > 0:
            return TaskRetry(worker.current_task_id.hex(), worker.current_task_name, number)
        if worker.mode == ray.WORKER_MODE and threading.current_thread() is not threading.main_thread():
            actor_id = ray.get_runtime_context().get_actor_id()
            return TaskRetry(actor_id, actor_id, 0) if actor_id and was_actor_restarted() else None
    except AttributeError, TypeError:
        warn_about_changed_api("worker.global_worker.core_worker.get_current_task_attempt_number")
    except ray.exceptions.RayError:
        pass  # Ray's GCS does not respond, which only costs the warning about the retry.
    return None


@cache
def was_actor_restarted() -> bool:
    """Return whether this process's actor was restarted. This asks Ray's GCS, so the result is cached."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # Ray uses a deprecated property of its own here.
        return bool(ray.get_runtime_context().was_current_actor_reconstructed)


def staying_connected() -> AbstractContextManager[object]:
    """Return a lock that keeps other threads from running ``ray.shutdown`` while it is held."""
    lock: AbstractContextManager[object] | None = ray_private("worker", "_connect_or_shutdown_lock")
    return nullcontext() if lock is None else lock


def is_task_worker() -> bool:
    """Return whether Ray has started this process to run tasks, as opposed to a driver or an actor."""
    is_worker = ray_private("worker", "global_worker", "mode") == ray.WORKER_MODE
    return is_worker and ray.get_runtime_context().get_actor_id() is None


class ProcessEnd(enum.Enum):
    """When Ray will end a task's process because of ``max_calls``, which is 1 for a GPU task."""

    NOT_PLANNED = enum.auto()
    AFTER_THIS_TASK = enum.auto()
    NOW = enum.auto()


def process_end() -> ProcessEnd:
    """Return when Ray will end this process. Return NOT_PLANNED if Ray does not tell."""
    manager = ray_private("worker", "global_worker", "function_actor_manager")
    if manager is None:
        return ProcessEnd.NOT_PLANNED
    try:
        # Ray loads a function when its first task begins, and counts each task after it has returned.
        limits = [
            (info.max_calls, manager._num_task_executions.get(function_id, 0))
            for function_id, info in list(manager._function_execution_info.items())
            if info.max_calls
        ]
    except AttributeError:
        warn_about_changed_api("worker.global_worker.function_actor_manager")
        return ProcessEnd.NOT_PLANNED

    if any(finished >= calls_max for calls_max, finished in limits):
        return ProcessEnd.NOW
    if any(calls_max == 1 for calls_max, _ in limits):
        return ProcessEnd.AFTER_THIS_TASK
    return ProcessEnd.NOT_PLANNED
