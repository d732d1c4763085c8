"""A peer counts as reachable if its kernel still responds on the connection, even when its process does
not.
"""

import asyncio
import socket
import sys
from typing import cast

import pytest
import uvloop

from raftlog.net.network import RealNetwork
from raftlog.net.reachability import enable_keepalive, is_reachable
from raftlog.net.tls import ServerTls
from raftlog.security.settings import SecurityConfig


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
@pytest.mark.parametrize("as_on_macos", [False, True])
def test_a_process_that_reads_nothing_is_reachable(
    as_on_macos: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if as_on_macos:
        monkeypatch.delattr(socket, "TCP_INFO")

    async def look() -> None:
        loop = asyncio.get_running_loop()
        accepted: asyncio.Future[asyncio.BaseTransport] = loop.create_future()

        class Accepting(asyncio.Protocol):
            def connection_made(self, transport: asyncio.BaseTransport) -> None:
                accepted.set_result(transport)

        server = await loop.create_server(Accepting, "127.0.0.1", 0)
        with socket.create_connection(server.sockets[0].getsockname()):
            transport = await accepted
            enable_keepalive(transport)
            probed = transport.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            assert probed
            assert is_reachable(transport)
            transport.close()
        server.close()

    uvloop.run(look())


def test_reachability_is_unknown_without_a_socket() -> None:
    transport = cast(asyncio.BaseTransport, asyncio.Transport())
    enable_keepalive(transport)
    assert not is_reachable(transport)


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
@pytest.mark.parametrize("has_tls", [False, True])
def test_every_accepted_connection_is_probed_when_idle(has_tls: bool) -> None:
    async def accept() -> tuple[int, int]:
        accepted = asyncio.get_running_loop().create_future()

        class Accepting(asyncio.Protocol):
            def connection_made(self, transport: asyncio.BaseTransport) -> None:
                accepted.set_result(transport)

        tls = ServerTls(bytes(32), ["127.0.0.1"], SecurityConfig) if has_tls else None
        listener = await RealNetwork().listen(Accepting, "127.0.0.1", 0, tls)
        with socket.create_connection(listener.address) as client:
            client.send(b"\0")
            transport = await accepted
            option = transport.get_extra_info("socket").getsockopt
            found = (
                option(socket.SOL_SOCKET, socket.SO_KEEPALIVE),
                option(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE),
            )
            transport.close()
        listener.close()
        return found

    assert uvloop.run(accept()) == (1, 300)
