"""Implements ``log.process`` with one in-process worker. The loop runs on the I/O thread, and calls the
user's function on a dedicated thread.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections.abc import Iterable
from functools import partial

from raftlog.client.cluster.process_client import ProcessClient
from raftlog.client.processing.outcome import STOP_S, Processing, outcome
from raftlog.client.processing.output import CallResult, Function, call_all
from raftlog.client.processing.process_loop import ProcessLoop
from raftlog.client.processing.source import MakeSource
from raftlog.client.processing.work import ProcessStats, Work
from raftlog.errors import Closed, RequestTimeout
from raftlog.record.types import Record

_running: set[Processing] = set()
"""Keeps the handles of running loops alive, so that a loop continues even if the user drops its handle."""


class ThreadProcessing(Processing):
    """A handle for a ``log.process`` worker that runs in this process.

    Args:
        owner: the Log. This handle keeps it alive, because a garbage-collected Log closes its connections.
        client: the Log's client in this process.
        work: the arguments of ``log.process``.
        function: called with one record at a time.
        make_source: creates the source of the records.
    """

    def __init__(
        self,
        owner: object,
        client: ProcessClient,
        work: Work,
        function: Function,
        make_source: MakeSource,
    ) -> None:
        self._owner = owner
        self._io = client.io
        self._executor = concurrent.futures.ThreadPoolExecutor(1, f"raftlog-{work.group}")
        source = make_source(client.cluster, work)
        self._loop = ProcessLoop(client.cluster, work, source, partial(self._call, function))
        self._run = asyncio.run_coroutine_threadsafe(self._loop.run(), client.io.loop)
        _running.add(self)
        self._run.add_done_callback(self._forget)

    async def _call(self, function: Function, records: Iterable[Record], called: list[CallResult]) -> None:
        running = asyncio.get_running_loop()
        try:
            calling = running.run_in_executor(self._executor, call_all, function, records, called)
        # the interpreter is shutting down, so the executor accepts no more work
        except RuntimeError as error:
            raise Closed("the process is exiting") from error
        await calling

    def _forget(self, _: object) -> None:
        _running.discard(self)
        self._executor.shutdown(wait=False)

    @property
    def stats(self) -> ProcessStats:
        """The worker's counters so far."""
        return self._loop.stats

    def done(self) -> bool:
        """Return whether the worker has ended."""
        return self._run.done()

    def wait(self, timeout: float | None = None) -> ProcessStats:
        """Block until the worker has ended. See :meth:`Processing.wait`."""
        concurrent.futures.wait([self._run], timeout)
        return outcome(self._run, timeout)

    def _end(self) -> None:
        """Cancel the worker immediately. Another member of the group processes the current batch again.

        See :class:`raftlog.client.cluster.process_client.Closable`.
        """
        self._run.cancel()

    def stop(self, timeout: float | None = STOP_S) -> ProcessStats:
        """Stop the worker after its current batch. See :meth:`Processing.stop`."""
        self._io.call_soon(self._loop.stop)
        try:
            return self.wait(timeout)
        except RequestTimeout:
            self._run.cancel()
            raise
