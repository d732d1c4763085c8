"""Runs the workers of ``log.process`` as Ray actors in one consumer group.

Each actor runs the same loop that a single process would run. A thread in the caller's process runs the
:class:`~raftlog.processing.workers.supervisor.Supervisor`, which replaces actors and resizes the pool. The
actors belong to the job that started them.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import re
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import ray
from ray.exceptions import ActorUnavailableError, RayActorError, RayTaskError, RuntimeEnvSetupError

from raftlog.actors.futures import RaySession, result_of
from raftlog.actors.options import Actor, Ref, processor_options
from raftlog.actors.ray_connection import attach_or_start_ray
from raftlog.actors.uv_hook import check_workers_can_start
from raftlog.client.admin.kept_offsets import keep_offsets
from raftlog.client.work.gate import GatedLoop
from raftlog.client.work.work import ProcessStats, Work
from raftlog.errors import Closed, ConfigError, RequestTimeout
from raftlog.net.network import ignore_exception
from raftlog.processing.calling.caller import Caller, NeedsMainThread
from raftlog.processing.failures.failure_policy import FailureHistory
from raftlog.processing.planning.stages import PlannedStage
from raftlog.processing.workers.gating import check_before_start, gated_outcome
from raftlog.processing.workers.meter import Backlog, measure_backlog, showing_progress
from raftlog.processing.workers.outcome import Processing
from raftlog.processing.workers.supervisor import LoadFailed, Report, Supervisor, WorkerLost
from raftlog.processing.workers.sync_processing import ThreadProcessing

if TYPE_CHECKING:
    from raftlog.api.log import Log

GRACE_S: Final = 5.0
"""How long the supervisor's thread may take to kill its actors."""
REPORT_S: Final = 0.5
"""The interval at which workers report their statistics."""
_FIRST_SUCCESS_POLL_S: Final = 0.02
_DIED: Final = "the worker's process crashed, was killed (for example for lack of memory) or lost its node"
"""Ray does not tell the caller why an actor died if it may restart that actor."""


class ProcessorHost:
    """Runs a ``log.process`` worker in a Ray actor. See
    :class:`~raftlog.processing.workers.supervisor.Worker`.
    """

    def __init__(self, log: Log, work: Work, function: Callable[..., Any]) -> None:
        self._log = log
        self._work = work
        self._caller = Caller(function, work, may_use_loop=False)
        self._is_placed = False
        self._processing: ThreadProcessing | None = None
        self._has_succeeded = False

    def place(self) -> None:
        """Note that the supervisor knows this process. The response shows that Ray has placed the actor."""
        self._is_placed = True

    def _check_not_restarted(self) -> None:
        """Raise WorkerLost if the process died between two calls, and Ray has restarted it."""
        if not self._is_placed:
            raise WorkerLost(_DIED)

    def _running(self) -> ThreadProcessing:
        self._check_not_restarted()
        assert self._processing is not None, "the supervisor calls begin() first"
        return self._processing

    def load(self) -> None:
        """Construct the user's class."""
        self._check_not_restarted()
        try:
            asyncio.run(self._caller.load())
        except NeedsMainThread:
            pass  # leave this block first, because the error keeps the failed attempt's memory
        else:
            return
        self._caller.load_here()

    def begin(self, history: FailureHistory) -> None:
        """Start the processing loop, which continues the failures of the worker that it replaces."""
        self._check_not_restarted()
        self._processing = self._log._start_work(self._work, self._caller, is_in_pool=True, history=history)

    def report(self) -> Report:
        """Return the worker's progress after REPORT_S, or earlier at its end or its first success."""
        processing = self._running()
        deadline = time.monotonic() + REPORT_S
        # Until the first success, check often. The supervisor may be waiting for it.
        while not processing.has_ended(REPORT_S if self._has_succeeded else _FIRST_SUCCESS_POLL_S):
            if not self._has_succeeded and processing.stats.succeeded:
                self._has_succeeded = True
                break
            if time.monotonic() >= deadline:
                break
        return processing.report()

    def last_error(self) -> str | None:
        """Return the worker's latest error."""
        return self._running().last_error()

    def result(self) -> None:
        """Raise the error that has ended the loop, if any."""
        self._running()._wait(None)

    def stop(self) -> None:
        """Ask the loop to end after its current calls. If the loop has not begun, close the model here."""
        self._check_not_restarted()
        if self._processing is None:
            asyncio.run(self._caller.close())
        else:
            self._processing.request_stop()


ProcessorActor: Any = ray.remote(ProcessorHost)


