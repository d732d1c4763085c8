"""A waiter that gives up on a shielded future neither cancels it nor causes its exception to be logged."""

import asyncio
import gc
import weakref
from collections.abc import Iterator

import pytest

from raftlog.util.shielding import shield


@pytest.fixture
def logged() -> list[str]:
    """The messages that asyncio would have logged."""
    return []


@pytest.fixture
def loop(logged: list[str]) -> Iterator[asyncio.AbstractEventLoop]:
    made = asyncio.new_event_loop()
    made.set_exception_handler(lambda _, context: logged.append(context["message"]))
    yield made
    made.close()


def run_callbacks(loop: asyncio.AbstractEventLoop) -> None:
    """Run the callbacks that are due, and those that they schedule."""
    for _ in range(3):
        loop.call_soon(loop.stop)
        loop.run_forever()


@pytest.mark.parametrize("is_done_already", [False, True])
def test_the_waiter_gets_each_kind_of_outcome(loop, logged, is_done_already):
    inners = succeeds, fails, is_cancelled = [loop.create_future() for _ in range(3)]
    outers = [] if is_done_already else [shield(each) for each in inners]
    error = OSError("unreachable")
    succeeds.set_result(7)
    fails.set_exception(error)
    is_cancelled.cancel()
    outers = outers or [shield(each) for each in inners]
    run_callbacks(loop)
    assert (outers[0].result(), outers[1].exception(), outers[2].cancelled()) == (7, error, True)
    assert logged == []


@pytest.mark.parametrize("fails_in_same_iteration", [False, True])
def test_an_exception_that_another_waiter_handles_is_not_logged(loop, logged, fails_in_same_iteration):
    inner = loop.create_future()
    impatient, patient = shield(inner), shield(inner)
    impatient.cancel()
    if not fails_in_same_iteration:
        run_callbacks(loop)
    assert not inner.done()
    inner.set_exception(OSError("unreachable"))
    run_callbacks(loop)
    assert isinstance(patient.exception(), OSError)
    assert logged == []


@pytest.mark.slow
def test_an_exception_that_nothing_retrieves_is_still_logged(loop, logged):
    inner = loop.create_future()
    shield(inner).cancel()
    run_callbacks(loop)
    inner.set_exception(OSError("unreachable"))
    run_callbacks(loop)
    del inner
    gc.collect()
    assert logged == ["Future exception was never retrieved"]


@pytest.mark.slow
def test_a_future_does_not_keep_the_waiters_that_gave_up(loop):
    inner = loop.create_future()
    outer = shield(inner)
    outer.cancel()
    run_callbacks(loop)
    reference = weakref.ref(outer)
    del outer
    gc.collect()
    assert reference() is None
    assert not inner.done()
