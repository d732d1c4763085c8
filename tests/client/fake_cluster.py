"""A scriptable fake cluster: brokers on the real RpcServer, partitions in memory, and faults injected by the
test.

Deduplication uses the production state machine, so a client that violates the sequence number rules is
caught. The cluster runs on any event loop: the simulated one (:class:`SimWorld`) for tests that depend on
time, or a real one for the blocking handles.
"""

import asyncio
import contextlib
import os
import random
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, TypeVar

from raftlog import aio
from raftlog.broker.requests.produce import MultiBatchResponse, split_batches
from raftlog.client.cluster.cluster_client import Bootstrap, ClusterClient
from raftlog.errors import (
    Busy,
    LeadershipLost,
    NotLeader,
    OffsetOutOfRange,
    RaftlogError,
    TopicExists,
    UnknownReplica,
)
from raftlog.net import rpc, rpc_metadata, rpc_records, rpc_status
from raftlog.net.handshake import LocalIdentity
from raftlog.net.network import Runtime
from raftlog.net.server import Reply, RpcServer, ServerConnection
from raftlog.record.codec import decode_batch
from raftlog.record.frame import FRAME_HEADER_BYTES, FrameKind
from raftlog.util.wire_errors import to_wire
from simulator.environment.loop import SimLoop
from simulator.environment.network import SimNetwork
from tests.client.fake_partition import FakePartition

T = TypeVar("T")

SECRET = b"the secret of the fake cluster.."
PORT = 9092
TOPIC = "orders"

Fault = Callable[["FakeBroker", "FakePartition", memoryview, "Answer"], None]
"""A function that handles one produced batch in place of the normal append and response."""


class BatchReply:
    """The response to one batch in a produce request that has several."""

    def __init__(self, answer: MultiBatchResponse, number: int) -> None:
        self._answer = answer
        self._number = number

    def ok(self, response: rpc_records.ProduceResponse) -> None:
        self._answer.settle(self._number, response.batches[0], None)

    def fail(self, error: RaftlogError) -> None:
        self._answer.settle(self._number, None, error)


Answer = Reply | BatchReply


