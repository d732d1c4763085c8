"""Tests that each dead letter is retried or removed exactly once, despite concurrent attempts and crashes."""

import asyncio
from contextlib import suppress

import pytest

from raftlog.client.work.dead_letters import revived
from raftlog.errors import ConfigError, TransactionAborted, UnknownTask, UnknownTopic
from raftlog.queues import browsing
from tests.queues.queue_kit import DEAD, dead, retry, write_letters
from tests.queues.queue_world import TOPIC, QueueWorld


def fail(world, *values, **options):
    """Put one task for each value, fail it permanently, and return the task ids."""

    async def use(log):
        ids = []
        async with log.queue(TOPIC, retries=0) as queue:
            for value in values:
                ids.append(await queue.put(value, **options))
                (task,) = await queue.take(timeout=30)
                task.fail(f"no {value[:10].decode()}")
                await queue.flush()
        return ids

    return world.use(use)


def values(found):
    return [each.value for each in found]


def test_dead_letters_are_listed_retried_and_removed_individually():
    with QueueWorld(1) as world:
        assert dead(world) == retry(world) == []
        ids = fail(world, b"a", b"b", b"c", b"d", key=b"k", headers=[("by", b"me")], delay=1)
        a, b, c, d = dead(world)
        assert (b.task, b.topic, b.group, b.attempts, b.key) == (ids[1], TOPIC, "workers", 1, b"k")
        assert b.reason.endswith("no b")
        assert dead(world, limit=2, after=a.id) == [b, c]
        assert world.use(lambda log: log.describe_dead_letter(TOPIC, b.id)) == b
        assert world.use(lambda log: log.describe_queues(DEAD)) == [], (
            "listing dead letters should not create a queue"
        )

        (outcome,) = retry(world, [b.id, b.id])
        again = world.read(TOPIC)[-1]
        assert outcome.task.startswith(f"0-{again.offset}-{again.timestamp_ms}-")
        assert (again.key, again.value) == (b"k", b"b")
        assert again.headers == (("by", b"me"), ("task.only_for", f"{TOPIC}/workers".encode()))
        removed = world.use(lambda log: log.remove_dead_letters(TOPIC, [c.id, b.id]))
        assert [each.refusal is None for each in removed] == [True, False]
        assert dead(world) == [a, d]
        assert all(each.refusal for each in retry(world, [b.id, c.id, "0:1", "0:999", "7:0"]))
        with pytest.raises(UnknownTask):
            world.use(lambda log: log.describe_dead_letter(TOPIC, b.id))

        assert [each.letter for each in retry(world)] == [a.id, d.id]
        assert values(world.read(TOPIC))[4:] == [b"b", b"a", b"d"]
        (queue,) = world.use(lambda log: log.describe_queues(DEAD))
        assert queue.partitions[0].start >= int(d.id[2:]) + 2, (
            "transaction markers should not keep the queue's start from advancing"
        )
        assert not queue.keeps


def test_dead_letters_revived_by_an_earlier_release_are_not_retried_again():
    async def revive_as_group(log):
        async with log.process(DEAD, TOPIC, group=f"{TOPIC}.revive", fn=revived, until="end") as work:
            await work.wait()

    with QueueWorld(1) as world:
        write_letters(world, (b"a", ()), (b"b", ()))
        world.use(revive_as_group)
        write_letters(world, (b"c", ()), (b"d", ()))
        assert values(dead(world)) == [b"c", b"d"]
        assert [each.refusal is None for each in retry(world, ["0:1", "0:2"])] == [False, True]
        world.cluster.invariants.expiry.deleted_groups.add(f"{TOPIC}.revive")
        # Deleting the group imitates the expiry of its offsets.
        world.use(lambda log: log.delete_group(f"{TOPIC}.revive"))
        retry(world)
        assert values(world.read(TOPIC)) == [b"a", b"b", b"c", b"d"]


@pytest.mark.slow
def test_concurrent_retries_revive_each_dead_letter_once_while_a_broker_dies(monkeypatch):
    monkeypatch.setattr(browsing, "PAGE_RECORDS", 3)
    letters = [b"%02d" % each for each in range(20)]

    async def run(name, chosen):
        async with world.log(name) as log:
            return [each.letter for each in await log.retry_dead_letters(TOPIC, chosen) if each.task]

    with QueueWorld(3) as world:
        write_letters(world, *((each, ()) for each in letters))
        chosen = {"one": "all", "two": "all", "three": ["0:4", "0:19", "0:7"]}
        running = [world.start(name, run(name, each)) for name, each in chosen.items()]
        leader = world.leader()
        world.until(lambda: world.committed(leader) > 5, 60)
        world.cluster.kill_broker(leader)
        world.until(lambda: all(each.done() for each in running), 120)
        assert sorted(name for each in running for name in each.result()) == sorted(
            f"0:{n}" for n in range(20)
        )
        assert sorted(values(world.read(TOPIC))) == letters


