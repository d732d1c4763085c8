"""A simulated cluster with groups and transactions, and helpers that send it single requests."""

import asyncio
import struct
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, TypeVar

from raftlog.broker.coordinators.classic_group_coordinator import (
    Joined,
    JoinRequest,
    MemberName,
    Synced,
    SyncRequest,
)
from raftlog.broker.coordinators.classic_groups import ClassicGroups
from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.broker.coordinators.transaction_replica import TransactionReplica
from raftlog.broker.metadata.internal_topics import GROUPS_TOPIC, TRANSACTIONS_TOPIC, partition_of
from raftlog.errors import NotLeader, RaftlogError
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc import Request
from raftlog.net.rpc_groups import (
    DescribeGroupsRequest,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
    GroupOffset,
    GroupRow,
    OffsetCommitRequest,
    OffsetFetchRequest,
    OffsetFetchResponse,
    StageOffsetsRequest,
)
from raftlog.net.rpc_metadata import MetadataRequest
from raftlog.net.rpc_records import (
    READ_COMMITTED,
    FetchPartition,
    FetchRequest,
    FetchResponse,
    ProducePartition,
    ProduceRequest,
)
from raftlog.net.rpc_transactions import (
    DescribeTransactionsRequest,
    EndTransactionRequest,
    EnlistRequest,
    InitTransactionsRequest,
    OpenTransactionsRequest,
    OpenTransactionsResponse,
    ProducerIdentity,
    TransactionRow,
)
from raftlog.record.batch import BatchHeader
from raftlog.record.codec import decode_batch
from raftlog.record.frame import FRAME_HEADER_BYTES, FrameKind, iter_frames
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import RAW, TIMEOUT_S, TOPIC, World, batch

GROUP = "readers"
TXN = "transfer"


