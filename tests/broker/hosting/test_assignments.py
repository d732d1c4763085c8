"""A broker's set of assigned replicas follows changes to the metadata."""

import asyncio
import random
from typing import Any

import pytest

from raftlog.broker.hosting.replica_manager import Assignments, ReplicaManager
from raftlog.broker.replication.replica import Replica
from raftlog.client.admin.topics import Admin
from raftlog.state.image import Partition, Topic
from tests.broker.broker_kit import World

BROKERS = 4


class Topics:
    """Topics that change at random."""

    def __init__(self) -> None:
        self.by_name: dict[str, Topic] = {}
        self._random = random.Random(1)
        self._replicas = 0

    def _partition(self) -> Partition:
        holders = self._random.sample(range(BROKERS), 3)
        self._replicas += 3
        return Partition.founded(
            tuple((self._replicas + each, holder) for each, holder in enumerate(holders))
        )

    def change(self) -> None:
        """Create or delete a topic, or move a partition."""
        rng = self._random
        name = f"topic {rng.randrange(6)}"
        topic = self.by_name.get(name)
        if topic is None:
            partitions = tuple(self._partition() for _ in range(rng.randint(1, 4)))
            self.by_name[name] = Topic(name, rng.randbytes(16), {}, False, partitions)
        elif rng.random() < 0.3:
            del self.by_name[name]
        else:
            index = rng.randrange(len(topic.partitions))
            moved = topic.partitions[index].altered(self._partition().replicas)
            self.by_name[name] = topic.with_partition(
                index, moved if rng.random() < 0.5 else moved.completed()
            )


def test_after_each_change_the_assignments_are_those_of_the_metadata() -> None:
    topics, assigned = Topics(), Assignments(2)
    for _ in range(300):
        before = dict(assigned.by_id)
        topics.change()
        changed = assigned.update(topics.by_name.values())
        wanted = {
            replica_id: (topic, index)
            for topic in topics.by_name.values()
            for index, partition in enumerate(topic.partitions)
            for replica_id, broker_id in partition.members
            if broker_id == 2
        }
        assert assigned.by_id == wanted
        assert changed == {
            each for each in wanted if each not in before or before[each][0] is not wanted[each][0]
        }


@pytest.mark.slow
def test_a_new_topic_causes_no_work_for_the_replicas_of_other_topics(monkeypatch: pytest.MonkeyPatch) -> None:
    configured: list[str] = []
    with World(3, partitions=6) as world:
        monkeypatch.setattr(
            ReplicaManager, "_configure", lambda _, replica, topic: configured.append(topic.name)
        )
        world.create("another")
    assert set(configured) <= {"another"}


def test_a_new_group_elects_a_leader_as_soon_as_its_replicas_exist(monkeypatch: pytest.MonkeyPatch) -> None:
    """One replica is created five seconds before the others, so its first vote requests get no response. The
    election must still finish without waiting for a timeout.
    """
    create = ReplicaManager._create_missing_replicas

    async def create_late(manager: ReplicaManager) -> None:
        topic = manager._metadata.image.topics.get("late")
        if topic is not None and topic.partitions[0].replicas[0][1] != manager._host.broker_id:
            await asyncio.sleep(5.0)
        await create(manager)

    monkeypatch.setattr(ReplicaManager, "_create_missing_replicas", create_late)

    def replicas() -> list[Replica[Any]]:
        found = [each for broker in world.cluster.brokers.values() for each in broker.replicas]
        return [each for each in found if each.log.spec.topic == "late"]

    with World(3) as world:
        admin = Admin(world.cluster.client("admin"))
        world.loop.run_as("admin", admin.create_topic("late", 1, 3, None, False, 60.0))
        world.until(lambda: len(replicas()) == 3)
        world.until(lambda: any(each.staged is not None for each in replicas()), 0.1)
