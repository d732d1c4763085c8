"""Chooses the error codes of transaction requests, which depend on the request's version and on the client.

The codes are Kafka's, with one deliberate exception. When a timeout or an operator aborts a transaction,
Kafka fences the producer. raftlog lets the producer abort too and continue, if its client is able to::

    request                 for clients that cannot continue  for clients that can
    Produce                 INVALID_PRODUCER_EPOCH            INVALID_TXN_STATE; from version 11: ABORTABLE
    TxnOffsetCommit         INVALID_PRODUCER_EPOCH            ILLEGAL_GENERATION; from version 4: ABORTABLE
    AddPartitionsToTxn,     INVALID_PRODUCER_EPOCH;           UNKNOWN_PRODUCER_ID;
      AddOffsetsToTxn,        from version 2:                   from version 4, except for Java: ABORTABLE
      EndTxn                  PRODUCER_FENCED

The middle column is what Kafka sends, except that Kafka rejects a commit in EndTxn 5 with INVALID_TXN_STATE.
That code makes Kafka Streams shut down, whereas it recovers from PRODUCER_FENCED.

ABORTABLE stands for TRANSACTION_ABORTABLE (KIP-890). After UNKNOWN_PRODUCER_ID, a client aborts and requests
a new epoch (KIP-360). The coordinator cannot use INVALID_TXN_STATE for that, because both librdkafka and the
Java client treat it as fatal.
"""

import re
from typing import Final

from kio.schema.errors import ErrorCode

from raftlog.errors import (
    InvalidTopic,
    InvalidTransaction,
    ProducerFenced,
    RaftlogError,
    StorageFailed,
    StorageFull,
    TransactionAborted,
)
from raftlog.kafka.errors import error_code
from raftlog.kafka.session import Session

_JAVA: Final = "apache-kafka-java"
_CLIENTS_WITHOUT_EPOCH_BUMP: Final = re.compile(
    r"""
      $                         # aiokafka, KafkaJS and Java before 2.4 send no name
    | kafka-python\s
    | apache-kafka-java\s2\.4\.
    | (librdkafka\s|.*rdkafka-)v?1\.               # librdkafka before 2.0, and bindings that name its version
    | confluent-kafka-\w+\s(?!.*rdkafka-)v?1\.     # other bindings, whose version is that of librdkafka
    """,
    re.VERBOSE,
)
"""Matches the software names and versions of the clients that do not request a new epoch. After an abortable
error, they would fail every further transaction in the same way.
"""
_STREAMS_THREAD: Final = "-StreamThread-"
"""Kafka Streams puts this into the client id of each of its producers."""
_FENCED_VERSION: Final = 2
"""The first version of AddPartitionsToTxn, AddOffsetsToTxn and EndTxn that supports PRODUCER_FENCED."""
_ABORTABLE_VERSION: Final = 4
"""The first version of those requests, and of TxnOffsetCommit, that supports TRANSACTION_ABORTABLE."""
_PRODUCE_ABORTABLE_VERSION: Final = 11


def can_recover_from_abort(session: Session) -> bool:
    """Return whether this client's producer can continue after a timeout or an operator has aborted its
    transaction.
    """
    # Kafka Streams replaces a producer that is fenced, but shuts down after an abortable error.
    if _STREAMS_THREAD in session.client_id:
        return False
    return not _CLIENTS_WITHOUT_EPOCH_BUMP.match(session.software)


def coordinator_error(
    session: Session, error: RaftlogError, version: int, *, fenced_since_version: int = _FENCED_VERSION
) -> ErrorCode:
    """Return the Kafka error code for an error from a transaction coordinator.

    Args:
        session: the client's session.
        error: the coordinator's error.
        version: the version of the request.
        fenced_since_version: the first version of the request that supports PRODUCER_FENCED.
    """
    # TransactionAborted means that a timeout or an operator aborted the transaction, not the producer.
    is_abort = isinstance(error, TransactionAborted)
    if is_abort and can_recover_from_abort(session):
        # franz-go aborts by itself only after TRANSACTION_ABORTABLE. The Java client can abort after either
        # code, but Flink restores the same checkpoint forever if its commit gets TRANSACTION_ABORTABLE.
        is_java = session.software.partition(" ")[0] == _JAVA
        if version >= _ABORTABLE_VERSION and not is_java:
            return ErrorCode.transaction_abortable
        # After this code, a client aborts and requests a new epoch (KIP-360).
        return ErrorCode.unknown_producer_id

    if is_abort or isinstance(error, ProducerFenced):
        if version >= fenced_since_version:
            return ErrorCode.producer_fenced
        return ErrorCode.invalid_producer_epoch
    if isinstance(error, InvalidTopic):
        return ErrorCode.topic_authorization_failed  # The topic is internal, so clients may not access it.
    if isinstance(error, StorageFull | StorageFailed):
        # Report a storage problem with this retriable code, because clients treat other codes as fatal.
        return ErrorCode.coordinator_not_available
    return error_code(error, coordinator=True)


def rejected_batch_error(
    session: Session, error: TransactionAborted | InvalidTransaction, version: int
) -> ErrorCode:
    """Return the Produce error code for a batch that is not part of an open transaction."""
    if isinstance(error, TransactionAborted) and not can_recover_from_abort(session):
        return ErrorCode.invalid_producer_epoch
    if version >= _PRODUCE_ABORTABLE_VERSION:
        return ErrorCode.transaction_abortable
    return ErrorCode.invalid_txn_state


def rejected_offsets_error(
    session: Session, error: TransactionAborted | InvalidTransaction, version: int
) -> ErrorCode:
    """Return the TxnOffsetCommit error code for offsets that are not part of an open transaction."""
    is_abort = isinstance(error, TransactionAborted)
    if is_abort and not can_recover_from_abort(session):
        return ErrorCode.invalid_producer_epoch
    if version >= _ABORTABLE_VERSION:
        return ErrorCode.transaction_abortable
    # In older versions, ILLEGAL_GENERATION is the only code after which every client aborts and continues.
    return ErrorCode.illegal_generation if is_abort else ErrorCode.invalid_txn_state
