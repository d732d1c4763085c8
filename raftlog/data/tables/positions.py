"""Up to which offsets a table has the records of topics, and what a write adds to that.

Partitions are named by the id of their topic, so a topic that was deleted and created again begins anew.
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
    """A partition."""

    topic_id: str
    """In hexadecimal."""
    partition: int


class _Topic(msgspec.Struct):
    topic: str
    offsets: dict[int, int]


@dataclass(frozen=True, slots=True)
class Positions:
    """How far a table is with a pipeline."""

    offsets: Mapping[Place, int] = field(default_factory=dict)
    """The offset after the last record that it has, for each partition."""
    topics: Mapping[str, str] = field(default_factory=dict)
    """The topics' names by id."""

    def encode(self) -> str:
        """As JSON: ``{"<topic id>": {"topic": "orders", "offsets": {"0": 17}}}``."""
        found = {topic_id: _Topic(name, {}) for topic_id, name in sorted(self.topics.items())}
        for place, offset in sorted(self.offsets.items()):
            found[place.topic_id].offsets[place.partition] = offset
        return msgspec.json.encode(found).decode()

    def pack(self) -> str:
        """Shorter, for many partitions: Base64 of zlib of ``{"<topic id>": ["orders", partitions,
        offsets]}``, where each number of the two lists is the difference to the one before."""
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
        """What :meth:`pack` has written."""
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
        """What :meth:`encode` has written."""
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
    """The offsets that a write reads, by which it brings a pipeline forward."""

    pipeline: str
    """The name of its group."""
    topics: Mapping[str, str]
    """The topics' names by id."""
    starts: Mapping[Place, int]
    """Without partitions for which it is not known where the rows begin."""
    ends: Mapping[Place, int]

    def check(self, stored: Positions, table: str, in_doubt: bool = False) -> None:
        """Raise StaleOffsets unless the rows begin where the table ends. In partitions that the table does
        not know they may begin anywhere.

        Args:
            stored: how far the table is.
            table: its name, for the message.
            in_doubt: an earlier attempt to commit these rows may have succeeded.
        """
        for place, end in self.ends.items():
            position, start = stored.offsets.get(place), self.starts.get(place)
            if position is None or position == start or (start is None and position <= end):
                continue
            rows = f"up to {end}" if start is None else f"{start} to {end}"
            raise StaleOffsets(
                f"{table} is at offset {position} of {self.topics[place.topic_id]}[{place.partition}] with "
                f"pipeline {self.pipeline!r}, but these are records {rows}",
                indeterminate=in_doubt,
            )

    def after(self, stored: Positions) -> Positions:
        """How far the table is when it has the rows. Topics whose name another one has now are left out."""
        names = set(self.topics.values())
        kept = {
            each: name for each, name in stored.topics.items() if name not in names or each in self.topics
        }
        offsets = {place: offset for place, offset in stored.offsets.items() if place.topic_id in kept}
        return Positions({**offsets, **self.ends}, {**kept, **self.topics})
