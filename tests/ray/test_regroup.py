"""A pipeline with ``regroup`` runs on pools of Ray actors, through a kill, a stop and a change of stages."""

import json
import os

from waiting import PATIENCE_S, until

import raftlog


def test_each_stage_has_a_pool_and_a_drain_continues_where_the_pools_stopped(log):
    for topic in ("sales", "totals"):
        log.create_topic(topic, partitions=2)

    def sell():
        with log.producer() as producer:
            for number in range(100):
                producer.send("sales", b"item-%d" % (number % 2), key=b"%d" % number, timestamp_ms=number)

    by_item = raftlog.regroup("sales", lambda sale: raftlog.Output(sale.value, sale.value))
    arguments = by_item, "totals", "count", raftlog.windows.tumbling("1h", lambda n, _: n + 1, 0), (1, 2)
    event_time = raftlog.EventTime("1s")
    sell()
    with log.process(*arguments, event_time=event_time) as pipeline:
        until("both stages have worked", lambda: pipeline.done() or pipeline.stats.records_in == 100)
    sell()
    assert log.process(*arguments, "drain", event_time=event_time).wait(PATIENCE_S).records_in == 100
    with log.consumer("totals") as consumer:
        totals = [(each.key, json.loads(each.value)["value"]) for each in consumer.records(until="end")]
    assert sorted(totals) == [(b"item-0", 100), (b"item-1", 100)]


def test_a_killed_worker_and_a_removed_stage_neither_lose_nor_repeat_a_record(log, tmp_path):
    for topic in ("orders", "copies"):
        log.create_topic(topic, partitions=2)
    values, killed = [b'{"item": %d}' % each for each in range(200)], tmp_path / "killed"

    def order(some):
        with log.producer() as producer:
            for value in some:
                producer.send("orders", value)

    def copies():
        with log.consumer("copies") as consumer:
            return sorted(each.value for each in consumer.records(until="end"))

    def copy(record):
        if record.key == b"50" and not killed.exists():
            killed.touch()
            os._exit(1)
        return record.value

    order(values[:100])
    with log.process(raftlog.regroup("orders", "item"), "copies", "copy", copy, (1, 2)) as pipeline:
        until("the records are copied", lambda: pipeline.done() or len(copies()) >= 100)
    order(values[100:])
    log.process("orders", "copies", "copy", copy, until="end").wait(PATIENCE_S)
    assert killed.exists()
    assert copies() == sorted(values)
