"""What all requests and responses share. The ``rpc_*`` modules define them, with their API numbers
(``catalogue`` lists them all).

A request is a msgspec struct (the *header*). Bulk data follows as a *payload* that is not decoded in transit:
record batches in Produce, and contiguous encoded log entries in Fetch and Raft messages. Structs are encoded
as msgpack arrays. New fields are added at the end with defaults, so that messages from older peers still
decode.
"""

from typing import Any, ClassVar, Final, Generic, TypeVar

import msgspec

RPC_VERSION_MIN: Final = 2
"""All releases of 1.x speak only version 1, so the handshake rejects their clients and brokers."""
RPC_VERSION_MAX: Final = 2
HEADER_BYTES_MAX: Final = 4 << 20
ITEMS_MAX: Final = 100_000
"""The maximum number of partitions, names, tasks and offset ranges in one request from a user.

``HEADER_BYTES_MAX`` limits the size of such a request, not counting its records.
"""

R = TypeVar("R", bound=msgspec.Struct)


class Struct(msgspec.Struct, frozen=True, array_like=True):
    """The base class of everything that is sent in a message header."""


class Request(Struct, Generic[R], frozen=True):
    """The base class of requests. ``api`` is the request's API number, and ``response`` is the type of its
    response.
    """

    api: ClassVar[int]
    response: ClassVar[type[Struct]]


class Empty(Struct, frozen=True):
    """A response without content."""


class PointWanted(Struct, frozen=True):
    """The options for the restore point (a backup in the archive) that is taken before a request deletes
    something. They have no effect if the cluster has no archive.
    """

    wait_ms: int = 6000
    """How long the request waits for its restore point. With 0, no restore point is taken. Values above the
    default are treated as the default.
    """
    is_required: bool = False
    """If True and the wait ends without a restore point, the request fails with NoRestorePoint."""
    is_always_new: bool = False
    """If True, every deletion of a topic's old records takes a new restore point. By default, such deletions
    take at most one restore point an hour for each topic.
    """


NO_POINT: Final = PointWanted(0)
POINT_IF_POSSIBLE: Final = PointWanted()


class WireError(Struct, frozen=True):
    """An error inside a response (see ``raftlog.util.wire_errors.from_wire``)."""

    name: str
    message: str
    details: dict[str, Any] = {}
