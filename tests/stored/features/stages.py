"""Pipelines of two stages, with open windows and a backlog of records and watermarks between the stages.

Levels 8 and 9 have only stages that the user connects with ``forward=True``. Level 10 adds ``regroup`` with
its internal topic, and level 11 lets the stage after it grow to more partitions.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

import raftlog
from tests.stored.features import windows
from tests.stored.features.windows import CONTINUED, LATENESS_S, PROCESSED, collect, send_events
from tests.stored.fixture import FOREVER, Manifest

LEVEL = 8
REGROUP_LEVEL = 10
GROWTH_LEVEL = 11
BOTH_STAGES = PROCESSED[:5]
BACKLOG = PROCESSED[5:]
"""The seconds of the events that only the first stage has processed."""
IN_TIME = CONTINUED[1:]
"""The events that the test sends. Whether an event is late after another stage depends on timing."""


def pass_on(record: raftlog.Record) -> raftlog.Output:
    return raftlog.Output(record.value, key=record.key)


def fail(amounts: list[int], record: raftlog.Record) -> list[int]:
    raise ValueError("the last stage leaves its input unprocessed")


def run_first_stage(log: raftlog.Log, until: str) -> None:
    event_time = raftlog.EventTime(LATENESS_S, forward=True)
    log.process("sales", "forwarded", "forward", pass_on, event_time=event_time, until=until).wait()


def run_second_stage(log: raftlog.Log, until: str) -> None:
    window = raftlog.windows.tumbling("1m", collect, [])
    event_time = raftlog.EventTime("upstream")
    log.process("forwarded", "upstream", "upstream", window, event_time=event_time, until=until).wait()


def run_regrouped(log: raftlog.Log, group: str, until: str, add: Callable[..., Any], **options: int) -> None:
    source = raftlog.regroup("sales", key="shop", **options)
    window = raftlog.windows.tumbling("1m", add, [])
    settings = {"event_time": raftlog.EventTime(LATENESS_S), "retries": 0, "on_error": "raise"}
    log.process(source, group, group, window, until=until, **settings).wait()


def regrouped_of(level: int) -> dict[str, dict[str, int]]:
    """Return the last options of each ``regroup`` by its group, which is also the name of its sink."""
    pipelines = {"regrouped": (REGROUP_LEVEL, {}), "widened": (GROWTH_LEVEL, {"partitions": 4})}
    return {group: options for group, (first_level, options) in pipelines.items() if level >= first_level}


def write(log: raftlog.Log, manifest: Manifest) -> None:
    regrouped = regrouped_of(manifest.level)
    for topic in ("sales", "forwarded", "upstream", *regrouped):
        log.create_topic(topic, partitions=2, config=FOREVER)

    send_events(log, "sales", BOTH_STAGES)
    run_first_stage(log, "end")
    run_second_stage(log, "end")
    for group, options in regrouped.items():
        run_regrouped(log, group, "end", collect)
        if options:
            run_regrouped(log, group, "end", collect, **options)

    send_events(log, "sales", BACKLOG)
    run_first_stage(log, "end")
    for group, options in regrouped.items():
        with pytest.raises(raftlog.errors.ProcessingFailed):
            run_regrouped(log, group, "end", fail, **options)

    # Without its source, the backlog can only come from the topics between the stages.
    ends = {("sales", each.index): each.end_offset for each in log.describe_topic("sales").partitions}
    log.delete_records("sales", ends)


def check(log: raftlog.Log, manifest: Manifest) -> None:
    regrouped = regrouped_of(manifest.level)
    send_events(log, "sales", IN_TIME)
    run_first_stage(log, "drain")
    run_second_stage(log, "drain")
    for group, options in regrouped.items():
        run_regrouped(log, group, "drain", collect, **options)

    expected = windows.expected_results(windows.PIPELINES["tumbling"], PROCESSED + IN_TIME)
    for sink in ("upstream", *regrouped):
        assert windows.results(log, sink) == expected, sink
