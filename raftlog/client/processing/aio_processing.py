"""``log.process`` of ``raftlog.aio``: one worker, as a task of the running event loop."""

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
    """As :class:`raftlog.Processing`, on the loop on which it was started.

    Args:
        cluster: the client of that loop.
        work: what the loop is to do.
        function: called with one record at a time. It may be asynchronous. If it is not, it is called on the
            event loop, and should be short.
        make_source: makes the source of its records.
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
        """The same as :meth:`done`."""
        return self.done()

    @property
    def stats(self) -> ProcessStats:
        """As :attr:`raftlog.Processing.stats`."""
        return self._loop.stats

    def done(self) -> bool:
        """As :meth:`raftlog.Processing.done`."""
        return self._run.done()

    async def wait(self, timeout: float | None = None) -> ProcessStats:
        """As :meth:`raftlog.Processing.wait`."""
        await asyncio.wait([self._run], timeout=timeout)
        return outcome(self._run, timeout)

    async def stop(self, timeout: float | None = STOP_S) -> ProcessStats:
        """As :meth:`raftlog.Processing.stop`."""
        self._loop.stop()
        try:
            return await self.wait(timeout)
        except RequestTimeout:
            self._run.cancel()
            raise

    async def close(self) -> None:
        """As :meth:`raftlog.Processing.close`."""
        try:
            await self.stop()
        except Exception as failure:  # noqa: BLE001  an error of the user's function may have ended it
            log_failure(failure)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with leaving(error):
            await self.stop()
