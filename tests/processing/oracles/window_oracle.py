"""Checks the results of a window against plain loops over its input."""

import json
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import cache
from itertools import accumulate, pairwise
from typing import Any
from zoneinfo import ZoneInfo

from raftlog import Record, windows
from tests.processing.oracles.aggregate_oracle import FIELDS, aggregate_of, is_right
from tests.processing.oracles.events import Event

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
QUARTER_MS = HOUR_MS // 4

type Results = dict[tuple[bytes, int, int], dict[str, Any]]
"""Maps a key, a start and an end to the values of the aggregates."""


@dataclass(frozen=True)
class Window:
    """A window with named aggregates. A session has no step, and its size is its gap."""

    size_ms: int
    step_ms: int | None
    aggregates: tuple[str, ...]
    offset_ms: int = 0
    zone: str | None = None
    early: bool | str = False
    is_bare: bool = False
    """Whether the only aggregate is passed without a dict."""

    def operator(self) -> Any:
        named = {name: aggregate_of(name) for name in self.aggregates}
        add = named[self.aggregates[0]] if self.is_bare else named
        size = f"{self.size_ms}ms"
        if self.step_ms is None:
            return windows.session(size, add, early=self.early)
        options = {"offset": f"{self.offset_ms}ms", "timezone": self.zone, "early": self.early}
        if self.step_ms == self.size_ms:
            return windows.tumbling(size, add, **options)
        return windows.hopping(size, f"{self.step_ms}ms", add, **options)

    @property
    def fields(self) -> set[str]:
        return {field for name in self.aggregates if (field := FIELDS[name][1])}

    def bounds(self, time_ms: int) -> list[tuple[int, int]]:
        """Return the start and the end of each window that holds a time, the earliest first."""
        if self.step_ms is None:
            return [(time_ms, time_ms + self.size_ms)]
        # The scenarios have short windows only in zones that differ from UTC by whole hours.
        if self.zone is not None and self.size_ms > HOUR_MS:
            return _local_bounds(self, time_ms - time_ms % QUARTER_MS)
        newest = time_ms - (time_ms - self.offset_ms) % self.step_ms
        starts = range(newest, time_ms - self.size_ms, -self.step_ms)
        return [(start, start + self.size_ms) for start in reversed(starts)]

    def values_of(self, result: dict[str, Any]) -> dict[str, Any]:
        return {self.aggregates[0]: result["value"]} if self.is_bare else result["value"]


@cache
def _local_bounds(window: Window, time_ms: int) -> list[tuple[int, int]]:
    """Read the zone's clock every quarter of an hour, to find when it first reaches each start and end."""
    day_ms = time_ms - time_ms % DAY_MS
    times, clocks = _clock_readings(window.zone, day_ms)
    found = set()
    for start in range(day_ms - 3 * DAY_MS + window.offset_ms, day_ms + 2 * DAY_MS, window.step_ms):
        first, last = (times[bisect_left(clocks, local)] for local in (start, start + window.size_ms))
        if first <= time_ms < last:
            found.add((first, last))
    return sorted(found)


