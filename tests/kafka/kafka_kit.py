"""A minimal Kafka client that sends and receives raw protocol messages, and helpers for common requests."""

import asyncio
import dataclasses
import datetime
import io
import random
import socket
import struct
import uuid
from collections.abc import Iterator
from datetime import timedelta
from typing import Any, Self

from kio.index import load_request_schema, load_response_schema
from kio.schema.errors import ErrorCode
from kio.serial import entity_reader, entity_writer

from raftlog import Log
from raftlog.kafka.apis import APIS
from raftlog.kafka.batches import batches_in
from raftlog.kafka.entities import API_KEYS, _fields, make_entity
from raftlog.record.batch import BatchHeader
from raftlog.record.codec import decode_batch
from raftlog.record.types import Record
from raftlog.security.acls import Resource
from raftlog.testing import LocalCluster
from simulator.environment.sim_cluster import SimCluster, broker_name
from tests.broker.broker_kit import World
from tests.kafka import permission_table
from tests.kafka.permission_table import CODES, NAMES
from tools.reference.permission_needs import Need


def encode(name: str, version: int, correlation: int = 7, *, client_id: str = "test", **values: Any) -> bytes:
    """Encode a request as a frame."""
    request: Any = load_request_schema(API_KEYS[name], version)
    body = io.BytesIO()
    entity_writer(request)(body, make_entity(request, values))
    name_bytes = client_id.encode()
    head = struct.pack(">hhih", API_KEYS[name], version, correlation, len(name_bytes)) + name_bytes
    tags = b"\0" if request.__header_schema__.__version__ >= 2 else b""
    return frame(head + tags + body.getvalue())


def frame(content: bytes) -> bytes:
    return struct.pack(">i", len(content)) + content


def decode(name: str, version: int, content: bytes) -> tuple[int, Any]:
    """Decode a frame's content, and return the correlation id and the response."""
    response: Any = load_response_schema(API_KEYS[name], version)
    begin = 4 + response.__header_schema__.__version__
    entity, size = entity_reader(response)(content, begin)
    assert begin + size == len(content), "the frame has extra bytes after the response"
    return struct.unpack_from(">i", content)[0], entity


class Client:
    """A blocking connection to a Kafka listener."""

    client_id = "test"

    def __init__(self, servers: str) -> None:
        host, port = servers.split(",")[0].rsplit(":", 1)
        self.socket = socket.create_connection((host, int(port)), 60)

    def send(self, data: bytes) -> None:
        self.socket.sendall(data)

    def receive(self) -> bytes:
        """Return the content of the next frame, or empty bytes if the broker has closed the connection."""
        try:
            head = self._exactly(4)
            return self._exactly(struct.unpack(">i", head)[0]) if head else b""
        except ConnectionError:
            return b""

    def _exactly(self, size: int) -> bytes:
        data = b""
        while len(data) < size:
            chunk = self.socket.recv(size - len(data))
            if not chunk:
                return b""
            data += chunk
        return data

    def ask(self, name: str, version: int, **values: Any) -> Any:
        """Send a request, and return its response."""
        self.send(encode(name, version, 1, **{"client_id": self.client_id, **values}))
        correlation, response = decode(name, version, self.receive())
        assert correlation == 1
        return response

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self.socket.close()