class FakeCluster:
    """A set of fake brokers, with their shared topics and injected faults."""

    def __init__(self, brokers: int = 3, cluster_id: str = "c1") -> None:
        self.cluster_id = cluster_id
        self.topics: dict[str, list[FakePartition]] = {}
        self.configs: dict[str, dict[str, Any]] = {}
        self.brokers = {broker_id: FakeBroker(self, broker_id) for broker_id in range(brokers)}
        self.version = 1
        self.metadata_leader: int | None = 0
        self.producer_ids = 1000
        self.refuse_identity: Callable[[int], RaftlogError | None] = lambda broker_id: None
        self.requests: list[tuple[int, rpc.Struct]] = []
        """Every request received so far, as (broker id, request)."""
        self.faults: deque[Fault | None] = deque()
        """The faults to inject into the next batches, one per batch. None lets a batch succeed."""
        self.every_fault: Fault | None = None
        """The fault to inject into every batch once ``faults`` is empty."""
        self.create_faults: deque[RaftlogError] = deque()
        """Errors to raise after the next topics have been created, one per topic."""
        self.fetch_errors: deque[RaftlogError] = deque()
        self.born_leaderless = False
        self._next_topic = 0

    def create(self, name: str, partitions: int = 1, **config: Any) -> list[FakePartition]:
        """Create a topic, and return its partitions."""
        self._next_topic += 1
        topic_id = self._next_topic.to_bytes(16, "big")
        ids = sorted(self.brokers)
        made = [
            FakePartition(name, topic_id, index, [ids[(index + k) % len(ids)] for k in range(len(ids))])
            for index in range(partitions)
        ]
        if self.born_leaderless:
            for partition in made:
                partition.leader = None
        self.topics[name] = made
        self.configs[name] = config
        self.version += 1
        return made

    def grow(self, name: str) -> FakePartition:
        """Add a partition to a topic."""
        partitions = self.topics[name]
        partitions.append(
            FakePartition(name, partitions[0].topic_id, len(partitions), partitions[0].replicas)
        )
        self.version += 1
        return partitions[-1]

    def delete(self, name: str) -> None:
        del self.topics[name]
        self.version += 1

    def move(self, partition: FakePartition, leader: int | None) -> None:
        """Give the partition another leader, in a new term."""
        partition.leader = leader
        partition.term += 1
        if leader is not None:
            partition.append_noop()

    def elect_all(self) -> None:
        """Give every partition its preferred leader."""
        for partitions in self.topics.values():
            for partition in partitions:
                self.move(partition, partition.replicas[0])

    def count(self, kind: type[rpc.Struct]) -> int:
        """Return the number of requests of this type received so far."""
        return sum(isinstance(request, kind) for _, request in self.requests)

    def batches(self) -> int:
        """Return the number of produced batches received so far."""
        return sum(
            len(each.partitions) for _, each in self.requests if isinstance(each, rpc_records.ProduceRequest)
        )

    def find(self, topic_id: bytes, index: int) -> FakePartition:
        for partitions in self.topics.values():
            if partitions[0].topic_id == topic_id:
                return partitions[index]
        raise UnknownReplica(f"no partition {index} of topic {topic_id.hex()}")

    async def start(
        self, runtime: Callable[[int], Runtime], host: Callable[[int], tuple[str, int]]
    ) -> Bootstrap:
        """Start all brokers on this loop."""
        for broker_id, broker in self.brokers.items():
            await broker.start(runtime(broker_id), *host(broker_id))
        return self.bootstrap

    @property
    def bootstrap(self) -> Bootstrap:
        """The Bootstrap with which clients connect to the fake cluster."""
        addresses = tuple(broker.address for broker in self.brokers.values())
        return Bootstrap("fake", self.cluster_id, SECRET, addresses)


