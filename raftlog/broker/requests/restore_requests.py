"""Serves the requests with which a client copies topics from the archive (``raftlog.net.rpc_restores``)."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Protocol

from raftlog.broker.coordinators import group_offsets
from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.broker.hosting.replica_table import ReplicaTable
from raftlog.broker.metadata.internal_topics import check_reserved
from raftlog.broker.metadata.metadata_service import TOPIC_PARTITIONS_MAX, MetadataService, check_topic
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.partitions.record_replica import ignore_result
from raftlog.broker.requests.metadata_changes import propose_changes
from raftlog.broker.requests.replies import respond
from raftlog.errors import Busy, ConfigError, InvalidTopic
from raftlog.net.rpc_restores import (
    RESTORED_BATCHES_MAX,
    BeginRestoreRequest,
    DescribeRestoresRequest,
    FinishRestoreRequest,
    RestoreBatchesRequest,
    RestoreBatchesResponse,
    RestoreOffsetsRequest,
    RestoresResponse,
)
from raftlog.net.server import Reply
from raftlog.record.batch import TIMESTAMP_TYPE, BatchHeader, check_batch, stamp
from raftlog.record.frame import BATCH
from raftlog.state.metadata import MetadataState
from raftlog.state.metadata_commands import BeginRestore, Command, DeleteTopic, FinishRestore
from raftlog.storage.store import BrokerStore


class RestoreHost(Protocol):
    """The parts of the broker that these handlers need."""

    @property
    def broker_id(self) -> int: ...
    @property
    def image(self) -> MetadataState: ...
    @property
    def metadata(self) -> MetadataService: ...
    @property
    def replicas(self) -> ReplicaTable: ...
    @property
    def store(self) -> BrokerStore: ...
    def check_archive_is_mine(self) -> None: ...


class RestoreRequests:
    """Handlers for the requests of a restore.

    Attributes:
        handlers: The handler for each request type.
    """

    def __init__(self, broker: RestoreHost) -> None:
        self._broker = broker
        self.handlers: dict[type[Any], Callable[[Any, memoryview, Reply], None]] = {
            DescribeRestoresRequest: self._describe,
            BeginRestoreRequest: self._begin,
            RestoreBatchesRequest: self._append,
            RestoreOffsetsRequest: self._commit,
            FinishRestoreRequest: self._finish,
        }

    def _response(self) -> RestoresResponse:
        return RestoresResponse(self._broker.image.restores_by_name(), self._broker.image.applied_index)

    def _describe(self, request: DescribeRestoresRequest, payload: memoryview, reply: Reply) -> None:
        self._broker.metadata.replica.check_leading()
        # There is nothing to propose (``list`` returns no commands), so this responds once the leadership is
        # confirmed.
        propose_changes(self._broker.metadata.replica, list, reply, self._response)

    def _begin(self, request: BeginRestoreRequest, payload: memoryview, reply: Reply) -> None:
        """Begin a restore with one command, which deletes the topics that it replaces and creates the new
        ones. The new topics stay closed to other clients until the restore is finished.
        """
        service = self._broker.metadata
        staged = service.replica.check_serving()
        self._broker.check_archive_is_mine()
        if sum(topic.partitions for topic, _ in request.topics) > TOPIC_PARTITIONS_MAX:
            raise ConfigError(f"a restore can create at most {TOPIC_PARTITIONS_MAX} partitions")

        def decide() -> list[Command]:
            replaced = map(staged.topic_by_id, dict.fromkeys(request.replaced))
            old_topics = [topic for topic in replaced if topic]
            for topic in old_topics:
                check_reserved(topic.name, internal=False)

            existing_restores = staged.restores_by_name()
            if not old_topics and all(
                existing_restores.get(topic_request.name) == restore
                for topic_request, restore in request.topics
            ):
                # This is a retry of a request that has already created the topics, so there is nothing to do.
                return []

            new_topics = []
            for wanted, origin in request.topics:
                config = check_topic(wanted.name, wanted.partitions, wanted.config)
                new_topics.append((service.plan_topic(staged, wanted, config), origin))
            deletions = tuple(DeleteTopic(topic.name, topic.topic_id) for topic in old_topics)
            return [BeginRestore(deletions, tuple(new_topics))]

        propose_changes(service.replica, decide, reply, self._response)

    def _finish(self, request: FinishRestoreRequest, payload: memoryview, reply: Reply) -> None:
        command = FinishRestore(tuple(request.topic_ids))
        propose_changes(self._broker.metadata.replica, lambda: [command], reply, self._response)

    def _check_incomplete(self, topic_id: bytes) -> None:
        image = self._broker.image
        if image.topic_by_id(topic_id) is None:
            raise Busy(f"broker {self._broker.broker_id} knows no topic with id {topic_id.hex()}")
        if not image.is_restoring(topic_id):
            raise InvalidTopic("the topic is not being restored: another process may have finished that")

    def _append(self, request: RestoreBatchesRequest, payload: memoryview, reply: Reply) -> None:
        """Append record batches from the archive to a topic that is being restored.

        The topic's current rules for record sizes, keys and timestamps are not applied to these batches.
        """
        replica = self._broker.replicas.find(request.topic_id, request.partition)
        self._check_incomplete(request.topic_id)
        assert isinstance(replica, PartitionReplica), "internal topics are never restored"
        staged = replica.check_serving()
        if self._broker.store.is_behind:
            raise Busy(f"the disk of broker {self._broker.broker_id} cannot keep up; try again in a moment")

        if request.log_start > staged.log_start:
            replica.delete_records(request.log_start, ignore_result)
        # Validate all batches before the first one is appended. A batch that does not continue the log is
        # skipped, and the response tells the client which offset is next.
        for header, batch in list(_split(payload)):
            if header.base_offset == staged.next_offset:
                head, rest = stamp(batch, header.base_offset, replica.node.term)
                replica.propose(staged, BATCH, rest, ignore_result, head)
        replica.reply_when_confirmed(
            RestoreBatchesResponse(staged.next_offset), None, partial(respond, reply)
        )

    def _commit(self, request: RestoreOffsetsRequest, payload: memoryview, reply: Reply) -> None:
        replica = self._broker.replicas.find(request.topic_id, request.partition)
        if not isinstance(replica, GroupReplica):
            raise InvalidTopic("offsets must be sent to the coordinator of their group")
        staged = replica.check_serving()
        replica.check_name(request.group_id)
        for offset in request.offsets:
            self._check_incomplete(offset.topic_id)
        replica.log_decision(staged, group_offsets.restore(request), partial(respond, reply))


def _split(payload: memoryview) -> Iterator[tuple[BatchHeader, memoryview]]:
    """Yield the validated batches of a request."""
    for _ in range(RESTORED_BATCHES_MAX):
        if not payload:
            return
        batch = payload[: BatchHeader.parse(payload).size]
        header = check_batch(batch, more_attributes=TIMESTAMP_TYPE)
        if header.producer_id >= 0:
            raise ConfigError(f"a restored batch must have no producer id, got {header.producer_id}")
        yield header, batch
        payload = payload[len(batch) :]
    if payload:
        raise ConfigError(f"a request can restore at most {RESTORED_BATCHES_MAX} batches")
