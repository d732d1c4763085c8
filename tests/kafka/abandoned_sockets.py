"""Works around kafka-python dropping its socket unclosed when a client is closed while it is connecting."""

import socket

from kafka.net.inet import KafkaNetSocket


class ClosingSocket(socket.socket):
    """A socket that closes itself when it is garbage-collected, without the usual ResourceWarning."""

    def __del__(self) -> None:
        self.close()


def close_abandoned_sockets() -> None:
    """Patch kafka-python to use ClosingSocket."""
    KafkaNetSocket.socket = lambda _self, family, kind, protocol: ClosingSocket(family, kind, protocol)
