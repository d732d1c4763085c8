"""Sends single records over many connections, as the tasks of a Ray cluster do.

A hundred real clients would use up a small machine by themselves. One thread therefore writes prepared
requests to plain connections, and does little more with a response than check it. Each connection is an
idempotent producer, as Kafka's Java client and raftlog's client are by default, so the thread puts a new
sequence number and checksum into every request.

``regress.py`` also runs this file with the code of the last release.
"""

import asyncio
import io
import random
import struct
import time
import uuid
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any, Final, TypeAlias
from urllib.parse import urlsplit

from fastcrc.crc32 import iscsi as crc32c
from kio.schema.errors import ErrorCode
from kio.schema.init_producer_id.v5 import InitProducerIdRequest, InitProducerIdResponse
from kio.schema.metadata.v12.request import MetadataRequest, MetadataRequestTopic
from kio.schema.metadata.v12.response import MetadataResponse
from kio.schema.produce.v13.request import PartitionProduceData, ProduceRequest, TopicProduceData
from kio.serial import entity_reader, entity_writer

from raftlog import Log
from raftlog.net.connection import RpcConnection
from raftlog.net.handshake import LocalIdentity
from raftlog.net.network import real_runtime
from raftlog.record.codec import encode_batch

try:
    from raftlog.net import rpc_metadata, rpc_records
except ImportError:  # Release 1.9 has all requests in one module.
    from raftlog.net import rpc

    rpc_metadata = rpc_records = rpc

CONNECTIONS: Final = 96
PARTITIONS: Final = 12
VALUE: Final = random.Random(0).randbytes(200)
TIMEOUT_S: Final = 60.0
PRODUCE_VERSION: Final = int(ProduceRequest.__version__)
"""The version that the Java client uses since Kafka 4.1, with both Kafka and raftlog."""
_TICK_S: Final = 0.001
_BACKOFF_S: Final = 0.1
_INT32: Final = struct.Struct(">I")
_CRC_AT, _CHECKED_FROM, _SEQUENCE_AT = 17, 21, 53
"""Positions in the header of a record batch."""


class Sender(ABC):
    """One connection, which sends the same record again and again. Subclasses speak a protocol.

    Attributes:
        times: The seconds that each request took. The caller may replace the list.
        repeats: Whether each response triggers the next request.
        error: The description of the first response that reported an error, if there was one.
    """

    def __init__(self) -> None:
        self.times: list[float] = []
        self.repeats = False
        self.error = ""
        self.in_flight: deque[float] = deque()
        self.transport: Any = None

    @abstractmethod
    def write_request(self) -> None:
        """Write one request to the connection."""

    def send(self) -> None:
        """Send one record."""
        self.in_flight.append(time.perf_counter())
        self.write_request()

    def on_response(self, error: str) -> None:
        """Record the response to the oldest request. ``error`` is empty if the record was written."""
        self.times.append(time.perf_counter() - self.in_flight.popleft())
        self.error = self.error or error
        if self.repeats:
            self.send()


Connect: TypeAlias = Callable[[int], Awaitable[Sender]]
"""Opens a connection to the leader of the partition with this number."""


class _Batches:
    """Produces the batches of one idempotent producer, which differ only in their sequence numbers."""

    def __init__(self, values: Sequence[bytes], producer_id: int, epoch: int) -> None:
        self._count, self._sequence = len(values), 0
        keys, now_ms = [b"key"] * len(values), time.time_ns() // 1_000_000
        self.batch = bytearray(
            encode_batch(values, keys, now_ms, producer_id=producer_id, producer_epoch=epoch, base_sequence=0)
        )
        self._checked = memoryview(self.batch)[_CHECKED_FROM:]

    def advance(self) -> bytearray:
        """Return the next batch, which is valid until the next call."""
        _INT32.pack_into(self.batch, _SEQUENCE_AT, self._sequence)
        _INT32.pack_into(self.batch, _CRC_AT, crc32c(self._checked))
        self._sequence += self._count
        return self.batch


def _encode(request: Any) -> bytes:
    """Return a Kafka request with its length and its header. The correlation id is 0."""
    header = request.__header_schema__(
        request_api_key=request.__api_key__,
        request_api_version=request.__version__,
        correlation_id=0,
        client_id="producer-1",
    )
    body = io.BytesIO()
    for each in (header, request):
        entity_writer(type(each))(body, each)
    return _INT32.pack(body.tell()) + body.getvalue()


