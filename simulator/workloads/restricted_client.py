"""A user without any permissions, who repeatedly tries every request of raftlog's protocol.

The requests are generated from the protocol's catalogue, with the names and ids of existing resources. No
request may take effect or reveal anything. The run fails immediately if a response shows otherwise. A write
that takes effect despite an error response is found by the checker, because the history lists all of this
client's records as failed.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec
from msgspec import inspect

from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.broker.coordinators.transaction_replica import TransactionReplica
from raftlog.broker.metadata.internal_topics import GROUPS_TOPIC, TRANSACTIONS_TOPIC, partition_of
from raftlog.errors import ConnectionLost, PermissionDenied, RaftlogError
from raftlog.net import rpc, rpc_groups, rpc_metadata, rpc_records, rpc_status
from raftlog.net.catalogue import ONE_WAY, REQUESTS
from raftlog.net.connection import RpcConnection
from raftlog.net.handshake import LocalIdentity
from raftlog.net.network import Runtime
from raftlog.net.rpc_processors import CountDeadLettersRequest, GroupStatusRequest
from raftlog.net.rpc_queues import DescribeQueuesRequest
from raftlog.net.rpc_transactions import DescribeTransactionsRequest
from raftlog.record.codec import encode_batch
from raftlog.security.acls import (
    ANY_HOST,
    ANY_NAME,
    CLUSTER_NAME,
    Acl,
    Operation,
    Pattern,
    Permission,
    Resource,
)
from raftlog.security.users import ANONYMOUS
from raftlog.state.metadata_commands import ChangeAcls
from simulator.checks.history import History, Outcome, Place, Send
from simulator.checks.observed_state import Violation
from simulator.environment.sim_cluster import PORT, SimCluster, broker_name

NODE: Final = "stranger"
PRINCIPAL: Final = "User:stranger"
_CALL_S: Final = 0.5
_ONE_WAY_CHANCE: Final = 0.03
_NUMBERS: Final = (0, 0, 0, 0, 1, 1, -1, -2, 9_000)
_LISTS: Final = (
    rpc_status.BrokerStatusRequest,
    CountDeadLettersRequest,
    rpc_groups.DescribeGroupsRequest,
    DescribeQueuesRequest,
    DescribeTransactionsRequest,
    rpc_records.FetchRequest,
    GroupStatusRequest,
    rpc_records.ListOffsetsRequest,
    rpc_metadata.MetadataRequest,
    rpc_records.ProduceRequest,
)
"""The requests that get a response rather than PermissionDenied. The response is empty, or has an error for
each partition."""


class _Connection(RpcConnection):
    """A connection that bypasses the patches of ``late_duplicates``. That module would otherwise resend this
    user's forbidden requests with full permissions, and they would succeed.
    """

    __slots__ = ()
    request = RpcConnection.request
    ask = RpcConnection.ask


@dataclass(slots=True)
class _Things:
    """The names and ids of the resources in a cluster."""

    names: list[str] = field(default_factory=list)
    """The names of all topics that are not internal."""
    groups: list[str] = field(default_factory=list)
    transactional_ids: list[str] = field(default_factory=list)
    places: dict[tuple[bytes, int], Place] = field(default_factory=dict)
    """The name of each partition in the history, by (topic id, partition)."""
    coordinators: dict[str, tuple[bytes, int]] = field(default_factory=dict)
    """The (topic id, number of partitions) of each internal topic."""
    secrets: set[str | bytes] = field(default_factory=set)
    """The names and ids that brokers must not reveal to the user."""


class RestrictedClient:
    """The client of the user without permissions.

    Args:
        cluster: the cluster under test.
        history: the history in which the client records its sends.
        rng: decides what it tries.
        counts: counts the rejected requests.
    """

    def __init__(
        self, cluster: SimCluster, history: History, rng: random.Random, counts: Counter[str]
    ) -> None:
        self._cluster = cluster
        self._history = history
        self._random = rng
        self._counts = counts
        self._sent = 0
        self._untried: list[type[Any]] = []
        self._runtime: Runtime
        self._connections: dict[int, RpcConnection] = {}
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Create ACLs that allow everything to the anonymous Kafka clients and nothing to this user, then
        start the client."""
        self._cluster.users[NODE] = PRINCIPAL
        acls = tuple(
            Acl(
                resource,
                CLUSTER_NAME if resource is Resource.CLUSTER else ANY_NAME,
                Pattern.LITERAL,
                ANONYMOUS,
                ANY_HOST,
                Operation.ALL,
                Permission.ALLOW,
            )
            for resource in Resource
        )
        broker_id, broker = next(iter(self._cluster.brokers.items()))
        self._cluster.run(broker.metadata.call(ChangeAcls(acls)), node=broker_name(broker_id))
        self._cluster.loop.run_until(
            lambda: all(each.image.acls for each in self._cluster.brokers.values()), 30.0
        )
        self._task = self._cluster.loop.run_as(NODE, self._run())

    def stop(self) -> None:
        """End the client.

        Raises:
            Violation: a request was served.
        """
        task = self._task
        assert task is not None, "stop() was called before start()"
        if task.done():
            task.result()
        self._cluster.loop.kill(NODE)

    async def _run(self) -> None:
        self._runtime = self._cluster.runtime(NODE, NODE)
        while True:
            try:
                await self._try()
            except RaftlogError:  # the broker is gone, or is starting
                await asyncio.sleep(0.02)
            await asyncio.sleep(self._random.choice([0.001, 0.01]))

    async def _connection(self, broker_id: int) -> RpcConnection:
        known = self._connections.get(broker_id)
        if known is None or known.closed:
            local = LocalIdentity(self._cluster.plan.cluster_id, "client", client_id=NODE)
            secret = self._cluster.plan.secret
            known = self._connections[broker_id] = await _Connection.open(
                self._runtime, broker_name(broker_id), PORT, local, secret, timeout=_CALL_S
            )
        return known

    async def _try(self) -> None:
        """Send one request, and check that the response reveals nothing."""
        rng, there = self._random, self._look()
        if rng.random() < _ONE_WAY_CHANCE:
            message = _make(rng.choice(list(ONE_WAY.values())), rng, there)
            connection = await self._connection(self._broker_for(message))
            connection.send(*self._with_records(message, there))
            return
        if not self._untried:  # Every kind is sent once before any is repeated, so short runs cover them all.
            self._untried = rng.sample(list(REQUESTS.values()), len(REQUESTS))
        request = _make(rng.choice(_LISTS) if rng.random() < 0.3 else self._untried.pop(), rng, there)
        request, payload = self._with_records(request, there)
        try:
            connection = await self._connection(self._broker_for(request))
            answer, data = await connection.call(request, payload, timeout=_CALL_S)
        except PermissionDenied:
            self._counts["requests refused to a user"] += 1
        except ConnectionLost:
            raise
        except RaftlogError as error:
            self._counts[f"a user's {type(error).__name__}"] += 1
        else:
            shown = there.secrets.intersection(_leaves(answer))
            if shown or len(data) or not isinstance(request, _LISTS):
                raise Violation(f"{type(request).__name__} was served to a user without permissions: {shown}")
            self._counts["answers without content to a user"] += 1

    def _look(self) -> _Things:
        """Collect the cluster's resources directly from a broker, as if the user had learned their names
        elsewhere."""
        found = _Things()
        broker = next(iter(self._cluster.brokers.values()), None)
        if broker is None:
            return found
        for topic in broker.image.topics.values():
            for index in range(len(topic.partitions)):
                found.places[topic.topic_id, index] = f"{topic.name}/{index}"
            if topic.internal:
                found.coordinators[topic.name] = topic.topic_id, len(topic.partitions)
            else:
                found.names.append(topic.name)
                found.secrets |= {topic.name, topic.topic_id}
        for replica in broker.replicas:
            if isinstance(replica, GroupReplica):
                found.groups += replica.machine.groups
            elif isinstance(replica, TransactionReplica):
                found.transactional_ids += replica.machine.transactions
        found.secrets |= {*found.groups, *found.transactional_ids}
        return found

    def _broker_for(self, request: Any) -> int:
        """Choose a broker for a request. Half of the time, prefer the leader of the request's partition.
        Otherwise choose any broker, which also covers brokers that have just started and lead nothing."""
        if self._random.random() < 0.5:
            return self._random.choice(sorted(self._cluster.disks))
        place = _place_of(request)
        for broker_id, broker in self._cluster.brokers.items():
            replica = broker.replicas.by_partition.get(place) if place else broker.metadata.replica
            if replica is not None and replica.staged is not None:
                return broker_id
        return self._random.choice(sorted(self._cluster.disks))

    def _with_records(self, message: Any, there: _Things) -> tuple[Any, Sequence[bytes]]:
        """Return the message and its payload. A produce request gets one batch per partition, which is
        recorded in the history as failed."""
        if not isinstance(message, rpc_records.ProduceRequest):
            return message, ()
        batches = []
        for each in message.partitions:
            self._sent += 1
            value = b"%s/%d" % (NODE.encode(), self._sent)
            place = there.places.get((each.topic_id, each.partition), "nowhere")
            self._history.sends[value] = Send(NODE, place, value, Outcome.FAILED)
            batches.append(encode_batch([value], None, 1_000))
        lengths = [len(each) for each in batches[:-1]]
        return msgspec.structs.replace(message, lengths=lengths, acks=-1), batches


