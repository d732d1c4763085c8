"""Overrides the settings of Ray Data that would make a Dataset drop or reorder a topic's rows.

Each Dataset has its own copy of Ray's ``DataContext``, which the Datasets that are derived from it inherit.
An override therefore affects no other Dataset of the program.

Three settings need one. ``tests/data/test_run_settings.py`` says why each of the others is safe, and fails
when Ray adds a setting.

- ``preserve_order`` is off by default. One partition is read by several tasks, and Ray would pass their
  blocks on in the order in which they finish.
- ``max_errored_blocks`` drops the rest of a task's rows after an error, but the offsets to commit cover all
  rows.
- ``checkpoint_config`` marks rows as done when their write task ends, and leaves them out of the next run.
  raftlog commits only after all tasks, so a run that fails has written none of these rows.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any, Final

import ray

from raftlog.errors import RaftlogError

WRITE_SETTINGS: Final = {
    "max_errored_blocks": 0,
    "checkpoint_config": None,
    "raise_original_map_exception": True,
}
"""The values that the settings of ``DataContext`` have while raftlog writes a Dataset."""


def protect_read(context: Any, *, has_group: bool) -> None:
    """Make a new Dataset keep each partition's order, and all rows if it is read for a consumer group.

    Doing this in the write would be too late, because the program may run the Dataset itself, for example
    with ``materialize()``.
    """
    context.execution_options.preserve_order = True
    if has_group:
        context.max_errored_blocks = 0


@contextlib.contextmanager
def all_or_nothing(context: Any, *, in_order: bool = False) -> Iterator[None]:
    """Make a Dataset that uses ``context`` either pass on all of its rows or fail, for the duration of the
    block. raftlog errors from tasks are raised without Ray's wrapper.

    Args:
        in_order: Also keep the order of the rows, even if the Dataset was not read from a topic.
    """
    with contextlib.ExitStack() as stack:
        for name, value in WRITE_SETTINGS.items():
            stack.enter_context(_temporary_option(context, name, value))
        if in_order:
            stack.enter_context(_temporary_option(context.execution_options, "preserve_order", True))
        with _unwrap_ray_errors():
            yield


@contextlib.contextmanager
def _temporary_option(options: Any, name: str, value: object) -> Iterator[None]:
    """Set an attribute of a Ray options object for the duration of the block."""
    before = getattr(options, name)
    setattr(options, name, value)
    try:
        yield
    finally:
        setattr(options, name, before)


@contextlib.contextmanager
def _unwrap_ray_errors() -> Iterator[None]:
    """Re-raise raftlog errors from tasks directly, instead of wrapped in Ray's errors."""
    try:
        yield
    except ray.exceptions.RayError as error:
        cause: BaseException | None = error
        # Ray's errors are also instances of their cause's class, but their message is a traceback, so keep
        # unwrapping until a plain RaftlogError is found.
        while isinstance(cause, ray.exceptions.RayError) or not isinstance(cause, RaftlogError | None):
            cause = getattr(cause, "cause", None) or cause.__cause__
        if cause is None:
            raise
        raise cause from error
