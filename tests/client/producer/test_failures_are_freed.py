"""After a failed record's error is raised, the record and the caller's local variables can still be
garbage-collected.
"""

import asyncio
import gc
import weakref
from collections.abc import Callable

import pytest

from raftlog.client.producer.delivery import NO_OFFSET, BatchDelivery, Completion, Delivery
from raftlog.errors import DeliveryTimeout


class Data:
    """A stand-in for the user's data, which must be garbage-collected."""


def ask(loop: asyncio.AbstractEventLoop, look: Callable[[Completion, Delivery], object]) -> weakref.ref[Data]:
    data = Data()
    batch = Completion("orders", 0, loop)
    batch.count = 1
    delivery = Delivery(batch, 0, 0)
    batch.complete(NO_OFFSET, DeliveryTimeout("too late"))
    try:
        look(batch, delivery)
    except DeliveryTimeout:
        pass
    else:
        pytest.fail("the failed record should raise DeliveryTimeout")
    return weakref.ref(data)


def raise_exception(_: Completion, delivery: Delivery) -> None:
    error = delivery.exception()
    assert error is not None
    raise error


async def wait(delivery: Delivery) -> None:
    await delivery


@pytest.mark.quick_cases("batch")
@pytest.mark.parametrize(
    "look",
    [
        lambda _, delivery: delivery.result(),
        raise_exception,
        lambda _, delivery: asyncio.run(wait(delivery)),
        lambda batch, _: BatchDelivery([batch]).result(),
    ],
    ids=["result", "exception", "await", "batch"],
)
def test_failed_record_and_caller_locals_are_garbage_collected(
    look: Callable[[Completion, Delivery], object],
) -> None:
    loop = asyncio.new_event_loop()
    data = ask(loop, look)
    loop.close()
    gc.collect()
    assert data() is None
