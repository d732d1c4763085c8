"""Transaction requests for operators: ListTransactions, DescribeTransactions, DescribeProducers, and
WriteTxnMarkers, with which ``kafka-transactions.sh abort`` ends a hanging transaction.
"""

import asyncio
import datetime
from collections.abc import Iterable
from typing import Any, Final

from kio.schema.errors import ErrorCode

from raftlog.broker.coordinators.topic_patterns import InvalidPattern, check_expressions, matches
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.errors import InvalidTopic, InvalidTransaction, PermissionDenied, ProducerFenced, RaftlogError
from raftlog.kafka.coordinators import find_transaction_partition
from raftlog.kafka.entities import response_to
from raftlog.kafka.items import serve_distinct, unseen_partitions
from raftlog.kafka.partitions import find_replica, partition_error
from raftlog.kafka.permissions import topic_denials
from raftlog.kafka.session import ASK_TIMEOUT_S, Session
from raftlog.kafka.transaction_errors import coordinator_error
from raftlog.net.rpc_transactions import (
    AbortTransactionRequest,
    DescribeTransactionsRequest,
    HangingTransaction,
    TransactionRow,
)
from raftlog.record.batch import NO_SEQUENCE
from raftlog.security.acls import Operation, Resource
from raftlog.state.transactions import Identity, Phase, Target

_STATES: Final = {phase.name.lower(): phase.name.title().replace("_", "") for phase in Phase}
"""Maps the state in a TransactionRow to Kafka's name for it."""
_OPEN: Final = frozenset({"Ongoing", "PrepareCommit", "PrepareAbort"})


async def list_transactions(session: Session, request: Any) -> Any:
    """List the transactional ids that this broker coordinates and that the client may describe. Tools send
    this request to every broker.
    """
    states = set(request.state_filters)
    producer_ids = set(request.producer_id_filters)
    # The client may ask only for transactions that have been open for longer than this. -1 turns the filter
    # off.
    min_duration_ms: int = getattr(request, "duration_filter", -1)
    pattern = getattr(request, "transactional_id_pattern", None)

    def is_wanted(row: TransactionRow, now_ms: int) -> bool:
        return (
            (not states or _STATES[row.state] in states)
            and (not producer_ids or row.producer_id in producer_ids)
            and (min_duration_ms < 0 or (row.start_ms > 0 and now_ms - row.start_ms > min_duration_ms))
            and (not pattern or matches(pattern, row.transactional_id))
        )

    listed: list[TransactionRow] = []
    for replica in session.replicas.coordinators():
        spec = replica.log.spec
        try:
            check_expressions([pattern or ""])
            response = await replica.describe(DescribeTransactionsRequest(spec.topic_id, spec.partition))
            now_ms = replica.leader_time_ms()
            listed += [
                row
                for row in response.transactions
                if is_wanted(row, now_ms)
                and session.allows(Operation.DESCRIBE, Resource.TRANSACTIONAL_ID, row.transactional_id)
            ]
        except InvalidPattern:
            return response_to(request, error_code=ErrorCode.invalid_regular_expression)
        except RaftlogError:
            continue  # This replica is not the leader, so another broker lists its transactions.

    return response_to(
        request,
        unknown_state_filters=sorted(states.difference(_STATES.values())),
        transaction_states=[
            {
                "transactional_id": row.transactional_id,
                "producer_id": row.producer_id,
                "transaction_state": _STATES[row.state],
            }
            for row in listed
        ],
    )


async def describe_transactions(session: Session, request: Any) -> Any:
    """Describe transactional ids that this broker coordinates."""

    async def describe(name: str) -> dict[str, Any]:
        try:
            session.check(Operation.DESCRIBE, Resource.TRANSACTIONAL_ID, name)
            coordinator_log = find_transaction_partition(session, name)
            response, _ = await session.call(DescribeTransactionsRequest(*coordinator_log, [name]))
        except RaftlogError as error:
            return _state(name, error_code=coordinator_error(session, error, request.__version__))

        if not response.transactions:
            return _state(name, error_code=ErrorCode.transactional_id_not_found)
        row = response.transactions[0]
        return _state(
            name,
            row.start_ms if _STATES[row.state] in _OPEN else -1,
            transaction_state=_STATES[row.state],
            transaction_timeout=datetime.timedelta(milliseconds=row.timeout_ms),
            producer_id=row.producer_id,
            producer_epoch=row.epoch,
            topics=_topics(session, row.partitions),
        )

    return response_to(request, transaction_states=await serve_distinct(request.transactional_ids, describe))


def _state(name: str, start_ms: int = 0, **values: Any) -> dict[str, Any]:
    start = datetime.datetime.fromtimestamp(start_ms / 1000, datetime.UTC)
    return {"transactional_id": name, "transaction_start_time": start, **values}


def _topics(session: Session, partitions: Iterable[Target]) -> list[dict[str, Any]]:
    """Group the partitions by topic for the response, omitting topics that the client may not describe."""
    indexes_by_topic: dict[str, list[int]] = {}
    for topic_id, index in sorted(partitions):
        topic = session.image.topic_by_id(topic_id)
        if topic is not None:  # Skip deleted topics.
            indexes_by_topic.setdefault(topic.name, []).append(index)
    return [
        {"topic": name, "partitions": indexes}
        for name, indexes in indexes_by_topic.items()
        if session.allows(Operation.DESCRIBE, Resource.TOPIC, name)
    ]


