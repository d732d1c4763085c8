"""Reads the end of a Ray job's output, through small tasks on the job's node.

Ray's Jobs API can only return a whole log, which it loads into memory.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any, BinaryIO, Final

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from raftlog.actors.ray_internals import ray_private
from raftlog.errors import RaftlogError

_CHUNK_BYTES: Final = 1 << 20
_LINE_BYTES_MAX: Final = 4096
"""The search for the last lines gives up after this many bytes for each line, plus one chunk. A progress bar
can write a gigabyte without a line break.
"""
_TIMEOUT_S: Final = 60.0


def start_of_last_lines(file: BinaryIO, size: int, lines: int) -> int:
    """Return the position at which the last lines of a file of this size begin."""
    if not lines:
        return size
    earliest = max(size - _CHUNK_BYTES - lines * _LINE_BYTES_MAX, 0)
    end = size - 1  # a line break at the very end begins no line
    while end > earliest:
        start = file.seek(max(end - _CHUNK_BYTES, earliest))
        chunk = file.read(end - start)
        if chunk.count(b"\n") >= lines:
            return start + len(chunk.rsplit(b"\n", lines)[0]) + 1
        lines, end = lines - chunk.count(b"\n"), start
    return earliest


def _read_chunk(job_id: str, position: int | None, lines: int) -> tuple[int, bytes, int] | None:
    """Return a chunk's position, its bytes and the file's size, or None if the node has no such file."""
    folder = ray_private("worker", "_global_node").get_logs_dir_path()
    try:
        with open(os.path.join(folder, f"job-driver-{job_id}.log"), "rb") as file:
            size = file.seek(0, os.SEEK_END)
            if position is None or position > size:  # an operator may have truncated the file
                position = start_of_last_lines(file, size, lines)
            file.seek(position)
            return position, file.read(min(size - position, _CHUNK_BYTES)), size
    except FileNotFoundError:
        return None


_read_chunk_task: Any = ray.remote(num_cpus=0)(_read_chunk)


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
            self._position, end = position + len(chunk), min(size, end or size)
            if chunk:
                yield chunk
            if self._position >= end:
                return

    def _fetch(self) -> tuple[int, bytes, int]:
        strategy = NodeAffinitySchedulingStrategy(self._node_id, soft=False)
        task = _read_chunk_task.options(scheduling_strategy=strategy)
        subject = f"the output of job {self._job_id}"
        try:
            found: tuple[int, bytes, int] | None = ray.get(
                task.remote(self._job_id, self._position, self._lines), timeout=_TIMEOUT_S
            )
        except (ray.exceptions.TaskUnschedulableError, ray.exceptions.NodeDiedError):
            raise RaftlogError(f"{subject} is lost, because its node has left the Ray cluster") from None
        except ray.exceptions.RayError as error:
            raise RaftlogError(f"cannot read {subject} on node {self._node_id}: {error}") from error
        if found is None:
            raise RaftlogError(f"{subject} is not on its node {self._node_id}")
        return found
