"""Tests the order in which tasks are delivered: delays, keys, priorities and rate limits."""

import asyncio
from itertools import pairwise

import pytest

from raftlog.broker.queues import deliveries
from raftlog.broker.queues.key_order import KeyOrder
from raftlog.errors import ConfigError
from raftlog.queues.worker import Worker
from tests.queues.queue_world import TOPIC, QueueWorld


@pytest.fixture
def world():
    with QueueWorld(3) as world:
        yield world


@pytest.fixture
def wide():
    with QueueWorld(3, partitions=3) as world:
        yield world


def put_many(world, values, settings=None, **options):
    async def put():
        async with world.log("putter") as log, log.queue(TOPIC, **settings or {}) as queue:
            return await queue.put_many(values, **options)

    return world.run(put(), "putter")


def start_workers(world, count, seconds=0.0, **settings):
    """Start workers, and return a list that records the (time, value) of each task as it starts."""
    begun = []

    async def work(name):
        async with world.log(name) as log, log.queue(TOPIC, **settings) as queue:
            async for task in queue:
                async with task:
                    begun.append((world.loop.time(), task.value))
                    await asyncio.sleep(seconds)

    for number in range(count):
        world.start(f"worker-{number}", work(f"worker-{number}"))
    return begun


def values(begun):
    return [value for _, value in begun]


@pytest.mark.slow
def test_delayed_tasks_are_not_sent_to_workers_until_due(world, monkeypatch):
    decoded, decode = [], Worker.receive
    monkeypatch.setattr(
        Worker, "receive", lambda self, row, *rest: decoded.append(row) or decode(self, row, *rest)
    )
    put_many(world, [b"later"] * 3_000, delay=600)
    begun = start_workers(world, 1)
    world.put(b"now")
    world.until(lambda: bool(begun), 1.0)
    world.put(b"soon", delay=5)
    world.hand_over((world.leader() + 1) % 3)
    world.until(lambda: len(begun) == 2, 10.0)
    assert values(begun) == [b"now", b"soon"]
    assert begun[1][0] - begun[0][0] >= 5
    assert len(decoded) == 2, "tasks that are not yet due should not be sent to a worker"
    assert world.replica(world.leader()).queues["workers"].counts[2] == 3_000


@pytest.mark.slow
def test_delay_follows_a_corrected_clock(world):
    for name in ("broker-0", "broker-1", "broker-2"):
        world.loop.set_clock(name, ahead_ms=-86_400_000)
    world.put(b"soon", delay=1)
    begun = start_workers(world, 1)
    world.loop.run_for(3)
    assert not begun
    for name in ("broker-0", "broker-1", "broker-2"):
        world.loop.set_clock(name)
    world.until(lambda: bool(begun), 61)


@pytest.mark.slow
def test_backlog_of_one_key_does_not_block_other_keys(world, monkeypatch):
    monkeypatch.setattr(deliveries, "_READS_PER_SCAN_MAX", 1)
    put_many(world, [b"%0100d" % each for each in range(12_000)], keys=[b"big"] * 12_000)
    world.put(b"small", key=b"small")
    begun = start_workers(world, 2, seconds=1.0, order="key")
    world.loop.run_for(4)
    assert b"small" in values(begun)[:2]
    assert [int(each) for each in values(begun) if each != b"small"] == [0, 1, 2, 3]


@pytest.mark.slow
def test_cancelled_task_is_removed_from_its_per_key_queue(world):
    ids = put_many(world, [b"0", b"1", b"2"], keys=[b"k"] * 3)
    begun = start_workers(world, 2, seconds=3.0, order="key")
    world.until(lambda: bool(begun))

    async def cancel():
        async with world.log("main") as log, log.queue(TOPIC) as queue:
            assert await queue.cancel(ids[1])

    world.run(cancel())
    world.until(world.is_over)
    assert values(begun) == [b"0", b"2"]
    assert begun[1][0] - begun[0][0] >= 3


