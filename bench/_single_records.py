"""Sends single records over many connections, as the tasks of a Ray cluster do.

A hundred real clients would use up a small machine by themselves. One thread therefore writes prepared
requests to plain connections, and does little more with a response than check it. The requests carry no
producer id, because a prepared request cannot have a new sequence number each time.

``regress.py`` also runs this file with the code of the last release.
"""

from __future__ import annotations

import asyncio
import random
import struct
import time
import uuid
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final, TypeAlias
from urllib.parse import urlsplit

from raftlog import Log
from raftlog.net import rpc
from raftlog.net.connection import RpcConnection
from raftlog.net.handshake import LocalIdentity
from raftlog.net.network import real_runtime
from raftlog.record.codec import encode_batch

CONNECTIONS: Final = 96
PARTITIONS: Final = 12
VALUE: Final = random.Random(0).randbytes(200)
TIMEOUT_S: Final = 60.0
_TICK_S: Final = 0.001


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


def _batch() -> bytes:
    return encode_batch([VALUE], [b"key"], time.time_ns() // 1_000_000)


class _KafkaSender(Sender, asyncio.Protocol):
    """Sends version 7 of Kafka's Produce request, with ``acks=all``."""

    def __init__(self, topic: str, partition: int) -> None:
        super().__init__()
        name, batch = topic.encode(), _batch()
        # The API key, its version, the correlation id, and null for the client id.
        body = struct.pack(">hhih", 0, 7, 0, -1)
        # Null for the transactional id, the acks, the timeout, and an array of one topic.
        body += struct.pack(">hhiih", -1, -1, int(TIMEOUT_S * 1000), 1, len(name)) + name
        body += struct.pack(">iii", 1, partition, len(batch)) + batch
        self._request = len(body).to_bytes(4) + body
        # The length, the correlation id, the topic and the partition precede the error code.
        self._code_at = struct.calcsize(f">iiih{len(name)}sii")
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def write_request(self) -> None:
        self.transport.write(self._request)

    def data_received(self, data: bytes) -> None:
        data = self._received + data
        while len(data) >= (end := 4 + int.from_bytes(data[:4])):
            code = int.from_bytes(data[self._code_at : self._code_at + 2], signed=True)
            data = data[end:]
            self.on_response(f"Kafka's error code {code}" if code else "")
        self._received = data


def kafka_port(servers: str, topic: str) -> Connect:
    """Return the function that connects to a topic's leaders with Kafka's protocol."""
    from confluent_kafka.admin import AdminClient

    cluster = AdminClient({"bootstrap.servers": servers, "log_level": 0}).list_topics(topic, TIMEOUT_S)

    async def connect(partition: int) -> Sender:
        leader = cluster.brokers[cluster.topics[topic].partitions[partition].leader]
        _, sender = await asyncio.get_running_loop().create_connection(
            lambda: _KafkaSender(topic, partition), leader.host, leader.port
        )
        return sender

    return connect


class _NativeSender(Sender):
    """Sends raftlog's own produce request."""

    def __init__(self, connection: RpcConnection, topic_id: bytes, partition: int) -> None:
        super().__init__()
        self.transport = connection
        self._request = rpc.ProduceRequest([rpc.ProducePartition(topic_id, partition)], counted=True)
        self._payload = (_batch(),)

    def write_request(self) -> None:
        self.transport.ask(self._request, self._payload, self._answered)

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
        return _NativeSender(connection, bytes.fromhex(found.topic_id), partition)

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
async def connected(connect: Connect) -> AsyncIterator[list[Sender]]:
    """Open all connections, and send one record on each so that nothing is left to set up."""
    senders: list[Sender] = []
    try:
        for number in range(CONNECTIONS):
            senders.append(await connect(number % PARTITIONS))
            senders[-1].send()
        await _wait_for_responses(senders)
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
    await _wait_for_responses(senders)
    return times


async def _wait_for_responses(senders: Sequence[Sender]) -> None:
    """Wait until no request is in flight. Raise RuntimeError if one has failed."""
    async with asyncio.timeout(TIMEOUT_S):
        while any(sender.in_flight for sender in senders):  # noqa: ASYNC110 - responses must stay cheap
            await asyncio.sleep(_TICK_S)
    for sender in senders:
        if sender.error:
            raise RuntimeError(f"a record was not written: {sender.error}")
