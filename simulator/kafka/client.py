"""The base of all simulated Kafka clients: connections to brokers, and cached partition leaders.

Real clients cannot run in virtual time, because they have their own threads, sockets and clocks. This client
uses kio's schemas and the simulated network, and behaves like a real one. It asks each broker for its API
versions, keeps one connection to each broker and another to the group coordinator, pipelines requests, and
closes a connection when a response is overdue.
"""

import asyncio
import io
import struct
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from random import Random
from typing import Any, Final, NamedTuple

from kio.index import load_request_schema, load_response_schema
from kio.schema.errors import ErrorCode
from kio.serial import entity_reader, entity_writer

from raftlog.errors import ConnectionLost
from raftlog.kafka.entities import API_KEYS, make_entity
from raftlog.net.network import Network
from raftlog.util.shielding import shield
from simulator.checks.history import Place
from simulator.kafka.invariants import KafkaInvariants

BACKOFF_SECONDS: Final = 0.1
CONNECT_SECONDS: Final = 3.0
_LENGTH: Final = struct.Struct(">i")
_HEADER: Final = struct.Struct(">hhih")  # api key, api version, correlation id, length of the client id

_TO_COORDINATOR: Final = (
    "add_offsets_to_txn",
    "add_partitions_to_txn",
    "consumer_group_heartbeat",
    "end_txn",
    "heartbeat",
    "join_group",
    "leave_group",
    "offset_commit",
    "share_group_heartbeat",
    "sync_group",
    "txn_offset_commit",
)
"""These requests use a separate connection, because a JoinGroup blocks every request behind it."""

Address = tuple[str, int]
_Line = tuple[Address, bool]
"""An address, and whether the connection is for requests to a group's coordinator."""


@dataclass(frozen=True, slots=True)
class Kind:
    """A real Kafka client that the simulator imitates.

    Args:
        name: the client's name and version.
        versions: the highest version of each request that the client supports.
        bumps_epoch: whether an idempotent producer continues with the next epoch of its producer id after a
            possible gap in its sequence (KIP-360). Other clients request a new id.
    """

    name: str
    versions: Mapping[str, int]
    bumps_epoch: bool = False


KINDS: Final = (
    Kind(
        "Java 4.1",
        {
            "api_versions": 4,
            "consumer_group_heartbeat": 1,
            "create_partitions": 3,
            "create_topics": 7,
            "delete_records": 2,
            "describe_configs": 4,
            "fetch": 17,
            "find_coordinator": 6,
            "heartbeat": 4,
            "incremental_alter_configs": 1,
            "init_producer_id": 5,
            "join_group": 9,
            "leave_group": 5,
            "list_offsets": 10,
            "metadata": 13,
            "offset_commit": 9,
            "offset_fetch": 9,
            "offset_for_leader_epoch": 4,
            "produce": 13,
            "sync_group": 5,
            "add_partitions_to_txn": 3,
            "add_offsets_to_txn": 4,
            "end_txn": 5,
            "txn_offset_commit": 5,
        },
        bumps_epoch=True,
    ),
    Kind(
        "librdkafka 2.14",
        {
            "api_versions": 3,
            "consumer_group_heartbeat": 1,
            "create_partitions": 2,
            "create_topics": 4,
            "delete_records": 2,
            "describe_configs": 1,
            "fetch": 16,
            "find_coordinator": 2,
            "heartbeat": 3,
            "incremental_alter_configs": 1,
            "init_producer_id": 4,
            "join_group": 5,
            "leave_group": 1,
            "list_offsets": 7,
            "metadata": 12,
            "offset_commit": 9,
            "offset_fetch": 9,
            "offset_for_leader_epoch": 2,
            "produce": 10,
            "sync_group": 3,
            "add_partitions_to_txn": 0,
            "add_offsets_to_txn": 0,
            "end_txn": 1,
            "txn_offset_commit": 3,
        },
    ),
    Kind(
        "KafkaJS 2.2",
        {
            "alter_configs": 1,
            "api_versions": 2,
            "create_partitions": 1,
            "create_topics": 3,
            "delete_records": 1,
            "describe_configs": 2,
            "fetch": 11,
            "find_coordinator": 2,
            "heartbeat": 3,
            "init_producer_id": 1,
            "join_group": 5,
            "leave_group": 3,
            "list_offsets": 3,
            "metadata": 6,
            "offset_commit": 5,
            "offset_fetch": 4,
            "produce": 7,
            "sync_group": 3,
            "add_partitions_to_txn": 1,
            "add_offsets_to_txn": 1,
            "end_txn": 1,
            "txn_offset_commit": 0,
        },
    ),
)
"""The imitated clients, with their highest request versions as seen on the wire. KafkaJS does not support
leader epochs."""


class Disconnected(Exception):
    """No response arrived. The broker may or may not have served the request."""


class Leader(NamedTuple):
    """The leader of a partition in the client's cached metadata."""

    epoch: int
    broker_id: int


