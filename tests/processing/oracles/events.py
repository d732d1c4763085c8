"""Random input for windows and joins, with what the manual says about the watermark that each record meets.

After a ``regroup``, it depends on timing whether a record that exceeds the lateness is late, and which of its
hopping windows it misses. Each such *straggler* therefore has a power of two of its own in the field "bit".
The sum of that field tells an oracle which stragglers a result includes.
"""

import json
import math
import struct
from collections import Counter, defaultdict
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from random import Random
from typing import Any

from raftlog.record.partitioner import murmur2

BLOCK_HEADER = "raftlog.block"
FORGED_HEADERS = (None, b"", b"\x00", b"\xff" * 9, struct.pack(">qqIqq", 60_000, 60_000, 1, 0, 0))
BITS_MAX = 800
"""A key has at most this many stragglers, so that ``agg.sum`` accepts their bits."""
IDLE_SLACK_MS = 1000
"""The watermark of an idle partition may advance for this long until a new record has been fetched."""
MIXED_PAGES = (7, "7", 1, True, "true", "é;]", "", 2**70)
WRONG_VALUES = {
    "x": ["1", True, [1]],
    "user": [1.5, [7], True],
    "tag": [{}],
    "page": [1.5, None],
    "at": [None, -1],
}


@dataclass(eq=False)
class Event:
    """One input record. It meets a watermark from ``lowest_watermark`` to ``highest_watermark``."""

    topic: str
    partition: int
    key: bytes | None
    value: bytes | None
    timestamp_ms: int
    headers: tuple[tuple[str, bytes | None], ...]
    page: bytes
    time_ms: int
    fields: dict[str, Any]
    fault: str | None
    """What is wrong with the record: "json", "key" or the name of a field."""
    lowest_watermark: float
    highest_watermark: float

    @property
    def bit(self) -> int:
        return self.fields["bit"]


@dataclass(frozen=True)
class Traits:
    """Describes an input."""

    pages: int = 20
    is_mixed: bool = False
    """Whether the fields have nulls, several types and huge integers."""
    stragglers: float = 0.0
    faults: float = 0.0
    forged_headers: float = 0.0
    is_keyed_by_page: bool = True
    time_field: str | None = None
    """With "number" or "text", the event time is in the field "at", and the timestamp is unrelated."""
    punctual_topic: str | None = None
    """A topic that has no stragglers."""


def text_of(value: Any) -> str:
    """Return the text by which keys and distinct values are compared."""
    return value if isinstance(value, str) else json.dumps(value)