async def _call(host: str, port: int, request: Any, response_type: Any) -> Any:
    """Send one Kafka request on a new connection, and return the response."""
    reader, writer = await asyncio.open_connection(host, port)
    try:
        writer.write(_encode(request))
        data = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
    finally:
        writer.close()
    _, header_bytes = entity_reader(response_type.__header_schema__)(data, 0)
    return entity_reader(response_type)(data, header_bytes)[0]


class _KafkaSender(Sender, asyncio.Protocol):
    """Sends Kafka's Produce request, with ``acks=all``."""

    # The length, the correlation id, the header's tags, one topic's id, and one partition's number.
    _CODE_AT: Final = struct.calcsize(">iibb16sbi")

    def __init__(self, topic_id: uuid.UUID, partition: int, batches: _Batches) -> None:
        super().__init__()
        batch = bytes(batches.batch)
        partitions = (PartitionProduceData(index=partition, records=batch),)
        topics = (TopicProduceData(topic_id=topic_id, partition_data=partitions),)
        request = _encode(ProduceRequest(acks=-1, timeout=timedelta(seconds=TIMEOUT_S), topic_data=topics))
        before, _, self._after_batch = request.rpartition(batch)
        self._before_id, self._after_id = before[:8], before[12:]
        self._batches, self._correlation_id = batches, 0
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def write_request(self) -> None:
        self._correlation_id += 1
        number, batch = _INT32.pack(self._correlation_id), self._batches.advance()
        self.transport.write(b"".join((self._before_id, number, self._after_id, batch, self._after_batch)))

    def data_received(self, data: bytes) -> None:
        data = self._received + data
        while len(data) >= (end := 4 + int.from_bytes(data[:4])):
            code = int.from_bytes(data[self._CODE_AT : self._CODE_AT + 2], signed=True)
            data = data[end:]
            self.on_response(f"Kafka's error code {code}" if code else "")
        self._received = data


async def _new_producer(host: str, port: int) -> InitProducerIdResponse:
    """Request a producer id. Kafka rejects the request until it has allocated a block of ids."""
    request = InitProducerIdRequest(transactional_id=None, transaction_timeout=timedelta(seconds=TIMEOUT_S))
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            response: InitProducerIdResponse = await _call(host, port, request, InitProducerIdResponse)
            if response.error_code == ErrorCode.none:
                return response
            if not response.error_code.retriable:
                raise RuntimeError(f"cannot get a producer id: {response.error_code.name}")
            await asyncio.sleep(_BACKOFF_S)


def kafka_port(servers: str, topic: str, values: Sequence[bytes] = (VALUE,)) -> Connect:
    """Return the function that connects to a topic's leaders with Kafka's protocol.

    Every request carries one batch with the given ``values``.
    """
    host, _, port = servers.partition(",")[0].rpartition(":")
    topics = (MetadataRequestTopic(topic_id=None, name=topic),)
    lookup = MetadataRequest(topics=topics, include_topic_authorized_operations=False)

    async def connect(partition: int) -> Sender:
        cluster = await _call(host, int(port), lookup, MetadataResponse)
        (found,) = cluster.topics
        (leader_id,) = (each.leader_id for each in found.partitions if each.partition_index == partition)
        (leader,) = (each for each in cluster.brokers if each.node_id == leader_id)
        producer = await _new_producer(leader.host, leader.port)
        batches = _Batches(values, producer.producer_id, producer.producer_epoch)
        _, sender = await asyncio.get_running_loop().create_connection(
            lambda: _KafkaSender(found.topic_id, partition, batches), leader.host, leader.port
        )
        return sender

    return connect


class _NativeSender(Sender):
    """Sends raftlog's own produce request."""

    def __init__(self, connection: RpcConnection, topic_id: bytes, partition: int, batches: _Batches) -> None:
        super().__init__()
        self.transport = connection
        self._request = rpc_records.ProduceRequest(
            [rpc_records.ProducePartition(topic_id, partition)], counted=True
        )
        self._batches = batches

    def write_request(self) -> None:
        self.transport.ask(self._request, (bytes(self._batches.advance()),), self._answered)

    def _answered(self, _response: Any, _payload: Any, error: Exception | None) -> None:
        self.on_response("" if error is None else repr(error))


