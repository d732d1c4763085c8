"""Implements ``log.process`` with one in-process worker. The loop runs on the I/O thread, and calls the
user's function on other threads.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from raftlog.client.cluster.process_client import ProcessClient
from raftlog.client.cluster.waiting import wait_until_done
from raftlog.client.work.gate import GatedLoop
from raftlog.client.work.work import ProcessStats, Work
from raftlog.errors import RequestTimeout
from raftlog.processing.calling.caller import Caller
from raftlog.processing.failures.failure_policy import FailureHistory
from raftlog.processing.planning.stages import PlannedStage
from raftlog.processing.source_protocol import MakeSource
from raftlog.processing.workers.gating import gated_outcome
from raftlog.processing.workers.meter import showing_progress
from raftlog.processing.workers.outcome import Processing
from raftlog.processing.workers.process_loop import ProcessLoop
from raftlog.processing.workers.supervisor import Report

_running: set[Processing] = set()
"""Keeps the handles of running loops alive, so that a loop continues even if the user drops its handle."""


class ThreadProcessing(Processing):
    """A handle for a ``log.process`` worker that runs in this process.

    Args:
        owner: the Log. This handle keeps it alive, because a garbage-collected Log closes its connections.
        client: the Log's client in this process.
        work: the arguments of ``log.process``.
        caller: calls the user's function.
        make_source: creates the source of the records.
        is_in_pool: whether a supervisor runs this worker. The supervisor then measures the group's lag, and
            waits at the gate of a deployment.
        checked: the stages to validate during a deploy, before the old version is stopped.
        history: the failures of the worker that this one replaces.
    """

    def __init__(
        self,
        owner: object,
        client: ProcessClient,
        work: Work,
        caller: Caller,
        make_source: MakeSource,
        *,
        is_in_pool: bool,
        checked: Sequence[PlannedStage] = (),
        history: FailureHistory | None = None,
    ) -> None:
        self._owner = owner
        self._io = client.io
        self._work = work
        self._loop = ProcessLoop(
            client.cluster, work, make_source, caller, is_in_pool=is_in_pool, history=history
        )
        if not is_in_pool:
            self._loop.join_gate(self.request_stop, checked)

        self._run = asyncio.run_coroutine_threadsafe(self._loop.run(), client.io.loop)
        _running.add(self)
        self._run.add_done_callback(lambda _: _running.discard(self))

    @property
    def stats(self) -> ProcessStats:
        """The worker's counters so far."""
        return self._loop.stats

    def done(self) -> bool:
        """Return whether the worker has ended."""
        return self._run.done()

    def _wait(self, timeout: float | None) -> ProcessStats:
        with showing_progress(self._work, self._loop.stats, self._loop.meter):
            self.has_ended(timeout)
        return gated_outcome(self._loop.gated, self._run, timeout, expects_end=self._work.until_end)

    def has_ended(self, timeout: float | None) -> bool:
        """Wait up to ``timeout`` seconds for the worker to end, and return whether it has."""
        wait_until_done(self._run, timeout)
        return self._run.done()

    @property
    def gated(self) -> GatedLoop | None:
        """The handle through which a deployment starts and watches this processor, or None outside a
        deployment.
        """
        return self._loop.gated

    @property
    def has_reached_end(self) -> bool:
        """Whether the worker has finished because it has processed all records up to the end set by
        ``until``.
        """
        return self._run.done() and self._loop.has_reached_end

    def report(self) -> Report:
        """Return a consistent snapshot of the worker's progress, for its supervisor."""

        async def snapshot() -> Report:
            loop = self._loop
            stats = replace(loop.stats)
            return Report(stats, loop.busy_s(), self._run.done(), loop.failure_history(), loop.failed_calls())

        return self._io.call(snapshot())

    def last_error(self) -> str | None:
        """Return the worker's latest error, for its supervisor."""
        return self._loop.last_error()

    def request_stop(self) -> None:
        """Ask the worker to end after its current calls, without waiting for it."""
        self._io.call_soon(self._loop.stop)

    def _end(self) -> None:
        """Cancel the worker immediately. Another member of the group processes the current batch again.

        See :class:`raftlog.client.cluster.process_client.Closable`.
        """
        self._run.cancel()

    def _stop(self, timeout: float | None) -> ProcessStats:
        self.request_stop()
        self.has_ended(timeout)
        try:
            return gated_outcome(self._loop.gated, self._run, timeout)
        except RequestTimeout:
            self._run.cancel()
            raise
