"""Administration of transactions: list and describe transactional ids, find open transactions, abort them.
All of it is asynchronous and runs on the cluster client's loop."""

from __future__ import annotations

import asyncio

from raftlog.client.admin.methods import CALL_TIMEOUT_S, ClusterMethods, OfCluster
from raftlog.client.admin.shown import Description
from raftlog.client.cluster.cluster_client import partition_of
from raftlog.client.cluster.coordinators import TRANSACTIONS_TOPIC, coordinator
from raftlog.client.cluster.metadata_cache import PartitionView, TopicView
from raftlog.errors import UnknownTransactionalId
from raftlog.net.rpc_transactions import (
    AbortTransactionRequest,
    DescribeTransactionsRequest,
    HangingTransaction,
    OpenTransactionsRequest,
    TransactionRow,
)
from raftlog.record.types import TopicPartition


class TransactionDescription(Description, frozen=True):
    """One transactional id."""

    transactional_id: str
    state: str
    """"empty", "ongoing", "prepare_commit", "prepare_abort", "complete_commit" or "complete_abort"."""
    producer_id: int
    epoch: int
    timeout_ms: int
    start_ms: int
    """When the open transaction began, in milliseconds since the epoch; 0: none is open."""
    update_ms: int
    """When the state last changed, in milliseconds since the epoch."""
    partitions: list[TopicPartition]
    """The partitions that the open transaction has enlisted. A deleted topic is named by its id."""
    groups: list[str]
    coordinator: int | None
    """Broker id of the coordinator."""
    ending: tuple[int, int] | None = None
    """(producer id, epoch) of a finished transaction, as long as not all partitions have its marker."""


class OpenTransaction(Description, frozen=True):
    """An open transaction, beyond whose first record readers of committed records cannot read in a
    partition."""

    topic: str
    partition: int
    producer_id: int
    epoch: int
    first_offset: int
    """The offset of its first record in the partition."""
    start_ms: int
    """When it wrote its first record there, in milliseconds since the epoch."""
    transactional_id: str | None
    """None: the transaction hangs, because no coordinator knows it."""