@cache
def _clock_readings(zone: str, day_ms: int) -> tuple[range, list[int]]:
    """Return the times around a day, and for each the latest local time that the clock has shown."""
    times = range(day_ms - 5 * DAY_MS, day_ms + 5 * DAY_MS, QUARTER_MS)
    offsets = (datetime.fromtimestamp(each // 1000, ZoneInfo(zone)).utcoffset() for each in times)
    shown = (each + int(offset.total_seconds()) * 1000 for each, offset in zip(times, offsets, strict=True))
    return times, list(accumulate(shown, max))


def check_windows(
    window: Window,
    events: Sequence[Event],
    late: Iterable[Event],
    outputs: Iterable[Record],
    open_windows: dict[bytes, list[dict[str, Any]]],
    added: tuple[str, float] | None = None,
) -> None:
    """Check that the closed and the open windows together hold each event exactly as the manual says.

    Args:
        events: The valid events that were not late, in the order of writing.
        late: The events that were copied to the topic for late records.
        outputs: The records in the sink.
        open_windows: What ``log.state`` returns.
        added: An aggregate that some versions of the program had, and the id of the first event since which
            all versions have had it. In a window with earlier events, it may be null or absent.
    """
    for event in late:
        assert window.bounds(event.time_ms)[-1][1] <= event.highest_watermark, f"{event} cannot be late"

    results, early = _read_results(window, outputs, open_windows)
    members = (_session_members if window.step_ms is None else _fixed_members)(window, events, results)
    assert not members.keys() - results.keys(), (
        f"missing results: {sorted(members.keys() - results.keys())[:5]}"
    )
    assert not results.keys() - members.keys(), (
        f"results without records: {sorted(results.keys() - members.keys())[:5]}"
    )

    still_open = {(key, row["start"], row["end"]) for key, rows in open_windows.items() for row in rows}
    for place, some in members.items():
        assert all(place[2] > event.lowest_watermark for event in some), f"{place} has counted a late record"
        _check_values(window, place, results[place], some, added)
        # A transaction that both changes and closes a window needs to write only the final result.
        has_early = window.early is True or (window.early == "batch" and place in still_open)
        if has_early and window.step_ms is not None:
            assert early[place], f"{place} has no early result"
            _check_values(window, place, early[place][-1], some, added)
            assert window.early == "batch" or len(early[place]) == len(some), f"early results of {place}"
    if window.early and window.step_ms is None:
        assert sum(map(len, early.values())) == len(events), "each record has one early result"


def _read_results(
    window: Window, outputs: Iterable[Record], open_windows: dict[bytes, list[dict[str, Any]]]
) -> tuple[Results, dict[Any, list[dict[str, Any]]]]:
    """Return the final and the open results together, and the early results of each window."""
    results, early = {}, defaultdict(list)
    rows = [(key, row) for key, some in open_windows.items() for row in some]
    for record in outputs:
        row = json.loads(record.value)
        assert not record.headers, f"the result {record} has headers"
        assert ("final" in row) == bool(window.early), row
        if row.get("final", True):
            assert window.step_ms is None or record.timestamp_ms == row["end"] - 1, record
            rows.append((record.key, row))
        else:
            early[record.key, row["start"], row["end"]].append(window.values_of(row))
    for key, row in rows:
        place = key, row["start"], row["end"]
        assert place not in results, f"{place} has two results"
        results[place] = window.values_of(row)
    return results, early


def _fixed_members(window: Window, events: Sequence[Event], results: Results) -> dict[Any, list[Event]]:
    members = defaultdict(list)
    for event in events:
        bounds = window.bounds(event.time_ms)
        has_counted = False
        for start, end in bounds:
            place = event.page, start, end
            # A straggler may miss its earliest windows. Had it missed the last one too, it would be late.
            may_miss = not has_counted and end <= event.highest_watermark and end < bounds[-1][1]
            if not may_miss or (place in results and results[place]["bits"] & event.bit):
                members[place].append(event)
                has_counted = True
    return members


def _session_members(window: Window, events: Sequence[Event], results: Results) -> dict[Any, list[Event]]:
    """Assign each event to one of the results, and check that these groups are the right sessions."""
    gap_ms = window.size_ms
    by_page = defaultdict(list)
    for place in sorted(results, key=lambda place: place[2]):
        by_page[place[0]].append(place)

    # A straggler can begin a session that overlaps a closed one. A punctual event in the overlap belongs to
    # the closed one, which ends first.
    members = defaultdict(list)
    for event in events:
        places = by_page[event.page]
        later = places[bisect_right(places, event.time_ms + gap_ms - 1, key=lambda place: place[2]) :]
        fitting = (
            place
            for place in later
            if place[1] <= event.time_ms and (not event.bit or results[place]["bits"] & event.bit)
        )
        place = next(fitting, None)
        assert place is not None, f"{event} is in no session"
        members[place].append(event)

    for (page, start, end), some in members.items():
        times = sorted(event.time_ms for event in some)
        assert (start, end) == (times[0], times[-1] + gap_ms), f"the bounds of {page, start, end}: {times}"
        assert all(second - first <= gap_ms for first, second in pairwise(times)), f"{page, start} has a gap"
    for places in by_page.values():
        for earlier, later in pairwise(places):
            touching = [event for event in members.get(later, ()) if event.time_ms <= earlier[2]]
            assert all(earlier[2] <= each.highest_watermark for each in touching), (
                f"{earlier} touches {later}"
            )
    return members


def _check_values(
    window: Window, place: Any, values: dict[str, Any], members: list[Event], added: tuple[str, float] | None
) -> None:
    names = set(window.aggregates)
    if added is not None:
        name, since_id = added
        if members[0].fields["id"] >= since_id or values.get(name) is not None:
            names.add(name)
        else:
            values = {other: value for other, value in values.items() if other != name}
    assert values.keys() == names, f"{place} has the aggregates {sorted(values)}"

    has_one_source = len({(event.topic, event.partition) for event in members}) == 1
    adds_in_order = has_one_source and window.step_ms == window.size_ms
    for name, found in values.items():
        assert is_right(name, found, members, adds_in_order=adds_in_order), (
            f"{name} is {found!r} in {place}, whose {len(members)} records begin with "
            f"{[event.value for event in members[:8]]}"
        )
