"""Produce: appends record batches as clients have encoded them.

While a partition has no room for more uncommitted records, a batch waits instead of being rejected, because a
non-idempotent client would retry it after later batches. The connection starts no other request meanwhile.

``acks=1`` is served as ``all``. With ``acks=0`` there is no response. As in Kafka, the connection is then
closed if a batch is rejected, which tells the client to refresh its metadata.

Brokers trust only raftlog's own encoder, because one undecodable batch would stop every consumer. All records
are therefore decoded once, and batches that expand to much data are decoded in a thread.

If a compacted topic rejects a batch, the response lists the records without a key, as in Kafka (KIP-467).
Clients can then tell them apart from the valid records in the same batch.
"""

import asyncio
import contextlib
import struct
from collections.abc import Callable
from functools import lru_cache, partial
from itertools import islice
from typing import Final

from kio.schema.errors import ErrorCode

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.errors import (
    Busy,
    ConcurrentTransactions,
    CorruptBatch,
    InvalidTransaction,
    RaftlogError,
    RequestTimeout,
    TransactionAborted,
    UnknownProducer,
)
from raftlog.kafka.encoding import I32, NO_TAGS, length, text
from raftlog.kafka.partitions import find_replica, partition_error
from raftlog.kafka.produce_request import FLEXIBLE_VERSION, ProduceBatch, ProduceRequest
from raftlog.kafka.producer_ids import should_retry_rejected_batch
from raftlog.kafka.session import Session
from raftlog.kafka.transaction_errors import rejected_batch_error
from raftlog.kafka.write_permits import WritePermits
from raftlog.net.rpc_records import Produced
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
from raftlog.record.codec import check_records_decode, uncompressed
from raftlog.record.frame import Buffer
from raftlog.record.record_keys import missing_key_error, records_without_key

_HAS_LOG_START: Final = 5
_HAS_ZSTD: Final = 7
_HAS_MESSAGE: Final = 8
_IMPLICIT_ADD_PARTITIONS_VERSION: Final = 12
"""The first version of Produce in which the broker adds partitions to the transaction (KIP-890)."""
_PARTITION: Final = struct.Struct(">ihqq")
_OFFSET: Final = struct.Struct(">q")
_NOT_COMMITTED: Final = "the batch is not committed yet, but may still be committed"
_BUSY_BACKOFF_S: Final = 0.005
_RECORD_ERRORS_MAX: Final = 10_000
"""The maximum number of invalid records that one response lists. Without a limit, small compressed batches
could cause a response of gigabytes.
"""
_LARGE_BYTES: Final = 128 << 10
"""Compressed batches of at least this size are validated in a thread, without a try on the event loop."""
_EXPANDED_BYTES_MAX: Final = 2 << 20
"""How many bytes a request may decompress on the event loop before its next batch goes to a thread. A few
kilobytes can expand to 100 MB, which would block the loop for longer than an election timeout.
"""


