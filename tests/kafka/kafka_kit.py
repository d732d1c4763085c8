"""A minimal Kafka client that sends and receives raw protocol messages."""

from __future__ import annotations

import asyncio
import io
import socket
import struct
from typing import Any, Self

from kio.index import load_request_schema, load_response_schema
from kio.serial import entity_reader, entity_writer

from raftlog.kafka.entities import API_KEYS, make_entity
from simulator.environment.sim_cluster import SimCluster, broker_name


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
