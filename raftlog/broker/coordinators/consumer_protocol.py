"""Reads and writes Kafka's ConsumerProtocolSubscription and ConsumerProtocolAssignment.

The members of a classic group send these structures to each other. Both begin with a version number. Newer
versions only append fields, so the fields that are read here have the same position in every version that has
them. Groups with other protocol types, such as Kafka Connect's, use different formats.
"""

import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

CONSUMER: Final = "consumer"
"""The protocol type of consumer groups, whose members use the formats in this module."""
TOPICS_MAX: Final = 50_000
"""The maximum number of topics in a subscription or assignment.

Parsing several hundred thousand empty names would block the event loop.
"""
_OWNED_PARTITIONS_VERSION: Final = 1
"""The first subscription version that lists the partitions that the member owns."""


class _Reader:
    def __init__(self, data: bytes) -> None:
        self._data = data
        self._position = 0

    def number(self, layout: str) -> int:
        (value,) = struct.unpack_from(layout, self._data, self._position)
        self._position += struct.calcsize(layout)
        return int(value)

    def text(self) -> str:
        length = self.number(">h")
        raw = self._data[self._position : self._position + length]
        if not 0 <= length == len(raw):
            raise ValueError(
                f"malformed consumer protocol data: expected a string of {length} bytes, found {len(raw)}"
            )
        self._position += length
        return raw.decode()

    def data(self) -> bytes:
        length = max(self.number(">i"), 0)
        raw = self._data[self._position : self._position + length]
        if length != len(raw):
            raise ValueError(f"malformed consumer protocol data: expected {length} bytes, found {len(raw)}")
        self._position += length
        return raw

    def topics(self) -> range:
        """Read a topic count, and return a range of that length to loop over."""
        count = self.number(">i")
        if count > TOPICS_MAX:
            raise ValueError(
                f"malformed consumer protocol data: found {count} topics, but at most {TOPICS_MAX} are "
                "allowed"
            )
        return range(count)

    def partitions(self) -> dict[str, tuple[int, ...]]:
        """Read a mapping from topic names to partition numbers, and sort the numbers."""
        found: dict[str, tuple[int, ...]] = {}
        for _ in self.topics():
            topic = self.text()
            layout = struct.Struct(f">{max(self.number('>i'), 0)}i")
            found[topic] = tuple(sorted(layout.unpack_from(self._data, self._position)))
            self._position += layout.size
        return found


@dataclass(frozen=True, slots=True)
class Subscription:
    """The subscription that a classic member sends to the member that assigns the partitions."""

    topics: frozenset[str]
    data: bytes
    """Opaque user data for the member's assignor."""
    owned: dict[str, tuple[int, ...]]
    """The partitions that the member keeps reading during the rebalance, by topic.

    This is empty unless the member uses a cooperative assignor.
    """


def read_subscription(subscription: bytes) -> Subscription | None:
    """Parse the parts of a subscription that the coordinator needs. Return None if it is malformed."""
    reader = _Reader(subscription)
    try:
        version = reader.number(">h")
        topics = frozenset(reader.text() for _ in reader.topics())
        data = reader.data()
        owned = reader.partitions() if version >= _OWNED_PARTITIONS_VERSION else {}
        return Subscription(topics, data, owned)
    except struct.error, ValueError:
        return None


def subscribed_topics(subscription: bytes) -> frozenset[str] | None:
    """Return the topic names in a subscription, or None if it is malformed."""
    reader = _Reader(subscription)
    try:
        reader.number(">h")  # Skip the version.
        return frozenset(reader.text() for _ in reader.topics())
    except struct.error, ValueError:
        return None


def assigned_partitions(assignment: bytes) -> dict[str, tuple[int, ...]]:
    """Return the partitions in an assignment by topic name, or an empty dict if it is malformed."""
    reader = _Reader(assignment)
    try:
        reader.number(">h")  # Skip the version.
        return reader.partitions()
    except struct.error, ValueError:
        return {}


def assignor_data(assignment: bytes) -> bytes:
    """Return the assignor's opaque user data in an assignment, or empty bytes if it is malformed."""
    reader = _Reader(assignment)
    try:
        reader.number(">h")  # Skip the version.
        reader.partitions()
        return reader.data()
    except struct.error, ValueError:
        return b""


def write_assignment(partitions: Mapping[str, Sequence[int]]) -> bytes:
    """Encode an assignment for a member, in version 0, which every client can read."""
    written = [struct.pack(">hi", 0, len(partitions))]
    for topic, numbers in partitions.items():
        name = topic.encode()
        written.append(
            struct.pack(f">h{len(name)}si{len(numbers)}i", len(name), name, len(numbers), *numbers)
        )
    written.append(struct.pack(">i", -1))  # A length of -1 means that there is no user data.
    return b"".join(written)
