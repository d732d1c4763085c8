"""Produce: appends record batches as clients have encoded them.

While a partition has no room for more uncommitted records, a batch waits instead of being rejected, because a
non-idempotent client would retry it after later batches. :mod:`raftlog.kafka.produce_pipeline` keeps the
requests of a connection in order meanwhile.

``acks=1`` is served as ``all``. With ``acks=0`` there is no response. As in Kafka, the connection is then
closed if a batch is rejected, which tells the client to refresh its metadata.

Brokers trust only raftlog's own encoder, because one undecodable batch would stop every consumer. All records
are therefore decoded once, and large compressed batches are decoded in a thread.

If a compacted topic rejects a batch, the response lists the records without a key, as in Kafka (KIP-467).
Clients can then tell them apart from the valid records in the same batch.
"""

from __future__ import annotations

import asyncio
import contextlib
import struct
from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from itertools import islice
from typing import Any, Final

from kio.schema.errors import ErrorCode

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.errors import (
    Busy,
    ConcurrentTransactions,
    CorruptBatch,
    InvalidTransaction,
    PermissionDenied,
    RaftlogError,
    RequestTimeout,
    TransactionAborted,
    UnknownProducer,
)
from raftlog.kafka.encoding import I32, NO_TAGS, length, text, topic_key
from raftlog.kafka.partitions import find_replica, partition_error
from raftlog.kafka.permissions import topic_denials
from raftlog.kafka.producer_ids import should_retry_rejected_batch
from raftlog.kafka.session import Session
from raftlog.kafka.transaction_errors import rejected_batch_error
from raftlog.net.rpc import Produced
from raftlog.net.rpc_transactions import KafkaTransaction
from raftlog.raft.types import Role
from raftlog.record.batch import (
    BATCH_HEADER_BYTES,
    TRANSACTIONAL,
    BatchHeader,
    Compression,
    check_batch,
    check_crc,
    with_max_timestamp,
)
from raftlog.record.codec import check_records_decode
from raftlog.record.frame import Buffer
from raftlog.record.record_keys import missing_key_error, records_without_key
from raftlog.security.acls import Operation, Resource

_FLEXIBLE: Final = 9
_HAS_LOG_START: Final = 5
_HAS_ZSTD: Final = 7
_HAS_MESSAGE: Final = 8
_IMPLICIT_ADD_PARTITIONS_VERSION: Final = 12
"""The first version of Produce in which the broker adds partitions to the transaction (KIP-890)."""
_HAS_TOPIC_IDS: Final = 13
_PARTITION: Final = struct.Struct(">ihqq")
_OFFSET: Final = struct.Struct(">q")
_BUSY_BACKOFF_S: Final = 0.005
_RECORD_ERRORS_MAX: Final = 10_000
"""The maximum number of invalid records that one response lists. Without a limit, small compressed batches
could cause a response of gigabytes.
"""
_LARGE_BYTES: Final = 128 << 10
"""Compressed batches of at least this size are validated in a thread. They can expand to 100 MB, which would
block the event loop.
"""


class _Batch:
    """The batch for one partition in a Produce request.

    Attributes:
        topic, data: the request's entries for the topic and for the partition.
        rejection: the reason why the batch must not be appended, if one is known.
        checked: the batch as it will be appended, or None until its records have been validated.
        has_keys: whether the validation required a key in every record.
        outcome: the result or the error, or None while it is unknown.
    """

    __slots__ = (
        "checked",
        "data",
        "has_keys",
        "outcome",
        "rejection",
        "topic",
        "uses_log_append_time",
    )

    def __init__(self, topic: Any, data: Any, rejection: RaftlogError | None) -> None:
        self.topic = topic
        self.data = data
        self.rejection = rejection
        self.checked: Buffer | None = None
        self.has_keys = False
        self.uses_log_append_time = False
        self.outcome: Produced | RaftlogError | None = None