class PendingProduce:
    """A Produce request that has not been answered yet.

    Creating an asyncio task and a timer for each request would cost more than appending a small batch. This
    class therefore uses callbacks, and the connection enforces the deadline.

    Args:
        permits: the connection's permits, which the caller has just refreshed.
        deadline: the loop time at which the client's timeout expires.
        respond: called once the response is due, at the end of that event loop iteration.

    Attributes:
        is_appended: whether every batch has been appended or rejected.
        is_finished: whether the response is due.
    """

    __slots__ = (
        "_expanded_bytes_left",
        "_next_batch_index",
        "_permits",
        "_record_errors_left",
        "_request",
        "_respond",
        "_session",
        "_slow_check",
        "_unexpected_error",
        "_unresolved_count",
        "deadline",
        "is_appended",
        "is_finished",
    )

    def __init__(
        self,
        session: Session,
        permits: WritePermits,
        request: ProduceRequest,
        deadline: float,
        respond: Callable[[], None],
    ) -> None:
        self._session = session
        self._permits = permits
        self._request = request
        self._respond = respond
        self.deadline = deadline
        self.is_appended = self.is_finished = False

        self._next_batch_index = 0
        """The index of the first batch that has been neither appended nor rejected."""
        # ``_unresolved_count`` counts the batches that have no outcome yet, such as those that await
        # replication.
        self._unresolved_count = len(request.batches)
        self._slow_check: Callable[[], Buffer] | None = None
        """The validation of the next batch, if that has to run in a thread."""
        self._expanded_bytes_left = _EXPANDED_BYTES_MAX
        self._record_errors_left = _RECORD_ERRORS_MAX
        """How many more invalid records the response may list. A batch that has more is rejected without
        listing them.
        """
        # An unexpected exception is kept here, and is raised when the response is built.
        self._unexpected_error: Exception | None = None

        # ``permits`` caches the permissions that this connection has passed. Check a transactional id only if
        # it is new.
        name = request.transactional_id
        if name is not None and name != permits.transactional_id:
            denial = permits.check_transactional_id(name)
            for batch in request.batches:
                batch.rejection = denial

    def append_batches(self) -> bool:
        """Append or reject the remaining batches in order, and return whether all have been handled.

        If the result is False, the next batch has to wait, and the caller must await
        :meth:`append_remaining_batches`.
        """
        batches = self._request.batches
        while self._next_batch_index < len(batches) and self._unexpected_error is None:
            batch = batches[self._next_batch_index]
            try:
                if not self._try_append(batch):
                    return False
            except RaftlogError as error:
                self._resolve(batch, None, error)
            except Exception as bug:  # noqa: BLE001 - response() raises it
                self._unexpected_error = bug
            self._next_batch_index += 1

        self.is_appended = True
        # Respond now unless some batch still waits for replication. With acks=0, there is nothing to wait
        # for.
        if not self._unresolved_count or self._request.acks == 0 or self._unexpected_error is not None:
            self.finish()
        return True

    async def append_remaining_batches(self) -> None:
        """Append or reject the remaining batches, and wait whenever the next one cannot be appended yet."""
        while True:
            await self._wait_for_next_batch()
            self._permits.refresh()
            if self.append_batches():
                return

    async def _wait_for_next_batch(self) -> None:
        """Validate the next batch in a thread if it needs that, or else back off."""
        check = self._slow_check
        self._slow_check = None
        self._expanded_bytes_left = _EXPANDED_BYTES_MAX  # The wait gives other work a turn.
        if check is None:
            await asyncio.sleep(_BUSY_BACKOFF_S)
            return
        batch = self._request.batches[self._next_batch_index]
        try:
            batch.checked = await self._session.runtime.compute(check)
        except RaftlogError as error:
            batch.rejection = error
        except Exception as bug:  # noqa: BLE001 - response() raises it
            self._unexpected_error = bug

    def response(self) -> bytes | None:
        """Return the body of the Produce response, or None if the request has ``acks=0``.

        A batch that has neither succeeded nor failed yet is reported as timed out.

        Raises:
            RaftlogError: a batch was rejected, but with ``acks=0`` there is no response to report the error
                in.
        """
        if self._unexpected_error is not None:
            raise self._unexpected_error
        if self._request.acks != 0:
            return _encode(self._session, self._request)
        for batch in self._request.batches:
            if isinstance(batch.outcome, RaftlogError):
                raise batch.outcome
        return None

    def _try_append(self, batch: ProduceBatch) -> bool:
        """Append one batch, or return False if it has to wait. Raise a RaftlogError to reject it."""
        request = self._request
        session = self._session
        topic = batch.topic
        records = batch.records
        if batch.rejection is not None:
            raise batch.rejection

        # If the client's permission for the topic is cached, two dictionary lookups find the replica.
        topic_id = self._permits.topic_ids.get(topic.key)
        replica = None if topic_id is None else session.replicas.by_partition.get((topic_id, batch.partition))
        if type(replica) is not PartitionReplica:
            # If the client may not write to this topic, store the error on the topic. The request's other
            # partitions of the topic then reuse the error instead of repeating the check, so the audit log
            # gets only one entry.
            topic.denial = topic.denial or self._permits.check_topic(topic)
            if topic.denial is not None:
                raise topic.denial
            replica = find_replica(session, topic, batch.partition)

        if request.acks not in (-1, 0, 1):
            raise _InvalidAcks(f"acks must be -1, 0 or 1, got {request.acks}")
        # The replica has just been elected, and cannot accept writes (has no ``staged`` state) yet.
        if replica.staged is None and _is_new_leader(replica) and self._may_wait():
            # Rejecting the batch would make the client refresh its metadata, only to find the same leader.
            return False

        header = BatchHeader.parse(records)
        # ``checked`` is set once the records are validated, so a batch that had to wait is not validated
        # twice.
        if batch.checked is None:
            if request.version < _HAS_ZSTD and header.compression == Compression.ZSTD:
                raise _UnsupportedCompression(
                    f"zstd needs Produce version {_HAS_ZSTD} or newer, got {request.version}"
                )
            if len(records) > replica.batch_bytes_max:
                # Reject the oversized batch here (``check_batch`` raises RecordTooLarge). The replica's own
                # check is too lenient for Kafka clients: after a topic's size limit is lowered, the replica
                # still accepts the old size for a while, for the sake of raftlog's own producers.
                check_batch(records, replica.batch_bytes_max)
            # Remember whether the validation below requires a key in every record, which ``has_keys`` vouches
            # for afterwards. The topic's settings may change while a large batch is validated in a thread.
            batch.has_keys = replica.needs_keys
            plain = self._decompress_if_small(records, header) if header.compression else records
            # Decompressing this batch would block the event loop. The caller runs ``_slow_check`` in a
            # thread, and then tries again.
            if plain is None:
                self._slow_check = partial(self._check_records, replica, records, header, batch.has_keys)
                return False
            batch.checked = self._check_records(replica, records, header, batch.has_keys, plain)

        batch.uses_log_append_time = replica.uses_log_append_time
        done = partial(self._resolve, batch)
        # The replica need not verify the record count again, which ``produce_in_transaction`` always assumes.
        # It verifies the keys only if the topic needs them and ``has_keys`` is False.
        try:
            if header.attributes & TRANSACTIONAL:
                replica.produce_in_transaction(batch.checked, done, _transaction_of(request), batch.has_keys)
            else:
                replica.produce(
                    batch.checked, done, None, is_count_verified=True, are_keys_verified=batch.has_keys
                )
        # The partition has no room for more uncommitted records. Wait if possible, because a client that is
        # not idempotent would retry this batch after later ones.
        except Busy:
            if self._may_wait():
                return False
            raise
        return True

    def _may_wait(self) -> bool:
        return asyncio.get_running_loop().time() < self.deadline and not self._session.disconnected.done()

    def _decompress_if_small(self, batch: Buffer, header: BatchHeader) -> Buffer | None:
        """Return the batch with its records decompressed, or None if that must be left to a thread."""
        if len(batch) >= _LARGE_BYTES:
            return None
        try:
            plain = uncompressed(batch, header, self._expanded_bytes_left)
        except CorruptBatch:
            return None  # The batch is too large or damaged. The thread finds out which.
        self._expanded_bytes_left -= len(plain) - BATCH_HEADER_BYTES
        return plain

    def _check_records(
        self,
        replica: PartitionReplica,
        batch: Buffer,
        header: BatchHeader,
        needs_keys: bool,
        plain: Buffer | None = None,
    ) -> Buffer:
        """Validate a batch by decoding its records, and return it with a correct maximum timestamp in its
        header. ``plain`` is the decompressed batch, if the caller has it.
        """
        if plain is None:
            plain = uncompressed(batch, header)
        plain_header = header if plain is batch else BatchHeader.parse(plain)
        max_timestamp = check_records_decode(plain, plain_header)
        if needs_keys:
            # Read one more than the response may still list, to learn whether there are too many.
            keyless = list(islice(records_without_key(plain, plain_header), self._record_errors_left + 1))
            if keyless:
                listed = keyless if len(keyless) <= self._record_errors_left else []
                self._record_errors_left -= len(listed)
                raise missing_key_error(
                    replica.log.spec.topic, f"record {keyless[0]} of a batch", records=listed
                )

        if max_timestamp == header.max_timestamp:
            return batch
        # Changing the header computes a new CRC, which would hide any damage. Check the client's CRC first.
        check_crc(batch, header)
        return with_max_timestamp(batch, max_timestamp)

    def _resolve(self, batch: ProduceBatch, produced: Produced | None, error: RaftlogError | None) -> None:
        if self.is_finished:
            return  # The request has timed out, or has acks=0.
        batch.outcome = error if produced is None else produced
        self._unresolved_count -= 1
        if self.is_appended and not self._unresolved_count:
            self.finish()

    def finish(self) -> None:
        """Stop waiting for outcomes, because all are known, none is needed, or the deadline has passed."""
        self.is_finished = True
        # A replica calls this while it applies entries. Responding may start the client's next requests,
        # which must wait until the replica has finished. The delay also lets responses share a write.
        self._session.settle(self._respond)


