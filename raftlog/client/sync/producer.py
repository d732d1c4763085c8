"""The blocking producer: how a thread uses and waits for ``client.producer``.

Records are encoded and buffered on the caller's thread. The I/O thread sends them.
"""

from __future__ import annotations

import asyncio
import logging
import weakref
from collections.abc import Callable, Coroutine, Iterable, Sequence
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Never, ParamSpec, Self, TypeVar

from raftlog.client.cluster import ending
from raftlog.client.cluster.handle import Handle, leaving, not_picklable
from raftlog.client.cluster.process_client import Connects, ProcessClient
from raftlog.client.cluster.waiting import Deadline, block_until
from raftlog.client.consumer.group_membership import positions_of
from raftlog.client.producer.batches import ProducerBatch
from raftlog.client.producer.core import EncodedBatch, Pending, ProducerCore, warn_of_dropped
from raftlog.client.producer.delivery import BatchDelivery, Completion, Delivery
from raftlog.client.producer.queue_tasks import QueueTask, finish_in
from raftlog.client.producer.transaction_manager import TransactionManager
from raftlog.config import ProducerConfig
from raftlog.errors import (
    BufferFull,
    CommitInDoubt,
    DeliveryFailed,
    InvalidTransaction,
    RaftlogError,
    StaleMember,
)

if TYPE_CHECKING:
    from raftlog.client.sync.consumer import Consumer
    from raftlog.record.arrow import Column

P = ParamSpec("P")
T = TypeVar("T")

log = logging.getLogger("raftlog.client")