async def describe_producers(session: Session, request: Any) -> Any:
    """Describe the active producers of partitions, and the start offsets of their open transactions."""

    async def describe(topic: Any, refusal: PermissionDenied | None, index: int) -> dict[str, Any]:
        try:
            if refusal is not None:
                raise refusal
            replica = find_replica(session, topic, index)
            await replica.confirm_leadership()
        except InvalidTopic:
            return {"partition_index": index}  # The topic is internal, so only brokers write to it.
        except RaftlogError as error:
            code = partition_error(error, topic)
            return {"partition_index": index, "error_code": code, "error_message": str(error)}
        return {"partition_index": index, "active_producers": _producers(replica)}

    seen = set[Any]()
    refusals = topic_denials(session, Operation.READ, request.topics)
    rows = []
    for topic, refusal in zip(request.topics, refusals, strict=True):
        indexes = unseen_partitions(seen, topic.name, topic.partition_indexes)
        partitions = await asyncio.gather(*(describe(topic, refusal, index) for index in indexes))
        rows.append({"name": topic.name, "partitions": partitions})
    return response_to(request, topics=rows)


def _producers(replica: PartitionReplica) -> list[dict[str, int]]:
    machine = replica.machine
    starts = {producer_id: transaction.first_offset for producer_id, transaction in machine.open.items()}
    return [
        {
            "producer_id": producer_id,
            "producer_epoch": producer.epoch,
            "last_sequence": producer.batches[-1].last_sequence if producer.window else NO_SEQUENCE,
            "last_timestamp": replica.wall_time_ms(producer.last_time_ms),
            "coordinator_epoch": producer.coordinator_epoch,
            "current_txn_start_offset": starts.get(producer_id, -1),
        }
        for producer_id, producer in machine.producers.items()
    ]


# -- abort ---------------------------------------------------------------------------------------------------


async def write_txn_markers(session: Session, request: Any) -> Any:
    """Abort transactions that are open in the given partitions.

    Kafka ends a transaction only in the named partition. Here, a transaction that its coordinator knows is
    aborted in all partitions, as with ``raftlog transactions abort``.
    """
    # Either of the two permissions is enough.
    refusal = None
    if not session.allows(Operation.CLUSTER_ACTION, Resource.CLUSTER):
        refusal = session.refusal(Operation.ALTER, Resource.CLUSTER)

    async def abort(marker: Any, topic: Any, index: int) -> dict[str, Any]:
        code = ErrorCode.none
        try:
            if refusal is not None:
                raise refusal
            if marker.transaction_result:
                raise InvalidTransaction(
                    "only the coordinator can commit a transaction; WriteTxnMarkers can only abort"
                )
            replica = find_replica(session, topic, index)
            await replica.confirm_leadership()
            await _abort(session, replica, Identity(marker.producer_id, marker.producer_epoch))
        except RaftlogError as error:
            code = partition_error(error, topic)
        return {"partition_index": index, "error_code": code}

    markers = [
        {
            "producer_id": marker.producer_id,
            "topics": [
                {
                    "name": topic.name,
                    "partitions": [await abort(marker, topic, index) for index in topic.partition_indexes],
                }
                for topic in marker.topics
            ],
        }
        for marker in request.markers
    ]
    return response_to(request, markers=markers)


async def _abort(session: Session, replica: PartitionReplica, identity: Identity) -> None:
    """Abort the transaction that a producer has open in this partition, by asking its coordinator.

    ``identity`` is the producer's id and epoch, which must match those of the open transaction.
    """
    open_transaction = replica.machine.open.get(identity.producer_id)
    if open_transaction is not None and open_transaction.epoch > identity.epoch:
        raise ProducerFenced(
            f"cannot abort the transaction: producer {identity.producer_id} has epoch "
            f"{open_transaction.epoch} in {replica.name}, got {identity.epoch}"
        )
    if open_transaction is None or open_transaction.epoch != identity.epoch:
        raise InvalidTransaction(
            f"cannot abort the transaction: {replica.name} has no open transaction of producer "
            f"{identity.producer_id} with epoch {identity.epoch}"
        )

    owner = await session.enlistments.find_owner(identity.producer_id)
    name = "" if owner is None else owner.transactional_id
    # If no coordinator knows this producer and epoch, the transaction is hanging, and is aborted only in this
    # partition.
    hanging = None
    if owner is None or (owner.producer_id, owner.epoch) != identity:
        hanging = HangingTransaction(replica.log.spec.topic_id, replica.log.spec.partition, *identity)

    # A coordinator writes the abort marker even for a hanging transaction. If none knows the producer, the
    # name is empty, and the request goes to the coordinator that the empty name maps to.
    coordinator_log = find_transaction_partition(session, name)
    request = AbortTransactionRequest(*coordinator_log, name, hanging)
    # No retries here, because tools retry themselves.
    await session.router.send_to_leader(coordinator_log, request, retry_for_s=0, timeout=ASK_TIMEOUT_S)
