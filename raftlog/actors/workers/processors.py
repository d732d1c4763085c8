"""Runs the workers of ``log.process`` as Ray actors in one consumer group.

Each actor runs the same loop that a single process would run. A thread in the caller's process runs the
:class:`~raftlog.processing.workers.supervisor.Supervisor`, which replaces actors and resizes the pool. The
actors belong to the job that started them.
"""

import asyncio
import concurrent.futures
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

import ray

from raftlog.actors.options import processor_options
from raftlog.actors.ray_connection import attach_or_start_ray
from raftlog.actors.uv_hook import check_workers_can_start
from raftlog.actors.workers.worker_actor import ActorWorker, WorkerLog
from raftlog.client.admin.kept_offsets import keep_offsets
from raftlog.client.cluster.waiting import wait_until_done
from raftlog.client.work.gate import GatedLoop
from raftlog.client.work.work import ProcessStats, Work
from raftlog.errors import RequestTimeout
from raftlog.net.network import ignore_exception
from raftlog.processing.planning.stages import PlannedStage
from raftlog.processing.workers.gating import check_before_start, gated_outcome
from raftlog.processing.workers.meter import Backlog, measure_backlog, showing_progress
from raftlog.processing.workers.outcome import Processing
from raftlog.processing.workers.supervisor import Supervisor

GRACE_S: Final = 5.0
"""How long the supervisor's thread may take to kill its actors."""


def _inherits_placement_group() -> bool:
    """Return whether Ray puts the actors of the calling task or actor into the caller's placement group."""
    return bool(
        ray.util.get_current_placement_group()
        and ray.get_runtime_context().should_capture_child_tasks_in_placement_group
    )


class ActorProcessing(Processing):
    """Runs the workers of ``log.process`` in Ray actors, initialising Ray if necessary.

    Args:
        log: The handle of the cluster.
        work: The topics, group and settings that every worker uses.
        function: The user's function or class. It is pickled and sent to each worker.
        workers: The minimum and maximum number of workers.
        reserves_cpu: Whether each actor reserves a CPU by default, so that Ray's autoscaler adds nodes.
        checked: The stages to validate before a deploy stops the old version, or before the pipeline grows.
    """

    def __init__(
        self,
        log: WorkerLog,
        work: Work,
        function: Callable[..., Any],
        workers: tuple[int, int],
        *,
        reserves_cpu: bool,
        checked: Sequence[PlannedStage] = (),
    ) -> None:
        if not ray.is_initialized():
            attach_or_start_ray()
        check_workers_can_start()
        without_cpus = [node["NodeID"] for node in ray.nodes() if not node["Resources"].get("CPU")]

        options = processor_options(
            work.config.actor_options,
            without_cpus,
            reserves_cpu=reserves_cpu,
            inherits_placement_group=_inherits_placement_group(),
        )

        def launch(number: int) -> ActorWorker:
            return ActorWorker(options, log, replace(work, name=f"{work.name}-{number}"), function)

        self._log = log
        self._work = work
        # ``_check`` validates these stages before a deploy stops the old version, or before the pipeline
        # grows.
        self._checked = checked
        self._supervisor = Supervisor(
            work, workers, launch=launch, measure=self._measure, keep_offsets=self._keep_offsets
        )

        # The supervisor runs on an event loop of its own, in the thread that the last line starts.
        self._loop = asyncio.new_event_loop()
        # In a deployed program, the workers wait at the *gate* until the deployment lets this version take
        # records. The first argument lets the deployment stop them from another thread.
        self._supervisor.join_gate(lambda: self._call_soon(self._supervisor.stop), self._check)
        self._run = self._loop.create_task(self._supervisor.run())
        # The supervisor logs its error in one line, so asyncio need not if the program never calls wait().
        self._run.add_done_callback(ignore_exception)
        self._ended: concurrent.futures.Future[None] = concurrent.futures.Future()
        threading.Thread(target=self._supervise, name=f"raftlog-{work.group}", daemon=True).start()

    def _supervise(self) -> None:
        try:
            with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
                runner.run(asyncio.wait([self._run]))
        finally:
            self._ended.set_result(None)

    def _measure(self) -> asyncio.Future[Backlog]:
        client = self._log._connected()
        measuring = measure_backlog(client.cluster, self._work)
        return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(measuring, client.io.loop))

    async def _check(self, gated: GatedLoop | None) -> None:
        client = self._log._connected()
        checking = check_before_start(
            client.cluster, gated=gated, work=self._work, stages=self._checked, is_stopped=self._ended.done
        )
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(checking, client.io.loop))

    async def _keep_offsets(self) -> None:
        client = self._log._connected()
        keeping = keep_offsets(client.cluster, self._work.group)
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(keeping, client.io.loop))

    def _call_soon(self, callback: Callable[[], object]) -> None:
        with suppress(RuntimeError):  # the supervisor has ended, and its event loop is closed
            self._loop.call_soon_threadsafe(callback)

    @property
    def stats(self) -> ProcessStats:
        """The combined statistics of all workers. The last moments of a worker that died are missing."""
        return replace(self._supervisor.stats)

    def done(self) -> bool:
        """Return whether all workers have ended. See :class:`raftlog.Processing`."""
        return self._ended.done()

    @property
    def gated(self) -> GatedLoop | None:
        """The handle through which a deployment starts and watches this processor, or None outside a
        deployment.
        """
        return self._supervisor.gated

    @property
    def has_reached_end(self) -> bool:
        """Whether the workers have processed all input up to the end that ``until`` specifies."""
        return self.done() and not self._run.cancelled() and self._supervisor.has_reached_end

    def has_ended(self, timeout: float | None) -> bool:
        """Wait up to ``timeout`` seconds for all workers to end, and return whether they have."""
        wait_until_done(self._ended, timeout)
        return self._ended.done()

    def request_stop(self) -> None:
        """Ask all workers to end after their current calls, without waiting for them."""
        self._call_soon(self._supervisor.stop)

    def _wait(self, timeout: float | None) -> ProcessStats:
        with showing_progress(self._work, self._supervisor.stats, self._supervisor.meter):
            wait_until_done(self._ended, timeout)
        return gated_outcome(self._supervisor.gated, self._run, timeout, expects_end=self._work.until_end)

    def _stop(self, timeout: float | None) -> ProcessStats:
        self._call_soon(self._supervisor.stop)
        wait_until_done(self._ended, timeout)
        try:
            return gated_outcome(self._supervisor.gated, self._run, timeout)
        except RequestTimeout:
            self._end()
            raise

    def _end(self) -> None:
        """Kill the workers immediately. See :class:`raftlog.client.cluster.process_client.Closable`."""
        self._call_soon(self._run.cancel)
        wait_until_done(self._ended, GRACE_S)
