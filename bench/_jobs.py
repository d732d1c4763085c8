"""Lists the windows and joins that ``operators.py`` measures. This file also runs with release 1.9.0."""

import json
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import _answers
from _answers import Answers
from _clicks import LATENESS_MS, WINDOW_MS
from _inputs import Input, Row

import raftlog
from raftlog import agg, joins, windows

HOUR_MS: Final = 3_600_000
GAP_MS: Final = 10_000
GAIN_MIN: Final = 0.85
"""No job may be slower than this share of release 1.9.0's rate."""


class Job(NamedTuple):
    """A program, its input and its correct results.

    Args:
        title: The job's name in the manual.
        input: What it reads. If the records are keyed by user, the program regroups them by page.
        operator: The window or the join.
        answers: Computes the correct results from the input.
        records: The sizes of the backlogs with which it is measured.
        is_also_live: Whether it is also measured on a live stream.
        gain: The target for its rate per core, as a multiple of release 1.9.0's.
        flink: The Java class of the same job in Flink, and that job's options.
        flink_gain: The target for its rate per core, as a multiple of Flink's.
        lateness_ms: The lateness of its event time.
        event_time: Further arguments of ``EventTime``.
        settings: Further arguments of ``log.process``.
        has_early_results: Whether it writes results before their windows close.
    """

    title: str
    input: Input
    operator: Any
    answers: Callable[[Sequence[Row]], Answers]
    records: tuple[int, ...] = (15_000, 60_000)
    is_also_live: bool = False
    gain: float = GAIN_MIN
    flink: tuple[str, ...] = ()
    flink_gain: float | None = None
    lateness_ms: int = LATENESS_MS
    event_time: Mapping[str, Any] = {}
    settings: Mapping[str, Any] = {}
    has_early_results: bool = False

    def start(self, log: raftlog.Log, topics: Sequence[str], sink: str, **settings: Any) -> Any:
        """Start the program, as a group that is named after its sink."""
        source: Any = list(topics)
        if self.input.keyed_by == "user":
            source = raftlog.regroup(topics[0], "page")
        # Release 1.9.0 skips invalid records without being asked to.
        if self.input.invalid and "dead_letter_on" in raftlog.config.ProcessConfig.model_fields:
            settings["dead_letter_on"] = raftlog.errors.InvalidRecord
        event_time = raftlog.EventTime(self.lateness_ms / 1000, **self.event_time)
        return log.process(
            source, sink, sink, self.operator, event_time=event_time, **self.settings, **settings
        )


def _count(total: int, _record: raftlog.Record) -> int:
    return total + 1


def _both_values(left: Any, right: Any) -> Any:
    return left.value if right is None else left.value + right.value


def _as_dict(left: Any, right: Any) -> dict[str, int]:
    return {"at": left.timestamp_ms, "after_ms": left.timestamp_ms - right.timestamp_ms}


def _mostly_both_values(left: Any, right: Any) -> Any:
    return None if left.key.endswith(b"00") else left.value + right.value


def _key(left: Any, _right: Any) -> Any:
    return left.key


def _window(
    title: str, shape: Input, operator: Any, summary: Any, size_ms: int = WINDOW_MS, **more: Any
) -> Job:
    return Job(title, shape, operator, partial(_answers.fixed_windows, summary, size_ms), **more)


def _session(title: str, operator: Any, summary: Any) -> Job:
    return Job(title, _BY_PAGE, operator, partial(_answers.sessions, summary, GAP_MS), is_also_live=True)


def _join(title: str, kind: Callable[[Any], Any], combine: Callable[[Any, Any], Any], **more: Any) -> Job:
    return Job(title, _PAIRS, kind(combine), partial(_answers.pairs, combine), **more)


_TOTALS: Final = {"clicks": agg.count(), "users": agg.approx_distinct("user")}
_SALES: Final = {"revenue": agg.sum("amount"), "largest": agg.max("amount"), "buyers": agg.distinct("user")}
_MINUTES: Final = windows.tumbling("1m", _TOTALS)
_BY_PAGE: Final = Input("page", apart_ms=5)
_PAIRS: Final = Input("pair", topics=2, apart_ms=5)

_pipeline = partial(
    _window, operator=_MINUTES, summary=_answers.totals, records=(1_000_000,), event_time={"idle": "1m"}
)
_sum = partial(
    _window,
    operator=windows.tumbling("1m", agg.sum("user")),
    summary=_answers.sum_of_users,
    records=(1_000_000,),
    flink=("WindowJob",),
    lateness_ms=200,
)
_totals = partial(_window, shape=_BY_PAGE, operator=_MINUTES, summary=_answers.totals)
_large_join = partial(_join, records=(400_000,), gain=4)
_seconds = partial(joins.interval, before="10s", after=0)
_hour = partial(joins.interval, before="1h", after="1h")