class SimClient(asyncio.Protocol):
    """A Kafka client for a simulated cluster. Call its methods inside its own simulated process."""

    def __init__(self, cluster: SimCluster, node: str) -> None:
        self._network = cluster.runtime(node, node).network
        self._received = b""
        self._transport: asyncio.Transport
        self._waiting: asyncio.Future[None]

    def data_received(self, data: bytes) -> None:
        self._received += data
        if not self._waiting.done():
            self._waiting.set_result(None)

    async def ask(self, broker_id: int, name: str, version: int, *, software: str = "", **values: Any) -> Any:
        """Send a request to a broker on a new connection, and return the response.

        If ``software`` is given, the client first reports it as its library name in an ApiVersions request.
        """
        await self.connect(broker_id)
        if software:
            await self.call("api_versions", 3, client_software_name=software, client_software_version="1")
        response = await self.call(name, version, **values)
        self._transport.close()
        return response

    async def connect(self, broker_id: int) -> None:
        host, port = broker_name(broker_id), 9092
        self._transport, _ = await self._network.connect(lambda: self, host, port, timeout=5.0)

    async def call(self, name: str, version: int, **values: Any) -> Any:
        """Send a request on the open connection, and return its response."""
        self._transport.write(encode(name, version, 1, **values))
        return decode(name, version, await self._receive())[1]

    async def _receive(self) -> bytes:
        """Return the content of the next frame."""
        while len(self._received) < 4 or len(self._received) < 4 + struct.unpack(">i", self._received[:4])[0]:
            self._waiting = asyncio.get_running_loop().create_future()
            await self._waiting
        content, self._received = self._received[4:], b""
        return content


# -- records -------------------------------------------------------------------------------------------------

SECONDS_30 = timedelta(seconds=30)


def topic_id(log: Log, name: str) -> uuid.UUID:
    return uuid.UUID(hex=log.describe_topic(name).topic_id)


def versions(name: str, lowest: int = 0) -> range:
    api = APIS[API_KEYS[name]]
    return range(max(lowest, api.lowest), api.highest + 1)


def produced(client: Client, version: int, topic: Any, *batches: tuple[int, bytes], **values: Any) -> Any:
    data = [{"index": partition, "records": batch} for partition, batch in batches]
    named = {"topic_id": topic} if isinstance(topic, uuid.UUID) else {"name": topic}
    given = {"acks": -1, "timeout": SECONDS_30, "topic_data": [named | {"partition_data": data}]} | values
    (answer,) = client.ask("produce", version, **given).responses
    return answer.partition_responses


def fetch_values(
    topic: Any, *offsets: int, each: dict[str, Any] | None = None, **values: Any
) -> dict[str, Any]:
    wanted = [
        {"partition": partition, "fetch_offset": offset, "partition_max_bytes": 1 << 20} | (each or {})
        for partition, offset in enumerate(offsets)
    ]
    named = {"topic_id": topic} if isinstance(topic, uuid.UUID) else {"topic": topic}
    return {"max_wait": SECONDS_30, "min_bytes": 1, "topics": [named | {"partitions": wanted}]} | values


def fetched(client: Client, version: int, topic: Any, *offsets: int, **values: Any) -> Any:
    (answer,) = client.ask("fetch", version, **fetch_values(topic, *offsets, **values)).responses
    return answer.partitions


def values_in(row: Any) -> list[bytes | None]:
    """Return the values in one partition of a Fetch response, without transaction markers."""
    records, found = row.records, []
    while records:
        header = BatchHeader.parse(records)
        if not header.is_control:
            found += [each.value for each in decode_batch(records[: header.size], "t", 0)]
        records = records[header.size :]
    return found


# -- groups of the classic protocol --------------------------------------------------------------------------

TIMEOUT = timedelta(seconds=10)


def join_values(group: str, member_id: str = "", **options: Any) -> dict[str, Any]:
    protocols = [{"name": "range", "metadata": b"mine"}]
    values = {"session_timeout": TIMEOUT, "rebalance_timeout": TIMEOUT, "protocol_type": "consumer"}
    return {"group_id": group, "member_id": member_id, "protocols": protocols, **values, **options}


def join(client: Client, group: str, version: int = 9, **options: Any) -> Any:
    """Join a group as its only member. From version 4 on, a first request is needed to get a member id."""
    answer = client.ask("join_group", version, **join_values(group, **options))
    if answer.error_code.name == "member_id_required":
        answer = client.ask("join_group", version, **join_values(group, answer.member_id, **options))
    assert not answer.error_code
    return answer


# -- groups of the consumer protocol -------------------------------------------------------------------------

TOPIC = "orders"


