"""Killing a leader while real clients are running does not lose, duplicate or reorder records."""

import threading

from waiting import PATIENCE_S, leader_of

from raftlog.record.types import RecordMetadata
from raftlog.testing.local_cluster import LocalCluster

TOPIC = "orders"
PATIENT = {"max_block_ms": 600_000, "delivery_timeout_ms": 600_000}
"""Long timeouts, because a producer that gave up on a busy machine would leave the others waiting at the
barrier.
"""


def test_a_leader_killed_while_threads_produce_and_another_consumes() -> None:
    with LocalCluster(brokers=3) as cluster:
        log = cluster.log
        log.create_topic(TOPIC, partitions=2)
        placed: dict[bytes, RecordMetadata] = {}
        read: dict[int, list[bytes]] = {0: [], 1: []}
        half = threading.Barrier(3)

        def produce(number: int) -> None:
            values = [b"%d/%04d" % (number, n) for n in range(600)]
            with log.producer(linger_ms=1, **PATIENT) as producer:
                deliveries = [producer.send(TOPIC, value, partition=number) for value in values[:300]]
                half.wait(PATIENCE_S)
                deliveries += [producer.send(TOPIC, value, partition=number) for value in values[300:]]
                placed.update({v: d.result(PATIENCE_S) for v, d in zip(values, deliveries, strict=True)})

        def consume() -> None:
            with log.consumer(TOPIC) as consumer:
                for record in consumer:
                    read[record.partition].append(record.value)
                    if sum(map(len, read.values())) == 1200:
                        return

        threads = [threading.Thread(target=produce, args=(number,)) for number in range(2)]
        threads.append(threading.Thread(target=consume))
        for thread in threads:
            thread.start()
        half.wait(PATIENCE_S)
        cluster.kill_broker(leader_of(log, TOPIC))
        for thread in threads:
            thread.join(PATIENCE_S)
            assert not thread.is_alive()
        for number in range(2):
            expected = [b"%d/%04d" % (number, n) for n in range(600)]
            assert read[number] == expected
            assert [placed[value].offset for value in expected] == list(range(600))
