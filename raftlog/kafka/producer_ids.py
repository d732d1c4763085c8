"""Idempotent producers: InitProducerId, and the recovery of producers whose state has expired in a
partition.
"""

import logging
from typing import Any, Final
from weakref import WeakKeyDictionary

from kio.schema.errors import ErrorCode

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.errors import Busy, RaftlogError, UnknownProducer
from raftlog.kafka.entities import response_to
from raftlog.kafka.errors import error_code
from raftlog.kafka.session import Session
from raftlog.record.batch import BatchHeader
from raftlog.security.acls import Operation, Resource

logger = logging.getLogger("raftlog.kafka")


async def allocate_producer_id(session: Session, request: Any) -> Any:
    """Handle InitProducerId without a transactional id, by allocating a unique producer id."""
    access = session.access
    client = session.client
    may_write = session.allows(Operation.IDEMPOTENT_WRITE, Resource.CLUSTER)
    # WRITE permission on any topic also allows idempotent writes (KIP-679).
    if not may_write and not access.allows_on_any_resource(client, Operation.WRITE, Resource.TOPIC):
        refusal = access.refusal(client, Operation.IDEMPOTENT_WRITE, Resource.CLUSTER)
        assert refusal is not None
        return response_to(request, error_code=error_code(refusal), producer_id=-1, producer_epoch=-1)

    try:
        producer_id = await session.metadata.producer_id()
    except RaftlogError as error:
        # Use a code that every client retries.
        logger.debug("cannot allocate a producer id for Kafka client %r now: %s", session.client_id, error)
        code = ErrorCode.coordinator_load_in_progress
        return response_to(request, error_code=code, producer_id=-1, producer_epoch=-1)
    return response_to(request, producer_id=producer_id, producer_epoch=0)


_RETRY_WINDOW_MS: Final = 30_000
"""How long a rejected batch is remembered. Clients retry within seconds."""
_PRODUCERS_MAX: Final = 10_000
_rejected_sequences: Final[WeakKeyDictionary[PartitionReplica, dict[int, tuple[int, int]]]] = (
    WeakKeyDictionary()
)
"""Remembers the batches that each replica rejected because it did not know their producer.

For each replica, a producer id maps to (the lowest rejected sequence number, the time of that rejection).
"""


def should_retry_rejected_batch(
    replica: PartitionReplica, batch: BatchHeader, error: UnknownProducer | Busy
) -> bool:
    """Record a rejected batch, resume its producer if that is now safe, and return whether the producer
    should be told to retry.

    A partition forgets a producer that has not written for a day. As in Kafka, that producer may continue,
    but it looks like a new producer whose first batches were rejected and will be resent. If the new
    producer's next batch were accepted, the earlier ones would count as duplicates and be lost.

    Clients retry their earliest batch first, so a producer is resumed in two steps. The first step only
    remembers the lowest rejected sequence number. When that number arrives again, the second step makes the
    partition expect it, and the next retry is accepted. A batch with a higher number changes nothing.
    """
    rejections = _rejected_sequences.setdefault(replica, {})
    now_ms = replica.host.now_ms()
    # The default is an entry that has already expired.
    lowest_sequence, rejected_at_ms = rejections.get(batch.producer_id, (-1, -_RETRY_WINDOW_MS))

    # First step: this is the producer's first recent rejection, or has a lower number than the others.
    if now_ms - rejected_at_ms >= _RETRY_WINDOW_MS or batch.base_sequence < lowest_sequence:
        # Limit the table's memory. A dropped producer is recorded again at its next rejection.
        if len(rejections) >= _PRODUCERS_MAX:
            rejections.clear()
        rejections[batch.producer_id] = batch.base_sequence, now_ms
    # Second step: the earliest batch is back. If it was rejected only as Busy, there is nothing to resume.
    elif batch.base_sequence == lowest_sequence and isinstance(error, UnknownProducer):
        try:
            replica.resume_producer(batch.producer_id, batch.producer_epoch, lowest_sequence)
        except RaftlogError:
            return True  # The next retry may succeed, here or on another leader.
        del rejections[batch.producer_id]
    return True
