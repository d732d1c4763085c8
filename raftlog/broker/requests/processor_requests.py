"""Handles the requests that show what groups and processors are doing."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.broker.coordinators.transaction_outcomes import TransactionOutcomes
from raftlog.broker.hosting.dead_letter_counts import DeadLetterCounts
from raftlog.broker.hosting.dead_letter_topics import CustomDeadLetterTopics, named_by_queues
from raftlog.broker.hosting.group_status import GroupStatus
from raftlog.broker.hosting.oldest_unread import find_oldest_unread
from raftlog.broker.hosting.replica_table import ReplicaTable
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.requests.replies import respond_with
from raftlog.errors import InvalidTopic, RaftlogError
from raftlog.net.rpc import Empty
from raftlog.net.rpc_processors import (
    CountDeadLettersRequest,
    CountDeadLettersResponse,
    GroupDeadLettersRow,
    GroupStatusRequest,
    GroupStatusResponse,
    OldestUnreadRequest,
    ReportWorkerRequest,
)
from raftlog.net.server import Reply
from raftlog.state.metadata import MetadataState


class ProcessorHost(Protocol):
    """The parts of the broker that these handlers need."""

    @property
    def image(self) -> MetadataState: ...
    @property
    def replicas(self) -> ReplicaTable: ...
    @property
    def outcomes(self) -> TransactionOutcomes: ...
    @property
    def group_status(self) -> GroupStatus: ...
    @property
    def dead_letters(self) -> DeadLetterCounts: ...
    @property
    def dead_letter_topics(self) -> CustomDeadLetterTopics: ...

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]: ...


class ProcessorRequests:
    """Handlers for the requests of ``raftlog.net.rpc_processors``.

    Attributes:
        handlers: The handler for each request type.
    """

    def __init__(self, host: ProcessorHost) -> None:
        self._host = host
        self.handlers: dict[type[Any], Callable[[Any, memoryview, Reply], None]] = {
            ReportWorkerRequest: self._report,
            GroupStatusRequest: self._describe,
            OldestUnreadRequest: self._find_oldest_unread,
            CountDeadLettersRequest: self._count_dead_letters,
        }

    def _report(self, request: ReportWorkerRequest, payload: memoryview, reply: Reply) -> None:
        host = self._host
        connection = reply.connection
        client_id = "" if connection is None else connection.peer.client_id
        host.group_status.reports.add(request, client_id, asyncio.get_running_loop().time())
        named = [(source, request.setup.dead_letters) for source in request.setup.sources]

        async def register() -> Empty:
            await host.dead_letter_topics.register(named)
            return Empty()

        # Register before responding, because the cluster may be shut down right after a worker's last report.
        if host.dead_letter_topics.registrations_to_send(named):
            host.spawn(respond_with(reply, register))
        else:
            reply.ok(Empty())

    def _describe(self, request: GroupStatusRequest, payload: memoryview, reply: Reply) -> None:
        replica = self._host.replicas.find(request.topic_id, request.partition)
        if not isinstance(replica, GroupReplica):
            raise InvalidTopic(f"partition {replica.name} is not a group coordinator")

        async def describe() -> GroupStatusResponse:
            return GroupStatusResponse(await self._host.group_status.describe(replica, request.groups))

        self._host.spawn(respond_with(reply, describe))

    def _find_oldest_unread(self, request: OldestUnreadRequest, payload: memoryview, reply: Reply) -> None:
        replica = self._host.replicas.partition(request.topic_id, request.partition)
        self._host.spawn(
            respond_with(reply, partial(find_oldest_unread, replica, request, self._host.group_status.turns))
        )

    def _count_dead_letters(
        self, request: CountDeadLettersRequest, payload: memoryview, reply: Reply
    ) -> None:
        self._host.spawn(respond_with(reply, self._dead_letter_counts))

    async def _dead_letter_counts(self) -> CountDeadLettersResponse:
        """Count the dead letters in the partitions that this broker leads, by source topic and group.

        The response also lists the partitions that could be counted, and says whether a custom dead-letter
        topic has just been registered.
        """
        host = self._host
        has_registered = await host.dead_letter_topics.register(named_by_queues(host.replicas))
        rows: list[GroupDeadLettersRow] = []
        counted_partitions: list[tuple[bytes, int]] = []

        async def count(default_source: str | None, replica: PartitionReplica) -> None:
            """Add the counts of one partition to the response. ``default_source`` is the topic whose default
            dead-letter topic this is, or None for a custom one.
            """
            # A client that has just written or retried dead letters expects to see that. If transactions that
            # write records (``open``) or finish tasks (``finishing``) are pending here, first ask their
            # coordinators whether they have ended.
            with suppress(RaftlogError):
                if replica.machine.open:
                    await host.outcomes.catch_up(replica)
                if replica.machine.queues.finishing:
                    await host.outcomes.catch_up_queues(replica)

            counts = await host.dead_letters.count_by_group(host.image, default_source, replica)
            if counts is None:
                return

            partition_key = (replica.log.spec.topic_id, replica.log.spec.partition)
            topics = host.image.topics
            counted_partitions.append(partition_key)
            rows.extend(
                GroupDeadLettersRow(topics[source].topic_id, group, *partition_key, number)
                for (source, group), number in counts.items()
                if number and source in topics
            )

        replicas = host.dead_letters.find_all(host.image, host.replicas)
        await asyncio.gather(*(count(default_source, replica) for default_source, replica in replicas))
        return CountDeadLettersResponse(rows, counted_partitions, has_registered)
