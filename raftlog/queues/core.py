"""The queue implementation that the blocking and asyncio handles share. It runs on one event loop."""

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final

from raftlog.client.cluster import sigterm
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.outages import inherits_deadline, no_deadline
from raftlog.client.producer.core import ProducerCore
from raftlog.config import KIB, ProducerConfig, QueueConfig
from raftlog.errors import Closed
from raftlog.queues.context import QueueContext
from raftlog.queues.custom_ids import put_once
from raftlog.queues.encoding import Header, TaskEncoder
from raftlog.queues.lookup import TaskLookup
from raftlog.queues.settling import Settler
from raftlog.queues.worker import Worker

log = logging.getLogger("raftlog.client")

PUT_SETTINGS: Final = ProducerConfig(batch_bytes=16 * KIB)
"""The settings of the producer that writes tasks. Batches are kept small, because a worker that receives one
task of a batch has to download the whole batch.
"""
CLOSE_TIMEOUT_S: Final = 30.0
"""How long ``close`` waits for the brokers to commit the remaining task outcomes."""
MIN_OPEN_TIMEOUT_S: Final = 5.0
"""Minimum time allowed for opening a queue, so that a missing topic is reported even if the caller's timeout
is very short.
"""
_IDLE_CHECK_INTERVAL_S: Final = 1.0