class Producer(Handle):
    """Sends records. Thread-safe; made by :meth:`raftlog.Log.producer`."""

    def __init__(self, owner: Connects, client: ProcessClient, config: ProducerConfig) -> None:
        super().__init__("producer")
        self._owner = owner  # the Log closes its connections when it is garbage-collected
        io = self._io = client.io
        self._core = ProducerCore(client.cluster, config, io.loop, io.loop.call_soon_threadsafe)
        self._begun: weakref.ref[Transaction] | None = None
        """The newest transaction, unless it has ended."""
        if self._core.transactions is not None:  # fences the producer that had the transactional id before
            io.call(self._core.transactions.recover(self._core.max_block_s))
        elif ending.has_begun:
            self._end()

    def send(
        self,
        topic: str,
        value: Any,
        key: Any = None,
        headers: Iterable[tuple[str, bytes | None]] = (),
        partition: int | None = None,
        timestamp_ms: int | None = None,
    ) -> Delivery:
        """Buffer one record. Blocks only while the buffer is full, or while the topic's partitions are looked
        up for the first time.

        Args:
            topic: must exist.
            value: bytes, or an argument of ``value_serializer``; None is a tombstone.
            key: bytes, or an argument of ``key_serializer``. Records with equal keys go to the same
                partition, in order.
            headers: pairs of (str, bytes or None).
            partition: send it there, whatever its key is.
            timestamp_ms: milliseconds since the epoch; default: now.

        Raises:
            InvalidRecord, SerializationError, RecordTooLarge: the record was not buffered.
            UnknownTopic, InvalidTopic, UnknownPartition: there is no such topic or partition.
            BufferFull: there was no room within ``max_block_ms``; in a Delivery's callback: there is none
            now. InvalidTransaction: this producer has a transactional id, and no transaction is open. Closed,
            UseAfterFork: this producer is closed, or belongs to the parent process.
        """
        if not self._usable:
            self._check_open()
            return self._deliver_now(Producer.send, topic, value, key, headers, partition, timestamp_ms)
        result = self._core.send(topic, value, key, headers, partition, timestamp_ms)
        if type(result) is Delivery:
            return result
        assert isinstance(result, Pending), "a record is buffered or pending"
        return self._wait_and_send(result)

    def _wait_and_send(self, pending: Pending) -> Delivery:
        core = self._core
        deadline = Deadline(core.max_block_s)
        while True:
            if pending.needs_topic and self._io.is_current():
                return core.deferred_sends.send(pending)
            if pending.needs_topic:
                self._load_topic(pending.topic, deadline)
            else:
                self._wait_for_room(deadline)
            result = core.resume(pending)
            if isinstance(result, Delivery):
                return result
            pending = result

    def _wait_for_room(self, deadline: Deadline) -> None:
        core = self._core
        if self._io.is_current():
            raise BufferFull(
                "the producer's buffer is full, and a callback on the I/O thread may not wait for room"
            )
        if not block_until(core.accumulator.when_room, deadline.left()) or deadline.over():
            raise core.buffer_full()

    def _load_topic(self, topic: str, deadline: Deadline) -> None:
        left = deadline.left()
        assert left is not None, "max_block_ms is a number"
        self._io.call(self._core.load_topic(topic, left))

    def send_batch(
        self,
        topic: str,
        values: Sequence[Any] | Column,
        keys: Sequence[Any] | Column | None = None,
        partition: int | None = None,
        timestamp_ms: int | None = None,
    ) -> BatchDelivery:
        """Buffer many records at once, which is several times faster than a ``send`` for each.

        Without keys, whole batches go to one partition after another. With keys, each record goes to its
        key's partition. All records get the same timestamp, and no headers.

        Args:
            topic: must exist.
            values: a list of values as for ``send``; an iterator of them, which is sent piece by piece; or a
                column, which is an Arrow array or chunked array of binary or text (null is a tombstone), or a
                numpy array, where ``values[i].tobytes()`` is a record's value. Columns need
                ``raftlog[data]``, are not serialised, and take no Python call per row.
            keys: as many keys, in either form; None: no record has a key.
            partition: send all of them there.
            timestamp_ms: milliseconds since the epoch; default: now.

        Raises:
            As :meth:`send`. Before BufferFull, some of the batches may have been sent.
        """
        self._check_open()
        if not self._usable:
            return self._deliver_now(Producer.send_batch, topic, values, keys, partition, timestamp_ms)
        core = self._core
        deadline = Deadline(core.max_block_s)
        if not core.knows_topic(topic):
            if self._io.is_current():
                return core.deferred_sends.send_batch(topic, values, keys, partition, timestamp_ms)
            self._load_topic(topic, deadline)
        split = core.split(topic, values, keys, partition, timestamp_ms)
        return BatchDelivery([self._buffer(each) for each in split])

    def _buffer(self, encoded: EncodedBatch) -> ProducerBatch:
        """Buffer a batch. Blocks while there is no room."""
        core = self._core
        deadline = Deadline(core.max_block_s)
        while (batch := core.buffer_batch(encoded)) is None:
            self._wait_for_room(deadline)
        return batch

    def _send_encoded(self, topic: str, partition: int | None, encoded: bytes, records: int) -> BatchDelivery:
        """Send a batch that another process has encoded. ``partition`` None: to any.

        Raises:
            As :meth:`send_batch`.
        """
        core = self._core
        if not core.knows_topic(topic):
            self._load_topic(topic, Deadline(core.max_block_s))
        return BatchDelivery([self._buffer(core.encoded_elsewhere(topic, partition, encoded, records))])

    def transaction(self) -> Transaction:
        """A new transaction. Readers of committed records see all of its records, or none::

            with producer.transaction() as txn:
                txn.send("orders", value)
                txn.send_offsets(consumer)

        Raises:
            ConfigError: this producer has no transactional id.
        """
        self._check_open()
        self._manager  # noqa: B018  raises ConfigError if there is none
        return Transaction(self)

    @property
    def _manager(self) -> TransactionManager:
        return self._core.transaction_manager

    def flush(self, timeout: float | None = None) -> None:
        """Send all buffered records now, and block until each is acknowledged or has failed.

        Args:
            timeout: seconds; None: as long as it takes, which is at most ``delivery_timeout_ms``.

        Raises:
            DeliveryFailed: records have failed whose result nobody has asked for. Each is reported once.
            RequestTimeout: some are still under way, and continue.
        """
        self._check_open()
        self._flush(timeout)

    def _flush(self, timeout: float | None) -> None:
        self._wait_for_all(timeout)
        self._core.raise_failures()

    def _wait_for_all(self, timeout: float | None) -> None:
        core = self._core
        core.accumulator.inbox.check_may_block()
        batches: list[Completion] = []
        if not block_until(partial(core.accumulator.when_flushed, batches), timeout):
            raise core.not_delivered(sum(batch.count for batch in batches if not batch.done), timeout)

    def _count_unacknowledged(self) -> int:
        """Count the records that are under way, and the failed ones that ``flush`` would report. This counts
        as their report."""

        async def count() -> int:
            under_way = self._core.accumulator.count_unsettled()
            try:
                self._core.raise_failures()
            except DeliveryFailed as error:
                return under_way + int(error.details.get("count", 0))
            return under_way

        return self._io.call(count())

    def close(self, timeout: float | None = None) -> None:
        """Flush, and drop the records that are not delivered after ``timeout`` seconds. An open transaction
        is aborted. Closing twice does nothing.

        If the calling thread is interrupted, closing continues in the background.

        Raises:
            As :meth:`flush`.
        """
        core = self._core
        if core.closed or not self._is_of_this_process():
            self._begin_close()
            return
        self._begin_close()
        if self._io.is_current():
            self._io.spawn(core.leave())
        core.accumulator.inbox.check_may_block()
        self._io.call(core.close(timeout), keep=True)
        if core.transactions is None:
            core.raise_failures()

    def _end(self) -> None:
        """See :class:`raftlog.client.cluster.process_client.Closable`. What is sent from now on is delivered
        at once, for nobody would do it later."""
        self._usable = False
        self._closed = self._core.transactions is not None

    def _about(self) -> str:
        return self._core.about()

    def _check_open(self) -> None:
        if self._closed or not ending.has_begun or not self._is_of_this_process():
            super()._check_open()

    def _deliver_now(
        self, send: Callable[Concatenate[Producer, P], T], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Send with a producer that delivers it before this returns."""
        seconds = ending.patience.left()
        config = self._core.config.model_copy(update={"max_block_ms": int(seconds * 1000)})
        producer = Producer(self._owner, self._owner._connected(), config)
        producer._usable = True
        try:
            return send(producer, *args, **kwargs)
        finally:
            with ending.patience:
                producer.close(seconds)

    def __enter__(self) -> Self:
        self._check_open()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with leaving(error):
            self.close()

    def __del__(self) -> None:
        """Deliver the buffered records in the background: a function may create a producer, send, and
        return."""
        core: ProducerCore | None = getattr(self, "_core", None)
        if core is None or core.closed or not self._is_of_this_process():
            return
        if self._usable and not core.has_owner:
            warn_of_dropped(self, core)
        self._io.spawn(core.leave())


class Transaction:
    """One transaction of a producer; made by :meth:`Producer.transaction`. The end of its ``with`` block
    commits it. An exception in the block aborts it, and is raised again."""

    def __init__(self, producer: Producer) -> None:
        self._producer = producer
        self._interrupted = False
        """The user's thread was interrupted in a call that changes the transaction. The next call has to find
        out what that call has done."""
        self._commit_unreported = False
        """The transaction was committed, and the user does not know: the call was interrupted."""

    def _run(self, work: Coroutine[Any, Any, None], keep: bool = False) -> None:
        try:
            self._producer._io.call(work, keep=keep)
        except RaftlogError:
            raise
        except BaseException:  # raised again
            self._interrupted = True
            raise

    def begin(self) -> Self:
        """Begin the transaction, as ``with`` does. If the one before has failed and is not aborted yet, it is
        aborted first.

        Raises:
            InvalidTransaction: the producer has another transaction open.
            ProducerFenced: another producer has taken over the transactional id.
            ConnectionLost, RequestTimeout, ConcurrentTransactions: it did not begin within ``max_block_ms``.
        """
        self._producer._check_open()
        self._run(self._begin())
        return self

    async def _begin(self) -> None:
        """Runs on the event loop, like everything that changes a transaction."""
        producer, manager = self._producer, self._producer._manager
        if producer._begun is not None:
            before = producer._begun()
            # A dropped transaction cannot be ended, and the user of an interrupted one may not know that it
            # began.
            if before is None or before._interrupted:
                await manager.clean_up_interrupted()
        self._interrupted = self._commit_unreported = False
        while not manager.begin():
            await manager.recover(producer._core.max_block_s)
        producer._begun = weakref.ref(self)

    def send(
        self,
        topic: str,
        value: Any,
        key: Any = None,
        headers: Iterable[tuple[str, bytes | None]] = (),
        partition: int | None = None,
        timestamp_ms: int | None = None,
    ) -> Delivery:
        """As :meth:`Producer.send`. Readers of committed records see the record when the transaction has
        committed.

        Raises:
            TransactionAborted, TransactionTimedOut, ProducerFenced, InvalidTransaction: the transaction
                accepts no more records.
            And as :meth:`Producer.send`.
        """
        producer = self._producer
        begun = producer._begun
        if begun is None or begun() is not self:  # as _is_current, without two calls for each record
            self._check_current()
        return producer.send(topic, value, key, headers, partition, timestamp_ms)

    def send_batch(
        self,
        topic: str,
        values: Sequence[Any] | Column,
        keys: Sequence[Any] | Column | None = None,
        partition: int | None = None,
        timestamp_ms: int | None = None,
    ) -> BatchDelivery:
        """As :meth:`Producer.send_batch`."""
        self._check_current()
        return self._producer.send_batch(topic, values, keys, partition, timestamp_ms)

    def send_offsets(self, consumer: Consumer) -> None:
        """Commit the consumer's positions with the transaction: the records that it has returned count as
        read if, and only if, the transaction commits.

        Args:
            consumer: a member of a group.

        Raises:
            StaleMember: the consumer was removed from the group, or has lost a partition: abort.
            TransactionAborted: the coordinator has found the same, or the transaction has failed.
            ConfigError: the consumer has no group.
            InvalidTransaction: the transaction is not open.
        """
        self._check_current()
        try:
            member, positions = positions_of(consumer)
        except StaleMember as error:
            self._producer._io.call(self._producer._manager.fail(error))
            raise
        self._producer._io.call(self._producer._manager.send_offsets(member, positions))

    def finish(self, *tasks: QueueTask) -> None:
        """Finish tasks of a queue with the transaction: they are done if, and only if, it commits. If they
        have a ``result``, it is written with them.

        Args:
            tasks: as :class:`raftlog.Queue` has returned them.

        Raises:
            InvalidRecord, SerializationError, RecordTooLarge: a result cannot be written.
            TaskLost: one of them is somebody else's, or has ended: abort.
            TransactionAborted: a broker has found the same, or the transaction has failed.
            InvalidTransaction: the transaction is not open.
        """
        self._check_current()
        self._producer._io.call(finish_in(self._producer._core, tasks))

    def commit(self, timeout: float | None = None) -> None:
        """Deliver all records, and commit. When this returns, the commit is decided and durable. Readers of
        committed records see them a moment later, when every partition has its marker.

        Args:
            timeout: seconds for the coordinator's answer; default: ``delivery_timeout_ms``.

        Raises:
            TransactionAborted: (also TransactionTimedOut) readers of committed records will see none of its
                records. The error's cause says why. Abort it, or just begin the next one.
            CommitInDoubt: the coordinator has not answered; commit again to learn the outcome.
            ProducerFenced: another producer has taken over the transactional id, and this transaction was
                aborted. If the error is ``indeterminate``, it may have been committed before that.
        """
        if self._commit_unreported:
            self._commit_unreported = False
            return
        self._check_current()
        self._run(self._commit(timeout), keep=True)
        self._commit_unreported = False

    async def _commit(self, timeout: float | None) -> None:
        manager = self._producer._manager
        if self._interrupted and manager.ending is not None:
            await asyncio.wait([manager.ending])
            if self._commit_unreported:
                return
        await manager.commit(timeout)
        self._commit_unreported = True
        self._producer._begun = None

    def abort(self, timeout: float | None = None) -> None:
        """Abort the transaction: readers of committed records will see none of its records.

        Args:
            timeout: seconds for the coordinator's answer; default: 10.

        Raises:
            ConnectionLost, RequestTimeout: the coordinator has not answered. Try again, or leave it to the
                next ``begin`` or to the transaction's timeout.
            ProducerFenced: another producer has taken over, and this transaction was aborted.
        """
        self._check_current()
        self._run(self._abort(timeout), keep=True)

    async def _abort(self, timeout: float | None) -> None:
        manager = self._producer._manager
        if self._interrupted and manager.ending is not None:
            await asyncio.wait([manager.ending])
        if self._is_current():
            await manager.abort(timeout)
            self._producer._begun = None

    def _is_current(self) -> bool:
        begun = self._producer._begun
        return begun is not None and begun() is self

    def _check_current(self) -> None:
        if not self._is_current():
            raise InvalidTransaction("this transaction has not begun, or is over", hint="begin the next one")

    def __enter__(self) -> Self:
        return self.begin()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not self._is_current():
            return  # the block has ended it
        try:
            if error is not None:
                self._abort_quietly()
            else:
                self.commit()
        except CommitInDoubt:
            raise
        except RaftlogError:
            self._abort_quietly()
            raise
        except BaseException:  # raised again
            self._interrupted = True
            raise

    def _abort_quietly(self) -> None:
        """Abort, and only log a failure: the error that is being raised says more."""
        try:
            self.abort()
        except RaftlogError as failure:
            log.info(
                "a transaction was not aborted; its timeout or the next transaction does that: %s", failure
            )

    def __reduce__(self) -> Never:
        raise not_picklable("a Transaction", "the Log, and make its producer where it is used")