class ActorWorker:
    """A :class:`~raftlog.processing.workers.supervisor.Worker` that is a Ray actor."""

    def __init__(self, options: dict[str, Any], log: Log, work: Work, function: Callable[..., Any]) -> None:
        self._session = RaySession()
        self._check_ray()
        names = ("num_cpus", "num_gpus", "resources", "accelerator_type")
        needed = [f"{name}={options[name]!r}" for name in names if options.get(name)]
        self.resources = ", ".join(needed) or "a node that matches its options"
        try:
            self._actor: Actor = ProcessorActor.options(**options).remote(log, work, function)
        except NameError as error:
            # Ray evaluates the annotations of each function and class that it pickles by value.
            raise ConfigError(
                f"Ray cannot send fn to the workers: {error}",
                hint="if an annotation uses that name, import the name at run time too, or begin the "
                "module with `from __future__ import annotations`",
            ) from error

    def _check_ray(self) -> None:
        """Raise Closed after ``ray.shutdown()``, because any further call would start a new Ray instance."""
        if not self._session.is_open:
            raise Closed(
                "Ray was shut down while the workers of log.process were running",
                hint="stop the processing before you call ray.shutdown()",
            )

    async def _result_of(self, call: Ref) -> Any:
        """Wait for a call, or raise Closed after ``ray.shutdown()``, which can leave it pending for ever."""
        result = result_of(call)
        try:
            while not result.done():
                self._check_ray()
                await asyncio.wait([result], timeout=REPORT_S)
            return result.result()
        finally:
            result.cancel()

    async def _call(self, method: str, *arguments: object) -> Any:
        """Call a method of the worker's actor, and translate Ray's errors for the supervisor.

        Raise WorkerLost if the actor has died, and LoadFailed if it could not be constructed.
        """
        self._check_ray()
        try:
            return await self._result_of(getattr(self._actor, method).remote(*arguments))
        except RayTaskError as error:  # user code has raised, perhaps about an actor of its own
            # The actor itself raises WorkerLost if Ray has restarted its process between two calls.
            if isinstance(error.cause, WorkerLost):
                raise WorkerLost(str(error.cause)) from error
            raise
        except ActorUnavailableError as error:
            raise WorkerLost(_DIED) from error
        except (RayActorError, RuntimeEnvSetupError) as error:
            # An actor's constructor fails if, for example, the function cannot be unpickled on its node.
            if isinstance(error, RuntimeEnvSetupError) or error.actor_init_failed:
                cause = _missing_module_error(error) or error
                raise LoadFailed(str(cause), cause) from error
            raise WorkerLost(" ".join(str(error).split())) from error
        except (ray.exceptions.OutOfMemoryError, ray.exceptions.NodeDiedError) as error:
            raise WorkerLost(str(error)) from error

    async def place(self) -> None:
        """Wait until Ray has placed the actor."""
        await self._call("place")

    async def load(self) -> None:
        """Construct the user's class in the actor."""
        try:
            await self._call("load")
        except RayTaskError as error:
            reason = f"the constructor raised {type(error.cause).__name__}: {error.cause}"
            raise LoadFailed(reason, error) from error

    async def begin(self, history: FailureHistory) -> None:
        """Start the actor's processing loop."""
        await self._call("begin", history)

    async def report(self) -> Report:
        """Return the actor's next report."""
        report: Report = await self._call("report")
        return report

    async def last_error(self) -> str | None:
        """Return the latest error of the actor's loop."""
        error: str | None = await self._call("last_error")
        return error

    async def result(self) -> None:
        """Raise the error that has ended the actor's loop, if any."""
        await self._call("result")

    async def stop(self) -> None:
        """Ask the actor's loop to end, or close its model if it has no loop."""
        await self._call("stop")

    def kill(self) -> None:
        """Kill the actor, or cancel its creation."""
        if self._session.is_open:
            with suppress(RayActorError):  # the actor has already exited
                ray.kill(self._actor)


def _missing_module_error(error: Exception) -> ConfigError | None:
    """Return an error with advice if a worker has failed because it cannot import a module."""
    # Ray passes on only the text of what was raised while it unpickled the actor's arguments.
    if (match := re.search(r"ModuleNotFoundError: No module named '([\w.]+)'", str(error))) is None:
        return None
    return ConfigError(
        f"the workers cannot import the module {match[1]!r}",
        hint='ship your own code with ray.init(runtime_env={"working_dir": "."}), '
        "or install a library on every node",
    )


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
        log: Log,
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
        concurrent.futures.wait([self._ended], timeout)
        return self._ended.done()

    def request_stop(self) -> None:
        """Ask all workers to end after their current calls, without waiting for them."""
        self._call_soon(self._supervisor.stop)

    def _wait(self, timeout: float | None) -> ProcessStats:
        with showing_progress(self._work, self._supervisor.stats, self._supervisor.meter):
            concurrent.futures.wait([self._ended], timeout)
        return gated_outcome(self._supervisor.gated, self._run, timeout, expects_end=self._work.until_end)

    def _stop(self, timeout: float | None) -> ProcessStats:
        self._call_soon(self._supervisor.stop)
        concurrent.futures.wait([self._ended], timeout)
        try:
            return gated_outcome(self._supervisor.gated, self._run, timeout)
        except RequestTimeout:
            self._end()
            raise

    def _end(self) -> None:
        """Kill the workers immediately. See :class:`raftlog.client.cluster.process_client.Closable`."""
        self._call_soon(self._run.cancel)
        concurrent.futures.wait([self._ended], GRACE_S)
