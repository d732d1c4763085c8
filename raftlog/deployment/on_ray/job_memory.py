"""Kills a deployed program that is about to exhaust its node's memory, before Ray's memory monitor acts.

Ray's monitor picks a worker process to kill by the memory of that process alone. A deployed program is a
child process of a worker, so its memory is not counted, and the monitor would kill the broker and other
programs first. The measurements run in the actors of the Ray jobs.
"""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, TypeAlias

import ray

from raftlog.actors.ray_internals import ray_private
from raftlog.deployment.observed import Job
from raftlog.util.units import format_rounded_size, format_size

logger = logging.getLogger("raftlog.actors")

MARGIN: Final = 0.05
"""A safety margin, as a fraction of a node's memory.

raftlog kills a program when the node's memory use is less than this margin below Ray's own kill threshold.
The program must also exceed its memory reservation by this margin, because killing a smaller program would
not help.
"""
_RAY_THRESHOLD: Final = 0.95
_LEAK_BYTES_PER_S: Final = 500e6
"""The fastest rate at which a program's memory is expected to grow. Nodes are checked often enough to catch a
leak of this rate before the memory runs out.
"""
_INTERVAL_S_MIN: Final = 0.5
_INTERVAL_S_MAX: Final = 10.0

CallInJob: TypeAlias = Callable[[Job, Callable[[object], Any]], Awaitable[Any]]
"""Runs a function in a job's actor, and returns None if the job has ended or does not respond."""


class NodeMemory(NamedTuple):
    """The memory usage of a node, or of the container in which the node runs."""

    used_bytes: int
    total_bytes: int
    threshold: float
    """The fraction of the total memory at which Ray begins to kill its workers."""

    @property
    def headroom_bytes(self) -> float:
        """How much more memory the node may use before raftlog kills a program."""
        return (self.threshold - MARGIN) * self.total_bytes - self.used_bytes


class MemoryGuard:
    """Watches the memory of the nodes with deployed programs, and kills a program that is about to exhaust
    it.

    Args:
        running: Returns the running jobs.
        call: Runs a function in a job's actor.

    Attributes:
        kill_reasons: Why each job was killed, by job id. The guard's owner removes the entries of jobs that
            no longer exist.
    """

    def __init__(self, running: Callable[[], Sequence[Job]], call: CallInJob) -> None:
        self.kill_reasons: dict[str, str] = {}
        self._running = running
        self._call = call

    async def run(self) -> None:
        """Watch the nodes' memory until cancelled. Each node has its own asyncio task, so that an
        unresponsive node does not delay the checks of other nodes.
        """
        watchers: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as tasks:
            while True:
                watchers = {node: task for node, task in watchers.items() if not task.done()}
                for node in {job.node_id for job in self._running() if job.node_id} - watchers.keys():
                    watchers[node] = tasks.create_task(self._watch(node))
                await asyncio.sleep(1.0)

    async def _watch(self, node: str) -> None:
        while jobs := [
            job for job in self._running() if job.node_id == node and job.id not in self.kill_reasons
        ]:
            memory: NodeMemory | None = None
            # Any job's actor can measure the node. Use the first one that responds.
            for job in jobs:
                memory = memory or await self._call(job, measure_node)
            if memory is not None and memory.headroom_bytes <= 0:
                await self._kill_largest_excess(jobs, memory)
            wait_s = _INTERVAL_S_MAX if memory is None else memory.headroom_bytes / _LEAK_BYTES_PER_S
            await asyncio.sleep(min(max(wait_s, _INTERVAL_S_MIN), _INTERVAL_S_MAX))

    async def _kill_largest_excess(self, jobs: Sequence[Job], memory: NodeMemory) -> None:
        """Kill the program that exceeds its memory reservation most, on a node that is nearly out of memory.

        ``jobs`` are the jobs on that node. No program is killed if even the largest excess is less than
        ``MARGIN`` of the node's memory, because that would not help.
        """
        sizes = await asyncio.gather(*(self._call(job, measure_program) for job in jobs))
        # The size is None if the job has ended or does not respond.
        measured = [(size or 0, job) for size, job in zip(sizes, jobs, strict=True)]

        def bytes_beyond_reservation(size_and_job: tuple[int, Job]) -> int:
            size, job = size_and_job
            return size - job.reserved_bytes

        size, job = max(measured, key=bytes_beyond_reservation)
        if size - job.reserved_bytes < MARGIN * memory.total_bytes:
            return

        # Record the reason before the kill, so that it is available as soon as the job is seen to end.
        reserved = format_size(job.reserved_bytes) if job.reserved_bytes else "no memory"
        self.kill_reasons[job.id] = (
            f"raftlog killed the program because its node was nearly out of memory "
            f"({memory.used_bytes / memory.total_bytes:.0%} used): it used {format_rounded_size(size)}, and "
            f"had reserved {reserved} with --memory"
        )
        logger.warning("deployment %s: %s", job.deployment, self.kill_reasons[job.id])

        if not await self._call(job, kill_program):
            self.kill_reasons.pop(job.id, None)
        # Give the killed program time to release its memory, or the next check might kill a second program.
        await asyncio.sleep(1.0)


# -- in the actor of a job -----------------------------------------------------------------------------------


def measure_node(_actor: object) -> NodeMemory:
    """Measure the node's memory with Ray's own functions, which respect a container's memory limit."""
    total = ray_private("utils", "get_system_memory") or ray._common.utils.get_system_memory
    threshold = float(os.environ.get("RAY_memory_usage_threshold", _RAY_THRESHOLD))  # noqa: SIM112
    return NodeMemory(ray_private("utils", "get_used_memory")(), total(), threshold)


def measure_program(_actor: object) -> int:
    """Return the bytes that the program's processes use, without shared memory such as Ray's object store."""
    import psutil  # psutil is not a dependency of raftlog, but Ray bundles it.

    total = 0
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):  # the process has just ended
            memory = process.memory_info()
            total += memory.rss - getattr(memory, "shared", 0)
    return total


def kill_program(_actor: object) -> bool:
    """Send SIGKILL to the program's processes. There is no time for an orderly stop."""
    import psutil

    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            process.kill()
    return True