def _is_new_leader(replica: PartitionReplica) -> bool:
    """Return whether the replica is the leader, but has not yet applied the no-op entry of its term."""
    return replica.node.role is Role.LEADER and not replica.node.serving


def _transaction_of(request: ProduceRequest) -> KafkaTransaction:
    if request.transactional_id is None:
        raise _MissingTransactionalId("the batch is transactional, but the request has no transactional id")
    return KafkaTransaction(request.transactional_id, request.version < _IMPLICIT_ADD_PARTITIONS_VERSION)


class _InvalidAcks(RaftlogError):
    """The request has an invalid ``acks`` value."""


class _MissingTransactionalId(RaftlogError):
    """The request has a transactional batch, but no transactional id."""


class _UnsupportedCompression(RaftlogError):
    """The batch uses a compression codec that this version of the protocol does not support."""


def _encode(session: Session, request: ProduceRequest) -> bytes:
    """Encode the body of a Produce response. The ``head`` fields are bytes of the request that the response
    repeats.
    """
    version = request.version
    batches = request.batches
    tags = NO_TAGS if version >= FLEXIBLE_VERSION else b""
    parts = [request.head]
    first_batch = 0

    for topic in request.topics:
        parts.append(topic.head)
        for batch in batches[first_batch : first_batch + topic.batch_count]:
            outcome = batch.outcome
            if type(outcome) is Produced:
                time_ms = outcome.timestamp_ms if batch.uses_log_append_time else -1
                parts.append(_PARTITION.pack(batch.partition, 0, outcome.base_offset, time_ms))
                log_start = outcome.log_start
                errors = _no_error(version)
            else:
                # A batch without an outcome was still waiting for replication at the deadline.
                error = outcome if isinstance(outcome, RaftlogError) else RequestTimeout(_NOT_COMMITTED)
                code = _code_of(session, error, version, batch)
                parts.append(_PARTITION.pack(batch.partition, code, -1, -1))
                log_start = -1
                errors = _record_errors(version, error) + _message(version, str(error))
            if version >= _HAS_LOG_START:
                parts.append(_OFFSET.pack(log_start))
            parts.append(errors)
        first_batch += topic.batch_count
        parts.append(tags)

    parts.append(I32.pack(session.throttle_ms()) + tags)
    return b"".join(parts)