class ConsumerMember:
    """A group member that, like Kafka's clients, sends only the heartbeat fields that have changed."""

    def __init__(self, cluster: LocalCluster, group: str, version: int = 1, **options: Any) -> None:
        self.client = Client(cluster.kafka_servers)
        self.group = group
        self.version = version
        self.member_id = "" if version == 0 else str(uuid.uuid4())
        self.epoch = 0
        self.assigned: set[int] = set()
        options = {"subscribed_topic_names": [TOPIC]} | options
        self.beat(rebalance_timeout=timedelta(seconds=60), topic_partitions=[], **options)

    def ask(self, **values: Any) -> Any:
        values = {
            "group_id": self.group,
            "member_id": self.member_id,
            "member_epoch": self.epoch,
            "rebalance_timeout": timedelta(milliseconds=-1),
            "subscribed_topic_names": None,
            "topic_partitions": None,
        } | values
        return self.client.ask("consumer_group_heartbeat", self.version, **values)

    def beat(self, **values: Any) -> bool:
        """Send a heartbeat, and return whether the response contained an assignment."""
        answer = self.ask(**values)
        assert not answer.error_code, answer
        self.member_id, self.epoch = answer.member_id, answer.member_epoch
        if answer.assignment is not None:
            self.assigned = {part for row in answer.assignment.topic_partitions for part in row.partitions}
        return answer.assignment is not None

    def owned(self, cluster: LocalCluster, *partitions: int) -> list[dict[str, Any]]:
        """Return the ``topic_partitions`` field with which a heartbeat reports these partitions as owned."""
        topic_id = uuid.UUID(hex=cluster.log.describe_topic(TOPIC).topic_id)
        return [{"topic_id": topic_id, "partitions": partitions}]

    def leave(self) -> None:
        self.ask(member_epoch=-1)
        self.client.close()


# -- dead letters --------------------------------------------------------------------------------------------

LETTERS = "dlq.orders"


def letters(world: World, topic: str = LETTERS) -> list[Record]:
    """Return the records in partition 0 of the dead-letter topic."""
    topic_id = world.broker(world.leader()).image.topics[topic].topic_id
    replicas = [each.replicas.by_partition.get((topic_id, 0)) for each in world.cluster.brokers.values()]
    leader = next(each for each in replicas if each is not None and each.staged is not None)
    if leader.committed_offset <= leader.machine.log_start:
        return []
    frames = world.cluster.run(leader.read(0, 1 << 20), node=broker_name(leader.host.broker_id))
    return [record for each in batches_in(frames) for record in decode_batch(each, topic, 0)]


# -- permissions ---------------------------------------------------------------------------------------------


def codes_in(value: Any) -> Iterator[str]:
    """Yield the names of all error codes in a response."""
    if isinstance(value, ErrorCode):
        yield value.name
    elif isinstance(value, tuple):
        for each in value:
            yield from codes_in(each)
    elif dataclasses.is_dataclass(value):
        for field in dataclasses.fields(value):
            yield from codes_in(getattr(value, field.name))


def is_refused(response: Any, need: Need) -> bool:
    refused = {code for code in codes_in(response) if code.endswith("authorization_failed")}
    if need.is_silent and not refused:
        visible = permission_table.TOPIC if need.resource is Resource.CLUSTER else NAMES[need.resource]
        return f"'{visible}'" not in repr(response)
    assert refused <= {CODES[need.resource]}
    return bool(refused)


# -- random requests -----------------------------------------------------------------------------------------


def random_values(cls: Any, rng: random.Random) -> dict[str, Any]:
    """Return random values for a request's fields, from small sets so that some name existing resources."""
    values: dict[str, Any] = {}
    for field in _fields(cls):
        if field.is_array and field.entity is not None:
            values[field.name] = [random_values(field.entity, rng) for _ in range(rng.randrange(3))]
        elif isinstance(field.default, datetime.timedelta):
            values[field.name] = datetime.timedelta(milliseconds=rng.choice([0, 10, 6000]))
        elif isinstance(field.default, str):
            values[field.name] = rng.choice(["t", "g", ""])
        elif type(field.default) is int:
            values[field.name] = rng.choice([0, 1, -1, 5, 127])
    return values
