"""Tests ``raftlog groups rewind`` against real brokers."""

import json
from uuid import uuid4

import pytest
from waiting import until

from raftlog import EventTime, State, windows
from raftlog.errors import StateMismatch


class Pipeline:
    """Counts the records of two topics."""

    def __init__(self, log):
        self.log, self.group = log, uuid4().hex
        self.sources, self.sink = [f"{self.group}-a", f"{self.group}-b"], f"{self.group}-out"
        for topic in (*self.sources, self.sink):
            log.create_topic(topic)

    def write(self, time):
        with self.log.producer() as producer:
            for topic in self.sources:
                producer.send(topic, b"", key=b"k", timestamp_ms=time)

    def drain(self):
        window = windows.tumbling("3650d", lambda n, _: n + 1, 0)
        self.log.process(
            self.sources, self.sink, self.group, window, until="drain", event_time=EventTime(0)
        ).wait()
        with self.log.consumer(self.sink, value_deserializer=json.loads) as consumer:
            return [each.value["value"] for each in consumer.records(until="end")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("to", "have_offsets_expired", "total"),
    [("earliest", False, 6), ("1970-01-02T00:00:00Z", False, 4), ("current", False, 2), ("current", True, 2)],
)
def test_a_drained_pipeline_is_rewound(run, cluster, to, have_offsets_expired, total):
    log, pipeline = cluster.log, Pipeline(cluster.log)
    pipeline.write(0)
    pipeline.write(10**8)
    assert pipeline.drain() == [4]
    log.alter_topic(f"{pipeline.group}.state", {"max_message_bytes": 2_000_000})
    pipeline.write(10**9)
    with pytest.raises(StateMismatch, match="groups rewind"):
        pipeline.drain()
    if have_offsets_expired:
        log.delete_group(pipeline.group)
    result = run("groups", "rewind", pipeline.group, "--to", to, input="y\n")
    assert result.exit_code == 0, result.output
    assert pipeline.drain() == [4, total]
    assert log.describe_topic(f"{pipeline.group}.state").config["max_message_bytes"] == 2_000_000


@pytest.mark.parametrize("order", ["partition", "none"])
def test_the_command_shows_an_output_before_it_empties_it(run, cluster, order):
    log, (source, sink) = cluster.log, (f"{name}-{order}" for name in ("words", "loud"))
    for topic in (source, sink):
        log.create_topic(topic)
    with log.producer() as producer:
        producer.send_batch(source, [b"a", b"b"])
    log.commit_offsets(f"reader-{order}", {(sink, 0): 0})

    def process():
        log.process(source, sink, order, lambda record: record.value, order=order, until="end").wait()

    process()
    rewind = ("groups", "rewind", order, "--to", "earliest", "--output", sink)
    assert f"loses its 2 records; groups that read it: reader-{order}" in run(*rewind, input="n\n").stderr
    assert log.describe_topic(sink).partitions[0].records == 2
    assert run(*rewind, input="y\n").exit_code == 0
    assert log.describe_topic(sink).partitions[0].records == 0
    process()
    assert log.describe_topic(sink).partitions[0].records == 2


def test_nothing_changes_while_a_worker_runs_or_without_confirmation(run, cluster):
    log, pipeline = cluster.log, Pipeline(cluster.log)
    rewind = ("groups", "rewind", pipeline.group, "--to", "earliest")
    assert "there is no group" in run(*rewind).stderr
    pipeline.write(0)
    with log.process(pipeline.sources, None, pipeline.group, lambda *_: None, state=State()) as processing:
        until("both records are processed", lambda: processing.stats.records_in == 2)
        topic_id = log.describe_topic(f"{pipeline.group}.state").topic_id
        assert "member" in run(*rewind, "--yes").stderr
    assert run(*rewind, input="n\n").exit_code == 1
    assert log.describe_topic(f"{pipeline.group}.state").topic_id == topic_id
    assert [each.committed for each in log.describe_group(pipeline.group).offsets] == [1, 1]
