"""What ``flush`` reports about failed records, and that no callback can stop a producer."""

from __future__ import annotations

import asyncio

import pytest
from waiting import until

from raftlog.client.producer.delivery import NO_OFFSET, Completion
from raftlog.client.producer.failed_batches import FAILED_KEPT_MIN, FailedBatches
from raftlog.errors import DeliveryFailed, RecordTooLarge
from raftlog.testing import LocalCluster


def failed_batch(cause: str, *, with_refs=(), checked=()) -> Completion:
    batch = Completion("orders", 0, loop=None)
    batch.count = 3
    batch.mark_refs_taken(with_refs)
    for index in checked:
        batch.mark_observed(index)
    batch.complete(NO_OFFSET, RecordTooLarge(cause))
    return batch


def test_each_failure_is_raised_or_logged_once_unless_it_was_checked(caplog):
    failed = FailedBatches()
    failed.add(failed_batch("large", with_refs=[0, 1], checked=[1]))

    with pytest.raises(DeliveryFailed) as caught:
        failed.report()
    failed.report()
    assert caught.value.count == 1
    assert [record.getMessage()[:16] for record in caplog.records] == ["1 of the records"]


def test_a_producer_that_never_flushes_keeps_few_failures_with_refs(caplog):
    failed = FailedBatches()
    for number in range(10_000):
        failed.add(failed_batch(f"cause {number}", with_refs=range(3)))
    assert len(failed._batches) <= FAILED_KEPT_MIN

    failed.report()
    (message,) = caplog.messages
    assert message.startswith("30000 of the records")
    assert message.endswith("RecordTooLarge: cause 0")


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
