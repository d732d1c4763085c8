"""How many tasks a worker with ``order="none"`` and threads holds."""

import asyncio

import pytest

from tests.client.group_kit import TOPIC
from tests.processing.workers.workers_kit import StatusWorld


@pytest.fixture
def world():
    with StatusWorld() as world:
        yield world


def fill(world, count):
    async def fill():
        async with world.admin.producer() as producer:
            await producer.send_batch(TOPIC, [b"v"] * count, partition=0)

    world.run(fill())


def test_commits_do_not_leave_the_threads_idle(world):
    started_at = []

    async def look_up(record):
        started_at.append(asyncio.get_running_loop().time())
        await asyncio.sleep(0.002)

    fill(world, 800)
    assert world.process_all(look_up, order="none", threads=8).records_in == 800
    # The worker measures the first calls, and then keeps all eight threads busy.
    assert started_at[799] - started_at[399] < 400 / 8 * 0.002 / 0.8


@pytest.mark.slow
def test_tasks_go_to_other_workers_when_the_calls_become_slow(world):
    called = []

    async def quick_at_first(record):
        called.append(record.offset)
        await asyncio.sleep(0.001 if record.offset < 100 else 20)

    async def quick(record):
        called.append(record.offset)

    fill(world, 300)
    first = world.start(quick_at_first, order="none", threads=2)
    world.loop.run_for(1)
    second = world.start(quick, node="other", order="none", threads=2)
    world.loop.run_for(5)
    assert second.stats.records_in >= 200 - 6

    world.loop.run_for(70)
    assert first.stats.records_in + second.stats.records_in == 300
    assert sorted(called) == list(range(300))
