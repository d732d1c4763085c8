"""The README's pipeline and its input. This file also runs with the code of the last release."""

import time
from collections.abc import Iterable, Iterator, Sequence
from random import Random
from typing import Any, Final, NamedTuple

import raftlog
from raftlog import agg

PARTITIONS: Final = 4
PAGES: Final = 1000
USERS: Final = 100_000
WINDOW_MS: Final = 60_000
LATENESS_MS: Final = 10_000


class Click(NamedTuple):
    """One record, with the fields that its value holds."""

    page: bytes
    user: int
    timestamp_ms: int
    value: bytes


def clicks(count: int, apart_ms: float = 1.0) -> list[Click]:
    """Return clicks of about 100 bytes, whose times begin at a full hour of yesterday."""
    rng, first_ms, made = Random(1), (int(time.time()) // 3600 - 24) * 3_600_000, []
    for number in range(count):
        page, user = b"/page/%d" % rng.randrange(PAGES), rng.randrange(USERS)
        value = b'{"page":"%s","user":%d,"session":"%056x"}' % (page, user, rng.getrandbits(224))
        made.append(Click(page, user, first_ms + int(number * apart_ms), value))
    return made


def send_clicks(log: raftlog.Log, topic: str, some: Iterable[Click], headers: Any = ()) -> None:
    """Send clicks to the partitions in turn, keyed by user."""
    with log.producer() as producer:
        for number, each in enumerate(some):
            producer.send(
                topic, each.value, b"%d" % each.user, headers, number % PARTITIONS, each.timestamp_ms
            )


def steadily[T](some: Sequence[T], per_s: float) -> Iterator[T]:
    """Yield the records at this rate."""
    began = time.perf_counter()
    for number, each in enumerate(some):
        time.sleep(max(began + number / per_s - time.perf_counter(), 0))
        yield each


def start_pipeline(log: raftlog.Log, source: str, sink: str, **settings: Any) -> Any:
    """Start the README's pipeline, as a group that is named after its sink."""
    users = getattr(agg, "approx_distinct", agg.distinct)("user")  # the README of release 1.3 counts exactly
    totals = raftlog.windows.tumbling(WINDOW_MS / 1000, {"clicks": agg.count(), "users": users})
    event_time = raftlog.EventTime(LATENESS_MS / 1000, idle="1m")
    return log.process(raftlog.regroup(source, "page"), sink, sink, totals, event_time=event_time, **settings)


def wait_for_records(work: Any, count: int, timeout_s: float = 300.0, *, results: int = 0) -> None:
    """Wait until the last stage of a pipeline has committed this many records and results."""
    deadline = time.monotonic() + timeout_s
    while work.stats.records_in < count or work.stats.records_out < results:
        if time.monotonic() > deadline:
            raise TimeoutError(
                f"expected {count:,} records and {results:,} results within {timeout_s:g} s, got {work.stats}"
            )
        time.sleep(0.02)