@pytest.mark.quick_cases("committed-False")
@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("moment", ["staged", "written", "committed"])
def test_an_interrupted_retry_is_completed_by_the_next(is_killed, moment):
    async def run():
        async with world.log("first") as log:
            await log.retry_dead_letters(TOPIC, "all")

    def has_come():
        states = {each.log.spec.topic: each.machine for each in world.broker(0).replicas}
        if moment == "staged":
            return bool(states[DEAD].queues.finishing)
        return (states[TOPIC].next_offset if moment == "written" else states[TOPIC].last_stable_offset) > 0

    with QueueWorld(1) as world:
        write_letters(world, (b"a", ()), (b"b", ()))
        first = world.start("first", run())
        world.until(has_come)
        if is_killed:
            world.kill("first")
        else:
            first.cancel()
        began = world.loop.time()
        retry(world)
        assert is_killed or world.loop.time() - began < 5, (
            "the retry should not wait for the cancelled transaction to time out"
        )
        assert values(world.read(TOPIC)) == [b"a", b"b"]
        assert dead(world) == []


def test_aborted_records_are_not_dead_letters():
    async def abort(log):
        async with log.producer(transactional_id="t") as producer:
            with suppress(TransactionAborted):
                async with producer.transaction() as txn:
                    await (await txn.send(DEAD, b"aborted"))
                    await txn.abort()

    with QueueWorld(1) as world:
        write_letters(world, (b"a", ()))
        world.use(abort)
        write_letters(world, (b"b", ()))
        assert values(dead(world)) == [b"a", b"b"]
        assert retry(world, ["0:1"])[0].refusal


def test_dead_letter_that_cannot_be_requeued_stays_and_blocks_no_others():
    def left_out(offset):
        why = {"topic": TOPIC, "partition": "0", "offset": str(offset), "left_out": "9 bytes"}
        return None, [(f"dead.{name}", each.encode()) for name, each in why.items()]

    with QueueWorld(1, topic_config={"max_message_bytes": 2000}) as world:
        world.put(b"too large")
        write_letters(world, (b"a", ()), (bytes(5000), ()), left_out(0), left_out(99), (b"b", ()))
        outcomes = retry(world)
        assert [each.letter for each in outcomes if each.refusal] == ["0:1", "0:3"]
        assert values(world.read(TOPIC)) == [b"too large", b"a", b"too large", b"b"]
        assert [each.id for each in dead(world)] == ["0:1", "0:3"]


def test_dead_letters_are_listed_across_partitions_without_deleted_ones():
    async def use(log):
        await log.create_topic("failed", partitions=2)
        async with log.producer() as producer:
            await asyncio.gather(
                *[await producer.send("failed", b"%d" % n, partition=n % 2) for n in range(6)]
            )
        # Disable the simulator's invariant checks, which do not allow deleted records.
        world.loop.on_step = None
        await log.delete_records("failed", {("failed", 0): 1})
        listed = await log.dead_letters(TOPIC, source="failed", after="0:1", limit=3)
        assert [each.id for each in listed] == ["0:2", "1:0", "1:1"]
        assert len(await log.retry_dead_letters(TOPIC, "all", source="failed")) == 5

    with QueueWorld(1) as world:
        world.use(use)


def test_wrong_arguments_are_refused():
    async def use(log):
        for letters in ("0:1", ["0-1-5"], [1], None):
            with pytest.raises(ConfigError):
                await log.remove_dead_letters(TOPIC, letters)
        with pytest.raises(ConfigError):
            await log.dead_letters(TOPIC, limit=0)
        with pytest.raises(ConfigError, match="own"):
            await log.retry_dead_letters(TOPIC, "all", source=TOPIC)
        for topic, source in ("typo", None), (TOPIC, "typo"):
            with pytest.raises(UnknownTopic):
                await log.dead_letters(topic, source=source)

    with QueueWorld(1) as world:
        world.use(use)
