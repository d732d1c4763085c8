"""``log.process`` with one worker: the loop runs on the I/O thread, and calls the user's function on a thread
of its own."""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections.abc import Iterable
from functools import partial

from raftlog.client.cluster.process_client import ProcessClient
from raftlog.client.processing.outcome import STOP_S, Processing, outcome
from raftlog.client.processing.output import Called, Function, call_all
from raftlog.client.processing.process_loop import ProcessLoop
from raftlog.client.processing.source import MakeSource
from raftlog.client.processing.work import ProcessStats, Work
from raftlog.errors import Closed, RequestTimeout
from raftlog.record.types import Record

_running: set[Processing] = set()
"""Keeps the handles of running loops alive: a user may drop a handle, and its loop continues."""


class ThreadProcessing(Processing):
    """A worker in this process.

    Args:
        owner: the Log, which this keeps alive: a Log that is garbage-collected closes its connections.
        client: the Log's client in this process.
        work: what the loop is to do.
        function: called with one record at a time.
        make_source: makes the source of its records.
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

    async def _call(self, function: Function, records: Iterable[Record], called: list[Called]) -> None:
        running = asyncio.get_running_loop()
        try:
            calling = running.run_in_executor(self._executor, call_all, function, records, called)
        except RuntimeError as error:  # the process ends, and there are no more threads
            raise Closed("the process is ending") from error
        await calling

    def _forget(self, _: object) -> None:
        _running.discard(self)
        self._executor.shutdown(wait=False)

    @property
    def stats(self) -> ProcessStats:
        """See :class:`Processing`."""
        return self._loop.stats

    def done(self) -> bool:
        """See :class:`Processing`."""
        return self._run.done()

    def wait(self, timeout: float | None = None) -> ProcessStats:
        """See :class:`Processing`."""
        concurrent.futures.wait([self._run], timeout)
        return outcome(self._run, timeout)

    def _end(self) -> None:
        """See :class:`raftlog.client.cluster.process_client.Closable`. The group's next member processes the
        present batch again."""
        self._run.cancel()

    def stop(self, timeout: float | None = STOP_S) -> ProcessStats:
        """See :class:`Processing`."""
        self._io.call_soon(self._loop.stop)
        try:
            return self.wait(timeout)
        except RequestTimeout:
            self._run.cancel()
            raise
