"""Dispatches each request that reaches a broker's server to the handler for its type."""

import asyncio
import logging
from collections.abc import Callable
from functools import cached_property, partial
from typing import Any, TypeAlias

import msgspec

from raftlog.broker.broker import Broker
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.partitions.record_replica import ignore_result
from raftlog.broker.replication.message_codec import decode_messages
from raftlog.broker.requests.admin_requests import AdminRequests
from raftlog.broker.requests.controller_requests import ControllerRequests
from raftlog.broker.requests.coordinator_requests import CoordinatorRequests
from raftlog.broker.requests.destructive_requests import DestructiveRequests
from raftlog.broker.requests.fetch_sessions import FetchSessions
from raftlog.broker.requests.loss_requests import LossRequests
from raftlog.broker.requests.metadata_requests import MetadataRequests
from raftlog.broker.requests.offsets import list_offsets
from raftlog.broker.requests.peer_requests import PeerRequests
from raftlog.broker.requests.permissions import PERMISSIONS, ROLES, Needs, PerPartition, UserAccess
from raftlog.broker.requests.point_requests import PointRequests
from raftlog.broker.requests.processor_requests import ProcessorRequests
from raftlog.broker.requests.produce import MultiBatchResponse, answer_batch, split_batches
from raftlog.broker.requests.producer_claims import ProducerClaim, ProducerClaims
from raftlog.broker.requests.queue_admin_requests import QueueAdminRequests
from raftlog.broker.requests.queue_requests import QueueRequests
from raftlog.broker.requests.queue_settings_guard import SettingsGuard
from raftlog.broker.requests.replies import fail_reply_on_error, respond_with
from raftlog.broker.requests.request_size import check_size
from raftlog.broker.requests.restore_requests import RestoreRequests
from raftlog.broker.requests.schedule_requests import ScheduleRequests
from raftlog.broker.requests.security_requests import SecurityRequests
from raftlog.broker.requests.status import StatusRequests, broker_row
from raftlog.errors import Busy, ConfigError, DamagedData, ProtocolError, RaftlogError
from raftlog.net import rpc, rpc_metadata, rpc_peers, rpc_records
from raftlog.net.rpc_queues import TaskMarks
from raftlog.net.server import Reply, ServerConnection
from raftlog.security.acls import Operation, Resource
from raftlog.security.users import Client

logger = logging.getLogger("raftlog.broker")

FindReplica: TypeAlias = Callable[[bytes, int], PartitionReplica]
"""A function that returns this broker's replica for a topic id and partition number.

If the broker cannot serve the partition, the function raises the error to send to the client.
"""


class RequestDispatcher:
    """The request handler of a broker's server.

    Args:
        broker: The broker that serves the requests.
    """

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._handlers: dict[type[Any], Callable[[Any, memoryview, Reply], None]] = {
            rpc_records.ProduceRequest: self._produce,
            rpc_records.FetchRequest: self._fetch,
            rpc_records.ListOffsetsRequest: self._list_offsets,
            rpc_records.ArchivedVolumesRequest: self._list_archived,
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
        self._handlers |= MetadataRequests(broker, self._coordination).handlers
        self._handlers |= PeerRequests(broker).handlers
        self._handlers |= AdminRequests(broker).handlers
        controller = ControllerRequests(broker, partial(broker_row, broker))
        self._handlers |= controller.handlers
        self._handlers |= SecurityRequests(broker).handlers
        self._handlers |= RestoreRequests(broker).handlers
        settings_guard = SettingsGuard(broker)
        self._handlers |= QueueRequests(broker, settings_guard).handlers
        self._handlers |= QueueAdminRequests(broker, settings_guard).handlers
        self._handlers |= ProcessorRequests(broker).handlers
        self._handlers |= PointRequests(broker).handlers
        # These handlers wrap and replace some of those above, to take a restore point first. They must
        # therefore be added after them.
        self._handlers |= DestructiveRequests(broker, self._handlers).handlers
        losses = LossRequests(broker)
        self._handlers |= losses.handlers
        self._handlers |= StatusRequests(broker, controller, losses).handlers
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
