"""Killing a broker that shares its process with others has the same effect as killing a process."""

import logging

import pytest
from waiting import PATIENCE_S

from raftlog.testing.local_cluster import LocalCluster


def test_a_killed_broker_sends_nothing_and_can_be_restarted(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    with LocalCluster(brokers=3) as cluster:
        cluster.log.create_topic("t", partitions=3)
        with cluster.log.producer() as producer:
            for _ in range(50):
                producer.send("t", b"x" * 1000)
            cluster.kill_broker(1)
            for _ in range(50):
                producer.send("t", b"x" * 1000)
            producer.flush()
            cluster.restart_broker(1)
            producer.send("t", b"last").result(PATIENCE_S)
        with cluster.log.consumer("t") as consumer:
            assert len(list(consumer.records(until="end"))) == 101
    # Ignore "raftlog.client", where unclosed producers of other tests log when they are garbage-collected.
    brokers = ("raftlog.broker", "asyncio")
    errors = [each for each in caplog.records if each.levelno >= logging.ERROR and each.name in brokers]
    assert not errors, [record.getMessage() for record in errors]