class CoordinatedWorld(World):
    """A World that has the internal topics, and routes each request to the current leader."""

    def __init__(self, brokers: int = 3, **options: Any) -> None:
        super().__init__(brokers, **options)
        self._connections: dict[int, RpcConnection] = {}
        self.call(self.dial(0), MetadataRequest([GROUPS_TOPIC, TRANSACTIONS_TOPIC]))

    # -- finding leaders -------------------------------------------------------------------------------------

    def topic_id_of(self, name: str) -> bytes:
        """Return a topic's id, according to the broker with the newest metadata."""
        images = [broker.metadata.image for broker in self.cluster.brokers.values()]
        return max(images, key=lambda image: image.applied_index).topics[name].topic_id

    def place(self, topic: str, name: str) -> tuple[bytes, int]:
        """Return the (topic id, partition) that coordinates a group or a transactional id."""
        partitions = self.cluster.config.internal_partitions
        return self.topic_id_of(topic), partition_of(name, partitions)

    def leader_at(self, place: tuple[bytes, int], *, but: int | None = None) -> int:
        """Wait until a broker other than ``but`` serves the partition, and return its id."""

        def serving() -> list[int]:
            found = []
            for broker_id, broker in self.cluster.brokers.items():
                replica = broker.replicas.by_partition.get(place)
                if replica is not None and replica.staged is not None and broker_id != but:
                    found.append(broker_id)
            return found

        self.until(lambda: bool(serving()))
        return serving()[0]

    @property
    def group_place(self) -> tuple[bytes, int]:
        return self.place(GROUPS_TOPIC, GROUP)

    @property
    def transaction_place(self) -> tuple[bytes, int]:
        return self.place(TRANSACTIONS_TOPIC, TXN)

    def group_replica(self, broker_id: int) -> GroupReplica:
        """Return a broker's replica of the partition that coordinates the group."""
        found = self.broker(broker_id).replicas.find(*self.group_place)
        assert isinstance(found, GroupReplica)
        return found

    def transaction_replica(self, broker_id: int) -> TransactionReplica:
        """Return a broker's replica of the partition that coordinates the transactional id."""
        found = self.broker(broker_id).replicas.find(*self.transaction_place)
        assert isinstance(found, TransactionReplica)
        return found

    # -- sending requests ------------------------------------------------------------------------------------

    def connection(self, broker_id: int) -> RpcConnection:
        """Return a connection to a broker, and reuse it while it is open."""
        known = self._connections.get(broker_id)
        if known is None or known.closed:
            known = self._connections[broker_id] = self.dial(broker_id)
        return known

    def seek(
        self, place: tuple[bytes, int], request: Request[Any], payload: Sequence[bytes] = ()
    ) -> tuple[Any, memoryview]:
        """Send a request to the partition's current leader, and retry after transient errors."""
        while True:
            try:
                return self.call(self.connection(self.leader_at(place)), request, payload)
            except RaftlogError as error:
                if not isinstance(error, NotLeader) and not error.indeterminate and not error.retriable:
                    raise
                self.pass_time(0.02)

    def pass_time(self, seconds: float) -> None:
        """Advance the virtual time."""
        self.loop.run_for(seconds)

    # -- groups ----------------------------------------------------------------------------------------------

    def heartbeat_request(
        self, member: str, epoch: int = 0, revision: int = 0, wait_ms: int = 0, **options: Any
    ) -> GroupHeartbeatRequest:
        """Build the heartbeat request of a member that subscribes to the topic."""
        values: dict[str, Any] = {
            "topics": (TOPIC,),
            "session_timeout_ms": 10_000,
            "rebalance_timeout_ms": 20_000,
            "wait_ms": wait_ms,
            "client_id": RAW,
        }
        return GroupHeartbeatRequest(
            *self.group_place,
            group_id=GROUP,
            member_id=member,
            member_epoch=epoch,
            revision=revision,
            **(values | options),
        )

    def heartbeat(
        self, member: str, epoch: int = 0, revision: int = 0, **options: Any
    ) -> GroupHeartbeatResponse:
        """Send a heartbeat, and return the response."""
        request = self.heartbeat_request(member, epoch, revision, **options)
        answer: GroupHeartbeatResponse = self.seek(self.group_place, request)[0]
        return answer

    def commit(self, offset: int, member: str = "", epoch: int = -1, partition: int = 0) -> None:
        """Commit an offset of the topic."""
        offsets = [GroupOffset(self.topic_id, partition, offset)]
        self.seek(self.group_place, OffsetCommitRequest(*self.group_place, GROUP, member, epoch, offsets))

    def fetch_offsets_request(self) -> OffsetFetchRequest:
        return OffsetFetchRequest(*self.group_place, GROUP)

    def offsets(self) -> dict[int, int]:
        """Return the group's committed offset for each partition of the topic."""
        answer: OffsetFetchResponse = self.seek(self.group_place, self.fetch_offsets_request())[0]
        return {each.partition: each.offset for each in answer.offsets}

    # -- transactions ----------------------------------------------------------------------------------------

    def init(self, name: str = TXN, timeout_ms: int = 60_000) -> ProducerIdentity:
        """Initialize the transactional id, and return the producer's id and epoch."""
        place = self.place(TRANSACTIONS_TOPIC, name)
        answer: ProducerIdentity = self.seek(place, InitTransactionsRequest(*place, name, timeout_ms))[0]
        return answer

    def enlist(
        self,
        who: ProducerIdentity,
        partitions: Sequence[int] = (0,),
        groups: Sequence[str] = (),
        name: str = TXN,
    ) -> None:
        """Add partitions of the topic and groups to the transaction."""
        place = self.place(TRANSACTIONS_TOPIC, name)
        targets = [(self.topic_id, partition) for partition in partitions]
        self.seek(place, EnlistRequest(*place, name, who.producer_id, who.epoch, targets, list(groups)))

    def write(self, who: ProducerIdentity, *values: bytes, sequence: int = 0, partition: int = 0) -> int:
        """Produce a batch in the transaction, and return its base offset."""
        encoded = batch(
            *values, producer=who.producer_id, epoch=who.epoch, sequence=sequence, transactional=True
        )
        request = ProduceRequest([ProducePartition(self.topic_id, partition)])
        offset: int = self.seek((self.topic_id, partition), request, (encoded,))[0].batches[0].base_offset
        return offset

    def stage(
        self, who: ProducerIdentity, offset: int, member: str = "", epoch: int = -1, *, order: int = 0
    ) -> None:
        """Add a consumer offset for partition 0 to the transaction."""
        offsets = [GroupOffset(self.topic_id, 0, offset)]
        request = StageOffsetsRequest(
            *self.group_place, GROUP, member, epoch, who.producer_id, who.epoch, offsets, None, order
        )
        self.seek(self.group_place, request)

    def end_request(
        self, who: ProducerIdentity, commit: bool = True, name: str = TXN
    ) -> EndTransactionRequest:
        place = self.place(TRANSACTIONS_TOPIC, name)
        return EndTransactionRequest(*place, name, who.producer_id, who.epoch, commit)

    def end(self, who: ProducerIdentity, commit: bool = True, name: str = TXN) -> ProducerIdentity:
        """Commit or abort the transaction, and return the producer id and epoch for the next transaction."""
        place = self.place(TRANSACTIONS_TOPIC, name)
        answer: ProducerIdentity = self.seek(place, self.end_request(who, commit, name))[0]
        return answer

    def transaction(self, name: str = TXN) -> TransactionRow:
        """Return the coordinator's description of the transactional id."""
        place = self.place(TRANSACTIONS_TOPIC, name)
        answer = self.seek(place, DescribeTransactionsRequest(*place, [name]))[0]
        row: TransactionRow = answer.transactions[0]
        return row

    def until_state(self, state: str) -> None:
        """Wait until the transaction is in the given state."""
        self.until_true(lambda: self.transaction().state == state)

    def until_true(self, condition: Callable[[], bool]) -> None:
        """Poll the condition in virtual time until it holds. The condition may send requests."""
        end = self.loop.time() + TIMEOUT_S
        while not condition():
            assert self.loop.time() < end, "the condition did not become true before the timeout"
            self.pass_time(0.05)

    # -- records ---------------------------------------------------------------------------------------------

    def open_transactions(self, partition: int = 0) -> OpenTransactionsResponse:
        """Return the open transactions of one of the topic's partitions."""
        request = OpenTransactionsRequest(self.topic_id, partition)
        answer: OpenTransactionsResponse = self.seek((self.topic_id, partition), request)[0]
        return answer

    def committed_fetch(self, offset: int = 0, partition: int = 0, wait_ms: int = 0) -> FetchRequest:
        """Build a ``read_committed`` fetch request."""
        wanted = FetchPartition(self.topic_id, partition, offset)
        return FetchRequest(wait_ms, 1 << 20, [wanted], READ_COMMITTED)

    def ask_leader(
        self, place: tuple[bytes, int], request: Request[Any], payload: Sequence[bytes] = ()
    ) -> asyncio.Task[tuple[Any, memoryview]]:
        """Send a request to the current leader once, without waiting for the response."""
        return self.ask(self.connection(self.leader_at(place)), request, payload)

    def read(self, partition: int = 0, isolation: int = READ_COMMITTED) -> list[bytes]:
        """Return all values that a consumer with this isolation level sees in a partition."""
        found: list[bytes] = []
        offset = 0
        while True:
            request = FetchRequest(0, 1 << 20, [FetchPartition(self.topic_id, partition, offset)], isolation)
            response: FetchResponse
            response, payload = self.seek((self.topic_id, partition), request)
            row = response.partitions[0]
            assert row.error is None, row
            if not row.length:
                return found
            values, offset = visible(payload, row.aborted)
            found += values


