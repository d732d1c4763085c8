"""Injects late duplicates: copies of earlier requests that arrive long after the original.

A connection delivers each request once and in order. But a request that was abandoned on one connection may
still be in flight after its retry, and many later requests, have arrived on another. Every request must
therefore identify its subject precisely enough that a late copy is harmless. This module resends random
recent requests to the current leader of their partition. Rejected requests are not resent: the sender may
rely on the rejection, because no connection delivers a request again after responding to it.

Requests are not resent once their producer may have expired, which takes a day outside the simulator. No
connection holds a request for that long, and a suspended producer enlists again before it writes.

Some responses from transaction coordinators to partition leaders are also delayed, until the transaction may
have ended.
"""

import asyncio
import random
from collections import Counter, deque
from collections.abc import Sequence
from typing import Any, Final, TypeAlias

from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.broker.coordinators.transaction_enlistments import TransactionEnlistments
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.replication.replica import Replica
from raftlog.broker.requests.produce import split_batches
from raftlog.errors import RaftlogError
from raftlog.net.connection import Answered, RpcConnection
from raftlog.net.handshake import LocalIdentity
from raftlog.net.rpc_groups import (
    JOIN_EPOCH,
    LEAVE_EPOCH,
    GroupHeartbeatRequest,
    OffsetCommitRequest,
    StageOffsetsRequest,
)
from raftlog.net.rpc_records import ProduceRequest, ProduceResponse
from raftlog.net.rpc_transactions import (
    EndTransactionRequest,
    EnlistRequest,
    MarkerRow,
    OpenOnceRequest,
    WriteMarkersRequest,
)
from raftlog.record.control import Marker
from raftlog.record.frame import Buffer
from raftlog.util.wire_errors import from_wire
from simulator.environment.sim_cluster import PORT, SimCluster, broker_name

NODE: Final = "echo"
"""The simulated process that sends the duplicates."""
KEPT_MAX: Final = 40
"""The number of recent requests of each type from which duplicates are chosen."""
_CALL_S: Final = 1.0
_HELD_BACK: Final = 0.2
"""The fraction of the coordinators' responses that are delayed."""
_REPEATED: Final = (
    OffsetCommitRequest,
    StageOffsetsRequest,
    EndTransactionRequest,
    EnlistRequest,
    GroupHeartbeatRequest,
    OpenOnceRequest,
    WriteMarkersRequest,
)
_Answer: TypeAlias = "asyncio.Future[Any]"
_Message: TypeAlias = tuple[Any, tuple[bytes, ...], _Answer, float]
"""A request, its payload, its response, and the time at which it was sent."""


