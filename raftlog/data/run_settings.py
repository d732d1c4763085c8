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

No setting stops Ray from combining the blocks of a task's attempts wrongly. ``block_watch.py`` detects that,
and an exactly-once write then runs its Dataset again.
"""

import contextlib
import logging
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import ray

from raftlog.data.block_watch import WATCH_KEY, BlockWatch, attempts_disagree, check_saw_tasks, watches_of
from raftlog.data.ray_internals import materialized_task_ids
from raftlog.errors import RaftlogError, TransactionAborted

logger = logging.getLogger("raftlog.data")

RUNS_MAX: Final = 3
"""How often a write runs its Dataset, if retries keep dividing their rows differently."""
_DISAGREEMENT: Final = (
    "Ray has retried a task whose output had other sizes the second time, which loses or repeats rows"
)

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
        context.set_config(WATCH_KEY, BlockWatch())


def run_exactly_once[T](
    ds: ray.data.Dataset, run: Callable[[], T], has_output: Callable[[T], bool], *, in_order: bool = False
) -> T:
    """Call ``run``, which runs ``ds`` and commits nothing, until a run has passed on each row once. Return
    that run's result. See :func:`all_or_nothing` for ``in_order``.

    Args:
        has_output: Takes a run's result, and returns whether tasks have produced any of it. An empty Dataset
            may run no task, and then leaves nothing to check.

    Raises:
        ConfigError: This release of Ray runs tasks in a way that hides their retries.
        TransactionAborted: No run was exact, or rows were already lost or repeated in ``materialize()``.
    """
    # When Ray retries a task, it combines blocks from both attempts, which loses or repeats rows if they
    # divided their output differently. A watch records the blocks of all attempts to detect that. It reaches
    # the tasks through the Dataset's context.
    context = ds.context
    previous_watch = context.get_config(WATCH_KEY)

    # Another run would not repair blocks that were materialized before, so check their watches separately. Do
    # so first, because creating a watch deletes what was recorded for Datasets that the program has dropped.
    # Check again after the run, in which Ray may have reconstructed some blocks.
    materialized = materialized_watches(ds)
    check_rows_are_exact(materialized)

    for number in range(1, RUNS_MAX + 1):
        watch = BlockWatch()
        context.set_config(WATCH_KEY, watch)
        try:
            with all_or_nothing(context, in_order=in_order):
                result = run()
        finally:
            context.set_config(WATCH_KEY, previous_watch)

        check_rows_are_exact(materialized)
        if has_output(result):
            check_saw_tasks(watch)
        if not attempts_disagree(watch):
            return result
        logger.warning("discarding run %d of the Dataset, of at most %d: %s", number, RUNS_MAX, _DISAGREEMENT)
    raise _inexact_rows_error()


def materialize_exactly_once(ds: ray.data.Dataset, *, in_order: bool = False) -> ray.data.Dataset:
    """Materialize a Dataset whose last step is a read or a map. See :func:`run_exactly_once`."""
    run: Callable[[], ray.data.Dataset] = ds.materialize
    return run_exactly_once(ds, run, lambda made: made.count() > 0, in_order=in_order)


def materialized_watches(ds: ray.data.Dataset) -> list[Any]:
    """Return the watches under which a Dataset's materialized inputs were made.

    A Dataset without such inputs has none. If it has run before, as for ``count()``, its next run uses no
    block of that one.
    """
    task_ids = materialized_task_ids(ds)
    # A union has only the context of its first input, so the other inputs are found by their tasks.
    return [ds.context.get_config(WATCH_KEY), *watches_of(task_ids)] if task_ids else []


def check_rows_are_exact(watches: Iterable[Any]) -> None:
    """Raise TransactionAborted if a retry may have lost or repeated rows under any of these watches."""
    if any(map(attempts_disagree, watches)):
        raise _inexact_rows_error()


def _inexact_rows_error() -> TransactionAborted:
    return TransactionAborted(
        f"the rows were not written, because {_DISAGREEMENT}",
        hint="read the input again, and repeat the write. To prevent this, let each task return one block: "
        "set ds.context.target_max_block_size = None, with tasks whose output fits into memory",
    )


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