class _Schema(NamedTuple):
    """How one version of a request is encoded, and its response decoded."""

    request: Any
    write: Callable[[io.BytesIO, Any], None]
    read: Callable[[bytes, int], tuple[Any, int]]
    has_request_tags: bool
    response_at: int


@cache
def _load_schema(api_key: int, version: int) -> _Schema:
    request: Any = load_request_schema(api_key, version)
    response: Any = load_response_schema(api_key, version)
    return _Schema(
        request,
        entity_writer(request),
        entity_reader(response),
        request.__header_schema__.__version__ >= 2,
        _LENGTH.size + response.__header_schema__.__version__,
    )


class Connection(asyncio.Protocol):
    """A connection to one broker.

    Args:
        client_id: the client id in each request header.
        invariants: checks the order of responses.
    """

    def __init__(self, client_id: str, invariants: KafkaInvariants) -> None:
        self.versions: dict[int, int] = {}
        """The highest version that the broker supports, by API key."""
        self.is_open = True
        self._client_id = client_id.encode()
        self._invariants = invariants
        self._transport: asyncio.Transport
        self._received = bytearray()
        self._unanswered: deque[tuple[int, _Schema, asyncio.Future[Any]]] = deque()
        self._correlation = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport

    def send(self, name: str, version: int, values: Mapping[str, Any]) -> asyncio.Future[Any]:
        """Send a request immediately. Return a future for its response, which may fail with Disconnected.

        Fields that this version lacks are omitted. A Produce request with ``acks=0`` has no response, so its
        future is already done.
        """
        answer: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        if not self.is_open:
            answer.set_exception(Disconnected())
            return answer
        key = API_KEYS[name]
        schema = _load_schema(key, version)
        self._correlation += 1
        body = io.BytesIO()
        body.write(_HEADER.pack(key, version, self._correlation, len(self._client_id)) + self._client_id)
        if schema.has_request_tags:
            body.write(b"\0")
        schema.write(body, make_entity(schema.request, values, strict=False))
        if values.get("acks") == 0:
            answer.set_result(None)
        else:
            self._unanswered.append((self._correlation, schema, answer))
        content = body.getvalue()
        self._transport.write(_LENGTH.pack(len(content)) + content)
        return answer

    def data_received(self, data: bytes) -> None:
        self._received += data
        for frame in self._frames():
            (correlation,) = _LENGTH.unpack_from(frame)
            expected, schema, answer = self._unanswered.popleft() if self._unanswered else (None, None, None)
            if not self._invariants.answered(expected, correlation):
                self.close()
                return
            assert schema is not None
            assert answer is not None
            response, _ = schema.read(frame, schema.response_at)
            if not answer.done():
                answer.set_result(response)

    def _frames(self) -> Iterator[bytes]:
        received = self._received
        while len(received) >= _LENGTH.size:
            end = _LENGTH.size + _LENGTH.unpack_from(received)[0]
            if len(received) < end:
                return
            frame = bytes(received[_LENGTH.size : end])
            del received[:end]
            yield frame

    def close(self) -> None:
        """Abort the connection, and fail all requests that have no response yet."""
        if self.is_open:
            self._transport.abort()
            self._end()

    def connection_lost(self, exc: Exception | None) -> None:
        self._end()

    def _end(self) -> None:
        self.is_open = False
        for _, _, answer in self._unanswered:
            if not answer.done():
                answer.set_exception(Disconnected())
        self._unanswered.clear()