class PendingProduce:
    """A Produce request that has not been answered yet.

    Args:
        deadline: the loop time at which the client's timeout expires.
        on_finished: called once, when the response is due.

    Attributes:
        is_appended: whether every batch has been appended or rejected.
    """

    __slots__ = (
        "_batches",
        "_bug",
        "_is_finished",
        "_next",
        "_on_finished",
        "_record_errors_left",
        "_session",
        "_slow_check",
        "_unresolved",
        "deadline",
        "is_appended",
        "request",
    )

    def __init__(
        self, session: Session, request: Any, deadline: float, on_finished: Callable[[PendingProduce], None]
    ) -> None:
        self._session = session
        self.request = request
        self._on_finished = on_finished
        self.deadline = deadline
        self.is_appended = self._is_finished = False
        self._batches: list[_Batch] = []
        for topic, denial in zip(request.topic_data, _write_denials(session, request), strict=True):
            for data in topic.partition_data:
                self._batches.append(_Batch(topic, data, denial))
        self._next = 0
        """The index of the first batch that has been neither appended nor rejected."""
        self._unresolved = len(self._batches)
        self._slow_check: Callable[[], Buffer] | None = None
        """The validation of the next batch, if that has to run in a thread."""
        self._record_errors_left = _RECORD_ERRORS_MAX
        """How many more invalid records the response may list. A batch that has more is rejected without
        listing them.
        """
        self._bug: Exception | None = None

    def append_batches(self) -> bool:
        """Append or reject the remaining batches in order, and return whether all have been handled.

        After False, await :meth:`wait_for_next_batch` and call this method again.
        """
        batches = self._batches
        while self._next < len(batches) and self._bug is None:
            batch = batches[self._next]
            try:
                if not self._try_append(batch):
                    return False
            except RaftlogError as error:
                self._resolve(batch, None, error)
            except Exception as bug:  # noqa: BLE001 - response() raises it
                self._bug = bug
            self._next += 1
        self.is_appended = True
        if not self._unresolved or self.request.acks == 0 or self._bug is not None:
            self.finish()
        return True

    async def wait_for_next_batch(self) -> None:
        """Validate the next batch in a thread if it needs that, or else back off."""
        check, self._slow_check = self._slow_check, None
        if check is None:
            await asyncio.sleep(_BUSY_BACKOFF_S)
            return
        batch = self._batches[self._next]
        try:
            batch.checked = await self._session.runtime.compute(check)
        except RaftlogError as error:
            batch.rejection = error
        except Exception as bug:  # noqa: BLE001 - response() raises it
            self._bug = bug

    def response(self) -> list[Buffer] | None:
        """Return the encoded response, or None with ``acks=0``. A batch without an outcome has timed out.

        Raises:
            RaftlogError: a batch was rejected, and the client expects no response that could say so.
        """
        if self._bug is not None:
            raise self._bug
        if self.request.acks != 0:
            return _encode(self._session, self.request, self._batches)
        for batch in self._batches:
            if isinstance(batch.outcome, RaftlogError):
                raise batch.outcome
        return None

    def _try_append(self, batch: _Batch) -> bool:
        """Append one batch, or return False if it has to wait. Raise a RaftlogError to reject it."""
        request = self.request
        if batch.rejection is not None:
            raise batch.rejection
        if request.acks not in (-1, 0, 1):
            raise _InvalidAcks(f"acks must be -1, 0 or 1, got {request.acks}")
        replica = find_replica(self._session, batch.topic, batch.data.index)
        if replica.staged is None and _is_new_leader(replica) and self._may_wait():
            # Rejecting the batch would make the client refresh its metadata, only to find the same leader.
            return False
        records = batch.data.records or b""
        header = BatchHeader.parse(records)
        if batch.checked is None:
            _check_header(request.__version__, replica, records, header)
            # The topic's settings may change while a large batch is being decoded.
            batch.has_keys = replica.needs_keys
            if len(records) >= _LARGE_BYTES and header.compression:
                self._slow_check = partial(self._check_records, replica, records, header, batch.has_keys)
                return False
            batch.checked = self._check_records(replica, records, header, batch.has_keys)
        batch.uses_log_append_time = replica.uses_log_append_time
        done = partial(self._resolve, batch)
        try:
            if header.attributes & TRANSACTIONAL:
                replica.produce_in_transaction(batch.checked, done, _transaction_of(request), batch.has_keys)
            else:
                replica.produce(batch.checked, done, None, counted=True, keyed=batch.has_keys)
        except Busy:
            if self._may_wait():
                return False
            raise
        return True

    def _may_wait(self) -> bool:
        return asyncio.get_running_loop().time() < self.deadline and not self._session.gone.done()

    def _check_records(
        self, replica: PartitionReplica, batch: Buffer, header: BatchHeader, needs_keys: bool
    ) -> Buffer:
        """Validate a batch by decoding its records, and return it with a correct maximum timestamp in its
        header.
        """
        greatest = check_records_decode(batch)
        if needs_keys:
            found = list(islice(records_without_key(batch, header), self._record_errors_left + 1))
            if found:
                named = found if len(found) <= self._record_errors_left else []
                self._record_errors_left -= len(named)
                raise missing_key_error(
                    replica.log.spec.topic, f"record {found[0]} of a batch", records=named
                )
        if greatest == header.max_timestamp:
            return batch
        check_crc(batch, header)
        return with_max_timestamp(batch, greatest)

    def _resolve(self, batch: _Batch, produced: Produced | None, error: RaftlogError | None) -> None:
        if self._is_finished:
            return  # The request has timed out, or has acks=0.
        batch.outcome = error if produced is None else produced
        self._unresolved -= 1
        if self.is_appended and not self._unresolved:
            self.finish()

    def finish(self) -> None:
        """Stop waiting for outcomes, because all are known, none is needed, or the deadline has passed."""
        self._is_finished = True
        self._on_finished(self)


