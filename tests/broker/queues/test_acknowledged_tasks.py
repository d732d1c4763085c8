"""Tests for workers that let the broker count a task's delivery attempts, as Kafka's share groups do."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from raftlog.broker.queues.deliveries import Deliveries, DeliveryRules
from raftlog.errors import TaskLost
from raftlog.model.runs import Runs
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import World
from tests.broker.queues.queue_kit import GROUP, Worker, describe, put

ATTEMPTS_MAX = 3


@pytest.fixture
def world() -> Iterator[World]:
    with World(1) as world:
        # This creates the queue, which starts at the first record.
        Worker(world, world.leader(), "native").take(1, wait_ms=50)
        yield world


class Member:
    """A worker whose delivery attempts the broker counts."""

    def __init__(self, world: World, name: str) -> None:
        self._world, self._name, self._broker = world, name, world.leader()
        queues = world.cluster.brokers[self._broker].queues
        self.queue = queues.queue(world.topic_id, GROUP)
        self.queue.members[name] = name

    @property
    def _deliveries(self) -> Deliveries:
        return self._world.replica(self._broker).queues[GROUP]

    def take(self, room: int, limit_ms: int = 0, *, fills: bool = False) -> list[int]:
        give = self._deliveries.lease_and_read(
            self._name, room, 1 << 20, limit_ms, DeliveryRules(ATTEMPTS_MAX, fills)
        )
        given = self._world.cluster.run(give, node=broker_name(self._broker))
        return [] if given is None else list(given.tasks.offsets())

    def acknowledge(self, done: Any = (), released: Any = (), renewed: Any = (), limit_ms: int = 0) -> None:
        async def acknowledge() -> None:
            answered: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
            self._deliveries.acknowledge(
                self._name,
                *(Runs.of(each) for each in (done, released, renewed)),
                limit_ms,
                lambda result, error: answered.set_result((result, error)),
            )
            assert await answered == ((), None)

        self._world.cluster.run(acknowledge(), node=broker_name(self._broker))


def test_acknowledgement_settles_all_of_its_tasks_or_none(world: World) -> None:
    put(world, world.leader(), 6)
    ann, bob = Member(world, "ann"), Member(world, "bob")
    assert (ann.take(3), bob.take(2)) == ([0, 1, 2], [3, 4])
    with pytest.raises(TaskLost):
        ann.acknowledge(done=[1], released=[3])
    ann.acknowledge(done=[0, 2], released=[1])
    # Acknowledging task 0 again succeeds, because the queue's start offset has moved past it.
    ann.acknowledge(done=[0])
    with pytest.raises(TaskLost):
        ann.acknowledge(done=[2])
    assert bob.take(10) == [1, 5]
    assert describe(world, world.leader())[0].workers == {"ann": 0, "bob": 4, "raw": 0}


def test_a_task_is_finished_with_its_last_attempt(world: World) -> None:
    put(world, world.leader(), 3)
    ann, bob = Member(world, "ann"), Member(world, "bob")
    assert ann.take(3) == [0, 1, 2]
    ann.acknowledge(released=[0, 1])
    # Ann still holds task 2, so leaving counts as a delivery attempt of that task only.
    ann.queue.leave("ann")
    assert bob.take(3) == [0, 1, 2]
    bob.queue.leave("bob")
    cid = Member(world, "cid")
    assert [cid.take(3), cid.take(3), cid.take(3)] == [[0], [1], [2]], (
        "tasks on their last attempt should be delivered one at a time"
    )
    cid.acknowledge(released=[0])
    cid.queue.leave("cid")
    assert describe(world, world.leader())[0].start == 3


def test_task_lock_expires_unless_it_is_renewed(world: World) -> None:
    put(world, world.leader(), 2)
    ann, bob = Member(world, "ann"), Member(world, "bob")
    assert ann.take(2, limit_ms=1_000) == [0, 1]
    world.loop.run_for(0.6)
    ann.acknowledge(renewed=[1], limit_ms=1_000)
    world.loop.run_for(0.6)
    assert bob.take(2) == [0]
    world.loop.run_for(0.6)
    assert bob.take(2) == [1]


def test_a_worker_may_get_the_rest_of_a_batch(world: World) -> None:
    put(world, world.leader(), 8, size=4)
    ann, bob = Member(world, "ann"), Member(world, "bob")
    assert (ann.take(2), bob.take(1, fills=True), ann.take(1, fills=True)) == ([0, 1], [2, 3], [4, 5, 6, 7])
