"""Implements ``log.process`` with several workers, which are Ray actors in one consumer group.

Each actor runs the same loop that a single process would run. If an actor dies, Ray restarts it under the
same member name, so it immediately fences its predecessor and resumes from the group's committed offsets. The
actors belong to the job that started them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields, replace
from typing import TYPE_CHECKING, Any, Final

import ray
from ray.exceptions import GetTimeoutError, RayActorError

from raftlog.actors.options import Actor, Ref, processor_options
from raftlog.client.processing.outcome import STOP_S, Processing, not_ended
from raftlog.client.processing.output import Function
from raftlog.client.processing.work import ProcessStats, Work

if TYPE_CHECKING:
    from raftlog.client.log import Log

GRACE_S: Final = 5.0
"""The extra time allowed for an actor call, beyond the timeout that is passed to the worker."""


class ProcessorHost:
    """Implements the actor of one ``log.process`` worker."""

    def __init__(self, log: Log, work: Work, function: Function) -> None:
        self._processing = log._start_work(work, function)

    def run(self) -> ProcessStats:
        """Wait until the processing loop has finished, and return its statistics."""
        return self._processing.wait()

    def stats(self) -> ProcessStats:
        """Return this worker's statistics since it was last started."""
        return self._processing.stats

    def stop(self, timeout: float | None) -> ProcessStats:
        """Stop the processing loop, and return its statistics. See :class:`raftlog.Processing`."""
        return self._processing.stop(timeout)


ProcessorActor: Any = ray.remote(ProcessorHost)


class ActorProcessing(Processing):
    """Runs the workers of ``log.process`` in Ray actors.

    Args:
        log: The handle of the cluster.
        work: The topics, group and settings that every worker uses.
        function: The user's function that processes records. It is pickled and sent to each worker.
        workers: The number of workers.
    """

    def __init__(self, log: Log, work: Work, function: Function, workers: int) -> None:
        nodes = [node for node in ray.nodes() if node["Alive"]]
        excluded_node_ids = [node["NodeID"] for node in nodes if not node["Resources"].get("CPU")]
        options = processor_options(excluded_node_ids) | work.config.actor_options
        self.actors: list[Actor] = [
            ProcessorActor.options(**options).remote(log, replace(work, name=f"{work.name}-{each}"), function)
            for each in range(workers)
        ]
        self._runs: list[Ref] = [actor.run.remote() for actor in self.actors]
        self._final: ProcessStats | None = None

    @property
    def stats(self) -> ProcessStats:
        """The combined statistics of all workers. Work done by a worker before it died is not counted."""
        if self._final is not None:
            return self._final
        return total(ray.get([actor.stats.remote() for actor in self.actors], timeout=STOP_S))

    def done(self) -> bool:
        """Return whether all workers have finished. See :class:`raftlog.Processing`."""
        if self._final is not None:
            return True
        _, running = ray.wait(self._runs, num_returns=len(self._runs), timeout=0)
        return not running

    def wait(self, timeout: float | None = None) -> ProcessStats:
        """Wait until all workers have finished, and return their statistics. See
        :class:`raftlog.Processing`.
        """
        if self._final is None:
            try:
                self._final = total(ray.get(self._runs, timeout=timeout))
            except GetTimeoutError:
                raise not_ended(timeout) from None
            self._kill()
        return self._final

    def stop(self, timeout: float | None = STOP_S) -> ProcessStats:
        """Stop all workers, and return their statistics. See :class:`raftlog.Processing`."""
        if self._final is None:
            stopping = [actor.stop.remote(timeout) for actor in self.actors]
            try:
                limit = None if timeout is None else timeout + GRACE_S
                self._final = total(ray.get(stopping, timeout=limit))
            except GetTimeoutError:
                raise not_ended(timeout) from None
            finally:
                self._kill()
        return self._final

    def _kill(self) -> None:
        for actor in self.actors:
            try:
                ray.kill(actor)
            except RayActorError:
                continue  # the actor has already exited


def process_in_actors(log: Log, work: Work, function: Function, workers: int) -> ActorProcessing:
    """Start the workers of ``log.process`` as Ray actors, initialising Ray if necessary."""
    if not ray.is_initialized():
        ray.init()
    return ActorProcessing(log, work, function, workers)


def total(parts: Sequence[ProcessStats]) -> ProcessStats:
    """Add up the statistics of several workers."""
    return ProcessStats(*(sum(getattr(each, field.name) for each in parts) for field in fields(ProcessStats)))
