"""Runs windows through the state engine without I/O, and compares them with a model of Flink's rules."""

import json
import pickle
import random
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from raftlog import EventTime, Record, serde, windows
from raftlog.errors import ConfigError
from raftlog.processing.calling.call_watch import CallWatch
from raftlog.processing.calling.output import Converter
from raftlog.processing.engine.call import StateCall
from raftlog.processing.engine.step import Step
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.planning.arguments import describe_work
from raftlog.processing.stored_state.layout import split_address, value_of
from raftlog.processing.stored_state.window_blocks import by_end, open_windows
from tests.processing.aggregates.aggregates_kit import Skipping

HOUR = 3_600_000
TEXT = serde.Serde(lambda items: json.dumps(items).encode(), json.loads)


class Engine:
    """Drives the state engine for one partition directly, without a cluster."""

    def __init__(self, fn, lateness_ms=0):
        work = describe_work("in", "out", "g", fn, None, {"event_time": EventTime(f"{lateness_ms}ms")})
        self.call = StateCall(work, fn, Converter(work, None))
        self.call.update_limits(2**60, 1 << 20)
        self.part = PartitionState.empty(0, work, self.call.operator)
        self.results, self.late = [], []

    def feed(self, rows):
        records = [Record("in", 0, 0, at, key, b"") for key, at in rows]
        self.part.inputs[0].receive(records, 0)
        return self.run()

    def drain(self):
        self.part.drain()
        return self.run()

    def run(self):
        while self.part.has_work():
            step = Step(self.call, Skipping(), [self.part])
            step.run(CallWatch(0.0), 10**9)
            assert step.failure is None, step.failure.error
            for item in step.items[self.part]:
                if item.kind == "late":
                    self.late.append((item.record.key, item.record.timestamp_ms))
                else:
                    self.results += [(each.key, *json.loads(each.value).values()) for each in item.outputs]
        return self

    def commit(self):
        self.part.note_committed(self.part.progress())

    def rewrite_in_format_1(self):
        """Move all windows of each key into its main entry, where release 1.1 stored them."""
        codec, store, rows_by_key = self.call.operator._codec, self.part.store, {}
        for address, entry in list(store.entries.items()):
            key, slot = split_address(address)
            rows_by_key.setdefault(key, []).extend(codec.decode(slot, value_of(entry)))
            store.put(address, None)
        for key, rows in rows_by_key.items():
            rows.sort(key=by_end)
            store.put(b"k" + key, b"%d %s" % (rows[0][1] - 1, codec.encode_list(rows)))
        self.commit()


def note(times, record):
    times.append(record.timestamp_ms)
    return times


def count(n, _):
    return n + 1


def model(rows, lateness, size, step=None, offset=0):
    """Apply the rules of Flink's WindowOperator. Without a step, ``size`` is the gap of a session."""
    watermark, still_open, closed, late = -(10**9), {}, [], []
    for key, at in rows:
        if step is None:
            touched = [
                each for each in still_open if each[0] == key and each[1] <= at + size and at <= each[2]
            ]
            start, end = min([at, *(w[1] for w in touched)]), max([at + size, *(w[2] for w in touched)])
            mine = [(key, start, end)] if end - 1 > watermark else []
            if touched:
                still_open[mine[0]] = [time for each in touched for time in still_open.pop(each)]
        else:
            starts = [start for start in range(at - size + 1, at + 1) if (start - offset) % step == 0]
            mine = [(key, start, start + size) for start in starts if start + size - 1 > watermark]
        for each in mine:
            still_open.setdefault(each, []).append(at)
        late += [] if mine else [(key, at)]
        watermark = max(watermark, at - lateness - 1)
        closed += [(*each, still_open.pop(each)) for each in list(still_open) if each[2] - 1 <= watermark]
    return closed + [(*each, times) for each, times in still_open.items()], late


def normalised(results):
    return sorted((*window, sorted(times)) for *window, times in results)


