"""Administration of transactions: list and describe transactional ids, and find and abort open transactions.

All methods are asynchronous and run on the cluster client's event loop.
"""

import asyncio

from raftlog.client.admin.display import Description
from raftlog.client.admin.methods import CALL_TIMEOUT_S, ClusterMethods, OfCluster
from raftlog.client.cluster.coordinators import TRANSACTIONS_TOPIC, coordinator
from raftlog.client.cluster.metadata_cache import PartitionView, TopicView
from raftlog.errors import UnknownTransactionalId
from raftlog.net.rpc_transactions import (
    AbortTransactionRequest,
    DescribeTransactionsRequest,
    HangingTransaction,
    OpenTransactionRow,
    OpenTransactionsRequest,
    TransactionRow,
)
from raftlog.record.types import TopicPartition
from raftlog.util.commands import for_cluster


class TransactionDescription(Description, frozen=True):
    """Describes a transactional id and its current transaction."""

    transactional_id: str
    state: str
    """The transaction's state: "empty", "ongoing", "prepare_commit", "prepare_abort", "complete_commit" or
    "complete_abort".
    """
    producer_id: int
    epoch: int
    timeout_ms: int
    start_ms: int
    """The start of the open transaction in milliseconds since the epoch, or 0 if no transaction is open."""
    update_ms: int
    """When the state last changed, in milliseconds since the epoch."""
    partitions: list[TopicPartition]
    """The partitions that take part in the open transaction. A deleted topic appears under its id."""
    groups: list[str]
    coordinator: int | None
    """The broker id of the transaction coordinator."""
    ending: tuple[int, int] | None = None
    """The (producer id, epoch) of a transaction whose commit or abort marker has not yet reached all of its
    partitions, or None if there is no such transaction.
    """


class OpenTransaction(Description, frozen=True):
    """A transaction that is open in a partition. ``read_committed`` consumers cannot read past its first
    record.
    """

    topic: str
    partition: int
    producer_id: int
    epoch: int
    first_offset: int
    """The offset of the transaction's first record in the partition."""
    start_ms: int
    """The time of the transaction's first write to the partition, in milliseconds since the epoch."""
    transactional_id: str | None
    """The transactional id, or None if no coordinator knows the producer. The transaction is then hanging."""


