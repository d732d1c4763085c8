"""The benchmarks alternate their contenders, and reject a measurement whose output is wrong."""

from functools import partial

import pytest
from _records import events, orders
from _rounds import alternate
from _workloads import Load, latency, throughput
from contenders.base import UNCOUNTED, free_ports
from process import check_copy


class Counting:
    """A contender that only counts records, and reports ``lost`` fewer than it acknowledged."""

    def __init__(self, lost=0):
        self.lost = lost
        self.counts = {}

    def create(self, topic, partitions):
        self.counts[topic] = 0

    def delete(self, topic):
        del self.counts[topic]

    def held(self, topic):
        return self.counts[topic] - self.lost

    def produce(self, topic, values, seconds):
        self.counts[topic] += UNCOUNTED + len(values)
        return len(values), seconds

    def sequential(self, topic, value, count):
        self.counts[topic] += UNCOUNTED + count
        return [(number + 1) / 1000 for number in range(count)]

    end_to_end = sequential


def test_each_round_starts_with_the_next_contender(monkeypatch):
    monkeypatch.setattr("_rounds.os.sync", lambda: None)
    order = []

    def run(name):
        order.append(name)
        return {"place": len(order)}

    results = alternate("test", {name: partial(run, name) for name in "ab"}, rounds=2)
    assert order == ["a", "b", "b", "a"]
    assert results == {"a": {"place": [1, 4]}, "b": {"place": [2, 3]}}


def test_figures_have_the_units_that_their_names_say():
    assert throughput(Counting(), Load("produce", 100), seconds=0.5) == {"mb_per_s": 2.0}
    found = latency(Counting(), calls=100)
    assert (found["ack_p50_ms"], found["end_to_end_p99_ms"]) == pytest.approx((50, 99))


@pytest.mark.parametrize(
    "measure", [partial(latency, calls=10), partial(throughput, load=Load("produce", 1000), seconds=1)]
)
def test_a_lost_record_fails_the_measurement_and_the_topic_is_deleted(measure):
    contender = Counting(lost=1)
    with pytest.raises(ValueError, match="were acknowledged, but the topic holds"):
        measure(contender)
    assert contender.counts == {}


def test_a_copy_may_interleave_keys_but_must_otherwise_be_exact():
    source = events(1000)
    records = list(zip(*source, strict=True))
    check_copy(source, sorted(records, key=lambda record: record[0], reverse=True))
    for wrong in (records[1:], [*records, records[0]], [*records[1:], records[1]], records[::-1]):
        with pytest.raises(ValueError, match="not a copy"):
            check_copy(source, wrong)


@pytest.mark.parametrize(("generate", "size"), [(orders, 200), (events, 100)])
def test_records_have_about_the_size_that_the_manual_states(generate, size):
    assert generate(1000).value_bytes / 1000 == pytest.approx(size, rel=0.1)


def test_free_ports_differ():
    assert len(set(free_ports(6))) == 6
