"""Handles the requests that read the cluster's metadata, or add topics, producers and brokers to it."""

from collections.abc import Callable
from functools import cached_property, partial
from typing import Any

import msgspec

from raftlog.broker.broker import Broker
from raftlog.broker.metadata.metadata_service import check_topic
from raftlog.broker.metadata.topic_rows import TopicRowCache
from raftlog.broker.requests.coordinator_requests import CoordinatorRequests
from raftlog.broker.requests.replies import respond, respond_with
from raftlog.broker.requests.status import broker_rows
from raftlog.errors import Busy, ConfigError, ProtocolError, RaftlogError
from raftlog.net import rpc_metadata
from raftlog.net.server import Reply
from raftlog.state.command import UnknownCommand
from raftlog.state.image import Topic
from raftlog.state.metadata import MetadataState
from raftlog.state.metadata_commands import AddBroker, CreateTopic


class MetadataRequests:
    """Handlers for the requests of ``net/rpc_metadata.py``.

    Attributes:
        handlers: The handler for each request type.
    """

    def __init__(self, broker: Broker, coordination: CoordinatorRequests) -> None:
        self._broker = broker
        self._coordination = coordination
        self.handlers: dict[type[Any], Callable[[Any, memoryview, Reply], None]] = {
            rpc_metadata.MetadataRequest: self._metadata,
            rpc_metadata.CreateTopicRequest: self._create_topic,
            rpc_metadata.DeleteTopicRequest: self._delete_topic,
            rpc_metadata.InitProducerRequest: self._init_producer,
            rpc_metadata.MetadataCommandRequest: self._metadata_command,
            rpc_metadata.JoinRequest: self._join,
            rpc_metadata.UpgradeRequest: self._upgrade,
        }

    @cached_property
    def _topic_rows(self) -> TopicRowCache:
        """The cache of topic descriptions, created on first use."""
        broker = self._broker
        return TopicRowCache(lambda: broker.image.topics, broker.leaders, broker.replicas.by_id)

    def _metadata(self, request: rpc_metadata.MetadataRequest, payload: memoryview, reply: Reply) -> None:
        broker_id = self._broker.broker_id
        if broker_id not in self._broker.metadata.image.brokers:
            # The metadata predates this broker's registration, so a topic that it lacks may well exist.
            raise Busy(
                f"broker {broker_id} does not have the metadata yet, because it is still catching up; "
                "try again"
            )
        missing = self._coordination.missing_topics(request.topics or ())
        if missing:
            self._broker.spawn(respond_with(reply, partial(self._create_internal_topics, missing, request)))
        else:
            reply.ok(self._metadata_response(request))

    async def _create_internal_topics(
        self, missing: list[str], request: rpc_metadata.MetadataRequest
    ) -> rpc_metadata.MetadataResponse:
        await self._broker.internal_topics.ensure(missing)
        return self._metadata_response(request)

    def _metadata_response(self, request: rpc_metadata.MetadataRequest) -> rpc_metadata.MetadataResponse:
        """Describe the brokers and the requested topics, as this broker knows them."""
        broker = self._broker
        service = broker.metadata
        image = service.image

        # ``state`` identifies the content of the response, which depends on both the metadata and the
        # partitions' leaders. Both counters only grow, so the sum changes whenever either of them does.
        # Adding 1 keeps it above 0, which a client sends as ``seen`` if it has seen nothing yet.
        state = image.applied_index + broker.leaders.revision + 1
        topics: list[Topic] = []
        unknown: list[str] = []
        # If the client has already seen this state, leave the topics out.
        if request.seen != state:
            topics, unknown = _requested_topics(image, request)

        leader = service.replica.leader_broker
        if leader is not None and leader != broker.broker_id and not broker.liveness.is_heard(leader):
            leader = None  # a learner remembers its last leader, which may be stale
        # A client takes ``unknown_topics`` as final if the response names a leader. A restarted broker learns
        # who leads before it has caught up, and may lack the topics that were created while it was down.
        if unknown and not broker.access.is_current:
            leader = None

        rows = [self._topic_rows.row(topic) for topic in topics]
        if image.restores:
            rows = [_with_restore_status(image, row) for row in rows]

        return rpc_metadata.MetadataResponse(
            cluster_id=broker.identity.cluster_id,
            brokers=[] if request.without_brokers else broker_rows(broker),
            topics=rows,
            unknown_topics=unknown,
            version=image.applied_index,
            metadata_leader=-1 if leader is None else leader,
            metadata_term=service.replica.node.term,
            state=state,
        )

    def _create_topic(
        self, request: rpc_metadata.CreateTopicRequest, payload: memoryview, reply: Reply
    ) -> None:
        self._broker.metadata.create_topic(
            request, partial(self._respond_after_deletion_completes, request.name, reply)
        )

    def _delete_topic(
        self, request: rpc_metadata.DeleteTopicRequest, payload: memoryview, reply: Reply
    ) -> None:
        done = partial(self._respond_after_deletion_completes, request.name, reply)
        self._broker.metadata.delete_topic(request, done)

    def _respond_after_deletion_completes(
        self, name: str, reply: Reply, result: Any, error: RaftlogError | None
    ) -> None:
        """Respond to a request that creates or deletes a topic, once no deleted topic of that name accepts
        records any more.

        Errors that are not retriable are delayed too. A retry of a successful request fails with such an
        error, and its client needs the same guarantee.
        """

        async def wait() -> Any:
            await self._broker.deleted_topics.wait_until_fenced(name)
            if error is not None:
                error.details["version"] = self._broker.image.applied_index
                raise error
            return result

        if error is not None and error.retriable:
            reply.fail(error)
        else:
            self._broker.spawn(respond_with(reply, wait))

    def _init_producer(
        self, request: rpc_metadata.InitProducerRequest, payload: memoryview, reply: Reply
    ) -> None:
        if request.transactional_id is not None:
            raise ConfigError(
                "an InitProducer request must not have a transactional id: send InitTransactions instead"
            )
        self._broker.spawn(respond_with(reply, self._allocate_producer_id))

    async def _allocate_producer_id(self) -> rpc_metadata.InitProducerResponse:
        return rpc_metadata.InitProducerResponse(await self._broker.metadata.producer_id(), 0)

    def _metadata_command(
        self, request: rpc_metadata.MetadataCommandRequest, payload: memoryview, reply: Reply
    ) -> None:
        def done(result: Any, error: RaftlogError | None) -> None:
            if error is not None:
                reply.fail(error)
            else:
                reply.ok(
                    rpc_metadata.MetadataCommandResponse(result, self._broker.metadata.image.applied_index)
                )

        try:
            command = self._broker.metadata.image.codec.decode(payload)
        except UnknownCommand as error:
            raise ProtocolError(str(error)) from error
        if isinstance(command, CreateTopic):
            check_topic(command.name, len(command.assignment), command.config, internal=command.internal)
        self._broker.metadata.replica.command(command, done)

    def _upgrade(self, request: rpc_metadata.UpgradeRequest, payload: memoryview, reply: Reply) -> None:
        self._broker.metadata.upgrade(request, partial(respond, reply))

    def _join(self, request: rpc_metadata.JoinRequest, payload: memoryview, reply: Reply) -> None:
        self._broker.spawn(respond_with(reply, partial(self._add_broker, request)))

    async def _add_broker(self, request: rpc_metadata.JoinRequest) -> rpc_metadata.JoinResponse:
        if len(request.disk_id) != 16:
            raise ProtocolError(f"a disk id must have 16 bytes, got {len(request.disk_id)}")
        broker = self._broker
        added, initial_members = await broker.metadata.call(
            AddBroker(request.disk_id, request.node_id, request.zone, request.level)
        )
        return rpc_metadata.JoinResponse(
            added.broker_id, added.metadata_replica, initial_members, dict(broker.peers.addresses)
        )


def _requested_topics(
    image: MetadataState, request: rpc_metadata.MetadataRequest
) -> tuple[list[Topic], list[str]]:
    """Return the topics that a metadata request asks for, and the names to report as unknown."""
    if request.topics is None:
        names = image.topics if request.among is None else dict.fromkeys(request.among)
        return [image.topics[name] for name in names if name in image.topics], []

    topics = []
    unknown = []
    for name in dict.fromkeys(request.topics):
        topic = image.topics.get(name)
        if topic is None:
            unknown.append(name)
        else:
            topics.append(topic)
    return topics, unknown


def _with_restore_status(image: MetadataState, row: rpc_metadata.TopicRow) -> rpc_metadata.TopicRow:
    """Add the source and the state of the restore to a topic's row, if a restore has created the topic."""
    restore = image.restores.get(row.topic_id)
    if restore is None:
        return row
    return msgspec.structs.replace(row, is_restoring=not restore.is_complete, restored_from=restore.source_id)