@pytest.mark.slow
def test_higher_priorities_start_first_and_equal_ones_in_order(world):
    ordered = {"order": "priority"}
    put_many(world, [b"low-0", b"low-1"], ordered, priority=-5)
    put_many(world, [b"plain-%d" % each for each in range(3)])
    put_many(world, [b"high-0", b"high-1"], ordered, priority=9)
    put_many(world, [b"delayed"], ordered, priority=100, delay=3.5)
    begun = start_workers(world, 1, seconds=1.0, **ordered)
    world.until(lambda: len(begun) == 3)
    put_many(world, [b"urgent"], ordered, priority=1)
    world.until(lambda: len(begun) == 9)
    assert b" ".join(values(begun)) == b"high-0 high-1 plain-0 urgent delayed plain-1 plain-2 low-0 low-1"


def test_priority_applies_behind_a_backlog_after_a_leader_change(world, monkeypatch):
    monkeypatch.setattr(deliveries, "_READS_PER_SCAN_MAX", 1)
    put_many(world, [bytes(1_000)] * 1_000)
    put_many(world, [b"high"], {"order": "priority"}, priority=1)
    world.hand_over((world.leader() + 1) % 3)
    begun = start_workers(world, 1, seconds=1.0, order="priority")
    world.until(lambda: bool(begun))
    assert values(begun) == [b"high"]


def test_ineffective_priorities_raise(world):
    with pytest.raises(ConfigError, match='order="priority"'):
        world.put(b"x", priority=1)
    for wrong in (101, 1.5, "high"):
        with pytest.raises(ConfigError, match="priority must be an integer"):
            put_many(world, [b"x"], {"order": "priority"}, priority=wrong)


@pytest.mark.quick_cases("priority-high")
@pytest.mark.parametrize(("order", "first"), [("priority", b"high"), ("none", b"low")])
def test_a_worker_without_an_order_stops_at_a_task_with_a_priority(world, order, first):
    async def take(**settings):
        async with world.log("worker") as log, log.queue(TOPIC, group="other", **settings) as queue:
            (task,) = await queue.take(1)
            async with task:
                return task.value

    async def put():
        async with world.log("putter") as log, log.queue(TOPIC, order="priority") as queue:
            await queue.put(b"low", key="k", priority=-1)
            await queue.put(b"high", key="k")

    world.run(put(), "putter")
    with pytest.raises(ConfigError, match="have priorities, which queue other would ignore"):
        world.run(take(), "worker")
    assert world.run(take(order=order), "worker") == first


def test_workers_keep_the_order_of_a_program_that_has_put_tasks_before_them(world):
    put_many(world, [b"low"], {"order": "priority"})
    put_many(world, [b"high"], {"order": "priority"}, priority=1)
    begun = start_workers(world, 1, seconds=1.0)
    world.until(lambda: len(begun) == 2)
    assert values(begun) == [b"high", b"low"]


def most_within(begun, seconds):
    times = [time for time, _ in begun]
    return max(sum(first <= each < first + seconds for each in times) for first in times)


@pytest.mark.slow
@pytest.mark.parametrize("keys", [1, 50], ids=["in one partition", "in all"])
def test_rate_limit_is_shared_by_all_partitions_and_workers(wide, keys):
    put_many(wide, [b"x"] * 100, keys=[b"%d" % (each % keys) for each in range(100)])
    begun = start_workers(wide, 4, rate_limit=20)
    wide.until(lambda: len(begun) == 100)
    assert most_within(begun, 1.0) <= 22
    assert 4.8 < begun[-1][0] - begun[0][0] < 5.6


@pytest.mark.slow
def test_rate_limit_allows_no_burst_after_idling_or_a_leader_change(wide):
    begun = start_workers(wide, 3, rate_limit=5)
    wide.loop.run_for(20)
    put_many(wide, [b"x"] * 30, keys=[b"%d" % each for each in range(30)])
    wide.until(lambda: len(begun) == 10)
    wide.cluster.kill_broker(wide.leader(0))
    wide.until(lambda: len(begun) >= 30)
    assert most_within(begun, 1.0) <= 7, (
        "only the tasks that the old leader had already permitted may exceed the rate limit"
    )


