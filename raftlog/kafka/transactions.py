"""Handlers for the requests that a transactional producer sends to its coordinator.

Kafka clients use one of two transaction protocols, which the versions of their requests identify::

    request                classic                            KIP-890 (transaction.version 2)
    InitProducerId         an epoch for many transactions     the epoch of the first transaction
    AddPartitionsToTxn     before the first batch             not sent: the broker enlists the partition
    Produce                up to version 11                   from version 12 on
    AddOffsetsToTxn        before TxnOffsetCommit             not sent: the broker enlists the group
    TxnOffsetCommit        up to version 4                    from version 5 on
    EndTxn                 up to version 4                    from version 5 on: returns the next epoch

:mod:`raftlog.kafka.transaction_errors` describes what happens after a timeout or an operator has aborted a
transaction.
"""

import asyncio
import logging
from collections.abc import Collection, Iterable, Mapping
from datetime import timedelta
from typing import Any, Final

from kio.schema.errors import ErrorCode

from raftlog.broker.metadata.internal_topics import GROUPS_TOPIC
from raftlog.errors import (
    ConfigError,
    RaftlogError,
    TransactionAborted,
    UnknownTransactionalId,
)
from raftlog.kafka.coordinators import find_transaction_partition
from raftlog.kafka.entities import response_to
from raftlog.kafka.errors import error_code
from raftlog.kafka.partitions import find_topic_id, partition_error
from raftlog.kafka.permissions import topic_denials
from raftlog.kafka.producer_ids import allocate_producer_id
from raftlog.kafka.session import Session
from raftlog.kafka.transaction_errors import can_recover_from_abort, coordinator_error
from raftlog.net.rpc_transactions import (
    EndTransactionRequest,
    EnlistRequest,
    InitTransactionsRequest,
    ProducerIdentity,
)
from raftlog.security.acls import Operation, Resource
from raftlog.state.transactions import Identity, Target
from raftlog.util.names import ID_LENGTH_MAX, ONCE_PREFIX

logger = logging.getLogger("raftlog.kafka")

_EPOCH_PER_TRANSACTION_VERSION: Final = 5
"""The first version of EndTxn in which each transaction has its own producer epoch."""
_BATCHED_TRANSACTIONS_VERSION: Final = 4
"""The first version of AddPartitionsToTxn in which a request can cover several transactions."""


async def init_producer_id(session: Session, request: Any) -> Any:
    """Initialise a transactional id, fencing its previous producer. A non-transactional producer just gets a
    new producer id.
    """
    name = request.transactional_id
    # A producer that wants a new epoch sends its current id and epoch (KIP-360). A new producer sends -1 for
    # both.
    claimed = Identity(getattr(request, "producer_id", -1), getattr(request, "producer_epoch", -1))
    no_identity = {"producer_id": -1, "producer_epoch": -1}
    if (claimed.producer_id == -1) != (claimed.epoch == -1):
        return response_to(request, error_code=ErrorCode.invalid_request, **no_identity)
    if name is None:
        return await allocate_producer_id(session, request)

    timeout_ms = request.transaction_timeout // timedelta(milliseconds=1)
    try:
        session.check(Operation.WRITE, Resource.TRANSACTIONAL_ID, name)
        try:
            identity = await _init(session, name, timeout_ms, claimed)
        except UnknownTransactionalId:
            # The transactional id has expired, so initialise it as a new one.
            identity = await _init(session, name, timeout_ms, Identity(-1, -1))
    except ConfigError:
        # The error is about either the name or the timeout, and Kafka has a different code for each. Ids with
        # ONCE_PREFIX are reserved for ``log.once``.
        is_name_wrong = not 1 <= len(name) <= ID_LENGTH_MAX or name.startswith(ONCE_PREFIX)
        code = ErrorCode.invalid_request if is_name_wrong else ErrorCode.invalid_transaction_timeout
        return response_to(request, error_code=code, **no_identity)
    except RaftlogError as error:
        code = coordinator_error(session, error, request.__version__, fenced_since_version=4)
        return response_to(request, error_code=code, **no_identity)
    return response_to(request, producer_id=identity.producer_id, producer_epoch=identity.epoch)


async def _init(session: Session, name: str, timeout_ms: int, known: Identity) -> ProducerIdentity:
    place = find_transaction_partition(session, name)
    response, _ = await session.call(InitTransactionsRequest(*place, name, timeout_ms, *known))
    return response


async def add_partitions_to_txn(session: Session, request: Any) -> Any:
    """Add partitions to the transactions of producers that use the classic (pre-KIP-890) protocol."""
    if request.__version__ < _BATCHED_TRANSACTIONS_VERSION:
        identity = Identity(request.v3_and_below_producer_id, request.v3_and_below_producer_epoch)
        name = request.v3_and_below_transactional_id
        topics = request.v3_and_below_topics
        rows = await _add_partitions(session, name, identity, topics, version=request.__version__)
        return response_to(request, results_by_topic_v3_and_below=rows)

    rows_by_transaction = await asyncio.gather(
        *(
            _add_partitions(
                session,
                name=transaction.transactional_id,
                identity=Identity(transaction.producer_id, transaction.producer_epoch),
                topics=transaction.topics,
                version=request.__version__,
            )
            for transaction in request.transactions
        )
    )
    results = [
        {"transactional_id": transaction.transactional_id, "topic_results": rows}
        for transaction, rows in zip(request.transactions, rows_by_transaction, strict=True)
    ]
    return response_to(request, results_by_transaction=results)


