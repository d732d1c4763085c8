"""The internal topics, in which brokers store the state of consumer groups and transactions.

A group or transactional id belongs to the partition that its name hashes to, and the leader of that partition
is its coordinator. These topics are therefore created once, on first use, and their partition count never
changes. Users cannot create, delete, write or read them.
"""

from typing import Final

from raftlog.errors import InvalidTopic
from raftlog.record.partitioner import murmur2
from raftlog.state.image import Topic
from raftlog.state.metadata import MetadataState

METADATA_TOPIC: Final = "__metadata"
GROUPS_TOPIC: Final = "__groups"
TRANSACTIONS_TOPIC: Final = "__transactions"
COORDINATOR_TOPICS: Final = (GROUPS_TOPIC, TRANSACTIONS_TOPIC)
"""The topics that are created on first use."""


def partition_of(name: str, partitions: int) -> int:
    """Return the partition of ``__groups`` or ``__transactions`` that owns a group or transactional id.

    The name is hashed in the same way as Kafka hashes a record key.
    """
    return (murmur2(name.encode()) & 0x7FFFFFFF) % partitions


def check_reserved(name: str, internal: bool) -> None:
    """Raise InvalidTopic if the topic name is not allowed for this kind of request.

    Users may not name an internal topic. A broker's own request (``internal``) may name only ``__groups`` or
    ``__transactions``.
    """
    if internal and name not in COORDINATOR_TOPICS:
        raise InvalidTopic(f"there is no internal topic {name!r}")
    if not internal and name in (METADATA_TOPIC, *COORDINATOR_TOPICS):
        raise InvalidTopic(f"topic {name!r} is internal: only brokers can create, write or delete it")


def internal_topic(image: MetadataState, name: str) -> Topic | None:
    """Return the internal topic with this name, or None if it does not exist."""
    topic = image.topics.get(name)
    return topic if topic is not None and topic.internal else None
