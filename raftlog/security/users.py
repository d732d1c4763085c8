"""Users, and the identity of a connection's client."""

from dataclasses import dataclass
from typing import Final

import msgspec

ANYONE: Final = "User:*"
ANONYMOUS: Final = "User:ANONYMOUS"
"""The principal of a client that has not logged in."""
TRUSTED: Final = "User:raftlog"
"""The principal of a client that has proved that it knows the cluster's secret."""


@dataclass(frozen=True, slots=True)
class Client:
    """The identity of the client on a connection.

    Attributes:
        principal: the client's principal, such as "User:ann".
        host: the client's address.
        is_trusted: whether the client has proved that it knows the cluster's secret, as brokers, the
            controller and all programs in the Ray cluster do. A trusted client may do everything.
    """

    principal: str
    host: str
    is_trusted: bool = False


class Verifier(msgspec.Struct, frozen=True, array_like=True):
    """The SCRAM credential that a broker stores instead of a password (RFC 5802). It can verify a password,
    but cannot be used to log in.
    """

    iterations: int
    salt: bytes
    stored_key: bytes
    server_key: bytes

    def __repr__(self) -> str:
        return f"Verifier(iterations={self.iterations}, …)"


class User(msgspec.Struct, frozen=True, array_like=True):
    """A user with a password. ``verifiers`` has one entry per mechanism, such as "SCRAM-SHA-256"."""

    name: str
    verifiers: dict[str, Verifier]

    @property
    def principal(self) -> str:
        return f"User:{self.name}"