class TransactionMethods(ClusterMethods):
    """What a Log can do with transactions."""

    async def transactions(self) -> list[TransactionDescription]:
        """Ask for all transactional ids, in order, with their open transactions."""
        topic = await self._topic()
        if topic is None:
            return []
        answers = await asyncio.gather(*(self._rows(view, None) for view in topic.partitions))
        names = await self._names()
        found = [
            _describe(row, view, names)
            for view, rows in zip(topic.partitions, answers, strict=True)
            for row in rows
        ]
        return sorted(found, key=lambda each: each.transactional_id)

    async def describe_transaction(self, transactional_id: str) -> TransactionDescription:
        """Ask for one transactional id and its transaction.

        Raises:
            UnknownTransactionalId, ConnectionLost, RequestTimeout.
        """
        if await self._topic() is None:
            raise UnknownTransactionalId(f"there is no transactional id {transactional_id!r}")
        view = await self._place(transactional_id)
        rows = await self._rows(view, [transactional_id])
        if not rows:
            raise UnknownTransactionalId(f"there is no transactional id {transactional_id!r}")
        return _describe(rows[0], view, await self._names())

    async def abort_transaction(self, transactional_id: str, timeout: float = CALL_TIMEOUT_S) -> None:
        """Abort the open transaction of a transactional id. Its producer gets TransactionAborted.

        Raises:
            UnknownTransactionalId, ConcurrentTransactions, ConnectionLost, RequestTimeout.
        """
        await self.describe_transaction(transactional_id)
        view = await self._place(transactional_id)
        request = AbortTransactionRequest(view.topic_id, view.index, transactional_id)
        await self._cluster.call_leader(view, request, timeout=timeout)

    async def open_transactions(self, topic: str) -> list[OpenTransaction]:
        """Ask for the transactions that are open in a topic's partitions, and hold up readers of committed
        records.

        Raises:
            UnknownTopic, ConnectionLost, RequestTimeout.
        """
        known = {
            identity: each.transactional_id
            for each in await self.transactions()
            # an id whose transaction is ending has the next epoch already, or another producer id
            for identity in ((each.producer_id, each.epoch), (each.producer_id, each.epoch - 1), each.ending)
            if identity is not None
        }
        views = (await self._cluster.topic(topic, timeout=CALL_TIMEOUT_S)).partitions
        answers = await asyncio.gather(
            *(
                self._cluster.call_leader(
                    view, OpenTransactionsRequest(view.topic_id, view.index), timeout=CALL_TIMEOUT_S
                )
                for view in views
            )
        )
        return [
            OpenTransaction(
                topic,
                view.index,
                row.producer_id,
                row.epoch,
                row.first_offset,
                row.start_ms,
                known.get((row.producer_id, row.epoch)),
            )
            for view, (answer, _) in zip(views, answers, strict=True)
            for row in answer.open
        ]

    async def abort_hanging_transaction(
        self, topic: str, partition: int, producer_id: int, epoch: int, timeout: float = CALL_TIMEOUT_S
    ) -> None:
        """Abort a transaction that is open in a partition and that no coordinator knows.

        Raises:
            InvalidTransaction: a coordinator knows it; use :meth:`abort_transaction`.
            UnknownTopic, UnknownPartition, ConnectionLost, RequestTimeout.
        """
        target = partition_of(await self._cluster.topic(topic, timeout=timeout), partition)
        owner = next((each for each in await self.transactions() if producer_id in _producer_ids(each)), None)
        name = "" if owner is None else owner.transactional_id
        view = await self._place(name)
        hanging = HangingTransaction(target.topic_id, partition, producer_id, epoch)
        request = AbortTransactionRequest(view.topic_id, view.index, name, hanging)
        await self._cluster.call_leader(view, request, timeout=timeout)

    # -- where -----------------------------------------------------------------------------------------------

    async def _topic(self) -> TopicView | None:
        """Return the topic ``__transactions``; None if there was never a transaction. Asking for the topic
        itself would create it."""
        answer = await self._cluster.metadata(None, timeout=CALL_TIMEOUT_S)
        if all(row.name != TRANSACTIONS_TOPIC for row in answer.topics):
            return None
        return await self._cluster.topic(TRANSACTIONS_TOPIC, timeout=CALL_TIMEOUT_S)

    async def _place(self, transactional_id: str) -> PartitionView:
        return await coordinator(self._cluster, TRANSACTIONS_TOPIC, transactional_id, timeout=CALL_TIMEOUT_S)

    async def _rows(self, view: PartitionView, names: list[str] | None) -> list[TransactionRow]:
        request = DescribeTransactionsRequest(view.topic_id, view.index, names)
        answer, _ = await self._cluster.call_leader(view, request, timeout=CALL_TIMEOUT_S)
        return answer.transactions

    async def _names(self) -> dict[bytes, str]:
        """Return the topics' names by id."""
        answer = await self._cluster.metadata(None, timeout=CALL_TIMEOUT_S)
        return {row.topic_id: row.name for row in answer.topics}


class TransactionAdmin(TransactionMethods, OfCluster):
    """These methods for one client."""


def _producer_ids(transaction: TransactionDescription) -> set[int]:
    """Return the producer ids under which its open or ending transactions have written."""
    ending = transaction.ending
    return {transaction.producer_id} if ending is None else {transaction.producer_id, ending[0]}


def _describe(row: TransactionRow, view: PartitionView, names: dict[bytes, str]) -> TransactionDescription:
    return TransactionDescription(
        row.transactional_id,
        row.state,
        row.producer_id,
        row.epoch,
        row.timeout_ms,
        row.start_ms,
        row.update_ms,
        sorted(TopicPartition(names.get(topic, topic.hex()), index) for topic, index in row.partitions),
        sorted(row.groups),
        view.leader if view.leader >= 0 else None,
        row.ending,
    )
