"""RPCs for transactions: from producers to coordinators, and from coordinators to partitions.

Unless stated otherwise, a request goes to the leader of the ``__transactions`` partition
``(topic_id, partition)`` to which the transactional id hashes.
``raftlog.broker.coordinators.transaction_coordinator`` has a diagram of the protocol. All requests are safe
to retry if the response is lost.
"""

from collections.abc import Sequence
from typing import NamedTuple

from raftlog.net.rpc import Empty, Request, Struct, WireError


class KafkaTransaction(NamedTuple):
    """Describes how a Kafka client takes part in a transaction. Brokers need this separately, because the
    client's record batches and offset commits do not contain it.
    """

    transactional_id: str
    is_classic: bool
    """True if the Kafka producer uses the transaction protocol from before KIP-890.

    Such a producer keeps its epoch across transactions, and adds partitions to a transaction itself. A newer
    producer gets a new epoch for each transaction, and the broker adds the partitions that it writes to.
    """


class ProducerIdentity(Struct, frozen=True):
    """The producer id and epoch that the producer must use from now on. Sequence numbers restart at 0."""

    producer_id: int
    epoch: int
    coordinator_epoch: int = -1
    """The epoch of the responding coordinator. The producer passes it on when it tells partitions that its
    transaction has committed (see ``rpc.CommittedBefore``).
    """
    begun: bool = False
    """True if the coordinator has already begun the producer's next transaction, as
    ``EndTransactionRequest.again`` requested.
    """


class InitTransactionsRequest(Request[ProducerIdentity], frozen=True):
    """Initialises a transactional id, and fences the producer that previously had it.

    An open transaction is aborted first. The response waits for that, and is ConcurrentTransactions if it
    takes too long.
    """

    topic_id: bytes
    partition: int
    transactional_id: str
    timeout_ms: int
    """Transactions that stay open for longer than this are aborted."""
    producer_id: int = -1
    epoch: int = -1
    """The producer's current epoch, or -1 if it has none. The previous field is its current producer id.

    If they are given, the coordinator bumps the epoch, provided that no other producer has initialised the
    transactional id since.
    """

    api = 60
    response = ProducerIdentity


class OpenOnceResponse(Struct, frozen=True):
    identity: tuple[int, int] | None
    """The producer id and epoch of the new attempt, or None if the id has committed before."""
    topics_version: int = 0
    """If the id has committed, a version of the metadata in which all topics of its records exist. The value
    is 0 if that is unknown.
    """


class OpenOnceRequest(Request[OpenOnceResponse], frozen=True):
    """Opens an id of ``log.once`` like InitTransactionsRequest, unless the id has committed."""

    topic_id: bytes
    partition: int
    transactional_id: str
    """The user's id with the prefix ``raftlog.once/``."""
    timeout_ms: int

    api = 69
    response = OpenOnceResponse


class EnlistRequest(Request[Empty], frozen=True):
    """Adds partitions ``(topic id, partition)`` and consumer groups to the transaction, before anything is
    sent to them.

    The first such request begins the transaction.
    """

    topic_id: bytes
    partition: int
    transactional_id: str
    producer_id: int
    epoch: int
    partitions: list[tuple[bytes, int]]
    groups: list[str]
    classic: bool = False
    """True if the producer keeps its epoch after this transaction (see EndTransactionRequest)."""
    queues: Sequence[tuple[bytes, int]] = ()
    """The partitions in which the transaction only finishes queue tasks. A user does not need write
    permission for them.
    """

    api = 61
    response = Empty


class EndTransactionRequest(Request[ProducerIdentity], frozen=True):
    """Commits or aborts the transaction.

    The response is sent once the decision is durable, and contains the producer's identity for the next
    transaction. Committed records become visible soon afterwards.
    """

    topic_id: bytes
    partition: int
    transactional_id: str
    producer_id: int
    epoch: int
    commit: bool
    partitions: Sequence[tuple[bytes, int]] = ()
    """For a commit, the partitions that this transaction wrote to and that have acknowledged all of its
    writes.

    The coordinator needs the list if this transaction was begun by the previous EndTransactionRequest
    (``again``). The listed partitions have then already learned the previous transaction's outcome from this
    transaction's writes.
    """
    groups: Sequence[str] = ()
    again: bool = False
    """If True, the next transaction begins immediately, with the same partitions and groups."""
    classic: bool = False
    """True if the producer writes its next transaction under the same epoch, as Kafka clients did before
    KIP-890. The response then contains its current identity.
    """
    queues: Sequence[tuple[bytes, int]] = ()
    """Like ``partitions``, but for the partitions in which the transaction has only finished queue tasks."""
    pauses: bool = False
    """Whether the producer is likely to pause before its next batch, which would then deliver the markers of
    this commit too late.
    """

    api = 62
    response = ProducerIdentity


class MarkerRow(Struct, frozen=True):
    """A commit or abort marker for one transaction, addressed to one partition of a topic or of
    ``__groups``.
    """

    topic_id: bytes
    partition: int
    producer_id: int
    epoch: int
    coordinator_epoch: int
    """The Raft term of the coordinator that sends the marker."""
    commit: bool
    number: int = 0
    """The zero-based number of the transaction that the marker ends, counted within the producer's epoch.

    With -1, the marker ends whichever transaction is open.
    """


