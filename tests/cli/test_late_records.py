"""What ``raftlog groups`` says about the late records of a pipeline."""

import pytest

from raftlog import EventTime, agg, windows


@pytest.mark.slow
def test_the_count_survives_a_restart_and_a_rewind_warns_of_a_replay(run, cluster):
    log, window = cluster.log, windows.tumbling("1m", agg.count())
    for topic in ("clicks", "totals"):
        log.create_topic(topic, partitions=1)

    def process(*times):
        with log.producer() as producer:
            for each in times:
                producer.send("clicks", b"{}", b"k", timestamp_ms=each)
        log.process("clicks", "totals", "g", window, event_time=EventTime("10s"), until="end").wait()

    def describe():
        return " ".join(run("groups", "describe", "g").stdout.split())

    process(3_600_000, 3_600_000, *range(77))  # A single record that is far ahead would be an outlier.
    for broker in range(3):
        cluster.kill_broker(broker)
    for broker in range(3):
        cluster.restart_broker(broker)
    assert "late records: 77 they were late by up to 59m" in describe()
    process(0)
    assert "late records: 78 (1 of 1 in the last five minutes)" in describe()
    assert 'EventTime(lateness="59m1s")' in describe()
    assert (
        "a replay can find more late records"
        in run("groups", "rewind", "g", "--to", "earliest", input="n\n").stderr
    )