@pytest.mark.slow_cases(
    "(20, 5, 0)-new format-default",
    "(20, 5, 0)-new format-own serde",
    "(23, 7, 2)-new format-own serde",
    "(23, 7, 2)-upgraded-own serde",
)
@pytest.mark.parametrize("encoding", [serde.json, TEXT], ids=["default", "own serde"])
@pytest.mark.parametrize("rewrite_at", [None, 60], ids=["new format", "upgraded"])
@pytest.mark.parametrize(
    "shape",
    [
        (10, 10, 0),
        (10, 10, 3),
        (20, 5, 0),
        (23, 7, 2),
        pytest.param((70, 1, 0), marks=pytest.mark.slow),
        (4, None, 0),
    ],
    ids=str,
)
def test_results_and_late_records_follow_the_rules_of_flink(shape, rewrite_at, encoding):
    size, step, offset = shape
    if step is None:
        window = windows.session(f"{size}ms", note, [], list.__add__, serde=encoding)
    else:
        window = windows.hopping(f"{size}ms", f"{step}ms", note, [], serde=encoding, offset=f"{offset}ms")
    for seed, lateness in enumerate((0, 9)):
        rng = random.Random(seed)
        rows = [
            (b"k%d" % rng.randrange(3), max(0, 2 * n - rng.choice([0, 0, 4, 15, 90]))) for n in range(120)
        ]
        engine = Engine(window, lateness)
        for first in range(0, len(rows), 20):
            if first == rewrite_at:
                engine.rewrite_in_format_1()
            results, late = list(engine.results), list(engine.late)
            engine.feed(rows[first : first + 30]).part.roll_back()
            engine.results, engine.late = results, late
            engine.feed(rows[first : first + 20]).commit()
        engine.drain()
        expected, late = model(rows, lateness, *shape)
        assert (normalised(engine.results), engine.late) == (normalised(expected), late)
        assert late
        assert not engine.part.store.entries


@pytest.mark.slow_cases("window1")
@pytest.mark.parametrize(
    "window",
    [
        windows.tumbling("1s", count, 0),
        windows.hopping("3s", "1s", count, 0),
        windows.session("1s", count, 0, max),
    ],
)
def test_a_record_rewrites_only_its_own_windows(window):
    engine = Engine(window, lateness_ms=10**9).feed((b"k", n * 2000) for n in range(1000))
    engine.commit()
    changed = engine.feed([(b"k", 1_000_000)]).part.store.undo
    assert 0 < sum(len(entry or b"") for entry in changed.values()) < 200


@pytest.mark.parametrize("is_format_1", [True, False])
def test_open_windows_can_be_read_from_the_entries(is_format_1):
    engine = Engine(windows.hopping("2s", "1s", note, [], serde=TEXT), 10**6).feed(
        [(b"k", 1500), (b"k", 2500)]
    )
    if is_format_1:
        engine.rewrite_in_format_1()
    blocks = {
        split_address(address)[1]: value_of(entry) for address, entry in engine.part.store.entries.items()
    }
    assert open_windows(blocks, TEXT) == [(0, 2000, [1500]), (1000, 3000, [1500, 2500]), (2000, 4000, [2500])]


def test_early_results_are_marked():
    engine = Engine(windows.tumbling("1s", count, 0, early=True)).feed([(b"k", 1), (b"k", 2), (b"k", 1000)])
    assert [each[1:] for each in engine.results] == [
        (0, 1000, 1, False),
        (0, 1000, 2, False),
        (1000, 2000, 1, False),
        (0, 1000, 2, True),
    ]
    sessions = Engine(windows.session("1s", count, 0, max, early=True)).feed([(b"k", 0), (b"k", 500)]).drain()
    assert [each[1:] for each in sessions.results] == [
        (0, 1000, 1, False),
        (0, 1500, 2, False),
        (0, 1500, 2, True),
    ]


def test_aggregates_keep_their_types_and_sets_are_written_in_order():
    def add(seen, record):
        seen[record.timestamp_ms % 2] = seen.get(record.timestamp_ms % 2, set()) | {str(record.timestamp_ms)}
        return seen

    engine = Engine(windows.tumbling("1s", add, {})).feed((b"k", at) for at in (5, 3, 2, 1, 3)).drain()
    assert engine.results == [(b"k", 0, 1000, {"1": ["1", "3", "5"], "0": ["2"]})]