class TransactionMethods(ClusterMethods):
    """The methods of a Log that administer transactions."""

    async def transactions(self) -> list[TransactionDescription]:
        """Describe all transactional ids and their open transactions, sorted by id.

        The ids of ``log.once`` that have committed are omitted, but :meth:`describe_transaction` finds them.
        """
        topic = await self._transactions_topic()
        if topic is None:
            return []
        answers = await asyncio.gather(
            *(self._fetch_transaction_rows(view, None) for view in topic.partitions)
        )
        names = await self._topic_names_by_id()
        described = [
            _describe(row, view, names)
            for view, rows in zip(topic.partitions, answers, strict=True)
            for row in rows
        ]
        return sorted(described, key=lambda transaction: transaction.transactional_id)

    async def describe_transaction(self, transactional_id: str) -> TransactionDescription:
        """Describe one transactional id and its transaction.

        Raises:
            UnknownTransactionalId, ConnectionLost, RequestTimeout.
        """
        if await self._transactions_topic() is not None:
            view = await self._coordinator_of(transactional_id)
            if rows := await self._fetch_transaction_rows(view, [transactional_id]):
                return _describe(rows[0], view, await self._topic_names_by_id())
        raise for_cluster(
            UnknownTransactionalId(f"there is no transactional id {transactional_id!r}"), self._cluster.name
        )

    async def abort_transaction(self, transactional_id: str, timeout: float = CALL_TIMEOUT_S) -> None:
        """Abort the open transaction of a transactional id. Its producer gets TransactionAborted.

        Raises:
            InvalidTransaction: The id belongs to ``log.once``, and has committed.
            UnknownTransactionalId, ConcurrentTransactions, ConnectionLost, RequestTimeout.
        """
        await self.describe_transaction(transactional_id)
        await self._abort(transactional_id, None, timeout)

    async def _abort(
        self,
        transactional_id: str,
        expected: tuple[int, int] | None,
        timeout: float,
        *,
        only_fences: bool = False,
    ) -> None:
        view = await self._coordinator_of(transactional_id)
        request = AbortTransactionRequest(
            view.topic_id, view.index, transactional_id, expected=expected, only_fences=only_fences
        )
        await self._cluster.call_leader(view, request, timeout=timeout)

    async def open_transactions(self, topic: str) -> list[OpenTransaction]:
        """List the transactions that are open in a topic's partitions, which block ``read_committed``
        consumers.

        Raises:
            UnknownTopic, ConnectionLost, RequestTimeout.
        """
        views = (await self._cluster.current_topic(topic, timeout=CALL_TIMEOUT_S)).partitions
        open_rows = await self._list_open_transactions(views)

        id_by_producer = _transactional_ids_by_producer(await self.transactions())

        if any((row.producer_id, row.epoch) not in id_by_producer for _, row in open_rows):
            # A coordinator forgets a transaction that has ended, which would then seem to be hanging. It is
            # hanging only if it was open both before and after the coordinators were asked.
            still_open = {
                (index, row.first_offset) for index, row in await self._list_open_transactions(views)
            }
            open_rows = [(index, row) for index, row in open_rows if (index, row.first_offset) in still_open]

        return [
            OpenTransaction(
                topic=topic,
                partition=index,
                producer_id=row.producer_id,
                epoch=row.epoch,
                first_offset=row.first_offset,
                start_ms=row.start_ms,
                transactional_id=id_by_producer.get((row.producer_id, row.epoch)),
            )
            for index, row in open_rows
        ]

    async def _list_open_transactions(
        self, views: list[PartitionView]
    ) -> list[tuple[int, OpenTransactionRow]]:
        """Return the transactions that are open in these partitions, each with its partition's number."""
        views = list(views)  # The cache appends to its list when partitions are added.
        answers = await asyncio.gather(
            *(
                self._cluster.call_leader(
                    view, OpenTransactionsRequest(view.topic_id, view.index), timeout=CALL_TIMEOUT_S
                )
                for view in views
            )
        )
        return [
            (view.index, row) for view, (answer, _) in zip(views, answers, strict=True) for row in answer.open
        ]

    async def abort_hanging_transaction(
        self, topic: str, partition: int, producer_id: int, epoch: int, timeout: float = CALL_TIMEOUT_S
    ) -> None:
        """Abort a hanging transaction, which is open in a partition but unknown to all coordinators.

        Raises:
            InvalidTransaction: A coordinator knows the transaction. Use :meth:`abort_transaction` instead.
            UnknownTopic, UnknownPartition, ConnectionLost, RequestTimeout.
        """
        target = await self._cluster.partition(topic, partition, timeout=timeout)
        owner = next(
            (
                transaction
                for transaction in await self.transactions()
                if producer_id in _producer_ids(transaction)
            ),
            None,
        )
        name = "" if owner is None else owner.transactional_id
        view = await self._coordinator_of(name)
        hanging = HangingTransaction(target.topic_id, partition, producer_id, epoch)
        request = AbortTransactionRequest(view.topic_id, view.index, name, hanging)
        await self._cluster.call_leader(view, request, timeout=timeout)

    # -- where -----------------------------------------------------------------------------------------------

    async def _transactions_topic(self) -> TopicView | None:
        """Return the topic ``__transactions``, or None if there has never been a transaction.

        All topics are listed first, because requesting this topic by name would create it.
        """
        answer = await self._cluster.metadata(None, timeout=CALL_TIMEOUT_S)
        if all(row.name != TRANSACTIONS_TOPIC for row in answer.topics):
            return None
        return await self._cluster.topic(TRANSACTIONS_TOPIC, timeout=CALL_TIMEOUT_S)

    async def _coordinator_of(self, transactional_id: str) -> PartitionView:
        return await coordinator(self._cluster, TRANSACTIONS_TOPIC, transactional_id, timeout=CALL_TIMEOUT_S)

    async def _fetch_transaction_rows(
        self, view: PartitionView, names: list[str] | None
    ) -> list[TransactionRow]:
        request = DescribeTransactionsRequest(view.topic_id, view.index, names)
        answer, _ = await self._cluster.call_leader(view, request, timeout=CALL_TIMEOUT_S)
        return answer.transactions

    async def _topic_names_by_id(self) -> dict[bytes, str]:
        """Return the topics' names by id."""
        answer = await self._cluster.metadata(None, timeout=CALL_TIMEOUT_S)
        return {row.topic_id: row.name for row in answer.topics}


class TransactionAdmin(TransactionMethods, OfCluster):
    """Administers transactions through one given cluster client, for raftlog's internal use."""


def _transactional_ids_by_producer(transactions: list[TransactionDescription]) -> dict[tuple[int, int], str]:
    """Map each (producer id, epoch) under which a transaction may be open to its transactional id."""
    return {
        identity: transaction.transactional_id
        for transaction in transactions
        # While a transaction's commit or abort markers are being written, its transactional id already
        # has the next epoch or a new producer id. Therefore also match the previous epoch, and the
        # (producer id, epoch) in ``ending``.
        for identity in (
            (transaction.producer_id, transaction.epoch),
            (transaction.producer_id, transaction.epoch - 1),
            transaction.ending,
        )
        if identity is not None
    }


def _producer_ids(transaction: TransactionDescription) -> set[int]:
    """Return the producer ids that a transactional id's open or ending transactions have used."""
    producer_ids = {transaction.producer_id}
    if transaction.ending is not None:
        ending_producer_id, _ = transaction.ending
        producer_ids.add(ending_producer_id)
    return producer_ids


def _describe(row: TransactionRow, view: PartitionView, names: dict[bytes, str]) -> TransactionDescription:
    """Convert a coordinator's report of a transactional id into a description.

    ``view`` is the coordinator's partition, and ``names`` maps topic ids to names.
    """
    return TransactionDescription(
        transactional_id=row.transactional_id,
        state=row.state,
        producer_id=row.producer_id,
        epoch=row.epoch,
        timeout_ms=row.timeout_ms,
        start_ms=row.start_ms,
        update_ms=row.update_ms,
        partitions=sorted(
            TopicPartition(names.get(topic, topic.hex()), index) for topic, index in row.partitions
        ),
        groups=sorted(row.groups),
        coordinator=view.leader if view.leader >= 0 else None,
        ending=row.ending,
    )