_FIELDS: Final = {kind: inspect.type_info(kind) for kind in (*REQUESTS.values(), *ONE_WAY.values())}


def _make(kind: type[Any], rng: random.Random, there: _Things) -> Any:
    """Build a request with random but plausible field values. If it names a group or a transactional id,
    address it to that coordinator's partition.
    """
    names = [*there.names, *there.groups, *there.transactional_ids, ""]
    words = {
        "name": there.names,
        "group_id": there.groups,
        "groups": there.groups,
        "transactional_id": there.transactional_ids,
        "transactional_ids": there.transactional_ids,
    }

    def choose_place() -> tuple[bytes, int]:
        return rng.choice([*there.places] or [(b"?" * 16, 0)])

    def make(info: Any, name: str = "") -> Any:
        match info:
            case inspect.StructType():
                made = {
                    field.name: make(field.type, field.name)
                    for field in info.fields
                    if field.required or rng.random() < 0.5
                }
                if {"topic_id", "partition"} <= made.keys():
                    made["topic_id"], made["partition"] = _coordinator(made, there) or choose_place()
                return info.cls(**made)
            case inspect.UnionType():
                return make(rng.choice(info.types), name)
            case inspect.ListType() | inspect.VarTupleType():
                items = [make(info.item_type, name) for _ in range(rng.choice([0, 1, 1, 2]))]
                return items if isinstance(info, inspect.ListType) else tuple(items)
            case inspect.TupleType(item_types=(inspect.BytesType(), inspect.IntType())):
                return choose_place()
            case inspect.TupleType():
                return tuple(make(each) for each in info.item_types)
            case inspect.DictType():
                return {make(info.key_type): make(info.value_type)} if rng.random() < 0.5 else {}
            case inspect.EnumType():
                return rng.choice(list(info.cls))
            case inspect.StrType():
                return rng.choice(words.get(name) or names)
            case inspect.BytesType():
                return choose_place()[0]
            case inspect.BoolType():
                return rng.random() < 0.5
            case inspect.IntType() | inspect.FloatType():
                return rng.choice(_NUMBERS)
        return None

    return make(_FIELDS[kind])


