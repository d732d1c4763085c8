"""Implements ``log.process`` for ``raftlog.aio``, with one worker that runs as an asyncio task."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import Any, Self

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.handle import leaving
from raftlog.client.processing.outcome import STOP_S, log_failure, outcome
from raftlog.client.processing.output import await_all
from raftlog.client.processing.process_loop import ProcessLoop
from raftlog.client.processing.source import MakeSource
from raftlog.client.processing.work import ProcessStats, Work
from raftlog.errors import RequestTimeout
from raftlog.record.types import Record


class AioProcessing:
    """The asyncio version of :class:`raftlog.Processing`, bound to the event loop on which it was started.

    Args:
        cluster: the cluster client of that event loop.
        work: the arguments of ``log.process``.
        function: called with one record at a time. It may be asynchronous. A regular function runs on the
            event loop, and should return quickly.
        make_source: creates the source of the records.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        work: Work,
        function: Callable[[Record], Any],
        make_source: MakeSource,
    ) -> None:
        self._loop = ProcessLoop(cluster, work, make_source(cluster, work), partial(await_all, function))
        self._run = asyncio.get_running_loop().create_task(self._loop.run())

    @property
    def closed(self) -> bool:
        """Whether the worker has ended, like :meth:`done`."""
        return self.done()

    @property
    def stats(self) -> ProcessStats:
        """The worker's counters so far. See :attr:`raftlog.Processing.stats`."""
        return self._loop.stats

    def done(self) -> bool:
        """Return whether the worker has ended. See :meth:`raftlog.Processing.done`."""
        return self._run.done()

    async def wait(self, timeout: float | None = None) -> ProcessStats:
        """Wait until the worker has ended. See :meth:`raftlog.Processing.wait`."""
        await asyncio.wait([self._run], timeout=timeout)
        return outcome(self._run, timeout)

    async def stop(self, timeout: float | None = STOP_S) -> ProcessStats:
        """Stop the worker after its current batch. See :meth:`raftlog.Processing.stop`."""
        self._loop.stop()
        try:
            return await self.wait(timeout)
        except RequestTimeout:
            self._run.cancel()
            raise

    async def close(self) -> None:
        """Stop the worker, and log its error instead of raising it. See :meth:`raftlog.Processing.close`."""
        try:
            await self.stop()
        except Exception as failure:  # noqa: BLE001  the user's function may have raised anything
            log_failure(failure)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with leaving(error):
            await self.stop()