def visible(payload: Any, aborted: Sequence[tuple[int, int, int]] = ()) -> tuple[list[bytes], int]:
    """Return the values in a fetch payload, without markers and aborted records, and the next offset to
    fetch.
    """
    found: list[bytes] = []
    behind = 0
    for header, position in iter_frames(payload):
        frame = bytes(payload[position + FRAME_HEADER_BYTES : position + header.length])
        if header.kind != FrameKind.BATCH:
            continue
        each = BatchHeader.parse(frame)
        behind = each.next_offset
        is_hidden = any(
            each.producer_id == producer_id and first <= each.base_offset < marker
            for producer_id, first, marker in aborted
        )
        if not each.is_control and not is_hidden:
            found += [bytes(record.value or b"") for record in decode_batch(frame, TOPIC, 0)]
    return found, behind


def begun(world: CoordinatedWorld, value: bytes = b"a") -> ProducerIdentity:
    """Begin a transaction that writes to two partitions and adds a consumer offset. Return its producer id
    and epoch.
    """
    me = world.init()
    world.enlist(me, (0, 1), (GROUP,))
    world.write(me, value)
    world.write(me, value, partition=1)
    world.stage(me, 17)
    return me


def check_committed(world: CoordinatedWorld, *values: bytes) -> None:
    """Check that the transaction from ``begun`` has committed exactly once, and that none is open."""
    world.until_state("complete_commit")
    assert (world.read(0), world.read(1)) == ([*values], [*values])
    assert world.offsets() == {0: 17}
    for partition in (0, 1):
        found = world.open_transactions(partition)
        assert not found.open
        assert found.last_stable == found.committed


