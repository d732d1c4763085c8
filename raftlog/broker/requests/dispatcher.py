"""Dispatches each request that reaches a broker's server to the handler for its type."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine
from functools import cached_property, partial
from typing import Any, Final, TypeAlias

import msgspec

from raftlog.broker.archiving.access.archive import Archive
from raftlog.broker.archiving.volumes.archive_upkeep import missing_objects
from raftlog.broker.broker import Broker
from raftlog.broker.metadata.metadata_service import check_topic
from raftlog.broker.metadata.topic_rows import TopicRowCache
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.partitions.record_replica import ignore_result
from raftlog.broker.replication.message_codec import decode_messages
from raftlog.broker.replication.replica import Replica
from raftlog.broker.requests.admin_requests import AdminRequests
from raftlog.broker.requests.controller_requests import ControllerRequests
from raftlog.broker.requests.coordinator_requests import CoordinatorRequests
from raftlog.broker.requests.destructive_requests import DestructiveRequests
from raftlog.broker.requests.fetch_sessions import FetchSessions
from raftlog.broker.requests.loss_requests import LossRequests
from raftlog.broker.requests.offsets import list_offsets
from raftlog.broker.requests.permissions import PERMISSIONS, ROLES, Needs, PerPartition, UserAccess
from raftlog.broker.requests.point_requests import PointRequests
from raftlog.broker.requests.processor_requests import ProcessorRequests
from raftlog.broker.requests.produce import MultiBatchResponse, answer_batch, split_batches
from raftlog.broker.requests.producer_claims import ProducerClaim, ProducerClaims
from raftlog.broker.requests.queue_requests import QueueRequests
from raftlog.broker.requests.replies import fail_reply_on_error, respond, respond_with
from raftlog.broker.requests.request_size import check_size
from raftlog.broker.requests.restore_requests import RestoreRequests
from raftlog.broker.requests.schedule_requests import ScheduleRequests
from raftlog.broker.requests.security_requests import SecurityRequests
from raftlog.broker.requests.status import (
    broker_row,
    broker_rows,
    disk_wait_s,
    out_of_service_rows,
    replica_row,
    shown_settings,
)
from raftlog.errors import Busy, ConfigError, DamagedData, ProtocolError, RaftlogError, StorageFull
from raftlog.net import rpc, rpc_metadata, rpc_peers, rpc_records, rpc_status
from raftlog.net.rpc_archive import (
    ArchivedRequest,
    ArchiveRequest,
    HoldRequest,
    MarkRequest,
    WantCutRequest,
    WriteTailRequest,
)
from raftlog.net.rpc_queues import TaskMarks
from raftlog.net.rpc_repair import (
    LogFramesRequest,
    SegmentBytesRequest,
    SnapshotBytesRequest,
    VolumeBytesRequest,
    VolumesRequest,
)
from raftlog.net.server import Reply, ServerConnection
from raftlog.security.acls import Operation, Resource
from raftlog.security.users import Client
from raftlog.state.command import UnknownCommand
from raftlog.state.image import Topic
from raftlog.state.metadata import MetadataState
from raftlog.state.metadata_commands import AddBroker, CreateTopic
from raftlog.util.turns import TurnBudget
from raftlog.version import software_version

logger = logging.getLogger("raftlog.broker")

FindReplica: TypeAlias = Callable[[bytes, int], PartitionReplica]
"""A function that returns this broker's replica for a topic id and partition number.