class FakeBroker:
    """One fake broker, which implements the Handler of an RpcServer."""

    def __init__(self, cluster: FakeCluster, broker_id: int) -> None:
        self.cluster = cluster
        self.id = broker_id
        self.address = ("", 0)
        self.incarnation = 1
        self.rpc_versions = (rpc.RPC_VERSION_MIN, rpc.RPC_VERSION_MAX)
        self.server: RpcServer
        self.up = True
        self.silent = False
        """If True, the broker accepts requests but never responds."""
        self.blind = False
        """If True, the broker serves stale metadata from before any topic was created."""
        self.one_way: list[bytes] = []
        self.sessions: dict[tuple[ServerConnection, int], _Session] = {}

    async def start(self, runtime: Runtime, host: str, port: int) -> None:
        self.runtime = runtime
        least, most = self.rpc_versions
        local = LocalIdentity(
            self.cluster.cluster_id,
            "broker",
            broker_id=self.id,
            incarnation=self.incarnation,
            version_min=least,
            version_max=most,
        )
        self.server = RpcServer(runtime, local, SECRET, self)
        self.address = await self.server.start(host, port)

    async def restart(self, runtime: Runtime, host: str) -> None:
        """Restart the broker as a new process at another address."""
        self.incarnation += 1
        await self.start(runtime, host, PORT)

    def drop_connections(self) -> None:
        """Break every connection."""
        for connection in list(self.server.connections):
            connection.close(RaftlogError("dropped by the test"))

    async def stop(self) -> None:
        """Stop the broker: break its connections and close its listener."""
        self.up = False
        await self.server.close()

    # -- Handler ---------------------------------------------------------------------------------------------

    def on_open(self, connection: ServerConnection) -> None:
        pass

    def on_close(self, connection: ServerConnection, error: Exception | None) -> None:
        pass

    def on_one_way(self, connection: ServerConnection, message: rpc.Struct, payload: memoryview) -> None:
        self.cluster.requests.append((self.id, message))
        assert isinstance(message, rpc_records.ProduceRequest)
        for to, batch in zip(message.partitions, split_batches(message, payload), strict=True):
            self.one_way.append(bytes(batch))
            partition = self.cluster.find(to.topic_id, to.partition)
            if partition.leader == self.id:
                partition.append(batch, self.runtime.wall_ms())

    def on_request(
        self, connection: ServerConnection, request: rpc.Request[Any], payload: memoryview, reply: Reply
    ) -> None:
        self.cluster.requests.append((self.id, request))
        if self.silent:
            return
        match request:
            case rpc_metadata.MetadataRequest():
                self._metadata(request, reply)
            case rpc_records.ProduceRequest():
                self._produce(request, payload, reply)
            case rpc_records.FetchRequest() if request.session:
                key = connection, request.session
                if key not in self.sessions:
                    self.sessions[key] = _Session(self)
                self.sessions[key].serve(request, reply)
            case rpc_records.FetchRequest():
                _Fetch(self, request, reply).serve()
            case rpc_records.ListOffsetsRequest():
                reply.ok(rpc_records.ListOffsetsResponse([self._offset(query) for query in request.queries]))
            case rpc_metadata.InitProducerRequest():
                refusal = self.cluster.refuse_identity(self.id)
                if refusal is not None:
                    raise refusal
                self.cluster.producer_ids += 1
                reply.ok(rpc_metadata.InitProducerResponse(self.cluster.producer_ids, 0))
            case rpc_metadata.CreateTopicRequest():
                self._create(request, reply)
            case rpc_status.BrokerStatusRequest():
                reply.ok(self._status(request))
            case _:
                raise RaftlogError(f"the fake does not know {type(request).__name__}")

    def _metadata(self, request: rpc_metadata.MetadataRequest, reply: Reply) -> None:
        cluster = self.cluster
        rows = [
            rpc_metadata.BrokerRow(
                broker.id, *broker.address, broker.incarnation, f"node-{broker.id}", "alive"
            )
            for broker in cluster.brokers.values()
        ]
        topics = {} if self.blind else cluster.topics
        listed = [name for name in topics if request.among is None or name in request.among]
        wanted = listed if request.topics is None else request.topics
        reply.ok(
            rpc_metadata.MetadataResponse(
                self.cluster.cluster_id,
                rows,
                [self._topic(name) for name in wanted if name in topics],
                [name for name in wanted if name not in topics],
                0 if self.blind else cluster.version,
                -1 if cluster.metadata_leader is None else cluster.metadata_leader,
                1,
            )
        )

    def _topic(self, name: str) -> rpc_metadata.TopicRow:
        partitions = self.cluster.topics[name]
        rows = [
            rpc_metadata.PartitionRow(each.replicas, -1 if each.leader is None else each.leader, each.term)
            for each in partitions
        ]
        return rpc_metadata.TopicRow(name, partitions[0].topic_id, rows, self.cluster.configs[name])

    def _led(self, topic_id: bytes, index: int) -> FakePartition:
        partition = self.cluster.find(topic_id, index)
        if partition.leader != self.id:
            raise NotLeader("not here", leader=partition.leader, term=partition.term)
        return partition

    def _produce(self, request: rpc_records.ProduceRequest, payload: memoryview, reply: Reply) -> None:
        batches = split_batches(request, payload)
        answer = MultiBatchResponse(reply, list(map(len, batches)), self)
        for number, (to, batch) in enumerate(zip(request.partitions, batches, strict=True)):
            one = BatchReply(answer, number) if len(batches) > 1 else reply
            try:
                partition = self._led(to.topic_id, to.partition)
                faults = self.cluster.faults
                fault = faults.popleft() if faults else self.cluster.every_fault
                if fault is None:
                    self.append_and_answer(partition, batch, one)
                else:
                    fault(self, partition, batch, one)
            except RaftlogError as error:
                one.fail(error)

    def settle(self, send: Callable[[], None]) -> None:
        """Send a partial response at the end of the current event loop iteration."""
        asyncio.get_running_loop().call_soon(send)

    def append_and_answer(self, partition: FakePartition, payload: memoryview, reply: Answer) -> None:
        reply.ok(
            rpc_records.ProduceResponse(
                [rpc_records.Produced(*partition.append(payload, self.runtime.wall_ms()))]
            )
        )

    def _offset(self, query: rpc_records.OffsetQuery) -> rpc_records.OffsetAnswer:
        try:
            partition = self._led(query.topic_id, query.partition)
        except RaftlogError as error:
            return rpc_records.OffsetAnswer(rpc.WireError(*to_wire(error)), -1, -1)
        if query.timestamp_ms == rpc_records.OFFSET_LATEST:
            return rpc_records.OffsetAnswer(None, partition.state.next_offset, -1)
        if query.timestamp_ms == rpc_records.OFFSET_EARLIEST:
            return rpc_records.OffsetAnswer(None, partition.state.log_start, -1)
        for frame in partition.frames:
            if frame[12] == FrameKind.BATCH:
                for record in decode_batch(frame[FRAME_HEADER_BYTES:], "", 0):
                    if record.timestamp_ms >= query.timestamp_ms:
                        return rpc_records.OffsetAnswer(None, record.offset, record.timestamp_ms)
        return rpc_records.OffsetAnswer(None, partition.state.next_offset, -1)

    def _status(self, request: rpc_status.BrokerStatusRequest) -> rpc_status.BrokerStatusResponse:
        rows = [
            rpc_status.ReplicaRow(
                topic=each.topic,
                partition=each.index,
                replica_id=0,
                role="leader" if each.leader == self.id else "follower",
                term=each.term,
                leader=-1 if each.leader is None else each.leader,
                start_offset=each.state.log_start,
                end_offset=each.state.next_offset,
                committed_offset=each.state.next_offset,
                last_index=each.last_index,
                commit_index=each.last_index,
                applied_index=each.last_index,
                durable_index=each.last_index,
                voters=each.replicas,
            )
            for partitions in self.cluster.topics.values()
            for each in partitions
            if self.id in each.replicas and (request.topics is None or each.topic in request.topics)
        ]
        me = rpc_metadata.BrokerRow(
            self.id, *self.address, self.incarnation, f"node-{self.id}", "alive", os.getpid()
        )
        return rpc_status.BrokerStatusResponse(me, rows, [], "0", 0)

    def _create(self, request: rpc_metadata.CreateTopicRequest, reply: Reply) -> None:
        cluster = self.cluster
        if cluster.metadata_leader != self.id:
            raise NotLeader("not here", leader=cluster.metadata_leader, term=1)
        created = request.name not in cluster.topics
        if not created and not request.exist_ok:
            raise TopicExists(f"topic {request.name!r} exists")
        if created:
            cluster.create(request.name, request.partitions, **request.config)
        if cluster.create_faults:
            raise cluster.create_faults.popleft()
        reply.ok(rpc_metadata.CreateTopicResponse(self._topic(request.name), cluster.version, created))


