"""The objects that ``log.process`` returns for a pipeline with ``regroup``. They start, await and stop all
its stages.

Without ``until``, all stages run at once, and the end of one stops the others. With ``until``, a stage starts
when the one before has reached its end, so that no stage has to guess whether more records will come.

Running stages stop in order, and each one first gets some time to finish the records of those before it. The
next version of the program may have other stages, and could not process these records.
"""

import asyncio
import concurrent.futures
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, Protocol

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.inbox import wait_within
from raftlog.client.cluster.process_client import ProcessClient
from raftlog.client.work.gate import GatedLoop
from raftlog.client.work.work import ProcessStats
from raftlog.processing.planning.internal_topics import wait_until_caught_up
from raftlog.processing.planning.stages import PlannedStage, combined_stats
from raftlog.processing.workers.aio_processing import AioProcessing
from raftlog.processing.workers.outcome import STOP_S, Processing, log_failure, not_ended

_CHECK_S: Final = 0.25
"""How often to check whether any stage has ended. When one has, all other stages are stopped."""
CATCH_UP_S: Final = 10.0
"""The time that later stages get to process the outputs of earlier stages when a pipeline stops.

The time is also limited to a third of the timeout that was passed to ``stop``.
"""


class StageHandle(Protocol):
    """The handle of one stage, whose workers run in this process or in Ray actors."""

    @property
    def stats(self) -> ProcessStats: ...

    @property
    def has_reached_end(self) -> bool: ...

    @property
    def gated(self) -> GatedLoop | None: ...

    def done(self) -> bool: ...

    def has_ended(self, timeout: float | None) -> bool: ...

    def request_stop(self) -> None: ...

    def wait(self, timeout: float | None = None) -> ProcessStats: ...

    def stop(self, timeout: float | None = STOP_S) -> ProcessStats: ...

    def _end(self) -> None: ...


def _raise_first(errors: Sequence[BaseException]) -> None:
    """Raise the first of the stages' errors, if there are any.

    Any ordinary exception takes precedence over SystemExit, which only means that a deployment has stopped a
    stage.
    """
    if errors:
        raise next((error for error in errors if isinstance(error, Exception)), errors[0])


def _catch_up_s(timeout: float | None) -> float:
    return CATCH_UP_S if timeout is None else min(CATCH_UP_S, timeout / 3)


class PipelineProcessing(Processing):
    """The handle that the blocking ``log.process`` returns for a pipeline with several stages.

    Args:
        stages: the stages, with each one listed after the stages whose output it reads.
        start: starts the workers of a stage.
    """

    _reports_idle_run = False  # The last stage does that.

    def __init__(
        self,
        client: ProcessClient,
        stages: Sequence[PlannedStage],
        start: Callable[[PlannedStage], StageHandle],
    ) -> None:
        self._client = client
        self._work = stages[-1].work
        self._catch_up_s = CATCH_UP_S
        self._stages = stages
        self._start = start
        self._started: list[StageHandle] = []
        self._stopping = threading.Event()
        self._start_error: Exception | None = None
        self._ended = threading.Event()

        try:
            # With ``until``, only the first stage starts now. :meth:`_drive` starts each later one when its
            # predecessor has reached the end.
            first_stages = stages[:1] if stages[0].work.until_end else stages
            for stage in first_stages:
                self._started.append(start(stage))
        except BaseException:
            self._request_stop()
            raise

        # In a deployment, a request to stop one stage must stop the whole pipeline, so that its stages stop
        # in order.
        for handle in self._started:
            if handle.gated is not None and not stages[0].work.until_end:
                handle.gated.stop_with(self._stopping.set)
        threading.Thread(target=self._drive, name=f"raftlog-{stages[-1].work.group}", daemon=True).start()

    def _drive(self) -> None:
        """Start the remaining stages one after the other, and wait until all have ended."""
        started = self._started
        try:
            self._start_remaining_stages()

            if not self._stages[0].work.until_end:
                # Wait until the pipeline is told to stop, or until any stage ends.
                while not (self._stopping.wait(_CHECK_S) or any(handle.done() for handle in started)):
                    pass
                self._stop_in_order()

            for handle in started:
                handle.has_ended(None)
        except Exception as error:  # noqa: BLE001  wait() raises it
            self._start_error = error
            log_failure(error)
        finally:
            self._ended.set()

    def _start_remaining_stages(self) -> None:
        """With ``until``, start each later stage when the previous one has reached its end."""
        started = self._started
        for stage in self._stages[len(started) :]:
            # Without a timeout, ``has_ended`` blocks until the stage has ended.
            started[-1].has_ended(None)
            if self._stopping.is_set() or not started[-1].has_reached_end:
                break
            started.append(self._start(stage))
            # If stop() was called while this stage was starting, the stage was not in ``started`` yet and
            # was not asked to stop. Repeat the request for all stages.
            if self._stopping.is_set():
                self._request_stop()

    def _stop_in_order(self) -> None:
        deadline = time.monotonic() + self._catch_up_s
        client = self._client
        try:
            for (work, _), handle in zip(self._stages, self._started, strict=True):
                if work.regrouped and not handle.done():
                    remaining_s = deadline - time.monotonic()
                    if remaining_s > 0:
                        catching_up = wait_until_caught_up(client.cluster, work, handle.done, remaining_s)
                        future = asyncio.run_coroutine_threadsafe(catching_up, client.io.loop)
                        concurrent.futures.wait([future], remaining_s)
                handle.request_stop()
                handle.has_ended(max(deadline - time.monotonic(), 0))
        finally:
            self._request_stop()

    def _request_stop(self) -> None:
        self._stopping.set()
        for handle in self._started:
            handle.request_stop()

    @property
    def stats(self) -> ProcessStats:
        """The pipeline's counters so far.

        The record counts and watermarks are those of the last stage. The other counters are summed over all
        stages.
        """
        return combined_stats([handle.stats for handle in self._started], len(self._stages))

    def done(self) -> bool:
        """Return whether all stages have ended."""
        return self._ended.is_set()

    def _wait(self, timeout: float | None) -> ProcessStats:
        if not wait_within(self._ended.wait, timeout):
            raise not_ended(timeout)
        return self._outcome(lambda handle: handle.wait(0))

    def _stop(self, timeout: float | None) -> ProcessStats:
        self._catch_up_s = _catch_up_s(timeout)
        self._stopping.set()
        if self._stages[0].work.until_end:
            self._request_stop()
        wait_within(self._ended.wait, timeout)
        return self._outcome(lambda handle: handle.stop(0))

    def _outcome(self, finish: Callable[[StageHandle], object]) -> ProcessStats:
        errors: list[BaseException] = [] if self._start_error is None else [self._start_error]
        for handle in self._started:
            try:
                finish(handle)
            except (Exception, SystemExit) as error:  # noqa: BLE001  the first one is raised below
                errors.append(error)
        _raise_first(errors)
        return self.stats

    def _end(self) -> None:
        """Cancel all stages immediately. See :class:`raftlog.client.cluster.process_client.Closable`."""
        self._stopping.set()
        for handle in self._started:
            handle._end()


