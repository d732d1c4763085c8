"""Tests the counters on hot paths, the merging of samples, and the uniqueness of metric names."""

import re

from raftlog.telemetry import catalogue
from raftlog.telemetry.catalogue import (
    AGGREGATED_TAG,
    BROKER_METRICS,
    CLUSTER_METRICS,
    DEPLOYMENT_METRICS,
    Kind,
    Metric,
    Sample,
)
from raftlog.telemetry.counters import SAMPLES_PER_INTERVAL, Counters, Latency
from raftlog.telemetry.series_limit import limit_series

LAG = Metric("lag", Kind.GAUGE, "", ("group", "topic", "partition"))


def measure(latency: Latency, times: int) -> int:
    """Simulate ``times`` events, and return how many of them were timed."""
    timed = 0
    for _ in range(times):
        latency.count += 1
        if latency.count >= latency.next:
            latency.add(0.5)
            timed += 1
    return timed


def test_all_events_are_timed_when_there_are_few() -> None:
    latency = Latency()
    assert measure(latency, 10) == 10
    assert latency.take() == [0.5] * 10
    assert latency.take() == []


def test_evenly_spread_sample_is_timed_when_there_are_many() -> None:
    latency = Latency()
    measure(latency, 100_000)
    assert len(latency.take()) <= 2 * SAMPLES_PER_INTERVAL, "the number of stored samples should be bounded"
    assert SAMPLES_PER_INTERVAL * 0.9 <= measure(latency, 100_000) <= SAMPLES_PER_INTERVAL * 1.1
    assert latency.count == 200_000, "every event should be counted, even if it is not timed"
    latency.take()
    measure(latency, 10)
    latency.take()
    assert measure(latency, 10) >= 9, "events should be timed again once the rate has dropped"


def test_traffic_counts_outlive_their_replicas() -> None:
    counters = Counters(lambda: 0.0)
    counters.traffic("orders").records_in += 3
    counters.traffic("orders").bytes_in += 300
    counters.traffic("bills").records_in += 1
    counters.elections_won += 2
    assert counters.totals() == {"records_in": 4, "bytes_in": 300, "bytes_out": 0, "elections_won": 2}


def test_deleted_topics_count_only_in_the_totals() -> None:
    counters = Counters(lambda: 0.0)
    for number in range(100):
        counters.traffic(f"topic-{number}").records_in += 1
        counters.forget_deleted(["topic-0"])
    assert counters.topics.keys() == {"topic-0"}
    assert counters.totals()["records_in"] == 100


def test_series_below_the_limit_are_not_aggregated() -> None:
    samples = [Sample(LAG, (each,), ("g", "t", str(each))) for each in range(5)]
    assert limit_series(samples, 5) == samples


def test_excess_series_are_aggregated_starting_with_the_last_tag() -> None:
    samples = [
        Sample(LAG, (1,), (f"g{g}", f"t{t}", str(p))) for g in range(3) for t in range(4) for p in range(5)
    ]
    by_topic = limit_series(samples, 59)
    assert len(by_topic) == 12
    assert {sample.tags[2] for sample in by_topic} == {AGGREGATED_TAG}
    assert {sample.values for sample in by_topic} == {(5,)}
    by_group = limit_series(samples, 11)
    assert [(sample.tags, sample.values) for sample in by_group] == [
        ((f"g{each}", AGGREGATED_TAG, AGGREGATED_TAG), (20,)) for each in range(3)
    ]
    assert limit_series(samples, 2) == [Sample(LAG, (60,), (AGGREGATED_TAG, AGGREGATED_TAG, AGGREGATED_TAG))]


def test_the_catalogue_names_every_metric_once_by_the_conventions() -> None:
    listed = BROKER_METRICS + CLUSTER_METRICS + DEPLOYMENT_METRICS
    defined = [each for each in vars(catalogue).values() if isinstance(each, Metric)]
    assert sorted(listed) == sorted(defined, key=lambda each: each.name)
    assert len({each.name for each in listed}) == len(listed)
    for each in listed:
        assert re.fullmatch(r"raftlog_[a-z_]+", each.name)
        assert each.name.endswith("_total") == (each.kind is Kind.COUNTER), each.name
        assert each.kind is not Kind.HISTOGRAM or each.name.endswith("_seconds")
        assert each.description.endswith(".") or each.description.endswith("does.") or ")" in each.description
        assert not {"cluster", "broker"} & set(each.tags)
