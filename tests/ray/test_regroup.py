"""A pipeline with ``regroup`` runs on pools of Ray actors, is stopped, and is then drained."""

from __future__ import annotations

import json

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
    time = raftlog.EventTime("1s")
    sell()
    with log.process(*arguments, event_time=time) as pipeline:
        until("both stages have worked", lambda: pipeline.stats.records_in == 100)
    sell()
    assert log.process(*arguments, "drain", event_time=time).wait(PATIENCE_S).records_in == 100
    with log.consumer("totals") as consumer:
        totals = [(each.key, json.loads(each.value)["value"]) for each in consumer.records(until="end")]
    assert sorted(totals) == [(b"item-0", 100), (b"item-1", 100)]