class LateDuplicates:
    """Records requests on all connections and repeats some of them.

    Args:
        cluster: the cluster under test.
        rng: decides what to repeat, and when.
        counts: counts what was repeated, and the errors.
    """

    def __init__(self, cluster: SimCluster, rng: random.Random, counts: Counter[str]) -> None:
        self.counts = counts
        self._cluster = cluster
        self._random = rng
        self._sent: dict[type[Any], deque[_Message]] = {}
        self._connections: dict[int, RpcConnection] = {}
        self._before: tuple[Any, Any] | None = None
        """The original methods of RpcConnection."""
        self._find_number: Any = None
        """The original method of TransactionEnlistments."""

    def start(self) -> None:
        """Start to record and to repeat requests."""
        request, ask = self._before = RpcConnection.request, RpcConnection.ask

        def requested(connection: RpcConnection, message: Any, payload: Sequence[Buffer] = ()) -> Any:
            answer = request(connection, message, payload)
            if isinstance(message, _REPEATED) and _is_harmless(message):
                self._note(message, tuple(bytes(part) for part in payload), answer)
            return answer

        def asked(
            connection: RpcConnection, message: Any, payload: Sequence[Buffer], answered: Answered[Any]
        ) -> None:
            if isinstance(message, ProduceRequest):
                answered = self._note_batches(message, b"".join(payload), answered)
            ask(connection, message, payload, answered)

        find_number = self._find_number = TransactionEnlistments.find_number

        async def found_late(*args: Any, **options: Any) -> int:
            number = await find_number(*args, **options)
            if self._random.random() < _HELD_BACK:
                self.counts["answers of coordinators held back"] += 1
                await asyncio.sleep(self._random.choice([0.1, 0.5, 2.0]))
            return number

        # mypy rejects assignment to a method
        setattr(TransactionEnlistments, "find_number", found_late)  # noqa: B010
        setattr(RpcConnection, "request", requested)  # noqa: B010
        setattr(RpcConnection, "ask", asked)  # noqa: B010
        self._cluster.loop.run_as(NODE, self._repeat())

    def stop(self) -> None:
        """Stop recording and repeating requests."""
        if self._before is not None:
            request, ask = self._before
            setattr(RpcConnection, "request", request)  # noqa: B010
            setattr(RpcConnection, "ask", ask)  # noqa: B010
            setattr(TransactionEnlistments, "find_number", self._find_number)  # noqa: B010
            self._before = None
            self._cluster.loop.kill(NODE)

    def _note(self, message: Any, payload: tuple[bytes, ...], answer: _Answer) -> None:
        recent = self._sent.setdefault(type(message), deque(maxlen=KEPT_MAX))
        recent.append((message, payload, answer, self._cluster.loop.time()))

    def _note_batches(self, message: ProduceRequest, sent: bytes, answered: Answered[Any]) -> Answered[Any]:
        """Record each batch of a produce request separately, because each may be repeated alone. Return the
        callback for the response."""
        answers: list[_Answer] = []
        for to, batch in zip(message.partitions, split_batches(message, memoryview(sent)), strict=True):
            answers.append(self._cluster.loop.create_future())
            self._note(ProduceRequest([to]), (bytes(batch),), answers[-1])

        def told(response: Any, data: memoryview | None, error: RaftlogError | None) -> None:
            settle_batches(answers, response, error)
            answered(response, data, error)

        return told

    async def _repeat(self) -> None:
        rng = self._random
        tasks: set[asyncio.Task[None]] = set()
        while True:
            await asyncio.sleep(rng.choice([0.005, 0.05, 0.2]))
            if not self._sent:
                continue
            message, payload, answer, sent_s = rng.choice(self._sent[rng.choice(list(self._sent))])
            age_on_arrival_s = self._cluster.loop.time() - sent_s + 2 * _CALL_S
            if may_come_late(answer) and age_on_arrival_s < self._cluster.config.producer_expiry_ms / 1000:
                self.counts[f"{type(message).__name__} repeated late"] += 1
                task = asyncio.get_running_loop().create_task(self._try(message, payload))
                tasks.add(task)
                task.add_done_callback(tasks.discard)

    async def _try(self, message: Any, payload: tuple[bytes, ...]) -> None:
        try:
            await self._again(message, payload)
        except RaftlogError as error:
            self.counts[f"late {type(error).__name__}"] += 1

    async def _again(self, message: Any, payload: tuple[bytes, ...]) -> None:
        if isinstance(message, WriteMarkersRequest):
            for row in message.markers:
                self._mark(row)
            return
        to = message.partitions[0] if isinstance(message, ProduceRequest) else message
        leader = self._leader((to.topic_id, to.partition))
        if leader is not None:
            connection = await self._connection(leader[0])
            await connection.call(message, payload, timeout=_CALL_S)

    def _mark(self, row: MarkerRow) -> None:
        """Repeat a transaction marker. Only brokers send these, so it is handed to the replica directly."""
        leader = self._leader((row.topic_id, row.partition))
        if leader is None:
            return
        broker_id, replica = leader
        assert isinstance(replica, PartitionReplica | GroupReplica), replica
        marker = Marker(row.producer_id, row.epoch, row.coordinator_epoch, row.commit, row.number)
        with self._cluster.loop.node(broker_name(broker_id)):
            replica.write_marker(marker, ignore_result)

    def _leader(self, place: tuple[bytes, int]) -> tuple[int, Replica[Any]] | None:
        for broker_id, broker in self._cluster.brokers.items():
            replica = broker.replicas.by_partition.get(place)
            if replica is not None and replica.staged is not None:
                return broker_id, replica
        return None

    async def _connection(self, broker_id: int) -> RpcConnection:
        known = self._connections.get(broker_id)
        if known is None or known.closed:
            cluster = self._cluster
            known = self._connections[broker_id] = await RpcConnection.open(
                cluster.runtime(NODE, NODE),
                broker_name(broker_id),
                PORT,
                LocalIdentity(cluster.plan.cluster_id, "client", -1, NODE),
                cluster.plan.secret,
                timeout=_CALL_S,
            )
        return known


def settle_batches(
    answers: Sequence[_Answer], response: ProduceResponse | None, error: RaftlogError | None
) -> None:
    """Record the outcome that the sender of a produce request receives for each batch.

    Args:
        answers: one future for each batch of the request.
        response: the response, or a part of it.
        error: the reason if the remaining batches get no response.
    """
    left = [number for number, answer in enumerate(answers) if not answer.done()]
    if response is None:
        assert error is not None, "expected either a response or an error"
        for number in left:
            _refuse(answers[number], error)
        return
    for number, produced in zip(response.numbers or left, response.batches, strict=True):
        if produced.error is None:
            answers[number].set_result(produced)
        else:
            refusal = produced.error
            _refuse(answers[number], from_wire(refusal.name, refusal.message, refusal.details))


def _refuse(answer: _Answer, error: RaftlogError) -> None:
    answer.set_exception(error)
    answer.exception()  # marks the error as retrieved


def may_come_late(answer: _Answer) -> bool:
    """Return whether a copy of the request may still be in flight. That is the case if the request succeeded,
    or if its sender got no response and may have retried.

    Args:
        answer: the future of the response.
    """
    if not answer.done():
        return False  # the request may still be rejected
    error = None if answer.cancelled() else answer._exception  # exception() would mark the error as retrieved
    return error is None or (isinstance(error, RaftlogError) and error.indeterminate)


def _is_harmless(message: Any) -> bool:
    """Return whether brokers must tolerate a late duplicate of this request. That is true of all requests
    except joining and leaving a group. A duplicate join, for example, adds a member that has no client.
    """
    return not isinstance(message, GroupHeartbeatRequest) or message.member_epoch not in (
        JOIN_EPOCH,
        LEAVE_EPOCH,
    )


def ignore_result(result: Any, error: RaftlogError | None) -> None:
    pass