class KafkaClient:
    """A client's connections to the brokers, and its cached metadata.

    Args:
        network: the network of the client's node.
        name: the client id.
        kind: the real client that it imitates.
        servers: returns the bootstrap servers.
        rng: chooses among brokers.
        invariants: checks the brokers' responses.

    Attributes:
        leaders: the cached leader of each partition.
        topic_ids: the id of each known topic, by name. It is None if the Metadata version has no topic ids.
    """

    def __init__(
        self,
        network: Network,
        name: str,
        kind: Kind,
        servers: Callable[[], list[Address]],
        rng: Random,
        invariants: KafkaInvariants,
    ) -> None:
        self.kind = kind
        self.random = rng
        self.invariants = invariants
        self.leaders: dict[Place, Leader] = {}
        self.topic_ids: dict[str, Any] = {}
        self._network = network
        self._name = name
        self._servers = servers
        self._addresses: dict[int, Address] = {}
        self._connections: dict[_Line, Connection] = {}
        self._connecting: dict[_Line, asyncio.Task[Connection]] = {}
        self._refreshing: asyncio.Task[None] | None = None

    # -- requests --------------------------------------------------------------------------------------------

    async def ask(self, broker_id: int, name: str, seconds: float, **values: Any) -> Any:
        """Send a request to a broker and return its response. Requests from several tasks are sent in the
        order of their calls.

        Raises:
            Disconnected: no response arrived within ``seconds``.
        """
        address = self._addresses.get(broker_id)
        if address is None:
            raise Disconnected
        return await self._ask(address, name, seconds, values)

    async def ask_any(self, name: str, **values: Any) -> Any:
        """Send a request to a random broker and return its response.

        Raises:
            Disconnected: the broker did not respond.
        """
        address = self.random.choice([*self._addresses.values()] or self._servers())
        return await self._ask(address, name, 2.0, values)

    async def _ask(self, address: Address, name: str, seconds: float, values: Mapping[str, Any]) -> Any:
        line = address, name in _TO_COORDINATOR
        connection = self._connections.get(line)
        if connection is None or not connection.is_open:
            connection = await self._connect(line)
        version = min(self.kind.versions[name], connection.versions[API_KEYS[name]])
        return await _in_time(connection, connection.send(name, version, values), seconds)

    async def _connect(self, line: _Line) -> Connection:
        opening = self._connecting.get(line)
        if opening is None:
            opening = self._connecting[line] = asyncio.create_task(self._open(line))
            opening.add_done_callback(lambda _: self._connecting.pop(line))
            # If every caller has timed out, nothing else retrieves the error, and the loop would report it.
            opening.add_done_callback(lambda task: task.cancelled() or task.exception())
        return await shield(opening)

    async def _open(self, line: _Line) -> Connection:
        """Connect to a broker, and request the API versions that it supports."""
        try:
            _, protocol = await self._network.connect(
                lambda: Connection(self._name, self.invariants), *line[0], timeout=CONNECT_SECONDS
            )
        except ConnectionLost:
            raise Disconnected from None
        assert isinstance(protocol, Connection)
        software = {"client_software_name": "simulated", "client_software_version": self.kind.name[-3:]}
        asked = protocol.send("api_versions", self.kind.versions["api_versions"], software)
        answer = await _in_time(protocol, asked, CONNECT_SECONDS)
        protocol.versions = {row.api_key: row.max_version for row in answer.api_keys}
        self._connections[line] = protocol
        return protocol

    # -- metadata --------------------------------------------------------------------------------------------

    @property
    def has_epochs(self) -> bool:
        """Whether the client supports leader epochs (KIP-320)."""
        return "offset_for_leader_epoch" in self.kind.versions

    def refresh(self, *topics: str) -> asyncio.Task[None]:
        """Start to refresh the metadata of these topics from a random broker. Concurrent callers share one
        request."""
        if self._refreshing is None or self._refreshing.done():
            self._refreshing = asyncio.create_task(self._refresh(topics))
        return self._refreshing

    async def _refresh(self, topics: tuple[str, ...]) -> None:
        await asyncio.sleep(self.random.uniform(0.2, 1.0) * BACKOFF_SECONDS)
        try:
            answer = await self.ask_any("metadata", topics=[{"name": topic} for topic in topics])
        except Disconnected:
            if self.random.random() < 0.3:
                self._addresses = {}  # All known brokers may be gone, so fall back to the bootstrap servers.
        else:
            self._learn(answer)

    async def load(self, *topics: str) -> None:
        """Refresh the metadata until it includes these topics."""
        while not all(topic in self.topic_ids for topic in topics):
            await self.refresh(*topics)

    def _learn(self, answer: Any) -> None:
        self._addresses = {row.node_id: (row.host, row.port) for row in answer.brokers}
        for topic in answer.topics:
            if topic.error_code != ErrorCode.none:
                continue
            self.topic_ids[topic.name] = getattr(topic, "topic_id", None)
            for row in topic.partitions:
                place = f"{topic.name}/{row.partition_index}"
                leader = Leader(getattr(row, "leader_epoch", -1), row.leader_id)
                self.invariants.named(place, leader.epoch, leader.broker_id)
                known = self.leaders.get(place)
                if known is None or leader.epoch >= known.epoch or leader.epoch < 0:
                    self.leaders[place] = leader

    async def find_coordinator(self, name: str, key_type: int) -> int:
        """Return the id of the broker that coordinates a group (key type 0) or a transactional id (key type
        1).

        Raises:
            Disconnected: the request failed, or there is no coordinator at the moment.
        """
        answer = await self.ask_any("find_coordinator", key=name, key_type=key_type, coordinator_keys=[name])
        found = answer.coordinators[0] if hasattr(answer, "coordinators") else answer
        if found.error_code != ErrorCode.none:
            raise Disconnected
        self.learn(found.node_id, (found.host, found.port))
        return int(found.node_id)

    def learn(self, broker_id: int, address: Address) -> None:
        """Cache the address of a broker."""
        self._addresses[broker_id] = address

    def partitions(self, topic: str) -> int:
        """Return the number of partitions that a topic has in the cached metadata."""
        return sum(place.rpartition("/")[0] == topic for place in self.leaders)

    def leader(self, place: Place) -> int | None:
        """Return the id of the partition's leader, or None if the leader or its address is unknown."""
        known = self.leaders.get(place)
        return None if known is None or known.broker_id not in self._addresses else known.broker_id


async def _in_time(connection: Connection, answer: asyncio.Future[Any], seconds: float) -> Any:
    """Wait for a response. Close the connection if it does not arrive within ``seconds``."""
    timer = asyncio.get_running_loop().call_later(seconds, connection.close)
    try:
        return await answer
    finally:
        timer.cancel()