def _is_new_leader(replica: PartitionReplica) -> bool:
    """Return whether the replica is the leader, but has not yet applied the no-op entry of its term."""
    return replica.node.role is Role.LEADER and not replica.node.serving


def _transaction_of(request: Any) -> KafkaTransaction:
    if request.transactional_id is None:
        raise _MissingTransactionalId("the batch is transactional, but the request has no transactional id")
    return KafkaTransaction(request.transactional_id, request.__version__ < _IMPLICIT_ADD_PARTITIONS_VERSION)


def _write_denials(session: Session, request: Any) -> Iterable[PermissionDenied | None]:
    """Check the client's permission to write to each topic, and to use the request's transactional id.

    Return one item per topic: None if the write is allowed, or else the permission error.
    """
    name, refusal = request.transactional_id, None
    if name is not None:
        refusal = session.refusal(Operation.WRITE, Resource.TRANSACTIONAL_ID, name)
    return topic_denials(session, Operation.WRITE, request.topic_data, refusal)


class _InvalidAcks(RaftlogError):
    """The request has an invalid ``acks`` value."""


class _MissingTransactionalId(RaftlogError):
    """The request has a transactional batch, but no transactional id."""


class _UnsupportedCompression(RaftlogError):
    """The batch uses a compression codec that this version of the protocol does not support."""


def _check_header(version: int, replica: PartitionReplica, batch: Buffer, header: BatchHeader) -> None:
    if version < _HAS_ZSTD and header.compression == Compression.ZSTD:
        raise _UnsupportedCompression(f"zstd needs Produce version {_HAS_ZSTD} or newer, got {version}")
    if len(batch) > replica.batch_bytes_max:
        # If the topic's maximum batch size was lowered, enforce the new limit immediately. The replica would
        # accept the old limit for a while, but that grace period is meant for raftlog's own producers.
        check_batch(batch, replica.batch_bytes_max)


