"""Tests for finding hanging transactions, and for which of them an operator may abort."""

import pytest

from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.cluster.producer_id_pool import Identity
from raftlog.client.producer.transaction_manager import TransactionManager
from raftlog.errors import ConcurrentTransactions
from tests.client.transaction_kit import OTHER, TXN, TransactionWorld


@pytest.mark.slow
def test_committing_transaction_with_an_exhausted_epoch_is_not_treated_as_hanging(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """When the epoch is exhausted, the transactional id gets a new producer id. The committed transaction
    still has the old producer id and so looks abandoned, but an operator must not be able to abort it.
    """
    with TransactionWorld() as world:
        monkeypatch.setattr("raftlog.broker.coordinators.transaction_coordinator.EPOCH_MAX", 0)

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id=TXN) as producer:
                with monkeypatch.context() as patched:
                    patched.setattr(
                        "raftlog.broker.coordinators.transaction_markers.TransactionMarkers.send",
                        lambda *_: None,
                    )
                    async with producer.transaction() as txn:
                        await txn.send(OTHER, b"committed", partition=0)
                    (found,) = await log.open_transactions(OTHER)
                    assert found.transactional_id == TXN
                with pytest.raises(ConcurrentTransactions):
                    await log.abort_hanging_transaction(OTHER, 0, found.producer_id, found.epoch, timeout=1.0)

        world.run(work())
        world.cluster.kill_broker(world.coordinator())
        world.loop.run_for(5.0)
        assert world.read(OTHER) == [b"committed"]


def test_hanging_transaction_is_listed_and_aborted(monkeypatch: pytest.MonkeyPatch) -> None:
    """The producer writes without enlisting the partition, so no coordinator knows that it needs a marker."""

    def begin_window(self: TransactionManager, view: PartitionView) -> tuple[Identity, int]:
        return self._identity, 0

    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log:
                with monkeypatch.context() as patched:
                    patched.setattr(TransactionManager, "begin_window", begin_window)
                    async with log.producer(transactional_id=TXN) as producer:
                        txn = producer.transaction()
                        await txn.begin()
                        await (await txn.send(OTHER, b"stray", partition=0))
                        await txn.abort()
                (found,) = await log.open_transactions(OTHER)
                await log.abort_transaction(TXN)  # the producer could otherwise still enlist the partition
                await log.abort_hanging_transaction(OTHER, 0, found.producer_id, found.epoch)
                assert await log.open_transactions(OTHER) == []

        world.run(work())
        assert world.read(OTHER) == []
