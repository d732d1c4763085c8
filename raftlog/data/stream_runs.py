"""Keeps Ray from accumulating metrics and log files for every micro-batch of ``raftlog.stream``.

Ray Data gives each run (execution) of a Dataset a new id. The id labels hundreds of metrics, which the
statistics actor, the driver and the dashboard agent never forget. The id also names a log file that is never
deleted. Ray has no setting to prevent this, and a stream starts a run every second. raftlog therefore changes
how Ray runs a stream's batches, and all Datasets derived from them. These runs:

- reuse a few ids, which bounds the metrics of the driver and the number of log files;
- are not reported to the statistics actor, which would label its metrics with their start times too;
- share their remote functions, because the GCS and the workers would otherwise keep new ones for each run;
- write only warnings and errors to Ray Data's log files, which Ray does not rotate.
"""

import logging
import os
import threading
from collections import deque
from typing import Any, Final
from uuid import uuid4

import ray.data

from raftlog.data.ray_internals import intercept_runs, share_remote_definitions
from raftlog.data.source import TopicDatasource
from raftlog.data.stream_logs import streams_in_batch
from raftlog.errors import ConfigError

logger = logging.getLogger("raftlog.data")

ID_PREFIX: Final = "raftlog_stream_"
_KEY: Final = "raftlog.batch"


class RunIds:
    """A pool of reusable ids for Dataset executions. Concurrent executions in a Ray cluster never share an
    id, because Ray's autoscaler keys their resource requests by it.

    The methods take no lock, because the garbage collector may call :meth:`release` at any point.
    """

    def __init__(self) -> None:
        self._idle: deque[str] = deque()
        self.in_use: set[str] = set()

    def take(self) -> str:
        """Return an id that no Dataset execution is currently using."""
        try:
            taken = self._idle.pop()
        except IndexError:
            taken = ID_PREFIX + uuid4().hex[:12]
        self.in_use.add(taken)
        return taken

    def release(self, taken: str) -> None:
        """Return an id to the pool, for a later Dataset execution."""
        self.in_use.discard(taken)
        self._idle.append(taken)

    def forget(self) -> None:
        """Drop all ids. This is called after a fork, because the child must not reuse its parent's ids."""
        self._idle.clear()
        self.in_use.clear()


class _BatchMark:
    """A marker in the DataContext of a stream's batch. Ray sends that context to its workers, where
    unpickling the marker installs raftlog's patches of Ray Data.
    """

    def __deepcopy__(self, memo: object) -> _BatchMark:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return _mark_in_worker, ()


_ids: Final = RunIds()
_first_call: Final = threading.Lock()
_has_received_batch: Final = threading.Event()
"""Set once this Ray worker has run a task for a stream's batch. From then on, the worker drops all of Ray
Data's routine log messages, because a message does not say which Dataset it belongs to.
"""

if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_ids.forget)


def mark_as_batch(ds: ray.data.Dataset, source: TopicDatasource) -> None:
    """Mark a Dataset, which reads ``source``, as a batch of a stream."""
    _intercept_once()
    ds.context.set_config(_KEY, _BatchMark())
    source.is_batch = True


def _mark_in_worker() -> _BatchMark:
    _intercept_once()
    _has_received_batch.set()
    return _BatchMark()


def _is_batch(context: Any, sources: list[Any]) -> bool:
    # ``mark_as_batch`` marks both the DataContext and the datasource of a stream's batch. Check both, because
    # a derived Dataset may keep only one of the marks: materializing drops the datasources, and a union or
    # join keeps only the context of its first input.
    return context.get_config(_KEY) is not None or any(
        isinstance(source, TopicDatasource) and source.is_batch for source in sources
    )


def _is_logged(record: logging.LogRecord) -> bool:
    if record.levelno >= logging.WARNING:
        return True
    return not (streams_in_batch or _ids.in_use or _has_received_batch.is_set())


def _intercept_once() -> None:
    # The lock is never released, so only the first call in this process gets past this line.
    if not _first_call.acquire(blocking=False):
        return
    try:
        intercept_runs(
            ID_PREFIX, is_selected=_is_batch, take_id=_ids.take, release_id=_ids.release, is_logged=_is_logged
        )
        share_remote_definitions()
    except ConfigError as error:
        # This version of Ray cannot be patched. Without the patches, Ray wastes memory and disk space, but
        # the results are still correct, so only warn.
        logger.warning("Ray's memory and log folder will grow with every batch of this stream: %s", error)
