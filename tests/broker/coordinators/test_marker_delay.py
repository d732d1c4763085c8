"""Tests how long a coordinator leaves commit markers to the producer's next transaction."""

import asyncio

import pytest

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.partitions.record_replica import ignore_result
from raftlog.broker.replication.replica import Done
from raftlog.record.control import Marker
from tests.client.transaction_kit import OTHER, TXN, TransactionWorld


def test_a_commit_reaches_its_consumer_soon_if_the_producer_pauses() -> None:
    async def measure() -> list[float]:
        clock = asyncio.get_running_loop().time
        delays_s = []
        async with (
            world.log() as log,
            log.producer(transactional_id=TXN) as producer,
            log.consumer(OTHER) as consumer,
        ):
            for _ in range(6):
                async with producer.transaction() as txn:
                    await txn.send(OTHER, b"value")
                committed_at = clock()

                assert await consumer.poll(10.0)
                delays_s.append(clock() - committed_at)
                await asyncio.sleep(0.05)
        return delays_s

    with TransactionWorld() as world:
        delays_s = world.run(measure())

    # The first delays include the consumer's start.
    assert max(delays_s[2:]) < 0.01


def test_transactions_without_a_pause_carry_their_markers(monkeypatch: pytest.MonkeyPatch) -> None:
    # For each transaction's epoch, this says whether its marker first arrived with the producer's next batch.
    was_carried: dict[int, bool] = {}
    write_marker = PartitionReplica.write_marker

    def record_and_write(self: PartitionReplica, marker: Marker, done: Done) -> None:
        # A coordinator waits for a response to its marker, whereas a batch does not.
        was_carried.setdefault(marker.epoch, done is ignore_result)
        write_marker(self, marker, done)

    monkeypatch.setattr(PartitionReplica, "write_marker", record_and_write)

    async def commit_many() -> None:
        async with world.log() as log, log.producer(transactional_id=TXN) as producer:
            for _ in range(12):
                async with producer.transaction() as txn:
                    await txn.send(OTHER, b"value")

    with TransactionWorld(latency=(0.0001, 0.0005)) as world:
        world.run(commit_many())

    # The producer begins transactions in advance only once it has committed some, and the last has no
    # successor.
    assert list(was_carried.values())[2:11] == [True] * 9