def _encode(session: Session, request: Any, batches: list[_Batch]) -> list[Buffer]:
    version = request.__version__
    is_flexible = version >= _FLEXIBLE
    tags = NO_TAGS if is_flexible else b""
    no_error = _no_error(version)
    left = iter(batches)
    parts: list[bytes] = [length(len(request.topic_data), is_flexible)]
    for topic in request.topic_data:
        by_id = version >= _HAS_TOPIC_IDS
        parts.append(topic_key(None if by_id else topic.name, topic.topic_id if by_id else None, is_flexible))
        parts.append(length(len(topic.partition_data), is_flexible))
        for data in topic.partition_data:
            batch = next(left)
            outcome = batch.outcome
            if isinstance(outcome, Produced):
                time_ms = outcome.timestamp_ms if batch.uses_log_append_time else -1
                parts.append(_PARTITION.pack(data.index, 0, outcome.base_offset, time_ms))
                log_start, errors = outcome.log_start, no_error
            else:
                error = outcome or RequestTimeout(
                    "the batch is not committed yet, but may still be committed"
                )
                code = _code_of(session, error, version, topic, data)
                parts.append(_PARTITION.pack(data.index, code, -1, -1))
                log_start = -1
                errors = _record_errors(version, error) + _message(version, str(error))
            if version >= _HAS_LOG_START:
                parts.append(_OFFSET.pack(log_start))
            parts.append(errors)
        parts.append(tags)
    parts.append(I32.pack(session.throttle_ms()) + tags)
    return [b"".join(parts)]


@lru_cache
def _no_error(version: int) -> bytes:
    return _record_errors(version, None) + _message(version, None)


def _record_errors(version: int, error: RaftlogError | None) -> bytes:
    """Encode the list of records that caused the error, which is empty if the error names none."""
    if version < _HAS_MESSAGE:
        return b""
    is_flexible = version >= _FLEXIBLE
    numbers = error.details.get("records", ()) if error is not None else ()
    message = _message(version, "a record of a compacted topic needs a key") if numbers else b""
    return length(len(numbers), is_flexible) + b"".join(I32.pack(number) + message for number in numbers)


@lru_cache
def _message(version: int, message: str | None) -> bytes:
    """Encode the trailing fields of a partition or record error entry: the error message and empty tagged
    fields.
    """
    if version < _HAS_MESSAGE:
        return b""
    is_flexible = version >= _FLEXIBLE
    return text(message, is_flexible) + (NO_TAGS if is_flexible else b"")


def _code_of(session: Session, error: RaftlogError, version: int, topic: Any, data: Any) -> ErrorCode:
    if isinstance(error, _InvalidAcks):
        return ErrorCode.invalid_required_acks
    if isinstance(error, _UnsupportedCompression):
        return ErrorCode.unsupported_compression_type
    if isinstance(error, _MissingTransactionalId):
        return ErrorCode.transactional_id_authorization_failed
    if isinstance(error, TransactionAborted | InvalidTransaction):
        return rejected_batch_error(session, error, version)
    if isinstance(error, CorruptBatch):
        # Clients retry CORRUPT_MESSAGE, which suits damage in transit. They do not retry INVALID_RECORD,
        # which suits a batch that can never be accepted.
        is_damaged = _is_damaged(data.records or b"")
        return ErrorCode.corrupt_message if is_damaged else ErrorCode.invalid_record
    if isinstance(error, ConcurrentTransactions):
        return ErrorCode.not_enough_replicas  # This code makes clients retry the batch.
    if isinstance(error, UnknownProducer | Busy):
        header = BatchHeader.parse(data.records)
        with contextlib.suppress(RaftlogError):  # The replica may have been removed in the meantime.
            if header.producer_id >= 0 and should_retry_rejected_batch(
                find_replica(session, topic, data.index), header, error
            ):
                return ErrorCode.not_enough_replicas
    return partition_error(error, topic)


def _is_damaged(batch: Buffer) -> bool:
    """Return whether the data looks damaged in transit: its header cannot be parsed, or it is a single batch
    with a wrong CRC.
    """
    try:
        header = BatchHeader.parse(batch)
        if header.size == len(batch):
            check_crc(batch, header)
    except CorruptBatch:
        return len(batch) >= BATCH_HEADER_BYTES
    return False