class _Fetch:
    """A fetch request that waits until records arrive or its time is up (a long poll)."""

    def __init__(self, broker: FakeBroker, request: rpc_records.FetchRequest, reply: Reply) -> None:
        self.broker = broker
        self.request = request
        self.reply = reply
        self.timer: asyncio.TimerHandle | None = None
        self.answered = False

    def serve(self) -> None:
        parts = self._parts()
        if any(part[0].error is not None or part[1] for part in parts) or self.request.wait_ms == 0:
            self._answer(parts)
            return
        loop = asyncio.get_running_loop()
        self.timer = loop.call_later(self.request.wait_ms / 1000, self._wake)
        for wanted in self.request.partitions:
            self.broker.cluster.find(wanted.topic_id, wanted.partition).waiting.append(self._wake)

    def _wake(self) -> None:
        if not self.answered:
            if self.timer is not None:
                self.timer.cancel()
            self._answer(self._parts())

    def _answer(self, parts: list[tuple[rpc_records.FetchedPartition, bytes]]) -> None:
        self.answered = True
        self.reply.ok(
            rpc_records.FetchResponse([row for row, _ in parts]), [data for _, data in parts if data]
        )

    def _parts(self) -> list[tuple[rpc_records.FetchedPartition, bytes]]:
        return [read(self.broker, wanted) for wanted in self.request.partitions]


