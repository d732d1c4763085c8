"""The offsets up to which a table contains the records of topics, and how a write advances them.

Partitions are identified by topic id, so a topic that was deleted and recreated starts afresh.
"""

from __future__ import annotations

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

    def encode(self) -> str:
        """Encode the positions as JSON: ``{"<topic id>": {"topic": "orders", "offsets": {"0": 17}}}``."""
        found = {topic_id: _Topic(name, {}) for topic_id, name in sorted(self.topics.items())}
        for place, offset in sorted(self.offsets.items()):
            found[place.topic_id].offsets[place.partition] = offset
        return msgspec.json.encode(found).decode()

    def pack(self) -> str:
        """Encode the positions compactly, for topics with many partitions.

        The result is the Base64 of zlib-compressed ``{"<topic id>": ["orders", partitions, offsets]}``, where
        both lists are delta-encoded.
        """
        found = {}
        for topic_id, name in sorted(self.topics.items()):
            pairs = sorted(
                (place.partition, at) for place, at in self.offsets.items() if place[0] == topic_id
            )
            steps = [(new[0] - old[0], new[1] - old[1]) for old, new in pairwise([(0, 0), *pairs])]
            found[topic_id] = (name, [each[0] for each in steps], [each[1] for each in steps])
        return b64encode(zlib.compress(msgspec.json.encode(found), 9)).decode()

    @classmethod
    def unpack(cls, text: str) -> Positions:
        """Decode the output of :meth:`pack`."""
        data = zlib.decompress(b64decode(text))
        found = msgspec.json.decode(data, type=dict[str, tuple[str, list[int], list[int]]])
        return cls(
            {
                Place(topic_id, partition): offset
                for topic_id, (_, partitions, offsets) in found.items()
                for partition, offset in zip(accumulate(partitions), accumulate(offsets), strict=True)
            },
            {topic_id: each[0] for topic_id, each in found.items()},
        )

    @classmethod
    def decode(cls, text: str | bytes) -> Positions:
        """Decode the output of :meth:`encode`."""
        found = msgspec.json.decode(text, type=dict[str, _Topic])
        return cls(
            {
                Place(topic_id, partition): offset
                for topic_id, each in found.items()
                for partition, offset in each.offsets.items()
            },
            {topic_id: each.topic for topic_id, each in found.items()},
        )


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

    def check(self, stored: Positions, table: str, in_doubt: bool = False) -> None:
        """Raise StaleOffsets unless the rows start exactly at the table's stored offsets.

        In partitions for which the table has no offset, the rows may start anywhere.

        Args:
            stored: The table's current offsets.
            table: The table's name, for the error message.
            in_doubt: True if an earlier attempt to commit these rows may have succeeded.
        """
        for place, end in self.ends.items():
            position, start = stored.offsets.get(place), self.starts.get(place)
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
            each: name for each, name in stored.topics.items() if name not in names or each in self.topics
        }
        offsets = {place: offset for place, offset in stored.offsets.items() if place.topic_id in kept}
        return Positions({**offsets, **self.ends}, {**kept, **self.topics})
