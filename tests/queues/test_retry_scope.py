"""Tests that a task which one group retries does not run again in the topic's other groups."""

import asyncio

import pytest

from raftlog.errors import ConfigError
from raftlog.model.task_records import ONLY_FOR_HEADER, only_for
from tests.queues.queue_kit import dead, restart, retry, write_letters
from tests.queues.queue_world import TOPIC, QueueWorld, take_all


@pytest.fixture
def world():
    with QueueWorld(1) as world:
        yield world


def run_all(world, group, how="done", *arguments, topic=TOPIC, **settings):
    """End every task of a group in the same way, and return their values."""

    async def use(log):
        values = []
        async with log.queue(topic, group=group, **settings) as queue:
            while tasks := await take_all(queue, 3):
                for task in tasks:
                    values.append(task.value)
                    getattr(task, how)(*arguments)
                await queue.flush()
        return values

    return world.use(use)


def fail_in_mail(world, value=b"order", **options):
    """Add a task that succeeds in the group "charge" and fails in the group "mail", and return its id."""
    (task_id,) = world.put(value, **options)
    assert run_all(world, "charge") == run_all(world, "mail", "fail", "down") == [value]
    return task_id


def consume(world, group):
    async def use(log):
        async with log.consumer(TOPIC, group=group) as consumer:
            assert await consumer.poll(timeout=30)
            await consumer.commit()

    world.use(use)


@pytest.mark.quick_cases("none")
@pytest.mark.parametrize("order", ["none", "key", "priority"])
def test_a_dead_letter_runs_again_in_its_own_group_only(world, order):
    fail_in_mail(world, key=b"k")
    (outcome,) = retry(world)
    assert world.use(lambda log: log.tasks(TOPIC, "charge")) == []
    world.put(b"next", key=b"k")
    assert run_all(world, "charge", order=order) == [b"next"]
    assert run_all(world, "mail", "done", b"sent", order=order) == [b"order", b"next"]
    assert world.use(lambda log: log.queue(TOPIC, group="mail").result(outcome.task)) == b"sent"
    assert run_all(world, "added later") == [b"order", b"next"]


def test_a_skipped_retry_does_not_hold_back_retention(world):
    fail_in_mail(world)
    retry(world)
    assert run_all(world, "charge") == []
    (partition,) = world.use(lambda log: log.describe_queue(TOPIC, "charge")).partitions
    assert partition.start == partition.end


def test_the_retries_of_two_groups_share_a_batch_and_can_fail_again(world):
    world.put(b"a", b"b")
    for group in ("charge", "mail"):
        assert run_all(world, group, "fail", "down") == [b"a", b"b"]
    for how in (("fail", "still down"), ("done",)):
        assert [each.refusal for each in retry(world)] == [None] * 4
        assert run_all(world, "charge", *how) == run_all(world, "mail", *how) == [b"a", b"b"]
    assert dead(world) == []


def test_a_waiting_worker_of_another_group_does_not_get_a_task_that_is_retried_by_id(world):
    task_id = fail_in_mail(world)

    async def wait():
        async with world.log("mailer") as log:
            return await take_all(log.queue(TOPIC, group="mail"), 10)

    waiting = world.start("mailer", wait())
    world.run(asyncio.sleep(2))
    assert world.use(lambda log: log.describe_queue(TOPIC, "mail")).workers
    world.use(lambda log: log.retry_task(TOPIC, task_id, "charge"))
    assert run_all(world, "charge") == [b"order"]
    world.until(waiting.done)
    assert waiting.result() == []


@pytest.mark.slow
def test_other_groups_still_skip_a_retry_after_a_restart():
    with QueueWorld(3) as world:
        fail_in_mail(world)
        retry(world)
        restart(world)
        assert (run_all(world, "charge"), run_all(world, "mail")) == ([], [b"order"])


def test_a_header_that_was_copied_from_a_retry_hides_no_task(world):
    headers = [(ONLY_FOR_HEADER, only_for(TOPIC, "mail"))]

    async def forward(log):
        await log.create_topic("other")
        async with log.producer() as producer:
            await producer.send("other", b"sent", headers=headers)

    world.use(forward)
    world.put(b"put", headers=headers)
    assert (run_all(world, "charge", topic="other"), run_all(world, "charge")) == ([b"sent"], [b"put"])


def test_a_retry_is_rejected_while_a_consumer_group_reads_the_topic(world):
    task_id = fail_in_mail(world)
    consume(world, "audit")
    (outcome,) = retry(world)
    assert "would get it a second time ('audit'): delete those groups" in outcome.refusal
    with pytest.raises(ConfigError, match="'audit'"):
        world.use(lambda log: log.retry_task(TOPIC, task_id, "charge"))
    assert (len(dead(world)), len(world.read(TOPIC))) == (1, 1)

    world.cluster.invariants.expiry.deleted_groups.add("audit")
    world.use(lambda log: log.delete_group("audit"))
    assert retry(world)[0].refusal is None


def test_a_dead_letter_of_a_deleted_or_unknown_group_is_not_given_to_other_groups(world):
    world.put(b"order")
    assert run_all(world, "workers", "fail", "down") == run_all(world, "charge") == [b"order"]
    world.use(lambda log: log.delete_queue(TOPIC))
    assert "('charge')" in retry(world)[0].refusal

    run_all(world, "mail")
    write_letters(world, (b"of nobody", ()))
    assert "('charge', 'mail')" in retry(world)[1].refusal


def test_a_dead_letter_of_a_share_group_runs_again_in_that_group_only(world):
    world.put(b"order")
    assert run_all(world, "charge") == run_all(world, "shared") == [b"order"]
    origin = [("__dlq.errors.topic", TOPIC.encode()), ("__dlq.errors.group", b"shared")]
    write_letters(world, (b"order", origin))
    retry(world)
    assert (run_all(world, "charge"), run_all(world, "shared")) == ([], [b"order"])
