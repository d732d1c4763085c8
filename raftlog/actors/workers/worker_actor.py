"""The Ray actor that runs one worker of ``log.process``, and the supervisor's handle to it."""

from __future__ import annotations  # Ray would pickle the types in an actor's signatures.

import asyncio
import re
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Protocol

import ray
from ray.exceptions import ActorUnavailableError, RayActorError, RayTaskError, RuntimeEnvSetupError

from raftlog.actors.futures import RaySession, result_of
from raftlog.actors.options import Actor, Ref
from raftlog.client.cluster.process_client import ProcessClient
from raftlog.client.work.work import Work
from raftlog.errors import Closed, ConfigError
from raftlog.processing.calling.caller import Caller, NeedsMainThread
from raftlog.processing.failures.failure_policy import FailureHistory
from raftlog.processing.workers.supervisor import LoadFailed, Report, WorkerLost
from raftlog.processing.workers.sync_processing import ThreadProcessing

REPORT_S: Final = 0.5
"""The interval at which workers report their statistics."""
_FIRST_SUCCESS_POLL_S: Final = 0.02
_DIED: Final = "the worker's process crashed, was killed (for example for lack of memory) or lost its node"
"""Ray does not tell the caller why an actor died if it may restart that actor."""


class WorkerLog(Protocol):
    """What the workers and their supervisor need from a :class:`raftlog.Log`."""

    def _connected(self) -> ProcessClient: ...

    def _start_work(
        self, work: Work, caller: Caller, *, is_in_pool: bool, history: FailureHistory
    ) -> ThreadProcessing: ...


class ProcessorHost:
    """Runs a ``log.process`` worker in a Ray actor. See
    :class:`~raftlog.processing.workers.supervisor.Worker`.
    """

    def __init__(self, log: WorkerLog, work: Work, function: Callable[..., Any]) -> None:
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

    def __init__(
        self, options: dict[str, Any], log: WorkerLog, work: Work, function: Callable[..., Any]
    ) -> None:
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
