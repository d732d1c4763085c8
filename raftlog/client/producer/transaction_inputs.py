"""Adds a transaction's input to it: a group's offsets, or the tasks of a queue that it finishes.

The group's coordinator or the tasks' leader holds the change, and applies it if the transaction commits.
"""

import asyncio
from collections.abc import Mapping
from typing import NamedTuple, Protocol, TypeAlias

from raftlog.client.cluster.cluster_client import ClusterClient, partition_of
from raftlog.client.cluster.coordinators import CommitRequest
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.producer.coordinator_session import CoordinatorSession
from raftlog.client.producer.enlistments import Enlistments
from raftlog.errors import TaskLost, UnknownTopic
from raftlog.model.runs import PackedRuns
from raftlog.net.rpc_groups import GroupOffset, StageOffsetsRequest
from raftlog.net.rpc_queues import SettledTasks, SettleTasksRequest
from raftlog.record.types import TopicPartition

Positions: TypeAlias = Mapping[TopicPartition, tuple[int, int]]


class OffsetsOwner(Protocol):
    """An object that may commit a group's offsets: a member (``MemberIdentity``), or any client while the
    group has no members (``EmptyGroupCommitter``).
    """

    @property
    def group(self) -> str:
        """The group's name."""

    async def call(self, make: CommitRequest, *, timeout: float) -> None:
        """Send a request to the group's coordinator, as this member."""


class TaskOwner(NamedTuple):
    """Identifies a worker and the queue from which it takes tasks."""

    topic: str
    topic_id: bytes
    """The topic's id. It is needed because a recreated topic has different tasks at the same offsets."""
    group: str
    worker: str


class FinishedTasks(NamedTuple):
    """The tasks of one partition that a transaction finishes."""

    tasks: PackedRuns
    newest_term: int
    """The Raft term of the newest of these tasks' records."""


class TransactionInputs:
    """Sends the requests that add offsets and tasks to the current transaction. Used only on the loop."""

    def __init__(self, cluster: ClusterClient, session: CoordinatorSession, enlistments: Enlistments) -> None:
        self._cluster = cluster
        self._session = session
        self._enlistments = enlistments

    async def stage_offsets(
        self, member: OffsetsOwner, positions: Positions, metadata: Mapping[TopicPartition, str]
    ) -> None:
        """Add a group's offsets to the transaction, like Kafka's AddOffsetsToTxn and TxnOffsetCommit.

        The group is first enlisted at the transaction coordinator. Its own coordinator then holds the offsets
        until the transaction ends.
        """
        identity = self._session.identity
        # If the previous commit has also begun this transaction, requests name that commit, because they may
        # arrive before its commit marker.
        before = self._session.previous_commit
        timeout = self._session.request_timeout_s
        offsets = []
        for (topic, partition), (offset, leader_epoch) in positions.items():
            view = await self._cluster.partition(topic, partition, timeout=timeout)
            text = metadata.get(TopicPartition(topic, partition), "")
            offsets.append(
                GroupOffset(
                    topic_id=view.topic_id,
                    partition=partition,
                    offset=offset,
                    leader_epoch=leader_epoch,
                    metadata=text,
                )
            )

        await self._enlistments.enlist_group(member.group)

        def request(place: PartitionView, member_id: str, epoch: int, order: int) -> StageOffsetsRequest:
            return StageOffsetsRequest(
                topic_id=place.topic_id,
                partition=place.index,
                group_id=member.group,
                member_id=member_id,
                member_epoch=epoch,
                producer_id=identity.producer_id,
                producer_epoch=identity.epoch,
                offsets=offsets,
                before=before,
                order=order,
                transactional_id=self._session.transactional_id,
            )

        await member.call(request, timeout=timeout)
        self._enlistments.staged_groups[member.group] = None

    async def finish_tasks(self, owner: TaskOwner, tasks: Mapping[int, FinishedTasks]) -> None:
        """Finish queue tasks in the transaction: enlist their partitions at the coordinator, and then tell
        each partition's leader, which applies the change when the transaction commits.
        """
        identity = self._session.identity
        # If the previous commit has also begun this transaction, requests name that commit, because they may
        # arrive before its commit marker.
        before = self._session.previous_commit
        timeout = self._session.request_timeout_s
        views = await self._partitions_of(owner, tasks)

        await self._enlistments.enlist_queues(views.values())

        async def settle(index: int) -> None:
            settled = SettledTasks(index, tasks[index].tasks, newest_term=tasks[index].newest_term)
            request = SettleTasksRequest(
                topic_id=views[index].topic_id,
                group_id=owner.group,
                worker=owner.worker,
                partitions=[settled],
                producer=(identity.producer_id, identity.epoch),
                before=before,
                transactional_id=self._session.transactional_id,
            )

            try:
                await self._cluster.call_leader(views[index], request, timeout=timeout)
            except TaskLost as error:
                raise TaskLost(error.message, **{**error.details, "partition": index}) from error
            self._enlistments.queues_with_finished_tasks[views[index]] = None

        await asyncio.gather(*map(settle, tasks))

    async def _partitions_of(
        self, owner: TaskOwner, tasks: Mapping[int, FinishedTasks]
    ) -> dict[int, PartitionView]:
        """Return the partitions that hold these tasks, by index.

        Raises:
            TaskLost: The tasks' topic was deleted.
        """
        timeout = self._session.request_timeout_s
        try:
            topic = await self._cluster.same_topic(owner.topic, owner.topic_id, timeout=timeout)
            # The tasks may come from a Log that has seen a new partition before this one.
            await self._cluster.partition(owner.topic, max(tasks, default=0), timeout=timeout)
        except UnknownTopic as error:
            index = min(tasks)
            raise TaskLost(
                f"topic {owner.topic!r} was deleted, and these tasks with it",
                partition=index,
                offsets=list(tasks[index].tasks),
            ) from error
        return {index: partition_of(topic, index) for index in tasks}