def restart(world: CoordinatedWorld, broker_id: int) -> None:
    world.cluster.start_broker(broker_id)
    world.cluster.exchange_addresses()


# -- groups of Kafka's classic protocol ----------------------------------------------------------------------


def subscription(*topics: str) -> bytes:
    """Encode Kafka's ConsumerProtocolSubscription, version 0."""
    names = b"".join(struct.pack(">h", len(topic)) + topic.encode() for topic in topics)
    return struct.pack(">hi", 0, len(topics)) + names + struct.pack(">i", -1)


T = TypeVar("T")


def assignment(*partitions: int) -> bytes:
    """Encode Kafka's ConsumerProtocolAssignment, version 0."""
    numbers = struct.pack(f">i{len(partitions)}i", len(partitions), *partitions)
    return struct.pack(">hih", 0, 1, len(TOPIC)) + TOPIC.encode() + numbers + struct.pack(">i", -1)


class ClassicWorld(CoordinatedWorld):
    """Sends requests of classic members to the group's coordinator."""

    def start(self, work: Callable[[ClassicGroups], Coroutine[Any, Any, T]]) -> asyncio.Task[T]:
        """Start a request on the coordinator, and return its task."""
        leader = self.leader_at(self.group_place)
        return self.loop.run_as(broker_name(leader), work(self.group_replica(leader).classic))

    def get(self, work: Callable[[ClassicGroups], Coroutine[Any, Any, T]]) -> T:
        """Run a request on the coordinator, and return its result."""
        return self.result(self.start(work))

    def result(self, task: asyncio.Task[T]) -> T:
        self.until(task.done)
        return task.result()

    def join(self, member_id: str = "") -> asyncio.Task[Joined]:
        name = MemberName(member_id)
        request = JoinRequest(
            GROUP,
            name,
            "c",
            "h",
            10_000,
            20_000,
            "consumer",
            {"range": subscription(TOPIC)},
            expects_member_id_first=False,
        )
        return self.start(lambda classic: classic.join(request))

    def sync(self, joined: Joined, **assignments: bytes) -> asyncio.Task[Synced]:
        request = SyncRequest(GROUP, MemberName(joined.member_id), joined.generation, assignments)
        return self.start(lambda classic: classic.sync(request))

    def form(self) -> tuple[Joined, Joined]:
        """Form a stable group of two members. The first is the leader and has partition 0, and the second has
        partition 1.
        """
        waiting = self.join(), self.join()
        one, two = self.result(waiting[0]), self.result(waiting[1])
        syncing = self.sync(two)
        assigned = {one.member_id: assignment(0), two.member_id: assignment(1)}
        assert self.result(self.sync(one, **assigned)).assignment == assignment(0)
        assert self.result(syncing).assignment == assignment(1)
        return one, two

    def heartbeat_classic(self, member: Joined) -> None:
        self.get(lambda classic: classic.heartbeat(GROUP, MemberName(member.member_id), member.generation))

    def commit_classic(self, member: Joined, position: int) -> None:
        offsets = [GroupOffset(self.topic_id, 0, position)]
        self.get(
            lambda classic: classic.commit(GROUP, MemberName(member.member_id), member.generation, offsets)
        )

    def row(self) -> GroupRow:
        answer = self.seek(self.group_place, DescribeGroupsRequest(*self.group_place, [GROUP]))[0]
        row: GroupRow = answer.groups[0]
        return row