TARGETS: Final = {
    "readme": _pipeline("the README's pipeline", Input("user"), gain=4, flink=("ClickJob",), flink_gain=1),
    "readme-keys": _pipeline(
        "the same with 100,000 keys",
        Input("user", pages=100_000),
        gain=4.5,
        flink=("ClickJob",),
        flink_gain=1.5,
    ),
    "readme-skewed": _pipeline(
        "the same with a sum, a maximum and distinct strings, over skewed keys",
        Input("user", is_skewed=True),
        operator=windows.tumbling("1m", _SALES),
        summary=_answers.sales,
        gain=3,
    ),
    "readme-invalid": _pipeline("the same with 1 % invalid values", Input("user", invalid=0.01), gain=3),
    "readme-batches": _pipeline(
        "the same with input batches of five", Input("user", batch_records=5), gain=3
    ),
    "sum": _sum("`agg.sum` without `regroup`, 1,000 keys", Input("page"), gain=1, flink_gain=0.85),
    "sum-keys": _sum("the same with 100,000 keys", Input("page", pages=100_000), gain=2.3, flink_gain=1.4),
    "interval": _large_join(
        "`joins.interval` that returns bytes", _seconds, _both_values, flink=("JoinJob", "interval")
    ),
    "interval-dicts": _large_join(
        "the same with dicts", _seconds, _as_dict, flink=("JoinJob", "interval", "dicts")
    ),
    "as-of": _large_join(
        "`joins.as_of` that returns bytes", joins.as_of, _both_values, flink=("JoinJob", "as_of")
    ),
    "as-of-dicts": _large_join(
        "the same with dicts", joins.as_of, _as_dict, flink=("JoinJob", "as_of", "dicts")
    ),
}
"""The jobs that are tuned for large backlogs."""

KINDS: Final = {
    "tumbling": _totals('`tumbling("1m")`', is_also_live=True),
    "regroup": _totals("the same after a `regroup`", shape=Input("user", apart_ms=5), is_also_live=True),
    "deserializer": _totals(
        "the same with a `value_deserializer`", settings={"value_deserializer": json.loads}
    ),
    "regroup-deserializer": _totals(
        "the same with both", shape=Input("user", apart_ms=5), settings={"value_deserializer": json.loads}
    ),
    "time-function": _totals(
        "the same with a timestamp function", event_time={"timestamp": lambda record: record.timestamp_ms}
    ),
    "two-sources": _totals("the same with two sources", shape=_BY_PAGE._replace(topics=2)),
    "early-batch": _totals(
        'the same with `early="batch"`',
        operator=windows.tumbling("1m", _TOTALS, early="batch"),
        is_also_live=True,
        has_early_results=True,
    ),
    "early": _totals(
        "the same with `early=True`",
        operator=windows.tumbling("1m", _TOTALS, early=True),
        is_also_live=True,
        has_early_results=True,
    ),
    "tumbling-function": _window(
        '`tumbling("1m")` with a function',
        _BY_PAGE,
        windows.tumbling("1m", _count, 0),
        len,
        is_also_live=True,
    ),
    "hour": _totals(
        '`hopping("1h", "1m")`',
        operator=windows.hopping("1h", "1m", _TOTALS),
        size_ms=HOUR_MS,
        is_also_live=True,
    ),
    "day": _totals(
        '`hopping("24h", "1m")`',
        operator=windows.hopping("24h", "1m", _TOTALS),
        size_ms=24 * HOUR_MS,
        is_also_live=True,
    ),
    "hour-function": _window(
        '`hopping("1h", "1m")` with a function',
        _BY_PAGE,
        windows.hopping("1h", "1m", _count, 0),
        len,
        HOUR_MS,
        is_also_live=True,
    ),
    "session": _session('`session("10s")`', windows.session(GAP_MS / 1000, _TOTALS), _answers.totals),
    "session-function": _session(
        '`session("10s")` with a function', windows.session(GAP_MS / 1000, _count, 0, int.__add__), len
    ),
    "join": _join("`joins.interval` within an hour", _hour, _both_values, is_also_live=True),
    "join-dicts": _join("the same, returning dicts", _hour, _as_dict),
    "join-none": _join("the same, sometimes returning None", _hour, _mostly_both_values),
    "join-time-field": _join(
        "the same with a time field", _hour, _both_values, event_time={"timestamp": "at"}
    ),
    "join-json": _join(
        "the same with `raftlog.serde.json`", _hour, _key, settings={"value_deserializer": raftlog.serde.json}
    ),
    "join-left": _join(
        '`joins.interval` within 10 s, with `how="left"`',
        partial(_seconds, how="left"),
        _both_values,
        is_also_live=True,
    ),
    "join-as-of": _join("`joins.as_of`", joins.as_of, _both_values, is_also_live=True),
}
"""Ordinary programs, which must not become slower. Two sizes show whether a cost grows with the backlog."""

MILLION_KEYS: Final = "million-keys"
JOBS: Final = {
    **TARGETS,
    **KINDS,
    MILLION_KEYS: _pipeline(
        "the README's pipeline, with all keys in one window", Input("user", pages=None, partitions=1)
    ),
}
