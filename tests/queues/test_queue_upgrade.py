"""Tests that a cluster being upgraded rejects queue operations until its feature level is raised."""

from __future__ import annotations

import pytest

from raftlog.errors import NeedsUpgrade
from raftlog.state.metadata import FEATURE_LEVEL_MAX, MetadataState
from tests.queues.queue_world import TOPIC, QueueWorld


def test_queues_work_only_after_the_feature_level_is_raised(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MetadataState, "level_max", 5)
    with QueueWorld(3) as world:
        assert world.image.feature_level == 5
        done: list[bytes] = []

        async def refused() -> None:
            async with world.log("early") as log:
                queue = log.queue(TOPIC)
                with pytest.raises(NeedsUpgrade, match="raftlog upgrade"):
                    await queue.put(b"early")
                with pytest.raises(NeedsUpgrade):
                    await queue.take(timeout=5)
                assert await log.describe_queues() == []
                async with log.producer(transactional_id="t") as producer, producer.transaction() as txn:
                    await txn.send(TOPIC, b"by a producer")

        async def work() -> None:
            async with world.log("worker") as log, log.queue(TOPIC) as queue:
                async for task in queue:
                    async with task:
                        done.append(task.value)

        world.run(refused(), "early")
        monkeypatch.undo()
        for broker_id in range(3):
            world.cluster.stop_broker(broker_id)
            world.cluster.start_broker(broker_id)
            world.cluster.exchange_addresses()
            world.run(world.broker(broker_id).ready(), f"broker-{broker_id}")

        world.until(lambda: {each.level for each in world.image.brokers.values()} == {FEATURE_LEVEL_MAX})

        async def upgrade() -> int:
            async with world.log("operator") as log:
                return await log.upgrade()

        assert world.run(upgrade(), "operator") == FEATURE_LEVEL_MAX
        world.until(lambda: all(each.feature_level >= 6 for each in world.cluster.brokers.values()))
        world.start("worker", work())
        world.put(b"late")
        world.until(lambda: len(done) == 2, 30)
        assert done == [b"by a producer", b"late"]
