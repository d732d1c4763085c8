"""The work for one more producer, key, step or scheduled task does not depend on how many came before."""

import asyncio
from itertools import count

import pytest

import raftlog
from raftlog.broker.partitions.record_replica import ignore_result
from raftlog.record.codec import encode_batch
from tests.growth.aging import AgingCluster, aging_cluster
from tests.growth.counting import Work, assert_all_flat

DAY_MS = 86_400_000
numbers = count(1_000_000)


def add_producers(cluster: AgingCluster, how_many: int) -> None:
    """Write one batch for each of many producer ids, as short-lived processes do."""
    replica = cluster.replica("t")

    async def add() -> None:
        for position in range(1, how_many + 1):
            identity = {"producer_id": next(numbers), "producer_epoch": 0, "base_sequence": 0}
            replica.produce(encode_batch([b"value"], None, cluster.loop.wall_ms(), **identity), ignore_result)
            if position % 500 == 0:
                await asyncio.sleep(0.1)
        await asyncio.sleep(0.1)

    cluster.run_in_broker(add())


@pytest.mark.slow_cases("20000")
@pytest.mark.parametrize("producers", [1000, 20_000])
def test_the_work_does_not_grow_with_the_number_of_producers(producers: int) -> None:
    async def use_new_producer() -> None:
        cluster.log._connected().identities.clear()
        async with cluster.log.producer() as producer:
            await producer.send("t", b"value")

    def measure() -> dict[str, Work]:
        return {"timers": cluster.count_idle(5.0), "one more producer": cluster.count(use_new_producer)}

    with aging_cluster() as cluster:
        cluster.run(cluster.log.create_topic("t", 1))
        add_producers(cluster, 1)
        young = measure()
        add_producers(cluster, producers)
        assert_all_flat(young, measure())


def remember(record, state):
    state.value, state.timer_ms = 1, record.timestamp_ms + 30 * DAY_MS
    return record.value


def add_one(total, record):
    return total + 1


def keep_left(left, right):
    return left.value


PROCESSORS = {
    "timers": lambda log: log.process("in", "out", "g", remember, state=raftlog.State()),
    "windows": lambda log: log.process(
        "in",
        "out",
        "g",
        raftlog.windows.tumbling("30d", add_one, initial=0),
        event_time=raftlog.EventTime("1s"),
    ),
    "sessions": lambda log: log.process(
        "in",
        "out",
        "g",
        raftlog.windows.session("30d", add_one, initial=0, merge=max),
        event_time=raftlog.EventTime("1s"),
    ),
    "join": lambda log: log.process(
        ["in", "other"],
        "out",
        "g",
        raftlog.joins.interval(keep_left, before="30d", after="30d"),
        event_time=raftlog.EventTime("1s", idle="1s"),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "keys"), [("timers", 2000), *((kind, 20_000) for kind in PROCESSORS)])
def test_the_work_does_not_grow_with_the_number_of_keys_in_state(kind: str, keys: int) -> None:
    async def start():
        for name in ("in", "other", "out"):
            await cluster.log.create_topic(name, 1)
        return PROCESSORS[kind](cluster.log), cluster.log.producer()

    async def add_keys(how_many: int = 1) -> None:
        await producer.send_batch(
            "in", [b"value"] * how_many, keys=[b"%d" % next(numbers) for _ in range(how_many)]
        )
        await producer.flush()

    def measure() -> dict[str, Work]:
        cluster.loop.run_for(10.0)
        assert not work.done()
        assert cluster.run(cluster.log.describe_group("g")).lag == 0
        return {"one more key, and timers": cluster.count(add_keys, then_s=1.0)}

    with aging_cluster() as cluster:
        work, producer = cluster.run(start())
        cluster.run(add_keys(10))
        young = measure()
        cluster.run(add_keys(keys))
        assert_all_flat(young, measure())


@pytest.mark.slow
@pytest.mark.parametrize("steps", [60, 1000])
def test_the_work_for_a_step_does_not_grow_with_the_number_of_earlier_steps(steps: int) -> None:
    async def open_run():
        return await cluster.log.run("r").__aenter__()

    async def add_steps(how_many: int = 1) -> None:
        for _ in range(how_many):
            await run.step(f"step-{next(numbers)}", int)

    with aging_cluster() as cluster:
        run = cluster.run(open_run())
        cluster.run(add_steps(3))
        young = {"one more step": cluster.count(add_steps, then_s=0.5)}
        cluster.run(add_steps(steps))
        assert_all_flat(young, {"one more step": cluster.count(add_steps, then_s=0.5)})


@pytest.mark.slow
@pytest.mark.parametrize("occurrences", [30, 1000])
def test_the_work_of_a_schedule_does_not_grow_with_its_past_occurrences(occurrences: int) -> None:
    with aging_cluster() as cluster:
        cluster.run(cluster.log.create_topic("q", 1))
        cluster.run(cluster.log.set_schedule("q", "tick", b"task", every="1s"))
        young = {"five occurrences": cluster.count_idle(5.0)}
        cluster.loop.run_for(occurrences)
        assert cluster.replica("q").committed_offset >= occurrences
        assert_all_flat(young, {"five occurrences": cluster.count_idle(5.0)})