class QueueCore:
    """Creates the parts of one queue handle, starts its worker on first use, and shuts everything down.

    The arguments are those of :class:`~raftlog.queues.context.QueueContext`.
    """

    def __init__(
        self, cluster: ClusterClient, topic: str, config: QueueConfig, call_soon: Callable[..., object]
    ) -> None:
        self.context: Final = QueueContext(cluster, topic, config, call_soon)
        self.encoder: Final = TaskEncoder(self.context)
        self.lookup: Final = TaskLookup(self.context)
        self.is_stopped = False
        """True once :meth:`stop` has been called. The process then starts no new tasks."""
        self._is_stopped_for_good = False
        self._worker_wait_timeouts: set[asyncio.Timeout] = set()
        self._cluster = cluster
        self._settler: Settler | None = None
        self._starting_worker = asyncio.Lock()
        self._producers: list[ProducerCore] = []

    @property
    def settler(self) -> Settler:
        """The object that settles the worker's tasks. :meth:`worker` must have been called first."""
        assert self._settler is not None, "a task cannot exist without a worker"
        return self._settler

    def adopt_producer(self, producer: ProducerCore) -> None:
        """Take ownership of a producer that writes tasks, so that it is closed with the queue.
        Thread-safe.
        """
        producer.has_owner = True
        self._producers.append(producer)

    def remember_issued_ids(self, ids: list[str]) -> list[str]:
        """Return the ids of tasks that were just put, and remember that they are valid. Thread-safe."""
        self.context.ids.remember(ids)
        return ids

    async def put_once(self, task_id: str, record: tuple[str, bytes | None, Any, Iterable[Header]]) -> str:
        """Write a record built by the encoder, unless a task with this id already exists."""
        _, value, key, headers = record
        topic = await self.context.open()
        await self.context.prepare_for_put()
        await put_once(self._cluster, topic, task_id, value=value, key=key, headers=headers)
        return task_id

    async def worker(self) -> Worker:
        """Return the worker that fetches tasks for this process, creating it if needed.

        If the brokers are unreachable, wait for them indefinitely, just as a running worker does.

        Raises:
            UnknownTopic, InvalidTopic, Closed.
        """
        self.context.is_group_established = True
        with no_deadline():
            return await self._start_worker()

    @inherits_deadline
    async def _start_worker(self) -> Worker:
        await self.context.open()
        # The threads of a process start at the same time, and only one of them should store the settings.
        async with self._starting_worker:
            old = self._settler
            if old is None or old.worker.is_outdated:
                await self.context.open_as_worker()
                # Open again, which raises if the queue was closed while the settings were being stored.
                self._settler = Settler(self.context, await self.context.open())
                sigterm.add_queue(self, asyncio.get_running_loop())
                if old is not None:  # the topic was deleted and recreated
                    old.worker.leases.lose_all()
                    self._cluster.spawn(old.worker.close())
                    self._cluster.spawn(old.writer.stop())
        return self.settler.worker

    async def worker_within(self, timeout: float | None) -> Worker | None:
        """Return the :meth:`worker`, or None if the queue is stopped or the timeout expires. The timeout is
        raised to at least :data:`MIN_OPEN_TIMEOUT_S`.
        """
        if self.is_stopped:
            return None

        seconds = None if timeout is None else max(timeout, MIN_OPEN_TIMEOUT_S)
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds) as waiting:
                # Stopping the queue ends this wait, by making the timeout expire.
                self._worker_wait_timeouts.add(waiting)
                try:
                    worker = await self.worker()
                finally:
                    self._worker_wait_timeouts.discard(waiting)
                return None if self.is_stopped else worker
        return None

    def stop(self, *, is_final: bool = True) -> None:
        """Stop starting new tasks, for good or until :meth:`resume`. Thread-safe, and safe to call from a
        signal handler.
        """
        if is_final:
            self._is_stopped_for_good = True
        self.is_stopped = True
        if not (self.context.is_closed or self.context.is_inherited):
            self.context.call_soon(self._stop)

    def _stop(self) -> None:
        for waiting in self._worker_wait_timeouts:
            if not waiting.expired():
                waiting.reschedule(asyncio.get_running_loop().time())
        if self._settler is not None and not self.context.is_closed:
            self._settler.worker.stop()
            self._settler.writer.acknowledgements.send()

    def resume(self) -> None:
        """Start tasks again, unless a stop was final. Thread-safe."""
        if self.is_stopped and not self._is_stopped_for_good and not self.context.is_closed:
            self.is_stopped = False
            self.context.call_soon(self._resume)
        # A signal or another thread may have stopped the queue for good since the check.
        if self._is_stopped_for_good:
            self.stop()

    def _resume(self) -> None:
        if self._settler is not None:
            self._settler.worker.resume()

    async def flush(self) -> None:
        """Wait until the outcomes of all tasks settled so far are committed."""
        if self._settler is not None:
            await self._settler.writer.flush()

    def hold(self) -> None:
        """Start no more tasks, because SIGTERM has arrived. See ``client.cluster.sigterm``."""
        if not self.context.is_closed:
            with suppress(RuntimeError, Closed):  # The loop was closed.
                self.context.call_soon(self.settler.worker.prepare_to_leave)

    async def settle(self) -> None:
        """Commit the outcomes of the settled tasks and release the others, without waking the program."""
        if not self.context.is_closed:
            with suppress(TimeoutError):
                async with asyncio.timeout(sigterm.RELEASE_S / 2):
                    await self.settler.writer.drain()
            await self.settler.worker.leave()

    def close_when_idle(self) -> None:
        """Close the queue once it holds no tasks. A program may drop its handle and still settle tasks."""
        if self._settler is not None and any(self._settler.worker.leases.held.values()):
            asyncio.get_running_loop().call_later(_IDLE_CHECK_INTERVAL_S, self.close_when_idle)
        else:
            self._cluster.dependents.close_soon(self)

    async def close(self) -> None:
        """Commit the outcomes of the settled tasks, release the remaining tasks, and disconnect."""
        if self.context.is_closed:
            return
        self.context.close()

        # The settler exists only if this handle has taken tasks.
        if self._settler is not None:
            try:
                async with asyncio.timeout(CLOSE_TIMEOUT_S):
                    await self._settler.writer.drain()
            except TimeoutError:
                log.warning(
                    "queue %s: some task outcomes were not committed before closing, so other workers "
                    "will repeat those tasks",
                    self.context.topic,
                )
            await self._settler.worker.close()
            await self._settler.writer.stop()

        await self.lookup.close()
        for producer in self._producers:
            await producer.close(None)
            producer.raise_failures()
