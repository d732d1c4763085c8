"""Defers sends that a delivery callback makes to a topic which the producer has not loaded yet.

A callback runs on the event loop, and cannot block there until the topic's metadata arrives. It therefore
gets a Delivery immediately, and the records are buffered once the topic is loaded.
"""

import copy
from collections.abc import Awaitable, Callable, Iterator, Sized
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from raftlog.client.producer.accumulator import Accumulator
from raftlog.client.producer.batches import ProducerBatch
from raftlog.client.producer.delivery import NO_OFFSET, BatchDelivery, Completion, Delivery
from raftlog.client.producer.gate import Gate, RunningCall
from raftlog.client.producer.transaction_manager import TransactionManager
from raftlog.client.producer.waiting_sends import Chunk, PendingRecord, WaitingSends
from raftlog.errors import RaftlogError


class Core(Protocol):
    """The part of ``ProducerCore`` that deferred sends use."""

    @property
    def accumulator(self) -> Accumulator: ...
    @property
    def waiting_sends(self) -> WaitingSends: ...
    @property
    def transactions(self) -> TransactionManager | None: ...
    @property
    def max_block_s(self) -> float: ...

    async def load_topic(self, name: str, timeout: float, partition: int | None = None) -> None: ...
    def split(
        self, gate: Gate, topic: str, values: Any, keys: Any, partition: int | None, timestamp_ms: int | None
    ) -> Iterator[Chunk]: ...
    def complete_deferred(
        self, placeholder: Completion, error: BaseException | None, offset: int = NO_OFFSET
    ) -> None: ...


@dataclass(frozen=True, slots=True)
class _Deferred:
    """One deferred ``send`` or ``send_batch``."""

    call: RunningCall
    """The call lasts until the records are buffered, so that a commit waits for them."""
    placeholder: Completion
    buffer: Callable[[Gate, Completion], Awaitable[None]]
    """Buffers the records. If the coroutine is cancelled, the function is called again and resumes."""