If the broker cannot serve the partition, the function raises the error to send to the client.
"""
DISK_TIMEOUT_S: Final = 0.5
"""How long a status request waits for the measurement of free disk space."""
_ROW_COST: Final = 20
"""The cost of describing a replica, in the unit of ``util/turns.py``."""


class RequestDispatcher:
    """The request handler of a broker's server.

    Args:
        broker: The broker that serves the requests.
    """

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._status_turns = TurnBudget()
        self._handlers: dict[type[Any], Callable[[Any, memoryview, Reply], None]] = {
            rpc_records.ProduceRequest: self._produce,
            rpc_records.FetchRequest: self._fetch,
            rpc_records.ListOffsetsRequest: self._list_offsets,
            rpc_records.ArchivedVolumesRequest: self._list_archived,
            rpc_metadata.MetadataRequest: self._metadata,
            rpc_metadata.CreateTopicRequest: self._create_topic,
            rpc_metadata.DeleteTopicRequest: self._delete_topic,
            rpc_metadata.InitProducerRequest: self._init_producer,
            rpc_metadata.MetadataCommandRequest: self._metadata_command,
            rpc_metadata.JoinRequest: self._join,
            rpc_metadata.UpgradeRequest: self._upgrade,
            rpc_status.BrokerStatusRequest: self._status,
            LogFramesRequest: self._serve_log_frames,
            SnapshotBytesRequest: self._serve_snapshot,
            SegmentBytesRequest: self._serve_segment,
            VolumesRequest: self._describe_volumes,
            VolumeBytesRequest: self._serve_volume,
            HoldRequest: self._take_part_in_cut,
            MarkRequest: self._take_part_in_cut,
            WriteTailRequest: self._take_part_in_cut,
            ArchivedRequest: self._take_part_in_cut,
            WantCutRequest: self._want_cut,
        }
        self._partition_handlers: dict[
            type[Any], Callable[[Any, memoryview, Reply, FindReplica | None], None]
        ] = {
            rpc_records.ProduceRequest: self._produce,
            rpc_records.FetchRequest: self._fetch,
            rpc_records.ListOffsetsRequest: self._list_offsets,
        }
        """The handlers of requests that name several partitions, where a user may be allowed to access only
        some.

        Each handler receives a lookup function that checks the user's permission and returns the partition's
        replica.
        """
        self._coordination = CoordinatorRequests(broker)
        self._handlers |= self._coordination.handlers
        self._handlers |= AdminRequests(broker).handlers
        self._controller = ControllerRequests(broker, partial(broker_row, broker))
        self._handlers |= self._controller.handlers
        self._handlers |= SecurityRequests(broker).handlers
        self._handlers |= RestoreRequests(broker).handlers
        self._handlers |= QueueRequests(broker).handlers
        self._handlers |= ProcessorRequests(broker).handlers
        self._handlers |= PointRequests(broker).handlers
        # These handlers wrap and replace some of those above, to take a restore point first. They must
        # therefore be added after them.
        self._handlers |= DestructiveRequests(broker, self._handlers).handlers
        self._losses = LossRequests(broker)
        self._handlers |= self._losses.handlers
        self._handlers |= ScheduleRequests(
            lambda topic_id, partition: broker.replicas.partition(topic_id, partition),
            lambda replica: broker.queues.schedulers.of(replica),
        ).handlers

    @cached_property
    def _fetches(self) -> FetchSessions:
        """The fetch sessions, created on first use because the broker has no replicas until it reads its
        metadata.
        """
        broker = self._broker
        return FetchSessions(
            broker.replicas.partition, broker.spawn, broker.counters, broker.store.read_turns
        )

    @cached_property
    def _topic_rows(self) -> TopicRowCache:
        """The cache of topic descriptions, created on first use."""
        broker = self._broker
        return TopicRowCache(lambda: broker.image.topics, broker.leaders, broker.replicas.by_id)

    @cached_property
    def _claims(self) -> ProducerClaims:
        """Verifies the producer ids that users name in their requests. Created on first use."""
        return ProducerClaims(self._broker.access, self._broker.enlistments)

    # -- Handler ---------------------------------------------------------------------------------------------

    def on_open(self, connection: ServerConnection) -> None:
        """Accept a new connection, or raise an error to reject it.

        A connection from another broker also reveals that broker's address, and that it is worth connecting
        to it right away.
        """
        if not hasattr(self._broker, "metadata"):
            # The server is already listening, because peers need its address, but the metadata is still being
            # read.
            raise Busy(
                f"broker {self._broker.broker_id} is starting and does not accept connections yet; try again"
            )

        peer = connection.peer
        if self._broker.is_saving_for_shutdown and peer.role == "client":
            raise Busy("cannot connect: the cluster is being shut down")
        if self._broker.image.awaits_lowest_level and peer.role == "client":
            raise Busy("cannot connect: the cluster is being upgraded, which needs a majority of its brokers")
        if not connection.client.is_trusted and peer.role != "client":
            raise ProtocolError(
                f"{connection.client.principal} may not connect as a {peer.role}: users can only "
                "connect as clients"
            )

        if peer.role == "broker" and peer.address is not None:
            self._broker.check_not_removed(peer.broker_id)
            host, port = peer.address
            self._broker.learn({peer.broker_id: (peer.incarnation, host, port)})
            self._broker.peers.connect_now(peer.broker_id)

    def on_request(
        self, connection: ServerConnection, request: rpc.Request[Any], payload: memoryview, reply: Reply
    ) -> None:
        if type(request) is rpc_metadata.MetadataRequest:
            connection.note_activity(request.activity)
        if not connection.client.is_trusted:
            self._serve_user(connection, request, payload, reply)
            return

        roles = ROLES.get(type(request))
        if roles is not None and connection.peer.role not in roles:
            raise ProtocolError(
                f"a peer that is connected as a {connection.peer.role} may not send {type(request).__name__}"
            )
        self._handlers[type(request)](request, payload, reply)

    def _serve_user(
        self, connection: ServerConnection, request: rpc.Request[Any], payload: memoryview, reply: Reply
    ) -> None:
        """Serve a request from an untrusted client, as far as the user's permissions allow."""
        check_size(request)
        rule = PERMISSIONS.get(type(request))
        if isinstance(rule, PerPartition):
            find = partial(self._find_permitted, connection, rule.operation)
            self._partition_handlers[type(request)](request, payload, reply, find)
        # A request that has no rule for users is only for processes that know the cluster's secret.
        elif not isinstance(rule, Needs):
            raise self._broker.access.denial(connection.client, Operation.CLUSTER_ACTION, Resource.CLUSTER)
        elif self._broker.access.is_unrestricted(connection.client):
            self.serve(request, payload, reply)
        else:
            # ``admit`` checks the permissions. It may restrict the request, and wraps the reply to hide what
            # the user may not see.
            request, reply = rule.admit(self._access_of(connection), request, reply)
            # If the request names a producer, the transaction coordinator must first confirm that the user
            # may act as that producer.
            claim = rule.claim(request)
            if claim is None:
                self.serve(request, payload, reply)
            else:
                self._broker.spawn(
                    self._verify_claim_and_serve(connection.client, claim, request, payload, reply)
                )

    async def _verify_claim_and_serve(
        self,
        client: Client,
        claim: ProducerClaim,
        request: rpc.Request[Any],
        payload: memoryview,
        reply: Reply,
    ) -> None:
        with fail_reply_on_error(reply):
            await self._claims.confirm(client, claim)
            self.serve(request, payload, reply)

    def _access_of(self, connection: ServerConnection) -> UserAccess:
        return UserAccess(self._broker.access, self._broker.metadata.image, connection.client)

    def _find_permitted(
        self, connection: ServerConnection, operation: Operation, topic_id: bytes, partition: int
    ) -> PartitionReplica:
        """Return a partition's replica, after checking that the user may perform the operation on its
        topic.
        """
        self._access_of(connection).check_topic_id(operation, topic_id)
        return self._broker.replicas.partition(topic_id, partition)

    def _find_readable_replica(
        self, connection: ServerConnection, topic_id: bytes, partition: int
    ) -> PartitionReplica:
        """Return a partition's replica for a fetch, after checking that the user may read its topic.

        A fetch checks several times before it responds, so a denial is not audited here. Only the denials in
        the response are.
        """
        self._access_of(connection).check_topic_id_unaudited(Operation.READ, topic_id)
        return self._broker.replicas.partition(topic_id, partition)

    def serve(self, request: rpc.Request[Any], payload: memoryview, reply: Reply) -> None:
        """Serve a request from any sender. The caller must already have checked the permissions.

        Raises:
            RaftlogError: The request is rejected, and ``reply`` was not used.
        """
        self._handlers[type(request)](request, payload, reply)

    def on_one_way(self, connection: ServerConnection, message: rpc.Struct, payload: memoryview) -> None:
        """Handle a message that gets no response: records that need no acknowledgement, a worker's notices
        about its tasks, or a message from another broker.
        """
        broker = self._broker
        if type(message) is rpc_records.ProduceRequest:
            find = broker.replicas.partition
            if not connection.client.is_trusted:
                find = partial(self._find_permitted, connection, Operation.WRITE)
            self._produce_unacknowledged(message, payload, find)
            return
        if type(message) is TaskMarks:
            broker.queues.note_marks(message, connection)
            return
        try:
            self._handle_peer_message(connection, message, payload)
        except ProtocolError as error:
            # A message is missing or invalid, so the peer's later messages cannot be trusted either.
            logger.warning("broker %d closed %r: %s", broker.broker_id, connection, error)
            connection.close(error)

    def _handle_peer_message(
        self, connection: ServerConnection, message: rpc.Struct, payload: memoryview
    ) -> None:
        """Handle a message that only brokers send."""
        broker = self._broker
        if connection.peer.role != "broker" or not connection.client.is_trusted:
            raise ProtocolError(
                f"a peer that is connected as a {connection.peer.role} may not send {type(message).__name__}"
            )
        if type(message) is rpc_peers.RaftMessages:
            broker.step(decode_messages(message, payload), connection.peer.broker_id)
        elif type(message) is rpc_peers.BrokerHeartbeat:
            broker.liveness.heartbeat_received(
                connection.peer.broker_id, connection.peer.incarnation, message
            )
        elif type(message) is rpc_peers.Addresses:
            broker.gossip.heard(connection.peer.broker_id, connection.peer.incarnation, message)

    def on_close(self, connection: ServerConnection, error: Exception | None) -> None:
        self._fetches.connection_lost(connection)
        self._coordination.connection_lost(connection)
        self._broker.queues.connection_lost(connection)

    # -- records ---------------------------------------------------------------------------------------------

    def _produce(
        self,
        request: rpc_records.ProduceRequest,
        payload: memoryview,
        reply: Reply,
        find: FindReplica | None = None,
    ) -> None:
        """Append the request's batches, one for each partition, and respond as they are committed or
        rejected.

        ``find`` is given for a user, and checks the user's permission when it looks up a replica.
        """
        find_replica = find or self._broker.replicas.partition
        partitions = request.partitions
        # ``request.lengths`` has the length of every batch but the last.
        # A request with a single batch is the common case, and needs no bookkeeping.
        if len(partitions) == 1 and not request.lengths:
            (target,) = partitions
            replica = find_replica(target.topic_id, target.partition)
            replica.produce(payload, partial(answer_batch, reply), target.before, request.counted)
            return

        batches = split_batches(request, payload)
        response = MultiBatchResponse(reply, list(map(len, batches)), self._broker.scheduler)
        for number, (target, batch) in enumerate(zip(partitions, batches, strict=True)):
            try:
                replica = find_replica(target.topic_id, target.partition)
                replica.produce(batch, partial(response.settle, number), target.before, request.counted)
            except RaftlogError as error:
                response.settle(number, None, error)
            except Exception as bug:  # noqa: BLE001 - a bug that hits one batch must not fail the others
                message = f"error while handling a batch for partition {target.partition}"
                asyncio.get_running_loop().call_exception_handler({"message": message, "exception": bug})
                response.settle(number, None, RaftlogError(f"internal broker error: {bug!r}"))

    def _produce_unacknowledged(
        self, message: rpc_records.ProduceRequest, payload: memoryview, find: FindReplica
    ) -> None:
        broker = self._broker
        try:
            check_size(message)
            batches = split_batches(message, payload)
        except (ConfigError, ProtocolError) as error:
            logger.warning("broker %d drops unacknowledged batches: %s", broker.broker_id, error)
            return
        for to, batch in zip(message.partitions, batches, strict=True):
            try:
                replica = find(to.topic_id, to.partition)
                replica.produce(batch, ignore_result, None, message.counted)
            except RaftlogError as error:
                logger.debug("broker %d drops an unacknowledged batch: %s", broker.broker_id, error)

    def _fetch(
        self,
        request: rpc_records.FetchRequest,
        payload: memoryview,
        reply: Reply,
        find: FindReplica | None = None,
    ) -> None:
        connection = reply.connection
        quotas = self._broker.server.quotas
        if quotas.is_set and connection is not None and connection.peer.role == "client":
            bytes_max = quotas.fetch_bytes_max(
                connection.client, connection.peer.client_id, request.bytes_max
            )
            request = msgspec.structs.replace(request, bytes_max=bytes_max)
        if find is None or connection is None:
            self._fetches.fetch(request, reply, connection)
        else:
            find_readable = partial(self._find_readable_replica, connection)
            audit_denial = partial(self._broker.access.note, connection.client)
            self._fetches.fetch(request, reply, connection, find_readable, audit_denial)

    def _list_offsets(
        self,
        request: rpc_records.ListOffsetsRequest,
        payload: memoryview,
        reply: Reply,
        find: FindReplica | None = None,
    ) -> None:
        find = find or self._broker.replicas.partition
        self._broker.spawn(respond_with(reply, partial(list_offsets, self._broker, request, find)))

    def _list_archived(
        self, request: rpc_records.ArchivedVolumesRequest, payload: memoryview, reply: Reply
    ) -> None:
        """Tell a client which archived volume files hold a range of a partition's offsets, and at which
        offset the partition's volume files end.
        """
        replica = self._broker.replicas.partition(request.topic_id, request.partition)
        archive = self._broker.archive

        replica.check_readable(request.start)
        # ``log.volumes`` has the files that this replica reads from, and ``machine.volumes`` the committed
        # ones. Either list can be ahead: a leader uses its new files before they are committed, and a new
        # leader may lack committed ones. Report the later end, because the client uses it to tell how far
        # compaction may have got.
        end = replica.log.volumes.end_offset
        if replica.machine.volumes:
            end = max(end, replica.machine.volumes[-1].end_offset)

        async def list_volumes() -> rpc_records.ArchivedVolumesResponse:
            if archive is None:
                return rpc_records.ArchivedVolumesResponse(volumes_end=end)
            try:
                volumes = await replica.find_volumes(request.start, request.end)
            except DamagedData as error:
                raise Busy(f"{replica.name} is fetching its list of archived files; try again") from error
            return rpc_records.ArchivedVolumesResponse(archive.bucket.url, volumes, end)

        self._broker.spawn(respond_with(reply, list_volumes))

    # -- metadata --------------------------------------------------------------------------------------------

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

    # -- repair ----------------------------------------------------------------------------------------------

    def _serve_log_frames(self, request: LogFramesRequest, payload: memoryview, reply: Reply) -> None:
        self._broker.spawn(
            _reply_with_bytes(reply, partial(self._broker.replica_repair.serve_log_frames, request))
        )

    def _serve_snapshot(self, request: SnapshotBytesRequest, payload: memoryview, reply: Reply) -> None:
        self._broker.spawn(
            _reply_with_bytes(reply, partial(self._broker.replica_repair.serve_snapshot, request))
        )

    def _serve_segment(self, request: SegmentBytesRequest, payload: memoryview, reply: Reply) -> None:
        self._broker.spawn(_reply_with_bytes(reply, partial(self._broker.salvage.serve_segment, request)))

    def _describe_volumes(self, request: VolumesRequest, payload: memoryview, reply: Reply) -> None:
        reply.ok(
            self._broker.replicas.partition_replica_by_id(request.replica_id).compaction.files.describe()
        )

    def _serve_volume(self, request: VolumeBytesRequest, payload: memoryview, reply: Reply) -> None:
        compaction = self._broker.replicas.partition_replica_by_id(request.replica_id).compaction
        self._broker.spawn(_reply_with_bytes(reply, partial(compaction.files.serve_bytes, request)))

    # -- the archive -----------------------------------------------------------------------------------------

    def _want_cut(self, request: WantCutRequest, payload: memoryview, reply: Reply) -> None:
        # Check only the leadership, not the free space: a snapshot in the archive needs no local disk.
        self._broker.metadata.replica.check_leading()
        self._broker.cut_participant.cut_requested.set()
        reply.ok(rpc.Empty())

    def _take_part_in_cut(self, request: ArchiveRequest, payload: memoryview, reply: Reply) -> None:
        self._broker.spawn(_reply_with_bytes(reply, partial(self._broker.cut_participant.serve, request)))

    # -- status ----------------------------------------------------------------------------------------------

    def _status(self, request: rpc_status.BrokerStatusRequest, payload: memoryview, reply: Reply) -> None:
        if request.topics is None:
            self._broker.spawn(self._reply_with_full_status(reply))
        else:
            self._broker.spawn(respond_with(reply, partial(self._status_of_topics, set(request.topics))))

    async def _status_of_topics(self, topics: set[str]) -> rpc_status.BrokerStatusResponse:
        replicas = [replica for replica in self._broker.replicas if replica.log.spec.topic in topics]
        rows = await self._describe_replicas(replicas)
        rows += [row for row in out_of_service_rows(self._broker) if row.topic in topics]
        return self._status_of(rows)

    def _status_of(self, rows: list[rpc_status.ReplicaRow]) -> rpc_status.BrokerStatusResponse:
        """Build the part of the broker's status that needs no I/O, with these rows for its replicas."""
        broker = self._broker
        totals = broker.counters.totals()
        version = software_version()
        fault = broker.store.fault
        return rpc_status.BrokerStatusResponse(
            broker=broker_row(broker),
            replicas=rows,
            clients=broker.client_ids(),
            version=version,
            started_ms=broker.started_ms,
            totals=totals,
            storage_fault="" if fault is None else f"{type(fault).__name__}: {fault}",
            is_disk_full=isinstance(fault, StorageFull),
            disk_wait_ms=int(disk_wait_s(broker) * 1000),
            restoring={
                name: restore.command
                for name, restore in broker.image.restores_by_name().items()
                if not restore.is_complete
            },
            controller_silent_s=self._controller.silent_s,
            alive_brokers=self._alive_brokers(),
            read_fault=broker.store.watchdog.problem,
            scrub_age_s=broker.scrubber.age_s,
            background_failures=broker.background_failures.describe(),
            nodes_without_brokers=self._controller.nodes_without_brokers,
            start_obstacles=self._controller.start_obstacles,
        )

    def _alive_brokers(self) -> list[int]:
        """Return the other brokers that this broker considers alive."""
        broker = self._broker
        alive = []
        for broker_id in broker.image.brokers:
            if broker_id == broker.broker_id or not broker.contacts.is_alive(broker_id):
                continue
            # An open connection does not prove that another broker is alive, because a frozen process keeps
            # its connections open. If that broker is expected to send heartbeats, also require a recent
            # heartbeat.
            if broker.liveness.is_heard(broker_id) or broker_id not in broker.contacts.heartbeat_rates:
                alive.append(broker_id)
        return alive

    async def _reply_with_full_status(self, reply: Reply) -> None:
        """Describe all replicas and the free disk space. If the disk stalls, respond without the free
        space.
        """
        rows = await self._describe_replicas(list(self._broker.replicas))
        status = self._status_of(rows + out_of_service_rows(self._broker))
        free_bytes = -1
        with contextlib.suppress(OSError, TimeoutError):
            async with asyncio.timeout(DISK_TIMEOUT_S):
                free_bytes = await self._broker.free_bytes()

        tls = self._broker.server.tls
        archive = self._broker.archive
        expires_ms = 0 if tls is None else await tls.expires_ms()

        # In the response, -1 means that a value is unknown or does not apply.
        full_in_s = self._broker.disk_forecast.full_in_s()
        reply.ok(
            msgspec.structs.replace(
                self._with_archive_status(status, archive),
                free_bytes=free_bytes,
                certificate_expires_ms=expires_ms,
                settings=shown_settings(self._broker),
                disk_full_in_s=-1 if full_in_s is None else int(full_in_s),
                mixed_partitioners=self._broker.partitioners.topics(
                    self._broker.image, self._broker.now_ms()
                ),
                losses=self._losses.listing(),
                former_data=self._controller.former_data,
                removed_folders=self._controller.removed_folders,
                client_certificates=self._broker.client_certificates.in_use(self._broker.now_ms()),
            )
        )

    async def _describe_replicas(self, replicas: list[Replica[Any]]) -> list[rpc_status.ReplicaRow]:
        paced = self._status_turns.paced(replicas, _ROW_COST)
        return [replica_row(self._broker, replica) async for replica in paced]

    def _with_archive_status(
        self, status: rpc_status.BrokerStatusResponse, archive: Archive | None
    ) -> rpc_status.BrokerStatusResponse:
        """Fill in the fields about the archive and its cuts (cluster snapshots). -1 means unknown.

        A cluster claims its archive by writing cuts, so the age of its claim is that of its newest cut.
        """
        newest_cut_s = self._broker.cut_participant.newest_cut_taken_s
        newest_cut_age_s = (
            -1 if newest_cut_s is None else int(asyncio.get_running_loop().time() - newest_cut_s)
        )
        cut_maker = self._broker.cut_maker
        return msgspec.structs.replace(
            status,
            archive_fault="" if archive is None else archive.fault,
            unsaved_s=-1 if archive is None else int(self._broker.cut_participant.unsaved_s),
            left_out=self._broker.cut_participant.omitted_partition_count,
            archive_taken_by="" if archive is None else archive.taken_by,
            archive_missing=missing_objects(archive, self._broker.replicas.upkeeps()),
            archive_rewritten=[] if archive is None else archive.losses.recent(),
            archive_unremoved="" if archive is None else archive.removal_fault,
            archive="" if archive is None else archive.bucket.url,
            archive_claimed_s=newest_cut_age_s,
            archive_checked_s=-1 if archive is None else archive.check_age_s,
            archive_held_bytes=0 if cut_maker is None else cut_maker.held_bytes,
            archive_oldest_time_ms=0 if cut_maker is None else cut_maker.oldest_ms,
            knows_no_cut=archive is not None and self._broker.cut_participant.saved_s is None,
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


async def _reply_with_bytes(
    reply: Reply, work: Callable[[], Coroutine[Any, Any, tuple[rpc.Struct, bytes]]]
) -> None:
    """Send bytes that another broker has requested. If this fails, that broker asks a different one."""
    with fail_reply_on_error(reply):
        answer, data = await work()
        reply.ok(answer, (data,))
