"""Tests that GeneratorExit from user code is a failure, although Python also closes coroutines with it."""

import asyncio

import pytest

from tests.processing.stateful_stage.state_kit import StateWorld


async def raise_it():
    raise GeneratorExit


async def await_it():
    """Python does not raise this one here, but in the outermost coroutine of the asyncio task."""
    await asyncio.create_task(raise_it())


@pytest.mark.quick_cases("queue-await_it")
@pytest.mark.parametrize("fail", [raise_it, await_it])
@pytest.mark.parametrize("way", ["queue", "process"])
def test_generator_exit_uses_up_an_attempt(way, fail):
    calls = []

    async def call(record):
        calls.append(record.value)
        if record.value == b"bad":
            await fail()

    async def work(log):
        async with log.queue("in", retries=1) as queue:
            await queue.work(call, until="end")

    with StateWorld() as world:
        world.write([(None, b"bad", world.loop.wall_ms()), (None, b"good", world.loop.wall_ms())])
        world.ask(work) if way == "queue" else world.process(call, retries=1)
        assert world.values("in.dead") == ["bad"]
    assert sorted(calls) == [b"bad", b"bad", b"good"]