class WriteMarkersResponse(Struct, frozen=True):
    errors: list[WireError | None]
    """One item per marker, in order. None means that the marker is committed in its partition."""


class WriteMarkersRequest(Request[WriteMarkersResponse], frozen=True):
    """A coordinator's request to write transaction markers, sent to the broker that leads their partitions.
    Only brokers may send it.
    """

    markers: list[MarkerRow]

    api = 63
    response = WriteMarkersResponse


class TransactionRow(Struct, frozen=True):
    transactional_id: str
    producer_id: int
    epoch: int
    state: str
    """The transaction's state: "empty", "ongoing", "prepare_commit", "prepare_abort", "complete_commit" or
    "complete_abort".
    """
    timeout_ms: int
    start_ms: int
    """When the transaction began, or 0 if none is open."""
    update_ms: int
    partitions: list[tuple[bytes, int]]
    groups: list[str]
    coordinator_epoch: int
    ending: tuple[int, int] | None = None
    """The (producer id, epoch) of a transaction that has ended but whose markers have not reached all
    partitions. If the producer id has run out of epochs, this id differs from the current one.
    """


class DescribeTransactionsResponse(Struct, frozen=True):
    transactions: list[TransactionRow]
    """The requested transactions. Unknown ids are omitted."""


class DescribeTransactionsRequest(Request[DescribeTransactionsResponse], frozen=True):
    """Describes the transactions with the given ``transactional_ids``. With None, it describes all those of
    this coordinator partition, except the ids of ``log.once`` that have committed.
    """

    topic_id: bytes
    partition: int
    transactional_ids: list[str] | None = None

    api = 64
    response = DescribeTransactionsResponse


class HangingTransaction(Struct, frozen=True):
    """A transaction that is open in a partition but unknown to any coordinator (see
    OpenTransactionsRequest).
    """

    topic_id: bytes
    partition: int
    producer_id: int
    epoch: int


class AbortTransactionRequest(Request[Empty], frozen=True):
    """An operator's request to abort the open transaction of a transactional id.

    If ``hanging`` is set, the request instead aborts a transaction that is open in one partition but unknown
    to its coordinator. ``transactional_id`` may then be empty, if no partition of ``__transactions`` knows
    the producer id.
    """

    topic_id: bytes
    partition: int
    transactional_id: str
    hanging: HangingTransaction | None = None
    expected: tuple[int, int] | None = None
    """If this is set, the request is rejected unless a transaction of this (producer id, epoch) is open."""
    only_fences: bool = False
    """If this is set, the request is rejected if it would abort a transaction."""

    api = 65
    response = Empty


class OpenTransactionRow(Struct, frozen=True):
    producer_id: int
    epoch: int
    first_offset: int
    start_ms: int
    """The leader's time when it appended the transaction's first batch."""


class OpenTransactionsResponse(Struct, frozen=True):
    last_stable: int
    committed: int
    """The partition's high watermark."""
    open: list[OpenTransactionRow]
    """The open transactions, oldest first. The oldest one determines the last stable offset."""
    now_ms: int = 0
    """The leader's time, to compare with ``start_ms``."""


class OpenTransactionsRequest(Request[OpenTransactionsResponse], frozen=True):
    """Asks the leader of a topic's partition to list its open transactions."""

    topic_id: bytes
    partition: int

    api = 66
    response = OpenTransactionsResponse


class OutcomesResponse(Struct, frozen=True):
    ended: list[MarkerRow]
    """The commit or abort markers that the requesting partition still lacks, for transactions that have
    already ended.
    """
    still_open: Sequence[tuple[int, int]]
    """The (producer id, epoch) of the transactions that are still open, or were open when the request
    arrived.
    """
    partitions: list[int]
    """The partitions of ``__transactions`` that this response covers. Their leadership has been confirmed."""


class OutcomesRequest(Request[OutcomesResponse], frozen=True):
    """Asks coordinators whether the transactions that are open in ``(topic_id, partition)`` have ended.

    The partition's leader sends this to all possible coordinators of those transactions. Only brokers may
    send it.
    """

    topic_id: bytes
    partition: int
    transactions: list[tuple[int, int]]
    """The (producer id, epoch) of each transaction in question."""
    sure: bool = False
    """If True, every transaction coordinator confirms its leadership with a quorum before it responds.

    Otherwise a coordinator that knows none of the transactions skips that confirmation.
    """

    api = 67
    response = OutcomesResponse


class OpenTransactionNumber(Struct, frozen=True):
    """Identifies a producer's open transaction by its zero-based number within the producer's current
    epoch.
    """

    number: int


class FindTransactionNumberRequest(Request[OpenTransactionNumber], frozen=True):
    """Asks a coordinator whether a Kafka client's transaction is open and includes the given partitions and
    groups.

    The leader of a partition or group sends this before it accepts the transaction's first records or
    offsets. Only brokers may send it.
    """

    topic_id: bytes
    partition: int
    transactional_id: str
    producer_id: int
    epoch: int
    partitions: list[tuple[bytes, int]]
    groups: list[str]
    enlists: bool
    """If True, the coordinator adds the partitions and groups, which may begin the transaction (KIP-890).
    Otherwise the producer must already have added them.
    """

    api = 68
    response = OpenTransactionNumber