class Stream:
    """Creates the events of one scenario.

    Args:
        lateness_ms: The least lateness with which the events are processed.
        lateness_max_ms: The greatest one, or infinity if the watermark may lag behind for other reasons.
    """

    def __init__(
        self,
        rng: Random,
        traits: Traits,
        partitions: dict[str, int],
        lateness_ms: int,
        lateness_max_ms: float,
    ) -> None:
        self.rng, self.traits, self.partitions = rng, traits, partitions
        self.lateness_ms, self.lateness_max_ms = lateness_ms, lateness_max_ms
        self.pages = [f"p{n}" for n in range(traits.pages)] + list(MIXED_PAGES * traits.is_mixed)
        self.count = 0
        self._watermark_max_ms = math.inf
        self._bits = Counter()
        self._has_tombstone = False
        self._newest_ms = defaultdict(lambda: -math.inf)
        self._newest_valid_ms = defaultdict(lambda: -math.inf)

    def add_partition(self, topic: str) -> int:
        """Return the number of a new partition, whose records meet the watermark of the others."""
        partition = self.partitions[topic]
        self._newest_ms[topic, partition] = max(self._newest_ms.values(), default=-math.inf)
        self.partitions[topic] += 1
        return partition

    def hold_watermarks(self) -> None:
        """Note that only a drain will read the next events, which therefore meet no higher watermark."""
        self._watermark_max_ms = max(self._newest_ms.values(), default=-math.inf) - self.lateness_ms

    def forget_watermarks(self) -> None:
        self._newest_valid_ms.clear()

    def take(
        self, count: int, start_ms: int, end_ms: int, *, idle_at_ms: int | None = None, places: Any = None
    ) -> list[Event]:
        """Return events whose times advance from ``start_ms`` to ``end_ms``, with some disorder.

        Args:
            idle_at_ms: The time on the clock, if partitions can be idle.
            places: The topics and partitions to choose from, unless the page determines the partition.
        """
        rng, events = self.rng, []
        places = places or [(topic, n) for topic, total in self.partitions.items() for n in range(total)]
        unit_ms = max(1, self.lateness_ms // 40)  # Coarse times give ties, and hit the bounds of windows.
        for number in range(count):
            page = self.pages[0] if rng.random() < 0.2 else rng.choice(self.pages)
            topic, partition = rng.choice(places)
            if self.traits.is_keyed_by_page:
                partition = (murmur2(text_of(page).encode()) & 0x7FFFFFFF) % self.partitions[topic]

            time_ms = start_ms + (end_ms - start_ms) * (number + 1) // count
            if rng.random() < self.traits.stragglers and topic != self.traits.punctual_topic:
                time_ms -= rng.randrange(self.lateness_ms * rng.choice([2, 3, 10]))
            elif rng.random() < 0.3:
                time_ms -= rng.randrange(self.lateness_ms // 4)
            time_ms -= time_ms % unit_ms

            highest = self._newest_ms[topic, partition] - self.lateness_ms
            if idle_at_ms is not None:
                highest = max(highest, idle_at_ms + IDLE_SLACK_MS - self.lateness_ms)
            events.append(self._event(topic, partition, page, time_ms, highest))
        return events

    def _event(self, topic: str, partition: int, page: Any, time_ms: int, highest: float) -> Event:
        rng, traits, place = self.rng, self.traits, (topic, partition)
        name = text_of(page).encode()
        bit = 0
        if time_ms <= highest and self._bits[name] == BITS_MAX:
            time_ms = int(highest) + 1
        elif time_ms <= highest:
            bit = 1 << self._bits[name]
            self._bits[name] += 1

        self.count += 1
        fields = {"id": self.count, "page": page, "at": time_ms, "bit": bit, **self._measures()}
        if traits.time_field == "text":
            fields["at"] = (datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=time_ms)).isoformat()
        fault = rng.choice(["json", "key", *WRONG_VALUES]) if rng.random() < traits.faults else None
        key = name if traits.is_keyed_by_page else b"%d" % rng.randrange(1000)
        is_forged = rng.random() < traits.forged_headers

        event = Event(
            topic,
            partition,
            key=None if fault == "key" else key,
            value=self._encode(fields, fault),
            timestamp_ms=1_600_000_000_000 if traits.time_field else time_ms,
            headers=(("other", b"1"), (BLOCK_HEADER, rng.choice(FORGED_HEADERS)))[rng.randrange(2) :]
            * is_forged,
            page=name,
            time_ms=time_ms,
            fields=fields,
            fault=fault,
            lowest_watermark=self._newest_valid_ms[place] - self.lateness_max_ms,
            highest_watermark=min(highest, self._watermark_max_ms),
        )
        self._newest_ms[place] = max(self._newest_ms[place], time_ms)
        if fault is None:
            self._newest_valid_ms[place] = max(self._newest_valid_ms[place], time_ms)
        return event

    def _measures(self) -> dict[str, Any]:
        rng = self.rng
        if not self.traits.is_mixed:
            return {"x": rng.randrange(-50, 1000), "user": rng.randrange(300), "tag": rng.randrange(9)}
        numbers = [None, 0, -0.0, 1, 1.0, rng.randrange(-50, 50), rng.uniform(-9, 99), rng.random()]
        huge = [2**53 + 1, 2**63 - 1, -(2**63), 2**64, 10**30 + 1]
        user = rng.randrange(300)
        return {
            "x": rng.choice(huge if rng.random() < 0.02 else numbers),
            "user": rng.choice([None, "", "é;]", user, str(user), f"u{user}", -user, 2**64 + user]),
            "tag": rng.choice([None, True, False, 1, 1.0, 0, "1", f"t{user}"]),
            **rng.choice(
                [{}, {"order": None}, {"order": {}}, {"order": {"cents": rng.choice([user, *huge])}}]
            ),
        }

    def _encode(self, fields: dict[str, Any], fault: str | None) -> bytes | None:
        """Return a value that no other event has, because the oracles recognise records by their values."""
        if fault in WRONG_VALUES:
            fields = fields | {fault: self.rng.choice(WRONG_VALUES[fault])}
            if self.rng.random() < 0.2:
                del fields[fault]
        value = json.dumps(fields).encode()
        if fault != "json":
            return value
        if not self._has_tombstone:
            self._has_tombstone = True
            return None
        return self.rng.choice([value[:-1], b"[%s]" % value, value + value])
