"""Defers sends that a delivery callback makes to a topic which the producer has not loaded yet.

A callback runs on the event loop, and cannot block there until the topic's metadata arrives. It therefore
gets a Delivery immediately, and the records are buffered once the topic is loaded.
"""

from __future__ import annotations

import copy
from collections.abc import Awaitable, Callable, Iterator, Sized
from functools import partial
from typing import Any, Protocol, TypeAlias

from raftlog.client.cluster.waiting import wait_until
from raftlog.client.producer.accumulator import Accumulator
from raftlog.client.producer.batches import ProducerBatch
from raftlog.client.producer.delivery import NO_OFFSET, BatchDelivery, Completion, Delivery
from raftlog.client.producer.routes import EncodedBatch, Pending
from raftlog.errors import RaftlogError

Work: TypeAlias = Callable[[Completion], Awaitable[None]]
"""A coroutine function that buffers the records of a deferred send. If it is cancelled, it is called again
and resumes.
"""


class Core(Protocol):
    """The part of ``ProducerCore`` that deferred sends use."""

    @property
    def accumulator(self) -> Accumulator: ...
    @property
    def max_block_s(self) -> float: ...

    async def load_topic(self, name: str, timeout: float, partition: int | None = None) -> None: ...
    def resume(self, pending: Pending) -> Delivery | Pending: ...
    def split(
        self, topic: str, values: Any, keys: Any, partition: int | None, timestamp_ms: int | None
    ) -> Iterator[EncodedBatch]: ...
    def buffer_batch(self, encoded: EncodedBatch) -> ProducerBatch | None: ...
    def complete_deferred(
        self, placeholder: Completion, error: BaseException | None, offset: int = NO_OFFSET
    ) -> None: ...


class DeferredSends:
    """The sends of one producer that are waiting for topic metadata. Used only on the event loop.

    Args:
        core: The producer's core.
        keep_running: See :meth:`raftlog.client.cluster.cluster_client.ClusterClient.keep_running`.
    """

    def __init__(self, core: Core, keep_running: Callable[[Callable[[], Any]], None]) -> None:
        self._core = core
        self._keep_running = keep_running
        self._waiting: dict[str, list[tuple[Work, Completion]]] = {}
        """The deferred sends of each topic, in call order."""

    def send(self, pending: Pending) -> Delivery:
        """Buffer a record as soon as its topic is known."""
        placeholder = self._put(pending.topic, 1, partial(self._send, pending))
        return Delivery(placeholder, 0, pending.arguments[-1])

    def send_batch(self, topic: str, values: Any, keys: Any, *how: Any) -> BatchDelivery:
        """Buffer the records of a ``send_batch`` as soon as their topic is known.

        Errors that ``send_batch`` would raise are reported through the returned delivery instead.
        """
        batches = _Batches(self._core, topic, (_defensive_copy(values), _defensive_copy(keys), *how))
        placeholder = self._put(topic, len(values) if isinstance(values, Sized) else 1, batches.send)
        batches.delivery = BatchDelivery([placeholder])
        return batches.delivery

    def _put(self, topic: str, count: int, work: Work) -> Completion:
        accumulator = self._core.accumulator
        placeholder = Completion(topic, NO_OFFSET, accumulator.inbox.loop)
        placeholder.count = count
        accumulator.expected[placeholder] = None
        waiting = self._waiting.setdefault(topic, [])
        waiting.append((work, placeholder))
        if len(waiting) == 1:
            self._keep_running(partial(self._send_all, topic))
        return placeholder

    async def _send_all(self, topic: str) -> None:
        core, waiting = self._core, self._waiting[topic]
        unknown: RaftlogError | None = None
        try:
            await core.load_topic(topic, core.max_block_s)
        except RaftlogError as error:
            unknown = error
        while waiting:
            work, placeholder = waiting[0]
            try:
                if unknown is not None:
                    raise unknown
                await work(placeholder)
            except RaftlogError as error:
                self._core.complete_deferred(placeholder, error)
            waiting.pop(0)
        del self._waiting[topic]
        core.accumulator.close_open_batches()  # skip linger: these records have already waited

    async def _send(self, pending: Pending, placeholder: Completion) -> None:
        core = self._core
        while not isinstance(sent := core.resume(pending), Delivery):
            if sent.needs_topic:
                await core.load_topic(pending.topic, core.max_block_s, pending.partition)
            else:
                await wait_until(core.accumulator.when_room, None)
        sent.add_done_callback(partial(self._sent, placeholder))

    def _sent(self, placeholder: Completion, sent: Delivery) -> None:
        error = sent.exception()
        if error is None:
            metadata = sent.result()
            placeholder.partition = metadata.partition
            self._core.complete_deferred(placeholder, None, metadata.offset)
        else:
            self._core.complete_deferred(placeholder, error)


class _Batches:
    """The progress of one deferred ``send_batch`` call."""

    def __init__(self, core: Core, topic: str, arguments: tuple[Any, ...]) -> None:
        self._core = core
        self._topic = topic
        self._arguments = arguments
        self._encoded: Iterator[EncodedBatch] | None = None
        self._next: EncodedBatch | None = None
        self._buffered: list[ProducerBatch] = []
        self.delivery: BatchDelivery

    async def send(self, placeholder: Completion) -> None:
        """Encode and buffer the batches, resuming where a cancelled call stopped. See :data:`Work`."""
        core = self._core
        try:
            if self._encoded is None:
                await core.load_topic(self._topic, core.max_block_s, partition=self._arguments[2])
                self._encoded = core.split(self._topic, *self._arguments)
            while (each := self._next or next(self._encoded, None)) is not None:
                self._next = each
                while (batch := core.buffer_batch(each)) is None:
                    await wait_until(core.accumulator.when_room, None)
                self._next = None
                self._buffered.append(batch)
        except RaftlogError:
            self.delivery.stand_for([*self._buffered, placeholder], placeholder)
            raise
        self.delivery.when_sent(
            self._buffered, placeholder, partial(core.complete_deferred, placeholder, None)
        )


def _defensive_copy(given: Any) -> Any:
    """Copy a collection that the user could modify before it is sent. Arrow columns are immutable and need no
    copy.
    """
    is_fixed = type(given).__module__.partition(".")[0] == "pyarrow"
    return copy.copy(given) if isinstance(given, Sized) and not is_fixed else given