class DeferredSends:
    """The sends of one producer that are waiting for topic metadata. Used only on the event loop.

    Args:
        core: The producer's core.
        keep_running: See :meth:`raftlog.client.cluster.cluster_client.ClusterClient.keep_running`.
    """

    def __init__(self, core: Core, keep_running: Callable[[Callable[[], Any]], None]) -> None:
        self._core = core
        self._keep_running = keep_running
        self._waiting: dict[str, list[_Deferred]] = {}
        """The deferred sends of each topic, in call order."""

    def send(self, pending: PendingRecord) -> Delivery:
        """Buffer a record as soon as its topic is known."""
        placeholder = self._put(pending.gate, pending.record.topic, 1, partial(self._send, pending))
        return Delivery(placeholder, 0, pending.record.timestamp_ms)

    def send_batch(
        self, gate: Gate, topic: str, values: Any, keys: Any, partition: int | None, timestamp_ms: Any
    ) -> BatchDelivery:
        """Buffer the records of a ``send_batch`` as soon as their topic is known.

        Errors that ``send_batch`` would raise are reported through the returned delivery instead.
        """
        batches = _Batches(
            self._core,
            topic,
            values=_defensive_copy(values),
            keys=_defensive_copy(keys),
            partition=partition,
            timestamp_ms=timestamp_ms,
        )
        count = len(values) if isinstance(values, Sized) else 1
        placeholder = self._put(gate, topic, count, batches.send)
        batches.delivery = BatchDelivery([placeholder])
        return batches.delivery

    def _put(
        self, gate: Gate, topic: str, count: int, buffer: Callable[[Gate, Completion], Awaitable[None]]
    ) -> Completion:
        call = RunningCall(gate)

        accumulator = self._core.accumulator
        placeholder = Completion(topic, NO_OFFSET, accumulator.inbox.loop)
        placeholder.count = count
        accumulator.deferred_placeholders[placeholder] = None

        waiting = self._waiting.setdefault(topic, [])
        waiting.append(_Deferred(call, placeholder, buffer))
        if len(waiting) == 1:  # Otherwise the topic's task is already running.
            self._keep_running(partial(self._send_all, topic))
        return placeholder

    async def _send_all(self, topic: str) -> None:
        """Look up a topic, and then buffer the sends that were deferred for it, in order. If the lookup
        fails, fail them all.
        """
        core = self._core
        waiting = self._waiting[topic]
        lookup_error: RaftlogError | None = None
        try:
            await core.load_topic(topic, core.max_block_s)
        except RaftlogError as error:
            lookup_error = error

        while waiting:
            deferred = waiting[0]
            try:
                if lookup_error is not None:
                    raise lookup_error
                # A send that began between two transactions belongs to the one that is open now, after the
                # lookup.
                deferred.call.join_transaction(core.accumulator.gate)
                await deferred.buffer(deferred.call.gate, deferred.placeholder)
            except Exception as error:  # noqa: BLE001  The program's generator may raise anything.
                self._fail(deferred, error)
            deferred.call.end(None)
            waiting.pop(0)

        del self._waiting[topic]
        core.accumulator.close_open_batches()  # skip linger: these records have already waited

    def _fail(self, deferred: _Deferred, error: Exception) -> None:
        # The callback has got a Delivery, so the record counts as sent. Like any other record that is not
        # delivered, it must keep its transaction from committing.
        if self._core.transactions is not None:
            self._core.transactions.fail_for_call(deferred.call.gate, error)
        self._core.complete_deferred(deferred.placeholder, error)

    async def _send(self, pending: PendingRecord, gate: Gate, placeholder: Completion) -> None:
        pending.gate = gate
        sent = await self._core.waiting_sends.send(pending, timeout=None)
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

    def __init__(
        self, core: Core, topic: str, values: Any, keys: Any, partition: int | None, timestamp_ms: int | None
    ) -> None:
        self._core = core
        self._topic = topic
        self._values = values
        self._keys = keys
        self._partition = partition
        self._timestamp_ms = timestamp_ms
        self._remaining_chunks: Iterator[Chunk] | None = None
        self._chunks: list[Chunk] = []
        """The chunks that have been read. Only the last one may have batches that are not buffered yet."""
        self.delivery: BatchDelivery

    async def send(self, gate: Gate, placeholder: Completion) -> None:
        """Encode and buffer the batches, resuming where a cancelled call stopped.

        The program already holds the call's Delivery. Until the real batches are done, that waits for
        ``placeholder``.
        """
        core = self._core
        try:
            # Only the first call splits the records into chunks.
            if self._remaining_chunks is None:
                await core.load_topic(self._topic, core.max_block_s, partition=self._partition)
                self._remaining_chunks = core.split(
                    gate,
                    self._topic,
                    values=self._values,
                    keys=self._keys,
                    partition=self._partition,
                    timestamp_ms=self._timestamp_ms,
                )
            if self._chunks:  # A cancelled call may have left the last chunk unfinished.
                await core.waiting_sends.send_chunk(self._chunks[-1], timeout=None)
            for chunk in self._remaining_chunks:
                self._chunks.append(chunk)
                await core.waiting_sends.send_chunk(chunk, timeout=None)
        except Exception:
            # The delivery has so far stood for a placeholder. Let it cover the batches that were buffered
            # too, so that it reports them as well as the error.
            self.delivery._stand_for([*self._buffered(), placeholder], placeholder)
            raise

        complete = partial(core.complete_deferred, placeholder, None)
        self.delivery._when_sent(self._buffered(), placeholder, complete)

    def _buffered(self) -> list[ProducerBatch]:
        return [batch for chunk in self._chunks for batch in chunk.buffered]


def _defensive_copy(collection: Any) -> Any:
    """Copy a collection that the user could modify before it is sent. Arrow columns are immutable and need no
    copy.
    """
    is_arrow = type(collection).__module__.partition(".")[0] == "pyarrow"
    if isinstance(collection, Sized) and not is_arrow:
        return copy.copy(collection)
    return collection
