"""Windows and joins on real flights, whose results tests compare with those of Flink and DuckDB.

A flight's event time is its scheduled departure, and flights arrive in the order of their actual departures,
so delayed flights are out of order. The value of each record is a number that identifies it.

Results are compared as tuples: ``("window", key, start, end, timestamp, *ids)``, ``("pair", left, right)``
and ``("late", input, id)``.
"""

import json
import random
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, NamedTuple

import pandas as pd

import raftlog
from flights_data import data_file, read_flights

MINUTE = 60_000
HOUR = 60 * MINUTE


class Event(NamedTuple):
    input: int
    key: str
    id: int
    """Identifies the record within its input. The number is negative for a tombstone."""
    time: int

    def send(self, producer: Any, topics: Sequence[str]) -> None:
        value = None if self.id < 0 else b"%d" % self.id
        producer.send(topics[self.input], value, key=self.key.encode(), timestamp_ms=self.time)


def _ms(times: pd.Series) -> pd.Series:
    return pd.to_datetime(times, utc=True).dt.as_unit("ms").astype("int64")


@cache
def _january() -> pd.DataFrame:
    table = read_flights().query("month == 1").copy()
    table["time"] = _ms(table["time_hour"]) + table["minute"] * MINUTE
    table["arrives"] = table["time"] + table["dep_delay"].fillna(0) * MINUTE
    return table.sort_values("arrives", kind="stable")


def flights(
    key: str, origin: str | None = None, input_index: int = 0, *, cancelled_deletes: bool = False
) -> list[Event]:
    """Return the flights of January 2013, keyed by a column."""
    table = _january() if origin is None else _january().query("origin == @origin")
    rows = zip(table.index, table[key], table["time"], table["dep_delay"].isna(), strict=True)
    return [
        Event(input_index, name, -1 if is_cancelled and cancelled_deletes else number, at)
        for number, name, at, is_cancelled in rows
    ]


def weather() -> list[Event]:
    """Return each airport's hourly weather, with delays of up to four hours. An hour with a visibility below
    one mile is a tombstone.
    """
    table, chance = pd.read_csv(data_file("weather.csv")).query("month == 1"), random.Random(0)
    rows = zip(table.index, table["origin"], _ms(table["time_hour"]), table["visib"], strict=True)
    events = [Event(1, name, -1 if miles < 1 else number, at) for number, name, at, miles in rows]
    return sorted(events, key=lambda each: each.time + chance.randrange(4 * HOUR))


def merged(left: Iterable[Event], right: Iterable[Event]) -> Iterator[Event]:
    """Yield two inputs in the order in which a worker reads them, if all records are already written."""
    queues = deque(left), deque(right)
    while any(queues):
        yield min(filter(None, queues), key=lambda each: each[0].time).popleft()


INPUTS = {
    "by carrier": lambda: flights("carrier"),
    "by destination": lambda: flights("dest"),
    "two airports": lambda: merged(flights("dest", "EWR"), flights("dest", "JFK", 1)),
    "weather": lambda: merged(flights("origin"), weather()),
    "latest flight": lambda: merged(
        flights("dest", "EWR"), flights("dest", "JFK", 1, cancelled_deletes=True)
    ),
}


@dataclass(frozen=True)
class Case:
    kind: str
    """The name of a function in ``raftlog.windows`` or ``raftlog.joins``."""
    inputs: str
    lateness_ms: int
    spans_ms: tuple[int, ...] = ()
    how: str | None = None
    """For a join, "inner" or "left"."""

    def events(self) -> list[Event]:
        return list(INPUTS[self.inputs]())

    def topics(self, name: str) -> list[str]:
        return [f"{name}-{index}" for index in range(1 if self.how is None else 2)]

    def function(self) -> Any:
        """Return the function to pass to ``log.process``. Its callbacks are local functions, so that Ray
        pickles them by value.
        """

        def add(ids, record):
            return [*ids, int(record.value)]

        def pair(left, right):
            return b"[%s,%s]" % (left.value, b"null" if right is None else right.value)

        spans = [f"{each}ms" for each in self.spans_ms]
        if self.kind == "interval":
            return raftlog.joins.interval(pair, before=spans[0], after=spans[1], how=self.how)
        if self.kind == "as_of":
            return raftlog.joins.as_of(pair, how=self.how)
        merge = {"merge": lambda first, second: first + second} if self.kind == "session" else {}
        return getattr(raftlog.windows, self.kind)(*spans, add, [], **merge)


CASES = {
    "tumbling-hour": Case("tumbling", "by carrier", 10 * MINUTE, (HOUR,)),
    "tumbling-day": Case("tumbling", "by carrier", 2 * HOUR, (24 * HOUR,)),
    "hopping": Case("hopping", "by carrier", 10 * MINUTE, (HOUR, 15 * MINUTE)),
    "hopping-uneven": Case("hopping", "by destination", 0, (HOUR, 25 * MINUTE)),
    "session": Case("session", "by destination", 20 * MINUTE, (30 * MINUTE,)),
    "session-no-lateness": Case("session", "by carrier", 0, (5 * MINUTE,)),
    "interval-inner": Case("interval", "two airports", 30 * MINUTE, (15 * MINUTE, HOUR), "inner"),
    "interval-left": Case("interval", "two airports", 30 * MINUTE, (15 * MINUTE, HOUR), "left"),
    "interval-left-no-lateness": Case("interval", "two airports", 0, (HOUR, 0), "left"),
    "as-of-weather": Case("as_of", "weather", 30 * MINUTE, how="left"),
    "as-of-inner": Case("as_of", "latest flight", 30 * MINUTE, how="inner"),
    "as-of-left-no-lateness": Case("as_of", "latest flight", 0, how="left"),
}


def results_in(log: raftlog.Log, topic: str, *, with_pair_times: bool = False) -> Counter[tuple[Any, ...]]:
    """Return the windows or the pairs in a topic."""
    found = Counter[tuple[Any, ...]]()
    with log.consumer(topic) as consumer:
        for record in consumer.records(until="end"):
            if isinstance(value := json.loads(record.value), list):
                found["pair", *value, *([record.timestamp_ms] if with_pair_times else [])] += 1
            else:
                place = record.key.decode(), value["start"], value["end"], record.timestamp_ms
                found["window", *place, *sorted(value["value"])] += 1
    return found
