"""Tests the workaround that closes the sockets which kafka-python leaves open."""

import socket

from kafka.net.inet import KafkaNetSocket


class Net:
    """A stand-in for kafka-python's network layer, on which a connection attempt never completes."""

    async def wait_write(self, _sock: socket.socket, timeout_at: float | None = None) -> None:
        await Never()


class Never:
    def __await__(self):
        yield


def test_a_client_that_is_closed_while_it_connects_leaves_no_open_socket() -> None:
    """Warnings are errors in tests, so the leaked socket failed whichever test was running at the next
    garbage collection.
    """
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = (socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", server.getsockname())
        connecting = KafkaNetSocket().connect(Net(), address)
        connecting.send(None)
        connecting.close()
