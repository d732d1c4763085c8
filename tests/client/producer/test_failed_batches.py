"""What ``flush`` reports about failed records, and that no callback can stop a producer."""

import asyncio

import pytest
from waiting import until

from raftlog.client.producer import failed_batches
from raftlog.client.producer.delivery import NO_OFFSET, Completion
from raftlog.client.producer.failed_batches import FailedBatches
from raftlog.errors import DeliveryFailed, RecordTooLarge
from raftlog.testing import LocalCluster


def failed_batch(cause: str, *, checked=()) -> Completion:
    batch = Completion("orders", 0, loop=None)
    batch.count = 3
    for index in checked:
        batch.mark_observed(index)
    batch.complete(NO_OFFSET, RecordTooLarge(cause))
    return batch


def test_each_failure_is_raised_once_unless_it_was_checked():
    failed = FailedBatches()
    failed.add(failed_batch("large", checked=[1]))

    with pytest.raises(DeliveryFailed) as caught:
        failed.report()
    failed.report()
    assert caught.value.count == 2


def test_a_producer_that_never_flushes_keeps_few_failures_and_counts_all(monkeypatch):
    monkeypatch.setattr(failed_batches, "FAILED_KEPT_MAX", 50)
    failed = FailedBatches()
    for number in range(10_000):
        failed.add(failed_batch(f"cause {number}"))
    assert len(failed._batches) <= 100

    with pytest.raises(DeliveryFailed, match=r"30000 of the records .* RecordTooLarge: cause 0"):
        failed.report()


@pytest.mark.parametrize("error", [ValueError, SystemExit, asyncio.CancelledError, KeyboardInterrupt])
def test_no_exception_of_a_callback_stops_the_sender(error, caplog):
    def throw(_):
        raise error

    with LocalCluster() as cluster:
        cluster.log.create_topic("orders", partitions=2)
        with cluster.log.producer(linger_ms=60_000) as producer:
            deliveries = [producer.send("orders", b"value", partition=number % 2) for number in range(4)]
            for delivery in deliveries:
                delivery.add_done_callback(throw)
        assert [delivery.result().offset for delivery in deliveries] == [0, 0, 1, 1]
        until("the exception is logged", lambda: error.__name__ in caplog.text)