async def _add_partitions(
    session: Session, name: str, identity: Identity, topics: Collection[Any], version: int
) -> list[dict[str, Any]]:
    """Add all the partitions to a transaction, or none of them. If any is invalid, it gets its error and the
    rest get OPERATION_NOT_ATTEMPTED.
    """
    targets: list[Target] = []
    codes: dict[tuple[str, int], ErrorCode] = {}
    refusal = session.refusal(Operation.WRITE, Resource.TRANSACTIONAL_ID, name)
    refusals = topic_denials(session, Operation.WRITE, topics, refusal)
    for topic, refused in zip(topics, refusals, strict=True):
        for index in topic.partitions:
            target_or_code = _find_target(session, topic, index) if refused is None else error_code(refused)
            if isinstance(target_or_code, ErrorCode):
                codes[topic.name, index] = target_or_code
            else:
                targets.append(target_or_code)

    code_of_others = ErrorCode.operation_not_attempted
    if not codes:
        code_of_others = await _enlist(session, name, identity, version, partitions=targets)
    return [
        {
            "name": topic.name,
            "results_by_partition": [
                {
                    "partition_index": index,
                    "partition_error_code": codes.get((topic.name, index), code_of_others),
                }
                for index in topic.partitions
            ],
        }
        for topic in topics
    ]


def _find_target(session: Session, topic: Any, index: int) -> Target | ErrorCode:
    """Return (topic id, partition), or an error code if the partition cannot take part in transactions."""
    try:
        topic_id = find_topic_id(session, topic)
    except RaftlogError as error:
        return partition_error(error, topic)
    known_topic = session.image.topic_by_id(topic_id)
    if known_topic is None or not 0 <= index < len(known_topic.partitions):
        return ErrorCode.unknown_topic_or_partition
    return ErrorCode.topic_authorization_failed if known_topic.internal else (topic_id, index)


async def add_offsets_to_txn(session: Session, request: Any) -> Any:
    """Add a group to the transaction of a producer that uses the classic (pre-KIP-890) protocol."""
    identity = Identity(request.producer_id, request.producer_epoch)
    version = request.__version__
    groups = [request.group_id]
    try:
        session.check(Operation.WRITE, Resource.TRANSACTIONAL_ID, request.transactional_id)
        session.check(Operation.READ, Resource.GROUP, request.group_id)
        await session.internal_topics.ensure([GROUPS_TOPIC])
    except RaftlogError as error:
        return response_to(request, error_code=coordinator_error(session, error, version))
    code = await _enlist(session, request.transactional_id, identity, version, groups=groups)
    return response_to(request, error_code=code)


async def _enlist(
    session: Session,
    name: str,
    identity: Identity,
    version: int,
    *,
    partitions: Iterable[Target] = (),
    groups: Iterable[str] = (),
) -> ErrorCode:
    if not name:
        return ErrorCode.invalid_request
    try:
        place = find_transaction_partition(session, name)
        wanted = EnlistRequest(*place, name, *identity, list(partitions), list(groups), classic=True)
        await session.call(wanted)
    except RaftlogError as error:
        return coordinator_error(session, error, version)
    return ErrorCode.none


async def end_txn(session: Session, request: Any) -> Any:
    """Commit or abort a transaction."""
    name = request.transactional_id
    version = request.__version__
    identity = Identity(request.producer_id, request.producer_epoch)
    # In the classic protocol, a producer keeps its epoch. With KIP-890, the response has the epoch of its
    # next transaction.
    is_classic = version < _EPOCH_PER_TRANSACTION_VERSION
    next_identity: Mapping[str, int] = {}
    code = ErrorCode.none

    try:
        session.check(Operation.WRITE, Resource.TRANSACTIONAL_ID, name)
        if not name:
            return response_to(request, error_code=ErrorCode.invalid_request)
        coordinator_log = find_transaction_partition(session, name)
        end_request = EndTransactionRequest(
            *coordinator_log, name, *identity, request.committed, classic=is_classic
        )
        response, _ = await session.call(end_request)
        if not is_classic:
            next_identity = {"producer_id": response.producer_id, "producer_epoch": response.epoch}
    except RaftlogError as error:
        code = _end_error(session, request, error)
    return response_to(request, error_code=code, **next_identity)


def _end_error(session: Session, request: Any, error: RaftlogError) -> ErrorCode:
    """Return the code with which EndTxn reports the coordinator's error."""
    is_classic = request.__version__ < _EPOCH_PER_TRANSACTION_VERSION
    # For a classic (pre-KIP-890) producer, report an abort as successful if the transaction was already
    # aborted. The producer will learn later that it needs a new epoch.
    has_ended = isinstance(error, TransactionAborted) and can_recover_from_abort(session)
    if is_classic and not request.committed and has_ended:
        return ErrorCode.none
    return coordinator_error(session, error, request.__version__)
