"""Tests connections that any thread may write to directly."""

import asyncio
import socket
from contextlib import closing

from raftlog.net.direct import DirectTransport


class Ends(asyncio.BufferedProtocol):
    def __init__(self):
        self.lost = asyncio.get_running_loop().create_future()

    def get_buffer(self, sizehint):
        return bytearray(100)

    def connection_lost(self, exc):
        self.lost.set_result(exc)


def run(test):
    async def main():
        near, far = socket.socketpair()
        near.setblocking(False)
        with closing(far):
            protocol = Ends()
            await test(DirectTransport(near, protocol), protocol, far)
        assert near.fileno() < 0

    asyncio.run(main())


def test_a_peer_that_does_not_read_closes_the_connection_instead_of_blocking_the_writer():
    async def test(transport, protocol, far):
        while not transport.is_closing():
            transport.write(b"x" * 10_000)
        assert isinstance(await protocol.lost, BlockingIOError)

    run(test)


def test_the_loop_does_not_wait_for_a_thread_that_is_interrupted_amid_a_write():
    async def test(transport, protocol, far):
        loop = asyncio.get_running_loop()

        def handler_of_a_signal():
            with transport._lock:
                far.send(b"news")
                asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result(30)
                transport.close()
                asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result(30)

        await asyncio.to_thread(handler_of_a_signal)
        assert await protocol.lost is None

    run(test)
