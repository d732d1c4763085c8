"""Windows with named aggregates and joins after a ``regroup``, with state and with waiting records.

This feature has a fixture of its own. The test continues each window with a backlog, which begins with
records that only the stored watermarks make late.
"""

from __future__ import annotations

from typing import Any

import pytest
from waiting import until

import raftlog
from tests.stored.features import blocks, joins, windows
from tests.stored.features.stages import BACKLOG, BOTH_STAGES
from tests.stored.features.windows import KEYS, LATENESS_S, PROCESSED, send_events
from tests.stored.fixture import FOREVER, NOON_MS, Manifest, read, values

WINDOWS = ("named-tumbling", "named-hopping", "named-session", "panes")
LATE = (3,) * 50
IN_TIME = (88, *range(141, 200))
JOINED_ROWS = 6
"""Both stages of the joins process this many of their rows. The others wait between the stages."""


def programs() -> dict[str, tuple[Any, Any]]:
    """Return the source and the function of each pipeline by the name of its group and its sink."""
    by_shop = raftlog.regroup("sales", key="shop")
    sides = [raftlog.regroup("left"), raftlog.regroup("right")]
    found = {name: (by_shop, windows.PIPELINES[name].window()) for name in WINDOWS}
    return found | {name: (sides, join) for name, join in joins.joins_by_group().items()}


def run(log: raftlog.Log, group: str, sink: str, until: str) -> None:
    source, function = programs()[group]
    log.process(source, sink, group, function, event_time=raftlog.EventTime(LATENESS_S), until=until).wait()


def start_idle(log: raftlog.Log, until: str | None) -> Any:
    window = raftlog.windows.tumbling("1m", raftlog.agg.count())
    event_time = raftlog.EventTime("2s", idle="1s")
    source = raftlog.regroup("quiet", key="shop")
    return log.process(source, "idle", "idle", window, event_time=event_time, until=until)


def write(log: raftlog.Log, manifest: Manifest) -> None:
    for topic in ("sales", *programs()):
        log.create_topic(topic, partitions=2, config=FOREVER)
    for topic in ("left", "right", "quiet", "idle"):
        log.create_topic(topic, config=FOREVER)

    send_events(log, "sales", BOTH_STAGES)
    joins.send_rows(log, joins.PROCESSED[:JOINED_ROWS])
    for group in programs():
        run(log, group, group, "end")

    # The stages run one after the other, so a missing sink stops only the last one.
    send_events(log, "sales", BACKLOG)
    joins.send_rows(log, joins.PROCESSED[JOINED_ROWS:])
    for group in programs():
        with pytest.raises(raftlog.errors.UnknownTopic):
            run(log, group, "missing", "end")

    # Without its source, the backlog can only come from the topics between the stages.
    for topic in ("sales", "left", "right"):
        ends = {(topic, each.index): each.end_offset for each in log.describe_topic(topic).partitions}
        log.delete_records(topic, ends)

    # Silence closes this window, so the last stage's watermark is ahead of the newest record's.
    send_events(log, "quiet", [59])
    with start_idle(log, None) as work:
        until("the window closes", lambda: work.stats.records_out >= len(KEYS))

    if manifest.level >= blocks.LEVEL:
        blocks.write(log, manifest)


def check(log: raftlog.Log, manifest: Manifest) -> None:
    send_events(log, "sales", LATE + IN_TIME)
    joins.send_rows(log, joins.CONTINUED)
    for group in programs():
        run(log, group, group, "end")  # A drain would hold the watermark, and so count the late records.
        run(log, group, group, "drain")

    for name in WINDOWS:
        expected = windows.expected_results(windows.PIPELINES[name], PROCESSED + LATE + IN_TIME)
        assert windows.results(log, name) == expected, name
        # With many steps, the old records still count in some of their windows.
        assert late_seconds(log, name) == ([] if name == "panes" else [*LATE] * len(KEYS)), name
    for name, expected in joins.EXPECTED.items():
        assert sorted(values(log, name)) == sorted(expected), name

    send_events(log, "quiet", [58] * len(LATE))
    start_idle(log, "drain").wait()
    assert late_seconds(log, "idle") == [58] * len(LATE) * len(KEYS)
    result = {"start": NOON_MS, "end": NOON_MS + 60_000, "value": 1}
    assert windows.results(log, "idle") == {key: [result] for key in KEYS}

    if manifest.level >= blocks.LEVEL:
        blocks.check(log, manifest)


def late_seconds(log: raftlog.Log, group: str) -> list[int]:
    topic = f"{group}.late"
    return [record.json()["second"] for record in read(log, topic)] if topic in log.topics() else []
