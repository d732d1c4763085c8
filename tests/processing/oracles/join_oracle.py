"""Checks the results of a join against a nested loop over its input."""

import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from raftlog import Record, joins
from tests.processing.oracles.events import Event

LEFT, RIGHT = "in", "right"


class BadPair(Exception):
    """Raised by ``combine`` for a left record that it can never join."""


@dataclass(frozen=True)
class Join:
    """An interval join, or an ``as_of`` join if it has no bounds."""

    bounds_ms: tuple[int, int] | None
    """How much older and how much newer than the left record the right one may be."""
    how: str = "inner"
    returns: str = "bytes"
    """With "mixed", ``combine`` returns None, a list or a dict, depending on the pair."""
    bad_ids: frozenset[int] = frozenset()
    """The left records for which ``combine`` fails."""

    def operator(self, combine: Any = None) -> Any:
        combine = combine or self.combine
        if self.bounds_ms is None:
            return joins.as_of(combine, how=self.how)
        before, after = (f"{each}ms" for each in self.bounds_ms)
        return joins.interval(combine, before=before, after=after, how=self.how)

    def combine(self, left: Record, right: Record | None) -> Any:
        """Return both records' ids and headers, so that a result shows what the function has received."""
        sides = [None if each is None else (id_of(each), each.headers) for each in (left, right)]
        if sides[0][0] in self.bad_ids:
            raise BadPair(sides[0][0])
        rows = self._rows(*sides)
        if self.returns == "bytes":
            return json.dumps(rows[0]).encode()
        return rows[0] if len(rows) == 1 else rows or None

    def _rows(self, left: Any, right: Any) -> list[dict[str, str]]:
        count = (left[0] + (right or [0])[0]) % 3 if self.returns == "mixed" else 1
        sides = [each and (each[0], tuple(each[1])) for each in (left, right)]
        return [{"pair": repr((*sides, number))} for number in range(count)]

    def pairs(self, events: Sequence[Event]) -> Iterator[tuple[Event, Event | None]]:
        """Yield the arguments of each call of ``combine``."""
        rights = defaultdict(list)
        for event in events:
            if event.topic == RIGHT:
                rights[event.page].append(event)
        for left in events:
            if left.topic == LEFT:
                partners = self._partners(left, rights[left.page])
                for right in partners or [None] * (self.how == "left"):
                    yield left, right

    def _partners(self, left: Event, rights: list[Event]) -> list[Event]:
        if self.bounds_ms is not None:
            before_ms, after_ms = self.bounds_ms
            return [each for each in rights if -before_ms <= each.time_ms - left.time_ms <= after_ms]
        versions = [each for each in rights if each.time_ms <= left.time_ms]
        newest = max(reversed(versions), key=lambda each: each.time_ms, default=None)
        return [] if newest is None or newest.value is None else [newest]

    def results(self, events: Sequence[Event]) -> Counter[tuple[bytes, int, str]]:
        """Return the key, the timestamp and the text of each result."""
        results = Counter()
        for left, right in self.pairs(events):
            assert left.fields["id"] not in self.bad_ids, f"neither {left} nor {right} is a dead letter"
            time_ms = max(left.time_ms, right.time_ms) if right else left.time_ms
            sides = [each and (each.fields["id"], each.headers) for each in (left, right)]
            results.update((left.page, time_ms, row["pair"]) for row in self._rows(*sides))
        return results


def id_of(record: Record) -> int:
    return (record.value if isinstance(record.value, dict) else json.loads(record.value))["id"]


def check_join(
    join: Join,
    events: Sequence[Event],
    late: Iterable[Event],
    failed: Sequence[Event],
    outputs: Iterable[Record],
) -> None:
    """Check the results of a drained join.

    Args:
        events: The valid events that are neither late nor dead letters, in the order of writing.
        late: The events that were copied to the topic for late records.
        failed: The valid events that are dead letters.
        outputs: The records in the sink.
    """
    for event in late:
        assert event.time_ms < event.highest_watermark, f"{event} cannot be late"

    # In an interval join, the record that arrives second is blamed for a pair.
    bad = [
        event for event in (*events, *failed) if event.topic == LEFT and event.fields["id"] in join.bad_ids
    ]
    for event in failed:
        is_partner = join.bounds_ms is not None and any(
            event.page == left.page and join._partners(left, [event]) for left in bad
        )
        assert event in bad or (event.topic == RIGHT and is_partner), f"no call has failed for {event}"

    found = Counter((each.key, each.timestamp_ms, json.loads(each.value)["pair"]) for each in outputs)
    expected = join.results(events)
    assert not expected - found, f"missing results: {list(expected - found)[:5]}"
    assert not found - expected, f"wrong or repeated results: {list(found - expected)[:5]}"
