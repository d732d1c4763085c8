"""The load generator for small writes stores every record that it counts, as an idempotent producer."""

import asyncio

import _single_records as load
import pytest
from waiting import PATIENCE_S

from raftlog.testing import LocalCluster


@pytest.mark.slow
@pytest.mark.parametrize("port", ["kafka", "native"])
def test_no_request_is_dropped_as_a_duplicate(port, monkeypatch):
    monkeypatch.setattr(load, "TIMEOUT_S", PATIENCE_S)

    async def send(connect):
        async with load.connected(connect, count=2) as senders:
            for sender in senders * 3:
                sender.send()
            await load.wait_for_responses(senders)

    with LocalCluster(kafka=True) as cluster:
        log = cluster.log
        log.create_topic("records", partitions=2)
        with log.producer() as producer:  # Wait until both partitions have a leader.
            for partition in range(2):
                producer.send("records", load.VALUE, partition=partition)
        if port == "kafka":
            asyncio.run(send(load.kafka_port(cluster.kafka_servers, "records")))
        else:
            asyncio.run(send(load.native_port(log, "records")))
        with log.consumer("records") as consumer:
            found = sorted((each.partition, each.value) for each in consumer.records(until="end"))
    assert found == [(0, load.VALUE)] * 5 + [(1, load.VALUE)] * 5