class _Session:
    """One consumer's fetch session at a fake broker."""

    def __init__(self, broker: FakeBroker) -> None:
        self.broker = broker
        self.wanted: dict[int, rpc_records.FetchPartition] = {}
        self.reply: Reply | None = None
        self.timer: asyncio.TimerHandle | None = None

    def serve(self, request: rpc_records.FetchRequest, reply: Reply) -> None:
        if self.reply is not None:
            self._answer({})
        for number in list(self.wanted) if request.forget is None else request.forget:
            self.wanted.pop(number, None)
        for number, wanted in enumerate(request.partitions, request.first):
            self.wanted[number] = wanted
            self._wait_for(wanted)
        self.reply = reply
        self.timer = asyncio.get_running_loop().call_later(request.wait_ms / 1000, self._answer, {})
        self._look()

    def _wait_for(self, wanted: rpc_records.FetchPartition) -> None:
        with contextlib.suppress(UnknownReplica):
            waiting = self.broker.cluster.find(wanted.topic_id, wanted.partition).waiting
            if self._look not in waiting:
                waiting.append(self._look)

    def _look(self) -> None:
        """Check the partitions for new records, and respond with any that are available."""
        if self.reply is None:
            return
        parts = {number: read(self.broker, wanted) for number, wanted in self.wanted.items()}
        news = {number: part for number, part in parts.items() if part[0].error is not None or part[1]}
        if news:
            self._answer(news)
        for wanted in self.wanted.values():
            self._wait_for(wanted)

    def _answer(self, news: dict[int, tuple[rpc_records.FetchedPartition, bytes]]) -> None:
        assert self.reply is not None
        assert self.timer is not None
        self.timer.cancel()
        for number in news:
            del self.wanted[number]
        reply, self.reply = self.reply, None
        rows = [row for row, _ in news.values()]
        reply.ok(rpc_records.FetchResponse(rows, list(news)), [data for _, data in news.values() if data])


def read(
    broker: FakeBroker, wanted: rpc_records.FetchPartition
) -> tuple[rpc_records.FetchedPartition, bytes]:
    """Return a broker's fetch result and data for one partition."""
    errors = broker.cluster.fetch_errors
    try:
        if errors:
            raise errors.popleft()
        partition = broker._led(wanted.topic_id, wanted.partition)
        state = partition.state
        if not state.log_start <= wanted.offset <= state.next_offset:
            raise OffsetOutOfRange(
                f"offset {wanted.offset} is outside", start=state.log_start, end=state.next_offset
            )
    except RaftlogError as error:
        return rpc_records.FetchedPartition(rpc.WireError(*to_wire(error)), -1, -1, 0), b""
    data = b"".join(partition.read(wanted.offset, wanted.bytes_max))
    return rpc_records.FetchedPartition(None, state.next_offset, state.log_start, len(data)), data


def numbered(count: int) -> list[bytes]:
    """Return ``count`` numbered values whose byte order matches their numeric order."""
    return [b"%04d" % number for number in range(count)]


async def send_singly(producer: aio.Producer, values: list[bytes], partition: int | None = 0) -> list[Any]:
    """Send each value in its own batch, without waiting for acknowledgements."""
    deliveries = []
    for value in values:
        deliveries.append(await producer.send(TOPIC, value, partition=partition))
        producer._core.accumulator.close_open_batches()
    return deliveries


