"""Carries on after ``ray.shutdown()``, with a running pool and then with a client of the actor transport."""

import sys
from unittest import mock

import pytest
import ray
from waiting import PATIENCE_S, until

import raftlog
from raftlog.actors import tunnels


def start_pool(group):
    pool = log.process("reinit", None, group, lambda record: None, workers=(1, 2))
    until("the pool has processed a record", lambda: pool.stats.records_in)
    return pool


def check_closed(pool):
    with pytest.raises(raftlog.errors.Closed, match="Ray was shut down"):
        pool.wait(PATIENCE_S)


ray.init()
with raftlog.connect(sys.argv[1], transport="streams") as log:
    log.create_topic("reinit", partitions=2)
    log.producer().send("reinit", b"first").result()
    processing = start_pool("waits-before-init")
    ray.shutdown()
    check_closed(processing)
    ray.init()

    processing = start_pool("waits-after-init")
    ray.shutdown()
    ray.init()
    check_closed(processing)

with raftlog.connect(sys.argv[1], transport="actor") as log, mock.patch("ray.init", wraps=ray.init) as init:
    producer = log.producer()
    producer.send("reinit", b"before").result()
    ray.shutdown()
    producer.send("reinit", b"after").result()
    # Without an address, ray.init() starts a new Ray if it finds none.
    assert {call.kwargs.get("address") for call in init.call_args_list} == {"auto"}

    consumer = log.consumer("reinit")
    assert len(list(consumer.records(until="end"))) == 3
    # The consumer keeps prefetching, which must not attach to Ray.
    with mock.patch.object(tunnels, "_find_actors", wraps=tunnels._find_actors) as find_actors:
        ray.shutdown()
        until("the consumer has tried twice to reconnect", lambda: find_actors.call_count >= 2)
    assert not ray.is_initialized()
    ray.init(namespace="mine")
    producer.send("reinit", b"after init").result()
    assert [record.value for record in consumer.poll(PATIENCE_S)] == [b"after init"]

    producer.send("reinit", b"for the poll").result()
    ray.shutdown()
    assert log.describe_topic("reinit").name == "reinit"
    assert [record.value for record in consumer.poll(PATIENCE_S)] == [b"for the poll"]
