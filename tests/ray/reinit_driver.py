"""Carries on after ``ray.shutdown()``, with a running pool and then with a client of the actor transport."""

import sys
from unittest import mock

import pytest
import ray
from waiting import PATIENCE_S, until

import raftlog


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
