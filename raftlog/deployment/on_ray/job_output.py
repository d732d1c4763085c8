"""Reads, limits and removes the output of Ray jobs, by running ``job_files.py`` on their nodes.

Ray's Jobs API can only return a whole log, which it loads into memory.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from raftlog.actors.ray_internals import ray_private
from raftlog.actors.uv_hook import check_workers_can_start
from raftlog.deployment.on_ray import job_files
from raftlog.errors import RaftlogError

_TIMEOUT_S: Final = 60.0
_REMOVAL_TIMEOUT_S: Final = 10.0


def _logs_folder() -> Path:
    return Path(ray_private("worker", "_global_node").get_logs_dir_path())


def _read_chunk(job_id: str, position: int | None, lines: int) -> tuple[int, bytes, int] | None:
    return job_files.read_chunk(_logs_folder(), job_id, position, lines)


def _rotate(_actor: object, job_id: str) -> None:
    job_files.rotate_output(_logs_folder(), job_id)


def _remove(job_id: str, driver_id: str | None) -> None:
    job_files.remove_output(_logs_folder(), job_id, driver_id)


_read_chunk_task: Any = ray.remote(num_cpus=0)(_read_chunk)
_remove_task: Any = ray.remote(num_cpus=0)(_remove)


def rotate_output(job_actor: Any, job_id: str) -> Any:
    """Start rotating a running job's output file if it is too large, and return the ObjectRef of the call.

    The rotation runs in Ray's existing actor for the job. A separate Ray task would often need a new worker
    process, and each worker process leaves more log files behind.
    """
    return job_actor.__ray_call__.remote(_rotate, job_id)


def remove_output(node_ids: Iterable[str], job_id: str, driver_id: str | None) -> None:
    """Remove the log files of an ended job from these nodes. See :func:`job_files.remove_output`.

    Raises:
        RayError: A node could not remove them, or did not do so in time.
    """
    calls = [
        _remove_task.options(scheduling_strategy=NodeAffinitySchedulingStrategy(node_id, soft=False)).remote(
            job_id, driver_id
        )
        for node_id in node_ids
    ]
    with suppress(ray.exceptions.TaskUnschedulableError, ray.exceptions.NodeDiedError):
        ray.get(calls, timeout=_REMOVAL_TIMEOUT_S)


class JobOutput:
    """A reader of one job's output, which starts this many lines before the end."""

    def __init__(self, job_id: str, node_id: str, lines: int) -> None:
        self._job_id = job_id
        self._node_id = node_id
        self._lines = lines
        self._position: int | None = None

    def read(self) -> Iterator[bytes]:
        """Yield the output up to its current end. The next call continues from there.

        Raises:
            RaftlogError: The job's node is gone, or no longer has the file.
        """
        end = None
        while True:
            position, chunk, size = self._fetch()
            if self._position is not None and position > self._position:
                skipped = position - self._position
                yield f"\n[raftlog: {skipped:,} bytes of output were deleted unread]\n".encode()
            self._position = position + len(chunk)
            # Stop at the end that the first chunk reported, or a program that keeps writing would never let
            # this end.
            end = min(size, end or size)
            if chunk:
                yield chunk
            if self._position >= end:
                return

    def _fetch(self) -> tuple[int, bytes, int]:
        """Read the next chunk of output, in a Ray task on the job's node.

        Return (the chunk's position, its bytes, the position of the output's end).
        """
        check_workers_can_start()
        strategy = NodeAffinitySchedulingStrategy(self._node_id, soft=False)
        task = _read_chunk_task.options(scheduling_strategy=strategy)
        subject = f"the output of job {self._job_id}"
        try:
            response: tuple[int, bytes, int] | None = ray.get(
                task.remote(self._job_id, self._position, self._lines), timeout=_TIMEOUT_S
            )
        except ray.exceptions.TaskUnschedulableError, ray.exceptions.NodeDiedError:
            raise RaftlogError(f"{subject} is lost, because its node has left the Ray cluster") from None
        except ray.exceptions.RayError as error:
            raise RaftlogError(f"cannot read {subject} on node {self._node_id}: {error}") from error
        if response is None:
            raise RaftlogError(f"{subject} is not on its node {self._node_id}")
        return response