# -- faults --------------------------------------------------------------------------------------------------


def refuse(error: RaftlogError) -> Fault:
    """Return a fault that responds with an error without appending the batch."""

    def fault(broker: FakeBroker, partition: FakePartition, payload: memoryview, reply: Answer) -> None:
        reply.fail(error)

    return fault


def append_then(error: RaftlogError) -> Fault:
    """Return a fault that appends the batch but responds with an error."""

    def fault(broker: FakeBroker, partition: FakePartition, payload: memoryview, reply: Answer) -> None:
        partition.append(payload, broker.runtime.wall_ms())
        reply.fail(error)

    return fault


def lose_answer(broker: FakeBroker, partition: FakePartition, payload: memoryview, reply: Answer) -> None:
    """Append the batch, and break the connection before responding."""
    partition.append(payload, broker.runtime.wall_ms())
    broker.drop_connections()


def lose_request(broker: FakeBroker, partition: FakePartition, payload: memoryview, reply: Answer) -> None:
    """Break the connection before appending."""
    broker.drop_connections()


def ignore(broker: FakeBroker, partition: FakePartition, payload: memoryview, reply: Answer) -> None:
    """Drop the batch without appending it or responding."""


def append_silently(broker: FakeBroker, partition: FakePartition, payload: memoryview, reply: Answer) -> None:
    """Append the batch, but never respond."""
    partition.append(payload, broker.runtime.wall_ms())


def move_to(leader: int) -> Fault:
    """Return a fault that moves the leadership just before the request is handled."""

    def fault(broker: FakeBroker, partition: FakePartition, payload: memoryview, reply: Answer) -> None:
        broker.cluster.move(partition, leader)
        reply.fail(NotLeader("not any more", leader=leader, term=partition.term))

    return fault


# -- the simulated world -------------------------------------------------------------------------------------


class SimWorld:
    """A fake cluster and clients in virtual time."""

    def __init__(self, brokers: int = 3, seed: int = 1) -> None:
        self.random = random.Random(seed)
        self.loop = SimLoop(seed)
        self.network = SimNetwork(self.loop, random.Random(self.random.random()))
        self.cluster = FakeCluster(brokers)
        for broker_id, broker in self.cluster.brokers.items():
            name = f"broker-{broker_id}"
            self.run(broker.start(self.runtime(name), name, PORT), node=name)

    def runtime(self, node: str) -> Runtime:
        return Runtime(
            self.network.for_node(node, node),
            random.Random(self.random.random()),
            partial(self.loop.wall_ms, node),
            self.loop.time,
        )

    def log(self, node: str = "client") -> aio.Log:
        """Return a Log. Its handles must be created and used inside ``run``."""
        return aio.Log(self.cluster.bootstrap, lambda _: self.client(node))

    def client(self, node: str = "client") -> ClusterClient:
        """Return a cluster client. Call this inside ``run``."""
        return ClusterClient(self.runtime(node), self.cluster.bootstrap, node)

    def run(self, work: Coroutine[Any, Any, T], *, node: str = "client", seconds: float = 300.0) -> T:
        """Run a coroutine as a simulated process, and return its result."""
        task = self.loop.run_as(node, work)
        self.loop.run_until(task.done, seconds)
        return task.result()

    def close(self) -> None:
        self.loop.close()


FAULTS: dict[str, Fault] = {
    "answer lost": lose_answer,
    "request lost": lose_request,
    "leader moved": move_to(1),
    "leadership lost, written": append_then(LeadershipLost("stepped down")),
    "leadership lost, not written": refuse(LeadershipLost("stepped down")),
    "busy": refuse(Busy("too much")),
    "no answer": ignore,
    "written, no answer": append_silently,
}
"""The faults that can be injected into a batch, by name."""
