"""The offsets up to which a table contains the records of topics, and how a write advances them.

Partitions are identified by topic id, so a topic that was deleted and recreated starts afresh.
"""

import zlib
from base64 import b64decode, b64encode
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import NamedTuple

import msgspec

from raftlog.errors import StaleOffsets


class Place(NamedTuple):
    """Identifies a partition by topic id and partition number."""

    topic_id: str
    """The topic's id in hexadecimal."""
    partition: int


class _Topic(msgspec.Struct):
    topic: str
    offsets: dict[int, int]


@dataclass(frozen=True, slots=True)
class Positions:
    """The offsets up to which a table contains a pipeline's input."""

    offsets: Mapping[Place, int] = field(default_factory=dict)
    """For each partition, the offset after the last record that the table contains."""
    topics: Mapping[str, str] = field(default_factory=dict)
    """The topics' names by id."""
    is_renewal_due: bool = False
    """True if the offsets should be committed again even without new rows, because they would expire."""
    may_have_expired: bool = False
    """True if the table may have lost offsets while it has kept their rows."""

    def encode(self) -> str:
        """Encode the positions as JSON: ``{"<topic id>": {"topic": "orders", "offsets": {"0": 17}}}``."""
        by_id = {topic_id: _Topic(name, {}) for topic_id, name in sorted(self.topics.items())}
        for place, offset in sorted(self.offsets.items()):
            by_id[place.topic_id].offsets[place.partition] = offset
        return msgspec.json.encode(by_id).decode()

    def pack(self) -> str:
        """Encode the positions compactly, for topics with many partitions.

        The result is the Base64 of zlib-compressed ``{"<topic id>": ["orders", partitions, offsets]}``, where
        both lists are delta-encoded.
        """
        by_id = {}
        for topic_id, name in sorted(self.topics.items()):
            pairs = sorted(
                (place.partition, offset)
                for place, offset in self.offsets.items()
                if place.topic_id == topic_id
            )
            partitions = [partition for partition, _ in pairs]
            offsets = [offset for _, offset in pairs]
            by_id[topic_id] = (name, _deltas(partitions), _deltas(offsets))
        return b64encode(zlib.compress(msgspec.json.encode(by_id), level=9)).decode()

    @classmethod
    def unpack(cls, text: str) -> Positions:
        """Decode the output of :meth:`pack`."""
        data = zlib.decompress(b64decode(text))
        by_id = msgspec.json.decode(data, type=dict[str, tuple[str, list[int], list[int]]])
        return cls(
            {
                Place(topic_id, partition): offset
                for topic_id, (_, partitions, offsets) in by_id.items()
                for partition, offset in zip(accumulate(partitions), accumulate(offsets), strict=True)
            },
            {topic_id: name for topic_id, (name, _, _) in by_id.items()},
        )

    @classmethod
    def decode(cls, text: str | bytes) -> Positions:
        """Decode the output of :meth:`encode`."""
        by_id = msgspec.json.decode(text, type=dict[str, _Topic])
        return cls(
            {
                Place(topic_id, partition): offset
                for topic_id, topic in by_id.items()
                for partition, offset in topic.offsets.items()
            },
            {topic_id: topic.topic for topic_id, topic in by_id.items()},
        )


def _deltas(numbers: list[int]) -> list[int]:
    """Return the difference of each number from the previous one. ``accumulate`` reverses this."""
    return [number - previous for previous, number in pairwise([0, *numbers])]


@dataclass(frozen=True, slots=True)
class Step:
    """Describes one write to a table: the consumer group, and the offset range that the rows cover in each
    partition.
    """

    pipeline: str
    """The name of the pipeline's consumer group."""
    topics: Mapping[str, str]
    """The topics' names by id."""
    starts: Mapping[Place, int]
    """The offsets at which the rows start. Partitions whose start is unknown are omitted."""
    ends: Mapping[Place, int]
    written: frozenset[Place] = frozenset()
    """The partitions from which the group has written records to a table of this name."""

    def check(self, stored: Positions, table: str, in_doubt: bool = False) -> None:
        """Raise StaleOffsets unless the rows start exactly at the table's stored offsets.

        In partitions for which the table has no offset, the rows may start anywhere.

        Args:
            stored: The table's current offsets.
            table: The table's name, for the error message.
            in_doubt: True if an earlier attempt to commit these rows may have succeeded.
        """
        for place, end in self.ends.items():
            position = stored.offsets.get(place)
            start = self.starts.get(place)
            if position is None or position == start or (start is None and position <= end):
                continue
            rows = f"up to {end}" if start is None else f"{start} to {end}"
            raise StaleOffsets(
                f"writing these rows would repeat or skip records: {table} is at offset {position} of "
                f"{self.topics[place.topic_id]}[{place.partition}] for pipeline {self.pipeline!r}, but "
                f"the rows come from offsets {rows}; the pipeline must resume from the table's offset",
                indeterminate=in_doubt,
            )

    def after(self, stored: Positions) -> Positions:
        """Return the table's offsets after this write. If a topic was deleted and recreated under the same
        name, the old topic's offsets are dropped.
        """
        names = set(self.topics.values())
        kept = {
            topic_id: name
            for topic_id, name in stored.topics.items()
            if name not in names or topic_id in self.topics
        }
        offsets = {place: offset for place, offset in stored.offsets.items() if place.topic_id in kept}
        return Positions({**offsets, **self.ends}, {**kept, **self.topics})
