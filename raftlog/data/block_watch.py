"""Detects that Ray has combined blocks from attempts of a task that divided their output differently.

Ray Data cuts a task's output into blocks by size, and passes each block on as soon as it is ready. When it
retries the task, it discards as many blocks as it already has, and when it reconstructs a lost block, it
takes the new block of the same number. That loses or repeats rows if the attempts cut in different places,
as they do when a generative model gives longer or shorter answers.

Before a task passes a block on, it therefore stores a key in Ray's GCS::

    <prefix of the watch>:<task id>:<number of the block>/<rows>,<bytes>

Two keys for one block show that two attempts disagree. The last block's key ends with ``last`` instead,
because that block has all remaining rows, whatever their size. A task with one block can thus always be
retried. A task never raises an error itself, because Ray might retry that without end.

The watch travels to the workers in the Dataset's context, and patches them when they unpickle it. This module
is pickled by value and its functions for workers use only Ray, because a function may run in a container
without raftlog.
"""

from __future__ import annotations  # The functions here are pickled by value, with their annotations.

import sys
import weakref
from collections import deque
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from importlib import import_module
from itertools import chain, pairwise
from typing import Any, Final
from uuid import uuid4

import ray
import ray.data
from ray.data.block import BlockAccessor

from raftlog.data.ray_internals import unsupported_ray, using_private_api

WATCH_KEY: Final = "raftlog.blocks"
"""The name under which a ``DataContext`` has its watch."""
_STORE: Final = "ray.experimental.internal_kv"
_TRANSFORMER: Final = "ray.data._internal.execution.operators.map_transformer"
_NAMESPACE: Final = "fun"
"""Ray keeps a job's functions here, and deletes the keys that begin with ``FunctionsToRun:<job id>:`` when
the job ends. A program that is killed therefore leaves no keys behind.
"""
_PURPOSE: Final = "check that retried tasks neither lose nor repeat rows"

_unused_prefixes: Final[deque[str]] = deque()
"""The prefixes of the watches that no Dataset has any more. The next watch deletes their keys, because the
garbage collector may run in a thread that must not block.
"""


class BlockWatch:
    """Makes the tasks of every Dataset whose context has it record how they divide their output."""

    def __init__(self) -> None:
        # A Dataset that has yet to start Ray has no job. Its keys are deleted only by a later watch.
        job = ray.get_runtime_context().get_job_id() if ray.is_initialized() else ""
        self._prefix = _job_prefix(job) + uuid4().hex
        weakref.finalize(self, _unused_prefixes.append, self._prefix)
        with using_private_api(_PURPOSE):
            store = import_module(_STORE)
            # Look these up now, so that a change in Ray raises on the driver and not in a task.
            _ = import_module(_TRANSFORMER).MapTransformer.apply_transform, store._internal_kv_put
            with suppress(IndexError):  # No unused prefix is left.
                while job:
                    store._internal_kv_del(
                        _unused_prefixes.popleft(), del_by_prefix=True, namespace=_NAMESPACE
                    )

    def __str__(self) -> str:
        return self._prefix

    def __deepcopy__(self, memo: object) -> BlockWatch:
        return self  # A materialized Dataset keeps the keys of the tasks that made it.

    def __reduce__(self) -> tuple[Any, ...]:
        return _patch_worker, (self._prefix,)


def attempts_disagree(watch: BlockWatch | str | None) -> bool:
    """Return whether two attempts of a task have divided their output differently under this watch.

    A Dataset that was sent to another process has only the watch's prefix.
    """
    if watch is None or not ray.is_initialized():
        return False
    keys = _keys(str(watch))
    # A key ends with the block's size, so two keys that differ only there are attempts that disagree.
    blocks = {key.rpartition(b"/")[0] for key in keys}
    return len(blocks) < len(keys)


def check_saw_tasks(watch: BlockWatch) -> None:
    """Raise ConfigError if no task has stored a key, although tasks have returned blocks under this watch.

    A Ray release that keeps the patched method, but no longer calls it, would otherwise hide every retry.
    """
    if ray.is_initialized() and not _keys(str(watch)):
        raise unsupported_ray(_PURPOSE, "tasks ran without MapTransformer.apply_transform")


def watches_of(task_ids: Container[str]) -> set[str]:
    """Return the prefixes of this job's watches under which these tasks have run."""
    prefix = _job_prefix(ray.get_runtime_context().get_job_id())
    parts = (key.decode().rsplit(":", 2) for key in _keys(prefix))
    return {watch for watch, task_id, _ in parts if task_id in task_ids}


def _keys(prefix: str) -> list[bytes]:
    with using_private_api(_PURPOSE):
        return list(import_module(_STORE)._internal_kv_list(prefix, namespace=_NAMESPACE))


def _job_prefix(job: str) -> str:
    return f"FunctionsToRun:{job}:raftlog:"


def _patch_worker(prefix: str) -> str:
    """Make this process record the blocks of tasks whose context has a watch. Return ``prefix``."""
    transformer = import_module(_TRANSFORMER).MapTransformer
    apply_transform = transformer.apply_transform

    def apply_and_record(*args: Any, **kwargs: Any) -> Any:
        blocks = apply_transform(*args, **kwargs)
        watch = ray.data.DataContext.get_current().get_config(WATCH_KEY)
        if watch is None:
            return blocks
        return _recorded(blocks, f"{watch}:{ray.get_runtime_context().get_task_id()}")

    if not hasattr(transformer, "raftlog_records_blocks"):
        transformer.apply_transform = apply_and_record
        transformer.raftlog_records_blocks = True
    return prefix


def _recorded(blocks: Iterable[Any], task: str) -> Iterator[Any]:
    """Yield a task's blocks, each after storing its key. One block is held back to find the last."""
    for number, (block, following) in enumerate(pairwise(chain(blocks, [None]))):
        accessor = BlockAccessor.for_block(block)
        size = "last" if following is None else f"{accessor.num_rows()},{accessor.size_bytes()}"
        import_module(_STORE)._internal_kv_put(f"{task}:{number}/{size}", b"", namespace=_NAMESPACE)
        yield block


ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])
