"""Deals with Ray's hook for uv, which applies to every ``ray.init`` in a program that ``uv run`` has started.

The hook uploads the working directory, and starts each of the job's workers with ``uv run`` in a copy of it.
Nodes can get raftlog in that way. But if the project refers to a path outside that directory, as it does
after ``uv add ../raftlog``, no worker can start, and Ray keeps trying without reporting an error.
"""

import contextlib
import logging
import os
import re
import time
import traceback
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

import ray
from ray.exceptions import GetTimeoutError, RayError

from raftlog.actors.options import head_task_options
from raftlog.actors.ray_internals import ray_private
from raftlog.actors.waiting import waiting_for
from raftlog.errors import ConfigError, RequestTimeout

logger = logging.getLogger("raftlog.actors")

VARIABLE: Final = "RAY_ENABLE_UV_RUN_RUNTIME_ENV"
HINT: Final = (
    f"if raftlog is installed on every node, set {VARIABLE}=0, so that Ray does not start workers "
    "with `uv run`"
)
_UV_RUN: Final = re.compile(r"(\S*/)?uv run ")
_TRIAL_TIMEOUT_S: Final = 120.0
_WARNING_TIMEOUT_S: Final = 10.0
"""A mere warning must not wait while uv downloads packages. A missing path makes uv fail sooner."""
_ERROR_LINES: Final = 3


@dataclass
class _Trial:
    """A run of the command with which Ray starts a job's workers, in a task on the head node."""

    job: tuple[str, str]
    """The ids of the job and of its node. The jobs of two Ray clusters can have the same id."""
    failure: ray.ObjectRef[str | None]
    """The end of the command's output if it fails, and otherwise None."""
    started_at: float
    """The monotonic time at which the task was submitted."""
    has_passed: bool = False


_trial: _Trial | None = None
"""The trial that is running or has passed. A failed one is forgotten, because its cause may be temporary."""


@contextlib.contextmanager
def turned_off() -> Iterator[None]:
    """Turn the hook off for a ``ray.init`` inside the block, unless the user has set its variable."""
    # Ray reads the variable when it is imported, so changing the environment now would have no effect.
    constants = ray_private("ray_constants")
    if VARIABLE in os.environ or not getattr(constants, VARIABLE, False):
        yield
        return

    setattr(constants, VARIABLE, False)
    try:
        yield
    finally:
        setattr(constants, VARIABLE, True)


def has_raised(error: BaseException) -> bool:
    """Return whether an error of ``ray.init`` comes from the hook. Ray Client wraps it in another error."""
    original = error.__cause__ or error
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(original.__traceback__))
    return any(module.endswith(".uv_runtime_env_hook") for module in modules)


def worker_command() -> str | None:
    """Return the ``uv run`` command with which Ray starts this job's workers, or None if it does not use
    uv.
    """
    if not ray.is_initialized():
        return None
    command: str = ray.get_runtime_context().runtime_env.get("py_executable") or ""
    return command if _UV_RUN.match(command) else None


def check_workers_can_start() -> None:
    """Raise ConfigError if this job's workers are started with ``uv run``, and that fails on the head node.

    Call this before launching an actor or a task, which would otherwise stay pending forever.
    """
    _wait_for_trial(_TRIAL_TIMEOUT_S)


def warn_if_workers_cannot_start() -> None:
    """Log the error of :func:`check_workers_can_start`, for a program that may never launch anything.

    raftlog itself needs no worker in order to use a running cluster, but the program's own tasks would hang.
    """
    try:
        can_start = _wait_for_trial(_WARNING_TIMEOUT_S)
    except ConfigError as error:
        logger.warning("this program's tasks and actors will never start. %s", error)
        return

    if not can_start:
        logger.warning(
            "Ray starts this program's workers with `uv run`, which has not finished on the head node yet. "
            "If the program's tasks and actors never start, uv is the likely cause (%s)",
            HINT,
        )


@contextlib.contextmanager
def named_in_timeouts() -> Iterator[None]:
    """Name the hook in a RequestTimeout of the block, if this job uses it.

    :func:`check_workers_can_start` tries only the head node. Another node may lack uv, and then never
    responds.
    """
    try:
        yield
    except RequestTimeout as error:
        if not error.hint and worker_command() is not None:
            error.hint = f"check that uv works on every node, or, {HINT}"
        raise


def _wait_for_trial(timeout_s: float) -> bool:
    """Return True if this job's workers can start, or False if that is not known yet.

    All calls of a job share one trial, and ``timeout_s`` counts from its start. A trial that never ends
    therefore delays the job only once.

    Raises:
        ConfigError: The workers' command has failed.
    """
    global _trial
    command = worker_command()
    # If this process is itself a Ray worker, the command evidently works.
    if command is None or ray_private("worker", "global_worker", "mode") == ray.WORKER_MODE:
        return True

    context = ray.get_runtime_context()
    job = (context.get_job_id(), context.get_node_id())
    trial = _trial
    if trial is None or trial.job != job:
        trial = _Trial(job, _try_on_head_node(command), started_at=time.monotonic())
        _trial = trial
    if trial.has_passed:
        return True

    remaining_s = max(0.0, trial.started_at + timeout_s - time.monotonic())
    try:
        with waiting_for("uv to prepare this program's environment on Ray's head node", is_routine=True):
            failure = ray.get(trial.failure, timeout=remaining_s)
    except GetTimeoutError:
        # uv may still be downloading packages. The command can yet fail, so the next call looks again.
        return False
    except RayError:
        # Ray could not run the task, which says nothing about uv.
        _trial = None
        return False

    if failure is not None:
        _trial = None
        raise ConfigError(
            f"Ray starts this program's workers with `uv run`, which fails: {failure}", hint=HINT
        )
    trial.has_passed = True
    return True


def _try_on_head_node(command: str) -> ray.ObjectRef[str | None]:
    """Start a task that runs the workers' command as Ray would. See ``_Trial.failure`` for its result."""

    def try_command() -> str | None:
        # Ray pickles a nested function by value, so it runs although the node's Python may lack raftlog.
        import subprocess

        result = subprocess.run(
            ["bash", "-c", f"{command} -c 'import ray'"], capture_output=True, text=True, errors="replace"
        )
        if result.returncode == 0:
            return None

        lines = [line.strip() for line in result.stderr.splitlines() if line.strip()]
        return "; ".join(lines[-_ERROR_LINES:]) or f"exit code {result.returncode}"

    # An empty executable selects the node's own Python. The task still runs in the uploaded directory.
    task = ray.remote(try_command).options(**head_task_options(), runtime_env={"py_executable": ""})
    failure: ray.ObjectRef[str | None] = task.remote()
    return failure