def test_higher_rate_limit_does_not_wait_for_the_permit_of_a_lower_one(world):
    world.put(b"0", b"1", b"2")
    slow = start_workers(world, 1, rate_limit=0.001)
    world.loop.run_for(5)
    world.kill("worker-0")
    assert len(slow) == 1
    fast = start_workers(world, 1, rate_limit=10)
    world.until(lambda: len(fast) == 2, 3.0)


@pytest.mark.slow
@pytest.mark.parametrize("order", ["none", "key", "priority"])
def test_each_key_has_its_own_rate_limit(world, order):
    put_many(world, [b"a"] * 6 + [b"b"] * 2 + [b"none"] * 5, keys=[b"a"] * 6 + [b"b"] * 2 + [None] * 5)
    begun = start_workers(world, 3, key_rate_limit=2, order=order)
    world.until(lambda: len(begun) == 13)
    for key, count in ((b"a", 6), (b"b", 2)):
        times = [time - begun[0][0] for time, value in begun if value == key]
        assert all(0.48 < later - earlier < 0.6 for earlier, later in pairwise(times))
        assert (len(times), times[0] < 0.2) == (count, True)
    assert max(time for time, value in begun if value == b"none") - begun[0][0] < 0.3


@pytest.mark.slow
def test_long_tasks_of_a_key_with_a_rate_run_side_by_side(world):
    put_many(world, [b"a"] * 3, keys=[b"a"] * 3)
    begun = start_workers(world, 3, seconds=60, key_rate_limit=1)
    world.until(lambda: len(begun) == 3, 4.0)


@pytest.mark.slow
def test_per_key_rate_limit_alone_does_not_wait_for_delayed_or_running_tasks(world):
    world.put(b"tomorrow", key=b"k", delay=86_400)
    world.put(b"long", key=b"k")
    begun = start_workers(world, 2, seconds=600, key_rate_limit=100)
    world.until(lambda: len(begun) == 1)
    world.hand_over((world.leader() + 1) % 3)
    world.put(b"next", key=b"k")
    world.until(lambda: len(begun) == 2)
    assert values(begun) == [b"long", b"next"]


@pytest.mark.slow
def test_tasks_of_a_key_that_are_due_together_keep_its_rate(world):
    put_many(world, [b"%d" % each for each in range(8)], keys=[b"k"] * 8, delay=3)
    begun = start_workers(world, 3, key_rate_limit=2)
    world.until(lambda: len(begun) == 8)
    assert all(0.48 < later - earlier < 0.6 for (earlier, _), (later, _) in pairwise(begun))


@pytest.mark.slow
def test_a_priority_counts_within_a_key_that_has_a_rate(world):
    ordered = {"order": "priority"}
    put_many(world, [b"low"], ordered, keys=[b"k"], priority=-1)
    put_many(world, [b"plain"], ordered)
    put_many(world, [b"urgent"], ordered, keys=[b"k"], priority=9)
    begun = start_workers(world, 1, seconds=1, key_rate_limit=100, **ordered)
    world.until(lambda: len(begun) == 3)
    assert values(begun) == [b"urgent", b"plain", b"low"]


@pytest.mark.slow
def test_rate_limited_keys_are_not_scanned_one_by_one(world, monkeypatch):
    put_many(world, [b"x"] * 600, keys=[b"%d" % (each % 300) for each in range(600)])
    looks, begin = [], KeyOrder.begin
    monkeypatch.setattr(KeyOrder, "begin", lambda *given: looks.append(1) or begin(*given))

    async def take():
        async with world.log("ann") as log, log.queue(TOPIC, key_rate_limit=0.001) as queue:
            tasks = await queue.take(300)
            assert (len(tasks), await queue.take(1, timeout=1)) == (300, [])

    world.run(take(), "ann")
    assert len(looks) < 10


@pytest.mark.slow
def test_worker_that_polls_occasionally_still_reaches_a_low_rate_limit(world):
    put_many(world, [b"x"] * 20)

    async def poll():
        count = 0
        async with world.log("ann") as log, log.queue(TOPIC, rate_limit=0.1) as queue:
            for _ in range(20):
                for task in await queue.take(1, timeout=0.2):
                    task.done()
                    count += 1
                await asyncio.sleep(3)
        return count

    assert 6 <= world.run(poll(), "ann") <= 7
