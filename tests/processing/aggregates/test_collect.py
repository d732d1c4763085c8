"""``agg.collect`` lists a window's values in order of event time, in every kind of window."""

import random

import pytest

import raftlog
from raftlog import EventTime, agg, windows
from raftlog.errors import RaftlogError
from raftlog.testing import LocalCluster, ProcessDriver

NOON_MS = 1_700_000_040_000
WINDOWS = {
    "tumbling": lambda what: windows.tumbling("1m", what),
    "hopping": lambda what: windows.hopping("2m", "1m", what),
    "session": lambda what: windows.session("1m", what),
}


@pytest.mark.parametrize("source", ["in", raftlog.regroup("in", key="k")], ids=["plain", "regrouped"])
@pytest.mark.parametrize("is_named", [False, True])
@pytest.mark.parametrize("kind", WINDOWS)
def test_values_come_in_order_of_time_and_then_of_arrival(kind, is_named, source):
    rng = random.Random(1)
    # The first values look like the stored form of another aggregate.
    rows = [(0, "agg.mean"), (0, 6), (0, 2)]
    rows += [(rng.randrange(1, 9), rng.choice([None, True, "é", 1.5, 2**70, n])) for n in range(200)]
    what = {"xs": agg.collect("x"), "n": agg.count()} if is_named else agg.collect("x")
    driver = ProcessDriver(source=source, fn=WINDOWS[kind](what), event_time=EventTime("10s", "at"))
    for some in (rows[:3], rows[3:150], rows[150:]):
        driver.send_batch([{"k": "a", "at": NOON_MS + at, "x": x} for at, x in some], keys=["a"] * len(some))

    values = [x for _, x in sorted(rows, key=lambda row: row[0]) if x is not None]
    expected = {"xs": values, "n": len(rows)} if is_named else values
    results = [each.json()["value"] for each in driver.drain()]
    assert repr(results) == repr([expected] * (2 if kind == "hopping" else 1))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["tumbling", "session"])
def test_a_list_that_is_too_large_stops_the_worker_and_loses_nothing(kind):
    values = [random.Random(number).randbytes(5000).hex() for number in range(1000)]
    with LocalCluster() as cluster:
        log = cluster.log
        log.create_topic("in")
        log.create_topic("out")
        with log.producer() as producer:
            for value in values:
                producer.send("in", {"x": value}, key="a", timestamp_ms=NOON_MS)

        def run():
            window = WINDOWS[kind](agg.collect("x"))
            log.process("in", "out", "g", window, event_time=EventTime("1s"), until="drain").wait(20)

        with pytest.raises(RaftlogError, match="max_message_bytes"):
            run()
        for topic in ("g.state", "out"):
            log.alter_topic(topic, {"max_message_bytes": 16 << 20})
        run()
        with log.consumer("out") as consumer:
            assert [each.json()["value"] for each in consumer.records(until="end")] == [values]
