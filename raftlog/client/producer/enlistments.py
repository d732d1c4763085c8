"""Adds partitions, groups and queue partitions to a transaction at its coordinator, which is called
*enlisting* them.

Nothing is sent to a partition until the coordinator has enlisted it (like Kafka's AddPartitionsToTxn).
Partitions that need enlisting while an enlist request is in flight go into the next request, and their
records are batched in the meantime.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.coordinators import GROUPS_TOPIC
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.cluster.retry import is_retriable
from raftlog.client.producer.coordinator_session import TIMEOUT_MIN_S, CoordinatorSession
from raftlog.client.producer.producer_identity import Obtained
from raftlog.errors import PermissionDenied, UnknownReplica, UnknownTopic
from raftlog.net.network import ignore_exception
from raftlog.net.rpc_transactions import EnlistRequest
from raftlog.util.ensure import ensure
from raftlog.util.shielding import shield

_ENLISTMENT_TRUSTED_MS: Final = 60_000
"""How long the producer relies on the coordinator's confirmation that its transaction is open."""
_UNKNOWN_PARTITION_BACKOFF_S: Final = 0.1
"""The backoff before retrying an enlist request after the coordinator did not know one of the partitions."""


class Enlistments:
    """Tracks what the current transaction has enlisted and used. Used only on the event loop.

    Args:
        cluster: The client that sends the requests.
        session: The producer's standing with the coordinator.
        is_wanted: Returns whether the transaction may still commit.
        on_failure: Called with the error of an enlist request that has failed permanently.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        session: CoordinatorSession,
        *,
        is_wanted: Callable[[], bool],
        on_failure: Callable[[BaseException], None],
    ) -> None:
        self._cluster = cluster
        self._session = session
        self._is_wanted = is_wanted
        self._on_failure = on_failure

        self._enlisted_partitions: set[PartitionView] = set()
        self._enlisted_groups: set[str] = set()
        self._enlisted_queues: set[PartitionView] = set()
        """The partitions that are enlisted because the transaction finishes queue tasks in them."""

        self.written_partitions: dict[PartitionView, None] = {}
        """The partitions that this transaction writes to."""
        self.staged_groups: dict[str, None] = {}
        """The groups whose offsets this transaction commits."""
        self.queues_with_finished_tasks: dict[PartitionView, None] = {}
        """The partitions in which the transaction has actually finished tasks."""
        self._previous_partitions: dict[PartitionView, None] = {}
        """The partitions that the previous transaction wrote to."""
        self._previous_queues: dict[PartitionView, None] = {}

        # What is waiting to be enlisted, with the callback or future that reports it.
        self._partitions_to_enlist: dict[PartitionView, Obtained] = {}
        self._queues_to_enlist: dict[PartitionView, asyncio.Future[None]] = {}
        self._groups_to_enlist: dict[str, asyncio.Future[None]] = {}
        self.task: asyncio.Task[None] | None = None
        """The task that sends the enlist requests, while there are any."""

    def begin_writing(self, view: PartitionView) -> bool:
        """Record that the transaction writes to a partition. Return False if that must be enlisted first."""
        self._forget_old_enlistments()
        if view not in self._enlisted_partitions:
            return False
        self.written_partitions[view] = None
        return True

    def enlist_partition(self, view: PartitionView, obtained: Obtained) -> None:
        """Start enlisting a partition, and call ``obtained`` when that is done."""
        ensure(view not in self._partitions_to_enlist, "a partition must request enlistment only once")
        self._partitions_to_enlist[view] = obtained
        self._enlist_soon()

    def end_transaction(self) -> None:
        """Forget the transaction that has ended, and prepare for the next one."""
        # If the commit has also begun the next transaction, that one has the same partitions and groups.
        if self._session.may_be_open:
            self._enlisted_partitions = set(self.written_partitions)
            self._enlisted_groups = set(self.staged_groups)
            self._enlisted_queues = set(self.queues_with_finished_tasks)
        else:
            self.clear()

        self._previous_partitions = self.written_partitions
        self._previous_queues = self.queues_with_finished_tasks
        self.written_partitions = {}
        self.staged_groups = {}
        self.queues_with_finished_tasks = {}

    def _forget_old_enlistments(self) -> None:
        """Forget which partitions and groups are in the transaction, unless the coordinator has recently
        confirmed that the transaction is open.

        The producer then registers each of them with the coordinator again before it writes. Without that
        check, a process that was suspended could write to a transaction that has timed out meanwhile. The
        partition would treat the write as a new transaction, which would stay open forever. The wall clock is
        used because the monotonic clock stops while a machine sleeps.
        """
        if self._cluster.runtime.wall_ms() - self._session.confirmed_ms > _ENLISTMENT_TRUSTED_MS:
            self.clear()

    def clear(self) -> None:
        """Forget what is enlisted, because the coordinator's transaction has ended or may have."""
        self._enlisted_partitions = set()
        self._enlisted_groups = set()
        self._enlisted_queues = set()

    def _enlist_soon(self) -> None:
        if self.task is None:
            self.task = self._cluster.spawn(self._enlist())
            self.task.add_done_callback(self._on_enlisting_done)

    async def _enlist(self) -> None:
        """Enlist all partitions and groups that are waiting to join the transaction.

        The first request also includes the partitions that the previous transaction wrote to. This
        transaction will probably write to them too, which saves a round trip. A wrong guess only costs an
        unnecessary marker.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._session.request_timeout_s
        guessed_partitions = _not_yet_enlisted(self._previous_partitions, self._enlisted_partitions)
        guessed_queues = _not_yet_enlisted(self._previous_queues, self._enlisted_queues)

        while self._has_pending_enlistments():
            groups = dict(self._groups_to_enlist)
            queues = dict(self._queues_to_enlist)
            views = list(dict.fromkeys([*self._partitions_to_enlist, *guessed_partitions]))
            queue_views = list(dict.fromkeys([*queues, *guessed_queues]))
            has_guesses = bool(guessed_partitions or guessed_queues)
            guessed_partitions = []
            guessed_queues = []

            # Set before the request, because it may take effect even if no response arrives.
            self._session.may_be_open = True
            try:
                await self._ask_to_enlist(views, groups, queue_views)
            except (UnknownReplica, PermissionDenied) as error:
                # A guessed partition may be deleted or no longer writable, so try again without the guesses.
                if has_guesses:
                    continue
                if isinstance(error, PermissionDenied) or loop.time() >= deadline:
                    raise
                await self._refresh_topics([*views, *queue_views], deadline)
                continue

            self._enlisted_partitions.update(views)
            self._enlisted_queues.update(queue_views)
            self._enlisted_groups.update(groups)
            self._report_enlisted(groups, queues)

    def _has_pending_enlistments(self) -> bool:
        return bool(self._partitions_to_enlist or self._groups_to_enlist or self._queues_to_enlist)

    async def _refresh_topics(self, views: Iterable[PartitionView], deadline: float) -> None:
        """Prepare to enlist these partitions again, after the coordinator did not know one of them.

        The coordinator's metadata is either newer than this client's, and lacks a deleted topic, or it is
        older, and needs time to catch up.
        """
        topics = sorted({view.topic for view in views})
        left_s = deadline - asyncio.get_running_loop().time()
        await self._cluster.metadata(topics, timeout=max(left_s, TIMEOUT_MIN_S))
        if not self._drop_deleted():
            await asyncio.sleep(_UNKNOWN_PARTITION_BACKOFF_S)

    def _report_enlisted(
        self, groups: Mapping[str, asyncio.Future[None]], queues: Mapping[PartitionView, asyncio.Future[None]]
    ) -> None:
        """Notify everything that was waiting for the enlist request that has just succeeded."""
        # A partition that was enlisted as a guess may have started to wait while the request was in flight.
        enlisted_views = [view for view in self._partitions_to_enlist if view in self._enlisted_partitions]
        for view in enlisted_views:
            obtained = self._partitions_to_enlist.pop(view)
            obtained(None)

        for group, future in groups.items():
            del self._groups_to_enlist[group]
            future.set_result(None)
        for view, future in queues.items():
            del self._queues_to_enlist[view]
            future.set_result(None)

    def _drop_deleted(self) -> bool:
        """Stop trying to enlist partitions of deleted topics, and return whether there were any.

        The sender then redirects their batches to the recreated topic, or fails them.
        """
        deleted_views = [view for view in self._partitions_to_enlist if view.deleted]
        for view in deleted_views:
            obtained = self._partitions_to_enlist.pop(view)
            obtained(None)

        deleted_queues = [view for view in self._queues_to_enlist if view.deleted]
        for view in deleted_queues:
            self._queues_to_enlist.pop(view).set_exception(UnknownTopic(f"topic {view.topic!r} was deleted"))
        return bool(deleted_views or deleted_queues)

    async def _ask_to_enlist(
        self, views: Iterable[PartitionView], groups: Iterable[str], queues: Iterable[PartitionView]
    ) -> None:
        """Ask the coordinator to add these partitions, groups and queue partitions to the transaction, like
        Kafka's AddPartitionsToTxn.
        """
        request = EnlistRequest(
            topic_id=self._session.coordinator.topic_id,
            partition=self._session.coordinator.index,
            transactional_id=self._session.transactional_id,
            producer_id=self._session.identity.producer_id,
            epoch=self._session.identity.epoch,
            partitions=[(view.topic_id, view.index) for view in views],
            groups=list(groups),
            queues=[(view.topic_id, view.index) for view in queues],
        )

        sent_ms = self._cluster.runtime.wall_ms()
        await self._cluster.call_leader(
            self._session.coordinator,
            request,
            timeout=self._session.request_timeout_s,
            retriable=_is_retriable_except_unknown_replica,
        )
        self._session.confirmed_ms = sent_ms

    def _on_enlisting_done(self, task: asyncio.Task[None]) -> None:
        """Handle the end of the background task that adds partitions and groups to the transaction."""
        self.task = None
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._on_failure(error)

        if self._is_wanted():
            # More may have been requested after the enlisting task's last check.
            if self._has_pending_enlistments():
                self._enlist_soon()
            return

        # The transaction has failed or ended, so release everything that still waits to be enlisted.
        wanted = self._partitions_to_enlist
        self._partitions_to_enlist = {}
        groups = self._groups_to_enlist
        self._groups_to_enlist = {}
        queues = self._queues_to_enlist
        self._queues_to_enlist = {}

        for obtained in wanted.values():
            obtained(None)  # the partition has nothing left to send
        for future in (*groups.values(), *queues.values()):
            future.cancel()

    async def enlist_group(self, group: str) -> None:
        """Wait until the coordinator has added a group to the transaction, unless it has recently done so."""
        self._forget_old_enlistments()
        if group in self._enlisted_groups:
            return

        # The lookup creates the topic if it does not exist yet.
        await self._cluster.topic(GROUPS_TOPIC, timeout=self._session.request_timeout_s)
        enlisted = self._groups_to_enlist.get(group)
        if enlisted is None:
            enlisted = self._groups_to_enlist[group] = asyncio.get_running_loop().create_future()
            self._enlist_soon()
        await shield(enlisted)

    async def enlist_queues(self, views: Iterable[PartitionView]) -> None:
        """Wait until the coordinator has added these partitions of queues to the transaction."""
        self._forget_old_enlistments()
        enlistments = []
        for view in views:
            if view in self._enlisted_queues:
                continue
            enlistment = self._queues_to_enlist.get(view)
            if enlistment is None:
                enlistment = self._queues_to_enlist[view] = asyncio.get_running_loop().create_future()
                enlistment.add_done_callback(ignore_exception)  # An abort may end the wait first.
            enlistments.append(enlistment)

        if enlistments:
            self._enlist_soon()
            await asyncio.gather(*map(shield, enlistments))


def _not_yet_enlisted(views: Iterable[PartitionView], enlisted: set[PartitionView]) -> list[PartitionView]:
    """Return those of the partitions that still exist and are not enlisted."""
    return [view for view in views if not view.deleted and view not in enlisted]


def _is_retriable_except_unknown_replica(error: BaseException) -> bool:
    """Return whether the error is retriable, excluding UnknownReplica because the partition may no longer
    exist.
    """
    return is_retriable(error) and not isinstance(error, UnknownReplica)
