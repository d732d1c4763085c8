"""Handles requests about consumer groups and transactions.

Each request names a partition of an internal topic. If this broker's replica of that partition is the leader,
it decides on the request. Otherwise the response names the leader.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, TypeVar

from msgspec.structs import replace

from raftlog.broker.broker import Broker
from raftlog.broker.coordinators.coordinator_replica import CoordinatorReplica
from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.broker.coordinators.transaction_replica import TransactionReplica
from raftlog.broker.metadata.internal_topics import COORDINATOR_TOPICS, GROUPS_TOPIC
from raftlog.broker.requests.replies import respond, respond_with
from raftlog.errors import InvalidTopic
from raftlog.net import rpc, rpc_groups
from raftlog.net import rpc_transactions as txn
from raftlog.net.server import Reply, ServerConnection
from raftlog.util.futures import settle

C = TypeVar("C", bound=CoordinatorReplica[Any])
Handler = Callable[[Any, memoryview, Reply], None]


class CoordinatorRequests:
    """Handlers for the requests to group and transaction coordinators.

    Args:
        broker: The broker that serves the requests.

    Attributes:
        handlers: The handler for each request type.
    """

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self.handlers: dict[type[Any], Handler] = {
            rpc_groups.GroupHeartbeatRequest: self._heartbeat,
            rpc_groups.OffsetCommitRequest: self._reply_when_committed(GroupReplica, GroupReplica.commit),
            rpc_groups.OffsetFetchRequest: self._reply_when_confirmed(GroupReplica, self._fetch_offsets),
            rpc_groups.DescribeGroupsRequest: self._reply_when_confirmed(GroupReplica, self._describe_groups),
            rpc_groups.DeleteGroupRequest: self._reply_when_committed(GroupReplica, GroupReplica.delete),
            rpc_groups.StageOffsetsRequest: self._reply_when_committed(GroupReplica, GroupReplica.stage),
            rpc_groups.DeleteOffsetsRequest: self._reply_when_committed(
                GroupReplica, GroupReplica.delete_offsets
            ),
            rpc_groups.KeepOffsetsRequest: self._reply_when_committed(
                GroupReplica, GroupReplica.keep_offsets
            ),
            txn.InitTransactionsRequest: self._reply_when_committed(
                TransactionReplica, TransactionReplica.init
            ),
            txn.OpenOnceRequest: self._reply_when_committed(TransactionReplica, TransactionReplica.open_once),
            txn.EnlistRequest: self._reply_when_committed(TransactionReplica, TransactionReplica.enlist),
            txn.EndTransactionRequest: self._reply_when_committed(TransactionReplica, TransactionReplica.end),
            txn.DescribeTransactionsRequest: self._reply_when_confirmed(
                TransactionReplica, _describe_transactions
            ),
            txn.AbortTransactionRequest: self._reply_when_confirmed(TransactionReplica, _abort),
            txn.WriteMarkersRequest: self._write_markers,
            txn.OpenTransactionsRequest: self._open_transactions,
            txn.OutcomesRequest: self._outcomes,
            txn.FindTransactionNumberRequest: self._reply_when_committed(
                TransactionReplica, TransactionReplica.find_number
            ),
        }

    def _find(self, request: Any, replica_type: type[C]) -> C:
        replica = self._broker.replicas.find(request.topic_id, request.partition)
        if not isinstance(replica, replica_type):
            raise InvalidTopic(
                f"{type(request).__name__} was sent to partition {replica.name}, which is not a coordinator "
                "for this kind of request"
            )
        return replica

    def _reply_when_committed(
        self, replica_type: type[C], handle_request: Callable[[C, Any, Any], None]
    ) -> Handler:
        """Create a handler that responds once the decision about the request is committed."""

        def handle(request: Any, payload: memoryview, reply: Reply) -> None:
            handle_request(self._find(request, replica_type), request, partial(respond, reply))

        return handle

    def _reply_when_confirmed(
        self, replica_type: type[C], handle_request: Callable[[C, Any], Coroutine[Any, Any, rpc.Struct]]
    ) -> Handler:
        """Create a handler that responds once the replica's leadership is confirmed."""

        def handle(request: Any, payload: memoryview, reply: Reply) -> None:
            replica = self._find(request, replica_type)
            self._broker.spawn(respond_with(reply, partial(handle_request, replica, request)))

        return handle

    # -- groups ----------------------------------------------------------------------------------------------

    def _heartbeat(
        self, request: rpc_groups.GroupHeartbeatRequest, payload: memoryview, reply: Reply
    ) -> None:
        connection = reply.connection
        assert connection is not None, "an unanswered request has its connection"
        self._find(request, GroupReplica).heartbeat(
            request, connection.host, connection, partial(respond, reply)
        )

    async def _fetch_offsets(
        self, replica: GroupReplica, request: rpc_groups.OffsetFetchRequest
    ) -> rpc_groups.OffsetFetchResponse:
        await self._broker.outcomes.catch_up_groups(replica, (request.group_id,))
        return await replica.fetch(request)

    async def _describe_groups(
        self, replica: GroupReplica, request: rpc_groups.DescribeGroupsRequest
    ) -> rpc_groups.DescribeGroupsResponse:
        await self._broker.outcomes.catch_up_groups(replica, request.groups or ())
        return await replica.describe(request)

    def connection_lost(self, connection: ServerConnection) -> None:
        """Shorten the sessions of the group members that used a connection that has broken."""
        # Connections often break together, and visiting all replicas for each of them would stall the broker.
        topic = self._broker.image.topics.get(GROUPS_TOPIC)
        if topic is None:
            return
        for partition in range(len(topic.partitions)):
            replica = self._broker.replicas.by_partition.get((topic.topic_id, partition))
            if isinstance(replica, GroupReplica):
                replica.connection_lost(connection)

    # -- transactions ----------------------------------------------------------------------------------------

    def _write_markers(self, request: txn.WriteMarkersRequest, payload: memoryview, reply: Reply) -> None:
        self._broker.markers.write(request.markers, lambda errors: reply.ok(txn.WriteMarkersResponse(errors)))

    def _open_transactions(
        self, request: txn.OpenTransactionsRequest, payload: memoryview, reply: Reply
    ) -> None:
        self._broker.spawn(respond_with(reply, partial(self._find_open_transactions, request)))

    async def _find_open_transactions(
        self, request: txn.OpenTransactionsRequest
    ) -> txn.OpenTransactionsResponse:
        """List the transactions that are open in a partition, after a quorum has confirmed that this replica
        leads it.
        """
        replica = self._broker.replicas.partition(request.topic_id, request.partition)
        await replica.confirm_leadership()
        machine = replica.machine
        rows = [
            txn.OpenTransactionRow(
                producer_id,
                transaction.epoch,
                transaction.first_offset,
                replica.wall_time_ms(transaction.start_ms),
            )
            for producer_id, transaction in machine.open_transactions()
        ]
        return txn.OpenTransactionsResponse(
            machine.last_stable_offset, replica.committed_offset, rows, replica.host.wall_ms()
        )

    def _outcomes(self, request: txn.OutcomesRequest, payload: memoryview, reply: Reply) -> None:
        self._broker.spawn(respond_with(reply, partial(self._broker.outcomes.answer, request)))

    # -- topics ----------------------------------------------------------------------------------------------

    def missing_topics(self, names: Sequence[str]) -> list[str]:
        """Return the internal topics among these names that do not exist yet."""
        known = self._broker.metadata.image.topics
        return [name for name in COORDINATOR_TOPICS if name in names and name not in known]


async def _describe_transactions(
    replica: TransactionReplica, request: txn.DescribeTransactionsRequest
) -> txn.DescribeTransactionsResponse:
    """Describe transactions, converting their log times to wall-clock times."""
    rows = (await replica.describe(request)).transactions
    return txn.DescribeTransactionsResponse(
        [
            replace(
                row,
                start_ms=replica.wall_time_ms(row.start_ms) if row.start_ms else 0,
                update_ms=replica.wall_time_ms(row.update_ms),
            )
            for row in rows
        ]
    )


async def _abort(replica: TransactionReplica, request: txn.AbortTransactionRequest) -> rpc.Struct:
    """Abort a transaction at an operator's request, and wait for the result."""
    done: asyncio.Future[rpc.Struct] = asyncio.get_running_loop().create_future()
    await replica.abort(request, partial(settle, done))
    return await done
