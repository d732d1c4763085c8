"""Finishes the sends that cannot be buffered at once, for both producers and for callbacks.

Waiting happens only on the event loop. A thread that has to wait runs one of the coroutines of
:class:`WaitingSends` there, and blocks until it ends. If the loop itself is blocked, the thread withdraws its
records instead (see :class:`Withdrawal`).
"""

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property
from typing import NamedTuple, Protocol

from raftlog.client.cluster.waiting import Deadline
from raftlog.client.producer.accumulator import Accumulator
from raftlog.client.producer.batches import ProducerBatch
from raftlog.client.producer.delivery import Delivery
from raftlog.client.producer.gate import Gate, RunningCall
from raftlog.client.producer.headers import Pairs
from raftlog.client.producer.routes import EncodedBatch
from raftlog.client.producer.waiting_line import Claim, Place, Progress, Send, claim_all_keys, claim_keys
from raftlog.errors import BufferFull


class CheckedRecord(NamedTuple):
    """The arguments of a ``send``, after they were validated and serialised."""

    topic: str
    value: bytes | None
    key: bytes | None
    headers: Pairs
    partition: int | None
    timestamp_ms: int


class MustWait(Exception):
    """Says that a record cannot be buffered at once. Returning that would slow down every other ``send``."""

    def __init__(self, record: CheckedRecord, size: int, *, needs_topic: bool) -> None:
        self.record = record
        self.size = size
        self.needs_topic = needs_topic


class Core(Protocol):
    """The part of ``ProducerCore`` that waiting sends use."""

    @property
    def accumulator(self) -> Accumulator: ...
    @property
    def max_block_s(self) -> float: ...

    def knows_topic(self, topic: str, partition: int | None = None) -> bool: ...
    async def load_topic(self, name: str, timeout: float, partition: int | None = None) -> None: ...
    def send_checked(self, gate: Gate, record: CheckedRecord) -> Delivery: ...
    def buffer_full(self) -> BufferFull: ...


class Withdrawal:
    """Decides whether the event loop buffers a waiting send, or its thread gives up on it.

    Whichever of the two takes the lock first has claimed the send. The loop holds the lock only during an
    attempt, which never runs user code, and it never waits for the lock. The thread keeps it for good.
    """

    __slots__ = ("_lock",)

    def __init__(self) -> None:
        self._lock = threading.Lock()

    def attempt(self, buffer: Callable[[], Progress]) -> Progress:
        """Call ``buffer``, unless the send was withdrawn."""
        if not self._lock.acquire(blocking=False):
            return Progress.NONE
        try:
            return buffer()
        finally:
            self._lock.release()

    def withdraw(self) -> None:
        """Wait for the attempt that is running, if any, and prevent all later ones."""
        self._lock.acquire()


class PendingRecord:
    """The record of a ``send`` that could not be buffered at once. It implements ``waiting_line.Send``."""

    has_timeout_per_batch = False

    def __init__(self, core: Core, gate: Gate, reason: MustWait) -> None:
        self._core = core
        self.gate = gate
        self.record = reason.record
        self.size = reason.size
        self.needs_topic = reason.needs_topic
        self.delivery: Delivery | None = None
        """The record's Delivery, once it is buffered."""
        self.withdrawal = Withdrawal()

    @property
    def claim(self) -> Claim:
        """The record's claim in the line."""
        return claim_keys(self.record.topic, [self.record.key], self.record.partition)

    def check_wanted(self) -> None:
        """Raise an error if the transaction has ended, or the producer was closed."""
        self.gate.check_open()

    def buffer(self) -> Progress:
        """Buffer the record if it fits, without regard to the line."""
        return self.withdrawal.attempt(self._buffer)

    def _buffer(self) -> Progress:
        try:
            self.delivery = self._core.send_checked(self.gate, self.record)
        except MustWait as reason:
            self.needs_topic = reason.needs_topic
            return Progress.NEEDS_TOPIC if reason.needs_topic else Progress.NONE
        return Progress.FINISHED

    def try_to_pass(self, *, bypasses_line: bool = False) -> Delivery | None:
        """Buffer the record if it fits, and may pass the waiting sends. Thread-safe."""
        if self.needs_topic:
            return None
        if bypasses_line or self._core.accumulator.line.may_pass(self.claim):
            self._buffer()
        return self.delivery