@lru_cache
def _no_error(version: int) -> bytes:
    return _record_errors(version, None) + _message(version, None)


def _record_errors(version: int, error: RaftlogError | None) -> bytes:
    """Encode the list of records that caused the error, which is empty if the error names none."""
    if version < _HAS_MESSAGE:
        return b""
    is_flexible = version >= FLEXIBLE_VERSION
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
    is_flexible = version >= FLEXIBLE_VERSION
    return text(message, is_flexible) + (NO_TAGS if is_flexible else b"")


def _code_of(session: Session, error: RaftlogError, version: int, batch: ProduceBatch) -> ErrorCode:
    """Return the Kafka error code for a rejected batch."""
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
        is_damaged = _is_damaged(batch.records)
        return ErrorCode.corrupt_message if is_damaged else ErrorCode.invalid_record
    if isinstance(error, ConcurrentTransactions):
        return ErrorCode.not_enough_replicas  # This code makes clients retry the batch.
    # A partition rejects the batches of an idempotent producer that it has forgotten. The producer may
    # continue once it has retried its earliest rejected batch, which may also be one that was rejected as
    # Busy. Record the rejection, and return a code that makes the client retry.
    if isinstance(error, UnknownProducer | Busy):
        header = BatchHeader.parse(batch.records)
        with contextlib.suppress(RaftlogError):  # The replica may have been removed in the meantime.
            if header.producer_id >= 0:
                replica = find_replica(session, batch.topic, batch.partition)
                if should_retry_rejected_batch(replica, header, error):
                    return ErrorCode.not_enough_replicas
    return partition_error(error, batch.topic)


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
