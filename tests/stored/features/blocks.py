"""The forms of format 5 that need many records or a failure. They are part of the fixture "regrouped".

- A backlog waits between two stages as blocks. One pipeline's last stage has never run, so only the start
  record has the window's definition.
- Large state has divided panes, blocks in several pieces, large sketches, and sessions in several entries.
- A failure has left a window closed for only some of its keys.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import pytest

import raftlog
from tests.stored.features import windows
from tests.stored.features.windows import HOPS, LATENESS_S, MINUTES, Pipeline, send_events
from tests.stored.fixture import FOREVER, NOON_MS, Manifest, read
from tests.stored.window_model import Event

LEVEL = 13

BOTH_STAGES = (*range(100),) * 2
BACKLOG = (*range(100, 200),) * 2
CONTINUED = (*range(190, 260),)

SHOPS = [f"shop {number}" for number in range(16)]
VISITS = (range(600), range(600, 2000), range(2000, 2100))
"""The numbers of the visits in the writer's two runs, and in the test's."""
STATE_RECORD_BYTES = 64 << 10


def write(log: raftlog.Log, manifest: Manifest) -> None:
    write_waiting(log)
    write_large(log)
    write_half_closed(log)


def check(log: raftlog.Log, manifest: Manifest) -> None:
    check_waiting(log)
    check_large(log)
    check_half_closed(log)


def run(log: raftlog.Log, source: Any, group: str, window: Any, until: str, **settings: Any) -> None:
    sink = settings.pop("sink", group)
    event_time = raftlog.EventTime(LATENESS_S)
    log.process(source, sink, group, window, event_time=event_time, until=until, **settings).wait()


# -- blocks between two stages -------------------------------------------------------------------------------


def aggregates() -> dict[str, Any]:
    return windows.all_aggregates() | {"collect": raftlog.agg.collect("amount")}


def aggregated(events: Sequence[Event]) -> dict[str, Any]:
    return windows.aggregated(events) | {"collect": windows.in_time_order(events)}


WAITING = {
    "blocks-tumbling": Pipeline(
        LEVEL, lambda: raftlog.windows.tumbling("1m", aggregates()), MINUTES, aggregated
    ),
    "blocks-hopping": Pipeline(
        LEVEL, lambda: raftlog.windows.hopping("1m", "20s", aggregates()), HOPS, aggregated
    ),
}
WAITING["blocks-unstarted"] = WAITING["blocks-tumbling"]


def run_regrouped(log: raftlog.Log, group: str, window: Any, until: str, **settings: Any) -> None:
    run(log, raftlog.regroup("backlog", key="shop"), group, window, until, **settings)


def write_waiting(log: raftlog.Log) -> None:
    for topic in ("backlog", *WAITING):
        log.create_topic(topic, partitions=2, config=FOREVER)
    send_events(log, "backlog", sorted(BOTH_STAGES))
    for group in ("blocks-tumbling", "blocks-hopping"):
        run_regrouped(log, group, WAITING[group].window(), "end")

    # The stages run one after the other, so a missing sink stops only the last one.
    send_events(log, "backlog", sorted(BACKLOG))
    for group, pipeline in WAITING.items():
        with pytest.raises(raftlog.errors.UnknownTopic):
            run_regrouped(log, group, pipeline.window(), "end", sink="missing")

    ends = {("backlog", each.index): each.end_offset for each in log.describe_topic("backlog").partitions}
    log.delete_records("backlog", ends)


def check_waiting(log: raftlog.Log) -> None:
    # The waiting blocks are of no use to another window, which must therefore change nothing.
    for group in WAITING:
        with pytest.raises((raftlog.errors.ConfigError, raftlog.errors.StateMismatch)):
            run_regrouped(log, group, raftlog.windows.tumbling("2m", aggregates()), "end")

    send_events(log, "backlog", CONTINUED)
    for group, pipeline in WAITING.items():
        run_regrouped(log, group, pipeline.window(), "drain")
        seconds = sorted(BOTH_STAGES + BACKLOG) + list(CONTINUED)
        assert windows.results(log, group) == windows.expected_results(pipeline, seconds), group


# -- large state ---------------------------------------------------------------------------------------------


def shop_of(visit: int) -> str:
    """Give half of the visits to the first shop, so that its sketch is large."""
    return SHOPS[visit // 2 % len(SHOPS) if visit % 2 else 0]


def send_visits(log: raftlog.Log, visits: Iterable[int]) -> None:
    """Send visits of the same moment. Their pages are long, but compress well."""
    with log.producer() as producer:
        for visit in visits:
            value = {"visit": visit, "page": f"{visit:01000}", "huge": 2**70 + visit}
            producer.send("large", value, key=shop_of(visit), timestamp_ms=NOON_MS)


def run_large(log: raftlog.Log, until: str, *, has_added: bool = True) -> None:
    agg = raftlog.agg
    small = {"count": agg.count(), "visits": agg.collect("visit"), "about": agg.approx_distinct("visit")}
    named = small | {"pages": agg.distinct("page")} | ({"added": agg.max("visit")} if has_added else {})
    run(log, "large", "large-panes", raftlog.windows.tumbling("1m", named), until)
    run(log, "large", "large-sessions", raftlog.windows.session("1m", named), until)
    run(log, "large", "large-numbers", raftlog.windows.tumbling("1m", agg.sum("huge")), until)


def write_large(log: raftlog.Log) -> None:
    for topic in ("large", "large-panes", "large-sessions", "large-numbers"):
        log.create_topic(topic, config=FOREVER)
    send_visits(log, VISITS[0])
    run_large(log, "end", has_added=False)

    for group in ("large-panes", "large-sessions"):
        log.alter_topic(f"{group}.state", {"max_message_bytes": STATE_RECORD_BYTES})
    send_visits(log, VISITS[1])
    run_large(log, "end")


def check_large(log: raftlog.Log) -> None:
    send_visits(log, VISITS[2])
    run_large(log, "drain")

    named = {}
    sums = {}
    for shop in SHOPS:
        visits = [visit for visit in range(VISITS[2].stop) if shop_of(visit) == shop]
        count = len(visits)
        about = pytest.approx(count, rel=0.03)
        value = {"count": count, "visits": visits, "about": about, "pages": count, "added": None}
        named[shop.encode()] = [windows.result_of((0, 60), value)]
        sums[shop.encode()] = [windows.result_of((0, 60), count * 2**70 + sum(visits))]
    assert windows.results(log, "large-panes") == named
    assert windows.results(log, "large-sessions") == named
    assert windows.results(log, "large-numbers") == sums


# -- a window that is half closed ----------------------------------------------------------------------------


def run_half_closed(log: raftlog.Log, rekey: Callable[..., bytes], until: str) -> None:
    window = raftlog.windows.tumbling("1m", raftlog.agg.count(), key=rekey)
    run(log, "closing", "half-closed", window, until, batch_records=4, retries=0, on_error="raise")


def same_key(key: bytes, start: int, end: int, *, failing: bytes | None = None) -> bytes:
    if key == failing:
        raise ValueError("the window stays half closed")
    return key


def write_half_closed(log: raftlog.Log) -> None:
    for topic in ("closing", "half-closed"):
        log.create_topic(topic, config=FOREVER)
    with log.producer() as producer:
        for second in (0, 1, 61, 120):
            for shop in SHOPS:
                producer.send("closing", b"{}", key=shop, timestamp_ms=NOON_MS + second * 1000)
    with pytest.raises(raftlog.errors.ProcessingFailed):
        run_half_closed(log, partial(same_key, failing=b"shop 7"), "end")


def check_half_closed(log: raftlog.Log) -> None:
    assert 0 < len(read(log, "half-closed")) < len(SHOPS)
    run_half_closed(log, same_key, "drain")
    counts = {(0, 60): 2, (60, 120): 1, (120, 180): 1}
    expected = [windows.result_of(window, count) for window, count in counts.items()]
    assert windows.results(log, "half-closed") == {shop.encode(): expected for shop in SHOPS}
