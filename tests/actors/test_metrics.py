"""Tests how samples are published as Ray metrics, using fake counters, gauges and histograms."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from typing import Any

import pytest

from raftlog.telemetry.catalogue import AGGREGATED_TAG, Kind, Metric, Sample

pytestmark = pytest.mark.filterwarnings("ignore")  # importing Ray emits warnings about Ray's own code

SENT = Metric("raftlog_sent_total", Kind.COUNTER, "Sent.", ("topic",))
LAG = Metric("raftlog_lag_records", Kind.GAUGE, "Lag.", ("group",))
WAIT = Metric("raftlog_wait_seconds", Kind.HISTOGRAM, "Waiting.")


class Instrument:
    """The base class of the fake Ray metrics, which records every reported value."""

    reported: list[tuple[str, float, dict[str, str]]]

    def __init__(self, name: str, says: str, *rest: Any) -> None:
        self.name = name
        self.keys = rest[-1]

    def _record(self, value: float, tags: dict[str, str]) -> None:
        assert set(tags) == set(self.keys)
        self.reported.append((self.name, value, tags))


class FakeCounter(Instrument):
    def inc(self, value: float, tags: dict[str, str]) -> None:
        assert value > 0, "Ray rejects increments that are not positive"
        self._record(value, tags)


class FakeGauge(Instrument):
    def set(self, value: float, tags: dict[str, str]) -> None:
        self._record(value, tags)


class FakeHistogram(Instrument):
    def observe(self, value: float, tags: dict[str, str]) -> None:
        self._record(value, tags)


@pytest.fixture
def reported(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[tuple[str, float, dict[str, str]]]]:
    """Install the fake metrics, and return the list of (name, value, tags) that are reported to them."""
    from raftlog.actors import metrics

    Instrument.reported = []
    monkeypatch.setattr(metrics, "Counter", FakeCounter)
    monkeypatch.setattr(metrics, "Gauge", FakeGauge)
    monkeypatch.setattr(metrics, "Histogram", FakeHistogram)
    return reported_values()


def reported_values() -> Any:
    return Instrument.reported


def make() -> Any:
    from raftlog.actors.metrics import RayMetrics

    return RayMetrics(cluster="default", broker="2")


def publish(metrics, samples):
    asyncio.run(metrics.publish(samples))


def tags(**others: str) -> dict[str, str]:
    return {"cluster": "default", "broker": "2", **others}


def test_counters_report_increments_to_ray(reported: list[Any]) -> None:
    metrics = make()
    for total in (0, 5, 5, 12):
        publish(metrics, [Sample(SENT, (total,), ("orders",))])
    named = tags(topic="orders")
    assert reported == [
        ("raftlog_sent_total", 0, named),
        ("raftlog_sent_total", 5, named),
        ("raftlog_sent_total", 7, named),
    ]


def test_series_that_are_merged_are_not_counted_twice(reported: list[Any]) -> None:
    metrics = make()
    publish(metrics, [Sample(SENT, (40,), ("orders",)), Sample(SENT, (2,), ("bills",))])
    reported.clear()
    publish(metrics, [Sample(SENT, (50,), (AGGREGATED_TAG,))])
    publish(metrics, [Sample(SENT, (53,), (AGGREGATED_TAG,))])
    assert [value for _, value, _ in reported] == [0, 3]


def test_a_gauge_that_disappears_is_reported_as_zero_once(reported: list[Any]) -> None:
    metrics = make()
    publish(metrics, [Sample(LAG, (7,), ("billing",)), Sample(LAG, (1,), ("other",))])
    reported.clear()
    publish(metrics, [Sample(LAG, (2,), ("other",))])
    assert reported == [
        ("raftlog_lag_records", 2, tags(group="other")),
        ("raftlog_lag_records", 0, tags(group="billing")),
    ]
    reported.clear()
    publish(metrics, [Sample(LAG, (3,), ("other",))])
    assert reported == [("raftlog_lag_records", 3, tags(group="other"))]


def test_counters_of_a_recreated_topic_continue(reported: list[Any]) -> None:
    metrics = make()
    for total in (7, 2, 3):
        publish(metrics, [Sample(SENT, (total,), ("orders",))])
    assert [value for _, value, _ in reported] == [7, 2, 1]


def test_the_total_number_of_series_sent_to_ray_is_limited(
    reported: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.actors.metrics.SERIES_PER_METRIC_MAX", 3)
    metrics = make()
    for number in range(50):
        groups = [(f"group-{each}",) for each in (number, number + 1)]
        publish(
            metrics,
            [Sample(LAG, (2,), each) for each in groups] + [Sample(SENT, (5,), each) for each in groups],
        )
    assert {named["group"] for _, _, named in reported if "group" in named} == {
        "group-0",
        "group-1",
        "group-2",
        "*",
    }
    assert sum(value for name, value, _ in reported if name == SENT.name) == 5 * 51
    assert reported[-2][1:] == (4, tags(group="*")) or reported[-1][1:] == (4, tags(group="*"))
    assert len(metrics._totals) <= 3 + 2


def test_every_histogram_observation_is_reported(reported: list[Any]) -> None:
    publish(make(), [Sample(WAIT, [0.1, 0.2]), Sample(WAIT, [])])
    assert reported == [("raftlog_wait_seconds", value, tags()) for value in (0.1, 0.2)]


def test_export_continues_after_a_sampler_error(
    reported: list[Any], caplog: pytest.LogCaptureFixture
) -> None:
    from raftlog.actors.metrics import export

    turns: list[str] = []

    def sample(late: float) -> list[Sample]:
        turns.append("sample")
        if turns.count("sample") == 2:
            raise ValueError("bang")
        if turns.count("sample") == 5:
            raise asyncio.CancelledError
        return [Sample(LAG, (late,), ("g",))]

    async def survey() -> None:
        turns.append("survey")

    with pytest.raises(asyncio.CancelledError), caplog.at_level(logging.ERROR, "raftlog.actors"):
        asyncio.run(export(make(), 0.001, sample, survey))
    assert turns == ["survey", "sample", "sample", "sample", "survey", "sample", "sample"]
    assert len(reported) == 3
    assert all(value >= 0 for _, value, _ in reported)
    assert "bang" in caplog.text
