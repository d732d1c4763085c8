"""Tests for back-to-back transactions of one producer, where each commit also begins the next transaction.

They cover the requests that are sent, an unused next transaction, and a lost commit response.
"""

import asyncio
from typing import Any

import pytest

from raftlog import aio
from raftlog.broker.coordinators.transaction_markers import TransactionMarkers
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.errors import CommitInDoubt, ConnectionLost, ProducerFenced
from raftlog.net.rpc_transactions import EndTransactionRequest
from raftlog.state.transactions import Phase
from tests.client.transaction_kit import PARTITIONS, TOPIC, TXN, TransactionWorld, spy_on_calls, transact


@pytest.mark.slow
def test_back_to_back_transactions_send_only_their_end_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    """No partition needs enlisting again, and the coordinator sends no markers, because the next records
    carry the commit.
    """
    marked: list[Any] = []
    original = TransactionMarkers.send

    def send(self: TransactionMarkers, row: Any, *args: Any) -> None:
        marked.append(row)
        original(self, row, *args)

    monkeypatch.setattr(TransactionMarkers, "send", send)
    # On this fast hardware, each transaction ends before the coordinator would send the previous markers.
    with TransactionWorld(latency=(0.00002, 0.00005), sync_seconds=(0.0001, 0.0002)) as world:
        asked = spy_on_calls(world, monkeypatch)

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id=TXN) as producer:
                for number in range(2):
                    await transact(producer, number)
                asked.clear()
                marked.clear()
                for number in range(2, 12):
                    await transact(producer, number)
                assert [type(each) for each in asked] == [EndTransactionRequest] * 10
                assert not marked

        world.run(work())
        assert world.read() == [b"%d" % number for number in range(12)] * PARTITIONS


def test_the_markers_of_a_producer_that_pauses_are_not_delayed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftlog.broker.coordinators.transaction_replica._MARKER_DELAY_S", 10.0)
    with TransactionWorld() as world:

        async def work() -> None:
            async with (
                world.log() as log,
                log.producer(transactional_id=TXN) as producer,
                log.consumer(TOPIC) as consumer,
            ):
                for number in range(3):
                    await transact(producer, number)
                    await asyncio.sleep(0.2)
                    assert [each.value for each in await consumer.poll(timeout=0.2)] == [
                        b"%d" % number
                    ] * PARTITIONS
                assert world.phase() is Phase.ONGOING, "the commit should have begun the next transaction"

        world.run(work())


@pytest.mark.slow
@pytest.mark.parametrize("wait_s", [0.0, 0.99, 1.0, 1.001, 30.0])
def test_unused_next_transaction_is_aborted(wait_s: float) -> None:
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id=TXN) as producer:
                for number in range(3):
                    await transact(producer, number)
                await asyncio.sleep(wait_s)
                if wait_s > 1.5:
                    assert world.phase() is Phase.COMPLETE_ABORT
                await transact(producer, 3)

        world.run(work())
        world.loop.run_for(1.0)
        assert world.phase() in (Phase.COMPLETE_ABORT, Phase.COMPLETE_COMMIT), (
            "a closed producer should leave no transaction open"
        )
        assert world.read() == [b"0", b"1", b"2", b"3"] * PARTITIONS


async def lose_the_answer(txn: aio.Transaction, monkeypatch: pytest.MonkeyPatch) -> None:
    """Commit the transaction, but drop the coordinator's response."""
    original = ClusterClient.call

    async def loses(self: ClusterClient, where: Any, request: Any, *args: Any, **kw: Any) -> Any:
        answer = await original(self, where, request, *args, **kw)
        if isinstance(request, EndTransactionRequest):
            raise ConnectionLost("the answer is lost", indeterminate=True)
        return answer

    with monkeypatch.context() as patch:
        patch.setattr(ClusterClient, "call", loses)
        with pytest.raises(CommitInDoubt):
            await txn.commit(timeout=1.0)


def test_producer_fenced_before_its_commit_response_is_not_told_it_aborted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id=TXN) as producer:
                txn = await producer.transaction().begin()
                await txn.send(TOPIC, b"0", partition=0)
                await lose_the_answer(txn, monkeypatch)
                async with log.producer(transactional_id=TXN):
                    with pytest.raises(ProducerFenced) as caught:
                        await txn.commit()
                assert caught.value.indeterminate
                with pytest.raises(ProducerFenced) as caught:
                    await producer.transaction().begin()
                assert not caught.value.indeterminate, (
                    "the new transaction never began, so its outcome is not in doubt"
                )

        world.run(work())
        assert world.read() == [b"0"]


@pytest.mark.slow
def test_commit_can_be_retried_after_the_next_transaction_has_timed_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The commit began the next transaction, which timed out because the producer never got the response."""
    with TransactionWorld() as world:

        async def work() -> None:
            options: Any = {"transactional_id": TXN, "transaction_timeout_ms": 2_000}
            async with world.log() as log, log.producer(**options) as producer:
                for number in range(2):
                    await transact(producer, number)
                txn = await producer.transaction().begin()
                await txn.send(TOPIC, b"2", partition=0)
                await lose_the_answer(txn, monkeypatch)
                await asyncio.sleep(20.0)
                assert world.phase() is Phase.COMPLETE_ABORT
                await txn.commit()
                await transact(producer, 3)

        world.run(work())
        assert world.read() == [b"0", b"1", b"2", b"3"] + [b"0", b"1", b"3"] * (PARTITIONS - 1)
