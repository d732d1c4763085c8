"""Readers of a topic whose mirror has not yet caught up with Kafka wait for it."""

import asyncio

import pytest

from raftlog import agg, regroup, windows
from raftlog.client.consumer import mirrors
from raftlog.errors import IncompleteRead, RequestTimeout
from tests.processing.event_time.event_time_kit import IDLE
from tests.processing.mirror.mirror_kit import GROUP
from tests.processing.stateful_stage.state_kit import read

WARNING = "has not yet copied the whole topic"


@pytest.fixture
def half_copied(world):
    """Return the partition of Kafka in which an open transaction holds the mirror back after one record."""
    partition = world.kafka.partitions[0]
    for number in range(20):
        partition.append(b"", world.loop.wall_ms(), b"%d" % number)
    partition.open_from = 1
    world.start_mirror()
    return partition


async def size_of_table(log):
    async with log.table("in") as table:
        return len(table)


@pytest.mark.slow
def test_a_table_waits_for_as_long_as_the_mirror_makes_progress(world, half_copied):
    async def load(log):
        loading = asyncio.create_task(size_of_table(log))
        for half_copied.open_from in (2, 3, None):
            await asyncio.sleep(15)
        return await loading

    assert world.ask(load) == 20


@pytest.mark.slow
def test_a_table_names_a_mirror_that_has_stopped_halfway(world, half_copied):
    world.loop.kill("mirror")
    with pytest.raises(RequestTimeout, match=f"{GROUP} {WARNING}") as raised:
        world.ask(size_of_table)
    world.loop.run_for(30)
    world.follow(str(raised.value))
    assert world.ask(size_of_table) == 1


@pytest.mark.slow
def test_a_busy_partition_does_not_prolong_the_wait_for_a_blocked_one(world, half_copied):
    async def load(log):
        loading = asyncio.create_task(size_of_table(log))
        for _ in range(8):
            world.produce(1, [1])
            await asyncio.sleep(5)
        return loading.exception()

    assert f"in partition 0: group {GROUP} {WARNING}" in str(world.ask(load))


@pytest.mark.slow
def test_a_table_does_not_wait_for_a_mirror_that_has_caught_up_once(world):
    world.produce(1, [0])
    world.copy()
    world.kafka.is_down = True
    assert world.ask(size_of_table) == 1


@pytest.mark.slow
@pytest.mark.parametrize("source", ["in", regroup("in")], ids=["plain", "regrouped"])
def test_a_drain_waits_for_the_mirror(world, half_copied, source):
    world.start(
        windows.tumbling("1h", agg.count()), names=(source, "out", "g"), event_time=IDLE, until="drain"
    )
    world.loop.run_for(12)
    assert world.records() == []
    half_copied.open_from = None
    world.loop.run_for(10)
    assert len(world.records()) == 20


async def read_all(log):
    return len(await read(log, "in"))


async def process_all(log):
    return (await log.process("in", "out", "g", lambda it: it.value, until="end").wait()).records_out


@pytest.mark.quick_cases("read_all")
@pytest.mark.parametrize("reader", [read_all, process_all])
def test_a_bounded_read_waits_for_the_first_copy(world, half_copied, reader):
    async def wait(log):
        reading = asyncio.create_task(reader(log))
        await asyncio.sleep(3)
        half_copied.open_from = None
        return await reading

    assert world.ask(wait) == 20


@pytest.mark.slow
@pytest.mark.parametrize("reader", [read_all, process_all])
def test_a_bounded_read_names_a_mirror_that_has_stopped_halfway(world, half_copied, reader):
    world.loop.kill("mirror")
    with pytest.raises(IncompleteRead, match=f"{GROUP} {WARNING}") as raised:
        world.ask(reader)
    world.loop.run_for(30)
    world.follow(str(raised.value))
    assert world.ask(reader) == 1


def delay_coordinator(monkeypatch, seconds):
    fetch = mirrors._fetch_commits
    responds_at = None

    async def fetch_late(*args):
        nonlocal responds_at
        now = asyncio.get_running_loop().time()
        responds_at = responds_at or now + seconds
        await asyncio.sleep(min(responds_at - now, 30))
        if responds_at - now > 30:
            raise RequestTimeout("the coordinator does not respond", indeterminate=False)
        return await fetch(*args)

    monkeypatch.setattr(mirrors, "_fetch_commits", fetch_late)


@pytest.mark.quick_cases("read_all")
@pytest.mark.parametrize("reader", [read_all, process_all])
def test_a_slow_coordinator_does_not_cancel_the_wait(world, half_copied, reader, monkeypatch):
    async def wait(log):
        reading = asyncio.create_task(reader(log))
        await asyncio.sleep(6)
        half_copied.open_from = None
        return await reading

    delay_coordinator(monkeypatch, 4)
    assert world.ask(wait) == 20


@pytest.mark.slow
def test_without_a_coordinator_only_a_topic_with_records_of_its_own_is_read(world, half_copied, monkeypatch):
    async def write_and_read(log):
        async with log.producer() as producer:
            await producer.send("out", b"own")
        return len(await read(log, "out"))

    delay_coordinator(monkeypatch, 3600)
    assert world.ask(write_and_read) == 1
    with pytest.raises(RequestTimeout, match="the coordinator does not respond"):
        world.ask(read_all)


@pytest.mark.slow
def test_a_bounded_read_does_not_wait_for_a_mirror_that_has_caught_up_once(world):
    world.produce(1, [0])
    world.copy()
    world.kafka.is_down = True
    assert world.ask(read_all) == 1