def native_port(log: Log, topic: str) -> Connect:
    """Return the function that connects to a topic's leaders with raftlog's own protocol."""
    found, bootstrap = log.describe_topic(topic), log.bootstrap
    addresses = {broker.id: broker.address for broker in log.describe_cluster().brokers}
    identity = LocalIdentity(bootstrap.cluster_id, "client", client_id="bench")

    async def connect(partition: int) -> Sender:
        host, _, port = addresses[found.partitions[partition].leader].rpartition(":")
        connection = await RpcConnection.open(real_runtime(), host, int(port), identity, bootstrap.secret)
        producer, _ = await connection.call(rpc_metadata.InitProducerRequest(), timeout=TIMEOUT_S)
        batches = _Batches([VALUE], producer.producer_id, producer.epoch)
        return _NativeSender(connection, bytes.fromhex(found.topic_id), partition, batches)

    return connect


class _NatsSender(Sender, asyncio.Protocol):
    """Publishes to a JetStream stream, which sends its acknowledgement to this connection's inbox."""

    def __init__(self, subject: str) -> None:
        super().__init__()
        self._inbox = f"_INBOX.{uuid.uuid4().hex}"
        self._request = f"PUB {subject} {self._inbox} {len(VALUE)}\r\n".encode() + VALUE + b"\r\n"
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport
        self.transport.write(f'CONNECT {{"verbose":false}}\r\nSUB {self._inbox} 1\r\n'.encode())

    def write_request(self) -> None:
        self.transport.write(self._request)

    def data_received(self, data: bytes) -> None:
        *lines, self._received = (self._received + data).split(b"\r\n")
        for line in lines:
            if line.startswith(b"{"):  # An acknowledgement is one line of JSON.
                self.on_response(line.decode() if b'"error"' in line else "")
            elif line == b"PING":
                self.transport.write(b"PONG\r\n")


def nats_streams(leader_urls: Mapping[str, str]) -> Connect:
    """Return the function that connects to streams, given the URL of each one's leader by stream name."""
    streams = list(leader_urls.items())

    async def connect(partition: int) -> Sender:
        name, url = streams[partition]
        leader = urlsplit(url)
        _, sender = await asyncio.get_running_loop().create_connection(
            lambda: _NatsSender(name), leader.hostname, leader.port
        )
        return sender

    return connect


@asynccontextmanager
async def connected(connect: Connect, count: int = CONNECTIONS) -> AsyncIterator[list[Sender]]:
    """Open ``count`` connections, and send one record on each so that nothing is left to set up."""
    senders: list[Sender] = []
    try:
        for number in range(count):
            senders.append(await connect(number % PARTITIONS))
            senders[-1].send()
        await wait_for_responses(senders)
        yield senders
    finally:
        for sender in senders:
            sender.transport.close()


async def send_for(senders: Sequence[Sender], seconds: float, per_s: float | None) -> list[float]:
    """Send records for ``seconds``, and return the time that each one took to be acknowledged.

    Args:
        per_s: The rate of all connections together. Each record goes to a random connection, whether or not
            earlier ones have been acknowledged. With None, every connection sends its next record as soon as
            the previous one is acknowledged.
    """
    times: list[float] = []
    for sender in senders:
        sender.times, sender.repeats = times, per_s is None
    if per_s is None:
        for sender in senders:
            sender.send()
        await asyncio.sleep(seconds)
    else:
        choose, sent, began = random.Random(0).choice, 0, time.perf_counter()
        while (elapsed := time.perf_counter() - began) < seconds:
            while sent < elapsed * per_s:
                choose(senders).send()
                sent += 1
            await asyncio.sleep(_TICK_S)
    for sender in senders:
        sender.repeats = False
    await wait_for_responses(senders)
    return times


async def wait_for_responses(senders: Sequence[Sender]) -> None:
    """Wait until no request is in flight. Raise RuntimeError if one has failed."""
    async with asyncio.timeout(TIMEOUT_S):
        while any(sender.in_flight for sender in senders):  # noqa: ASYNC110 - responses must stay cheap
            await asyncio.sleep(_TICK_S)
    for sender in senders:
        if sender.error:
            raise RuntimeError(f"a record was not written: {sender.error}")
