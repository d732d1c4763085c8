"""Helpers that write and retry a queue's dead letters, and that restart its cluster."""

from tests.queues.queue_world import TOPIC

DEAD = f"{TOPIC}.dead"


def write_letters(world, *letters):
    """Write (value, headers) pairs directly to the dead-letter topic, as any producer could."""

    async def use(log):
        await log.create_topic(DEAD, exist_ok=True)
        async with log.producer() as producer:
            for value, headers in letters:
                await producer.send(DEAD, value, headers=headers)

    world.use(use)


def dead(world, **options):
    return world.use(lambda log: log.dead_letters(TOPIC, **options))


def retry(world, letters="all"):
    return world.use(lambda log: log.retry_dead_letters(TOPIC, letters))


def restart(world):
    for broker_id in range(3):
        world.cluster.stop_broker(broker_id)
        world.restart_all()
        world.run(world.broker(broker_id).ready(), f"broker-{broker_id}")