@pytest.mark.parametrize(
    ("zone", "first_day", "size", "offset", "minutes"),
    [
        ("America/New_York", "2024-03-09", "1d", 0, [1440, 1380, 1440]),
        ("America/New_York", "2024-11-02", "1d", 0, [1440, 1500, 1440]),
        ("America/New_York", "2024-03-09T02:30", "1d", "150m", [1410, 1410, 1440]),  # 02:30 is skipped
        ("America/New_York", "2024-11-02T01:30", "1d", "90m", [1440, 1500, 1440]),  # 01:30 occurs twice
        ("America/New_York", "2024-11-03", "6h", 0, [420, 360]),
        ("America/New_York", "2024-11-03", "1h", 0, [60, 60, 60, 60]),
        ("America/Havana", "2024-11-02", "1d", 0, [1440, 1500, 1440]),  # midnight occurs twice
        ("America/Sao_Paulo", "2018-11-03", "1d", 0, [1440, 1380, 1440]),  # midnight is skipped
        ("Pacific/Apia", "2011-12-29", "1d", 0, [1440, 1440]),  # a whole day is skipped
        ("Asia/Kathmandu", "2024-01-01", "1h", 0, [60, 60]),
        ("Europe/Berlin", "2024-03-25", "7d", "4d", [7 * 1440 - 60]),  # a week that begins on Monday
    ],
)
def test_windows_follow_the_clocks_of_a_time_zone(zone, first_day, size, offset, minutes):
    start = int(datetime.fromisoformat(first_day).replace(tzinfo=ZoneInfo(zone)).timestamp()) * 1000
    rows = [(b"k", start + minute * 60_000) for minute in range(0, sum(minutes), 15)]
    engine = Engine(windows.tumbling(size, count, 0, offset=offset, timezone=zone)).feed(rows).drain()
    bounds = [start + sum(minutes[:n]) * 60_000 for n in range(len(minutes) + 1)]
    assert engine.results == [(b"k", *bounds[n : n + 2], each // 15) for n, each in enumerate(minutes)]


@pytest.mark.parametrize("day", ["2024-04-06", "2024-10-05"])
@pytest.mark.parametrize(("size", "step"), [(60, 60), (20, 20), (30, 30), (60, 20)])
def test_windows_stay_aligned_when_the_clocks_change_by_half_an_hour(day, size, step):
    first = int(datetime.fromisoformat(f"{day}T09:00Z").timestamp()) * 1000
    times = range(first, first + 12 * HOUR, 300_000)
    window = windows.hopping(f"{size}m", f"{step}m", note, [], timezone="Australia/Lord_Howe")
    results = Engine(window).feed([(b"k", at) for at in times]).drain().results
    for _, start, end, seen in results:
        assert seen == [at for at in times if start <= at < end]
    if size == step:
        assert [each[2] for each in results[:-1]] == [each[1] for each in results[1:]]


def test_hopping_days_in_a_time_zone():
    noon = int(datetime(2024, 3, 31, 12, tzinfo=ZoneInfo("Europe/Berlin")).timestamp()) * 1000
    window = windows.hopping("2d", "1d", count, 0, timezone=ZoneInfo("Europe/Berlin"))
    results = Engine(window).feed([(b"k", noon)]).drain().results
    assert [((start - noon) / HOUR, (end - noon) / HOUR) for _, start, end, _ in results] == [
        (-35, 12),
        (-11, 36),
    ]


def test_a_window_that_has_run_can_be_pickled():
    window = windows.tumbling("1d", note, [], timezone="Asia/Tokyo")
    first = Engine(window).feed([(b"k", 5)]).drain().results
    assert Engine(pickle.loads(pickle.dumps(window))).feed([(b"k", 5)]).drain().results == first


@pytest.mark.parametrize(
    "options",
    [{"timezone": "Mars/Olympus"}, {"timezone": 2}, {"timezone": ""}, {"offset": -1}, {"early": "1s"}],
)
def test_invalid_options_are_rejected(options):
    with pytest.raises(ConfigError, match=next(iter(options))):
        windows.tumbling("1d", count, 0, **options)


@pytest.mark.parametrize(
    ("add", "error"),
    [
        (lambda total, _: 1 // (1 - total), "ZeroDivisionError"),
        (lambda total, _: "x" * (total << 20) or 1, "RecordTooLarge"),
    ],
)
def test_a_record_that_fails_in_an_open_window_changes_nothing(add, error):
    engine = Engine(windows.tumbling("1s", add, 0)).feed([(b"k", 0)])
    part, record = engine.part, Record("in", 0, 1, 500, b"k", b"")
    before = dict(part.store.entries), part.progress()
    part.inputs[0].receive([record], 0)
    step = Step(engine.call, Skipping(), [part])
    step.run(CallWatch(0.0), 10)
    assert (type(step.failure.error).__name__, step.current.record) == (error, record)
    assert (part.store.entries, part.progress()) == before
