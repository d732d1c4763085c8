"""Retrying a dead letter with forged headers must not copy a record from another topic into the queue."""

from tests.queues.queue_world import TOPIC, QueueWorld


def test_a_retry_reads_the_original_only_from_the_topic_of_the_queue():
    async def use(log):
        await log.create_topic("payroll")
        await log.queue(TOPIC).create()
        origin = {"topic": b"payroll", "partition": b"0", "offset": b"0", "left_out": b"6 bytes"}
        async with log.producer() as producer:
            await (await producer.send("payroll", b"salary"))
            headers = [(f"dead.{name}", value) for name, value in origin.items()]
            await producer.send(f"{TOPIC}.dead", None, headers=headers)
        return await log.retry_dead_letters(TOPIC, "all")

    with QueueWorld(1) as world:
        (outcome,) = world.use(use)
        assert [each.value for each in world.read(TOPIC)] == []
        assert "another topic" in outcome.refusal