class Chunk:
    """Validated records of a ``send_batch``, whose batches are encoded and buffered one at a time.

    It implements ``waiting_line.Send``. A list or a column is one chunk, and an iterator has several.

    Args:
        keys: The records' keys, which decide their order in the line. Pass None if they are not at hand.
        partition: The partition that the program has chosen, if any.
    """

    has_timeout_per_batch = True

    def __init__(
        self,
        accumulator: Accumulator,
        gate: Gate,
        batches: Iterable[EncodedBatch],
        keys: Sequence[bytes | None] | None = None,
        partition: int | None = None,
    ) -> None:
        self._accumulator = accumulator
        self._gate = gate
        self._batches = iter(batches)
        self._keys = keys
        self._partition = partition
        self._next = next(self._batches, None)
        self.buffered: list[ProducerBatch] = []
        self.withdrawal = Withdrawal()

    @property
    def is_buffered(self) -> bool:
        """Whether all batches are in the buffer."""
        return self._next is None

    @property
    def size(self) -> int:
        """The room that the next batch needs."""
        return 0 if self._next is None else self._next.batch.size

    @cached_property
    def claim(self) -> Claim:
        """The chunk's claim in the line."""
        assert self._next is not None, "only a chunk with batches left can wait"
        topic = self._next.queue.view.topic
        if self._keys is None:
            return claim_all_keys(topic)
        return claim_keys(topic, self._keys, self._partition)

    def check_wanted(self) -> None:
        """Raise an error if the transaction has ended, or the producer was closed."""
        self._gate.check_open()

    def buffer(self) -> Progress:
        """Buffer the batches that fit, without regard to the line."""
        return self.withdrawal.attempt(self._buffer)

    def _buffer(self) -> Progress:
        count_before = len(self.buffered)
        if self.try_to_pass(bypasses_line=True):
            return Progress.FINISHED
        return Progress.SOME_BATCHES if len(self.buffered) > count_before else Progress.NONE

    def try_to_pass(self, *, bypasses_line: bool = False) -> bool:
        """Buffer the batches that fit and may pass the waiting sends. Return whether all are buffered.

        Any thread may call this.
        """
        accumulator = self._accumulator
        line = accumulator.line
        while self._next is not None:
            if line.places and not bypasses_line and not line.may_pass(self.claim):
                return False
            batch = accumulator.add_batch(self._gate, self._next.queue, self._next.batch)
            if batch is None:
                return False
            self.buffered.append(batch)
            self._next = next(self._batches, None)
        return True


class WaitingSends:
    """Lets the sends of one producer wait for their topics and for room. Used only on the event loop."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._line = core.accumulator.line

    async def send(self, pending: PendingRecord, timeout: float | Deadline | None) -> Delivery:
        """Wait until a record is buffered, and return its Delivery.

        Args:
            timeout: How long to wait, in seconds, or a deadline that the caller watches too. With None, only
                the topic's lookup has a timeout.

        Raises:
            BufferFull: The timeout has expired.
            RaftlogError: The topic does not accept the record, or the transaction has ended.
        """
        core = self._core
        record = pending.record
        # Every producer's first send comes here, so it avoids the cost of a context manager.
        place = self._join_line(pending.claim, timeout)
        try:
            if not pending.gate.is_between_transactions:
                return await self._send_from(place, pending)

            # The call began between two transactions, so it joins the one that is open after the lookup.
            await core.load_topic(record.topic, core.max_block_s, record.partition)
            with RunningCall(core.accumulator.gate) as call:
                pending.gate = call.gate
                return await self._send_from(place, pending)
        finally:
            self._line.leave(place)

    async def _send_from(self, place: Place, pending: PendingRecord) -> Delivery:
        core = self._core
        record = pending.record
        while pending.delivery is None:
            if pending.needs_topic and not core.knows_topic(record.topic, record.partition):
                left_s = place.deadline.left()
                timeout = core.max_block_s if left_s is None else left_s
                await core.load_topic(record.topic, timeout, record.partition)
            await self._wait(place, pending)
        return pending.delivery

    async def send_chunk(self, chunk: Chunk, timeout: float | Deadline | None) -> None:
        """Wait until all batches of a chunk are buffered. The timeout restarts after each batch."""
        if self._line.places and not chunk.is_buffered and not self._line.may_pass(chunk.claim):
            progress = Progress.NONE
        else:
            progress = chunk.buffer()
        if progress is Progress.FINISHED:
            return

        with self._place(chunk.claim, timeout) as place:
            if progress is Progress.SOME_BATCHES:
                place.deadline.restart()
            await self._wait(place, chunk)

    async def send_chunks(self, chunks: Iterable[Chunk], place: Place | None = None) -> list[ProducerBatch]:
        """Wait until all chunks of a ``send_batch`` are buffered, and return their batches.

        Args:
            place: The place that the call took before it looked up its topic. The first chunk uses it.
        """
        batches: list[ProducerBatch] = []
        is_ahead_of_line = False
        for chunk in chunks:
            if place is not None:
                place.deadline.restart()
                await self._wait(place, chunk)
                place = None
                # The sends that have arrived during the lookup stay behind for as long as the chunks fit.
                is_ahead_of_line = True
            elif not (is_ahead_of_line and chunk.try_to_pass(bypasses_line=True)):
                is_ahead_of_line = False
                await self.send_chunk(chunk, self._core.max_block_s)
            batches += chunk.buffered
        return batches

    def place_for_lookup(
        self, topic: str, partition: int | None, *, has_keys: bool
    ) -> AbstractContextManager[Place]:
        """Keep a place in the line for a ``send_batch`` that has to look up its topic."""
        claim = claim_all_keys(topic) if has_keys else claim_keys(topic, [None], partition)
        return self._place(claim, self._core.max_block_s)

    @contextmanager
    def _place(self, claim: Claim, timeout: float | Deadline | None) -> Iterator[Place]:
        place = self._join_line(claim, timeout)
        try:
            yield place
        finally:
            self._line.leave(place)

    def _join_line(self, claim: Claim, timeout: float | Deadline | None) -> Place:
        if not isinstance(timeout, Deadline):
            timeout = Deadline(timeout, self._core.accumulator.inbox.loop.time)
        return self._line.join(claim, timeout)

    async def _wait(self, place: Place, send: Send) -> None:
        if await self._line.wait(place, send) is Progress.NONE:
            raise self._core.buffer_full()
