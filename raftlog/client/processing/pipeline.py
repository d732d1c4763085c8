"""The handles of a pipeline with ``regroup``, each of which drives the handles of its stages.

Without ``until``, all stages run at once, and the end of one stops the others. With ``until``, a stage starts
when the one before has reached its end, so that no stage has to guess whether more records will come.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Protocol

from raftlog.client.processing.aio_processing import AioProcessing
from raftlog.client.processing.outcome import STOP_S, Processing, log_failure, not_ended
from raftlog.client.processing.stages import PlannedStage, combined_stats
from raftlog.client.processing.work import ProcessStats

_CHECK_S: Final = 0.25
"""How soon the end of one running stage stops the others."""


class StageHandle(Protocol):
    """The handle of one stage, whose workers run in this process or in Ray actors."""

    @property
    def stats(self) -> ProcessStats: ...

    @property
    def has_reached_end(self) -> bool: ...

    def has_ended(self, timeout: float | None) -> bool: ...

    def request_stop(self) -> None: ...

    def wait(self, timeout: float | None = None) -> ProcessStats: ...

    def stop(self, timeout: float | None = STOP_S) -> ProcessStats: ...

    def _end(self) -> None: ...


def _raise_first(errors: Sequence[BaseException]) -> None:
    """Raise the first real error. SystemExit only says that a deployment has stopped a stage."""
    if errors:
        raise next((each for each in errors if isinstance(each, Exception)), errors[0])


class PipelineProcessing(Processing):
    """The blocking handle of several stages.

    Args:
        stages: each stage follows those that it reads.
        start: starts the workers of a stage.
    """

    def __init__(self, stages: Sequence[PlannedStage], start: Callable[[PlannedStage], StageHandle]) -> None:
        self._stages = stages
        self._start = start
        self._started: list[StageHandle] = []
        self._stopping = threading.Event()
        self._start_error: Exception | None = None
        self._ended = threading.Event()
        try:
            for stage in stages[:1] if stages[0].work.until_end else stages:
                self._started.append(start(stage))
        except BaseException:
            self._request_stop()
            raise
        threading.Thread(target=self._drive, name=f"raftlog-{stages[-1].work.group}", daemon=True).start()

    def _drive(self) -> None:
        started = self._started
        try:
            for stage in self._stages[len(started) :]:
                started[-1].has_ended(None)
                if self._stopping.is_set() or not started[-1].has_reached_end:
                    break
                started.append(self._start(stage))
                if self._stopping.is_set():  # stop() may have missed the new stage
                    self._request_stop()
            if not self._stages[0].work.until_end:
                while not (started[-1].has_ended(_CHECK_S) or any(each.has_ended(0) for each in started)):
                    pass
                self._request_stop()
            for each in started:
                each.has_ended(None)
        except Exception as error:  # noqa: BLE001  wait() raises it
            self._start_error = error
            log_failure(error)
        finally:
            self._ended.set()

    def _request_stop(self) -> None:
        self._stopping.set()
        for each in self._started:
            each.request_stop()

    @property
    def stats(self) -> ProcessStats:
        """The counters so far. The records and watermarks are the last stage's, and the rest is summed."""
        return combined_stats([each.stats for each in self._started], len(self._stages))

    def done(self) -> bool:
        """Return whether all stages have ended."""
        return self._ended.is_set()

    def wait(self, timeout: float | None = None) -> ProcessStats:
        """Block until all stages have ended. See :meth:`Processing.wait`."""
        if not self._ended.wait(timeout):
            raise not_ended(timeout)
        return self._outcome(lambda each: each.wait(0))

    def stop(self, timeout: float | None = STOP_S) -> ProcessStats:
        """Stop all stages after their current batches. See :meth:`Processing.stop`."""
        self._request_stop()
        self._ended.wait(timeout)
        return self._outcome(lambda each: each.stop(0))

    def _outcome(self, finish: Callable[[StageHandle], object]) -> ProcessStats:
        errors: list[BaseException] = [] if self._start_error is None else [self._start_error]
        for each in self._started:
            try:
                finish(each)
            except (Exception, SystemExit) as error:  # noqa: BLE001  the first one is raised below
                errors.append(error)
        _raise_first(errors)
        return self.stats

    def _end(self) -> None:
        """Cancel all stages immediately. See :class:`raftlog.client.cluster.process_client.Closable`."""
        self._stopping.set()
        for each in self._started:
            each._end()


class AioPipelineProcessing(AioProcessing):
    """The asyncio version of :class:`PipelineProcessing`."""

    def __init__(
        self, stages: Sequence[PlannedStage], start: Callable[[PlannedStage], AioProcessing]
    ) -> None:
        self._stages = stages
        self._start = start
        self._started = [start(each) for each in (stages[:1] if stages[0].work.until_end else stages)]
        self._is_stopping = False
        self._driving = asyncio.create_task(self._drive())

    async def _drive(self) -> None:
        started = self._started
        for stage in self._stages[len(started) :]:
            await asyncio.wait([started[-1]._run])
            if self._is_stopping or not started[-1].has_reached_end:
                return
            started.append(self._start(stage))
        if not self._stages[0].work.until_end:
            await asyncio.wait([each._run for each in started], return_when=asyncio.FIRST_COMPLETED)
            self.request_stop()
        await asyncio.wait([each._run for each in started])

    def request_stop(self) -> None:
        """Ask all stages to end after their current calls, without waiting for them."""
        self._is_stopping = True
        for each in self._started:
            each.request_stop()

    @property
    def has_reached_end(self) -> bool:
        """Whether all stages have processed everything that ``until`` asked for."""
        return len(self._started) == len(self._stages) and self._started[-1].has_reached_end

    @property
    def stats(self) -> ProcessStats:
        """The counters so far. See :attr:`PipelineProcessing.stats`."""
        return combined_stats([each.stats for each in self._started], len(self._stages))

    def done(self) -> bool:
        """Return whether all stages have ended."""
        return self._driving.done()

    async def wait(self, timeout: float | None = None) -> ProcessStats:
        """Wait until all stages have ended. See :meth:`raftlog.Processing.wait`."""
        await asyncio.wait([self._driving], timeout=timeout)
        if not self._driving.done():
            raise not_ended(timeout)
        return await self._outcome(AioProcessing.wait)

    async def stop(self, timeout: float | None = STOP_S) -> ProcessStats:
        """Stop all stages after their current batches. See :meth:`raftlog.Processing.stop`."""
        self.request_stop()
        await asyncio.wait([self._driving], timeout=timeout)
        return await self._outcome(AioProcessing.stop)

    async def _outcome(self, finish: Callable[[AioProcessing, float], Awaitable[object]]) -> ProcessStats:
        errors: list[BaseException] = []
        for each in self._started:
            try:
                await finish(each, 0)
            except (Exception, SystemExit) as error:  # noqa: BLE001  the first one is raised below
                errors.append(error)
        _raise_first(errors)
        if self._driving.done():
            self._driving.result()  # raises if a stage could not be started
        return self.stats