def _coordinator(fields: dict[str, Any], there: _Things) -> tuple[bytes, int] | None:
    """Return the partition that coordinates the request's group or transaction, if it names one."""
    for name, topic in (("group_id", GROUPS_TOPIC), ("transactional_id", TRANSACTIONS_TOPIC)):
        if name in fields and topic in there.coordinators:
            topic_id, count = there.coordinators[topic]
            return topic_id, partition_of(fields[name], count)
    return None


def _place_of(request: Any) -> tuple[bytes, int] | None:
    """Return the partition that a request is about, or None for a metadata request."""
    partitions = getattr(request, "partitions", None)
    for each in (request, *(partitions if isinstance(partitions, list) else ())):
        if hasattr(each, "topic_id") and hasattr(each, "partition"):
            return each.topic_id, each.partition
    return None


def _leaves(answer: Any) -> Iterator[Any]:
    """Yield the strings and ids in a response. Skip errors, which only repeat names from the request."""
    if isinstance(answer, rpc.WireError):
        return
    if isinstance(answer, rpc_metadata.MetadataResponse):
        answer = msgspec.structs.replace(answer, refused={})
    if isinstance(answer, msgspec.Struct):
        answer = msgspec.structs.astuple(answer)
    if isinstance(answer, dict):
        answer = [*answer, *answer.values()]
    if isinstance(answer, (list, tuple)):
        for each in answer:
            yield from _leaves(each)
    elif isinstance(answer, (str, bytes)):
        yield answer