class AioPipelineProcessing(AioProcessing):
    """The asyncio version of :class:`PipelineProcessing`."""

    def __init__(
        self,
        cluster: ClusterClient,
        stages: Sequence[PlannedStage],
        start: Callable[[PlannedStage], AioProcessing],
    ) -> None:
        self._cluster = cluster
        self._catch_up_s = CATCH_UP_S
        self._event_loop = asyncio.get_running_loop()
        self._stages = stages
        self._start = start
        first_stages = stages[:1] if stages[0].work.until_end else stages
        self._started = [start(stage) for stage in first_stages]
        self._stopping: asyncio.Future[Any] = self._event_loop.create_future()
        for handle in self._started:
            if handle._loop.gated is not None:
                handle._loop.gated.stop_with(self._stop_from_thread)
        self._driving = asyncio.create_task(self._drive())

    async def _drive(self) -> None:
        started = self._started
        # Stages remain only with ``until``, where each one starts when the previous one has reached its end.
        for stage in self._stages[len(started) :]:
            await asyncio.wait([started[-1]._run])
            if self._stopping.done() or not started[-1].has_reached_end:
                return
            started.append(self._start(stage))
        if not self._stages[0].work.until_end:
            ends = [self._stopping, *(handle._run for handle in started)]
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            await self._stop_in_order()
        await asyncio.wait([handle._run for handle in started])

    async def _stop_in_order(self) -> None:
        clock = self._event_loop.time
        deadline = clock() + self._catch_up_s
        for handle in self._started:
            await wait_until_caught_up(self._cluster, handle._work, handle.done, deadline - clock())
            handle.request_stop()
            await asyncio.wait([handle._run], timeout=max(deadline - clock(), 0))

    def request_stop(self) -> None:
        """Ask all stages to end, without waiting for them."""
        if not self._stopping.done():
            self._stopping.set_result(None)
        if self._stages[0].work.until_end:
            self._started[-1].request_stop()

    @property
    def has_reached_end(self) -> bool:
        """Whether all stages have processed all records up to the end set by ``until``."""
        return len(self._started) == len(self._stages) and self._started[-1].has_reached_end

    @property
    def stats(self) -> ProcessStats:
        """The counters so far. See :attr:`PipelineProcessing.stats`."""
        return combined_stats([handle.stats for handle in self._started], len(self._stages))

    def done(self) -> bool:
        """Return whether all stages have ended."""
        return self._driving.done()

    async def wait(self, timeout: float | None = None) -> ProcessStats:
        """Wait until all stages have ended. See :meth:`raftlog.Processing.wait`."""
        await asyncio.wait([self._driving], timeout=timeout)
        if self._superseded is not None:
            raise self._superseded
        if not self._driving.done():
            raise not_ended(timeout)
        return await self._outcome(AioProcessing.wait)

    async def stop(self, timeout: float | None = STOP_S) -> ProcessStats:
        """Stop all stages, one after the other. See :meth:`raftlog.Processing.stop`."""
        self._catch_up_s = _catch_up_s(timeout)
        self.request_stop()
        await asyncio.wait([self._driving], timeout=timeout)
        return await self._outcome(AioProcessing.stop)

    async def _outcome(self, finish: Callable[[AioProcessing, float], Awaitable[object]]) -> ProcessStats:
        errors: list[BaseException] = []
        for handle in self._started:
            try:
                await finish(handle, 0)
            except (Exception, SystemExit) as error:  # noqa: BLE001  the first one is raised below
                errors.append(error)
        _raise_first(errors)
        if self._driving.done():
            self._driving.result()  # If a stage could not be started, this raises its error.
        return self.stats
