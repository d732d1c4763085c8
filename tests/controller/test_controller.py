"""Tests the controller in a simulated cluster, in which brokers join and fail and the controller is killed at
any step.
"""

from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import replace
from typing import Any

import pytest

from raftlog.broker.requests.status import broker_rows
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.config import BrokerConfig
from raftlog.controller import controller
from raftlog.controller.controller import ObservedProcesses
from raftlog.controller.reconcile import Node, Policy, StartBroker
from raftlog.errors import Busy, ConfigError, InvalidReplicationFactor, ProtocolError, UnknownTopic
from raftlog.net.rpc_cluster import ImageRequest, ReportRequest
from raftlog.state.image import Topic
from simulator.environment.sim_cluster import SimCluster
from simulator.faults.reassignments import CONTROLLER, SECOND_CONTROLLER, Reassignments

POLICY = Policy(replace_after_ms=3_000, brokers=0)


class ControlledCluster:
    """A simulated cluster with a topic, and its controller."""

    def __init__(self, brokers: int, partitions: int, replication: int | str = "auto") -> None:
        self.cluster = SimCluster(7, brokers, config=BrokerConfig(preferred_leader_after_ms=200))
        self.cluster.start()
        self.lost: set[int] = set()
        self.mover = Reassignments(self.cluster, POLICY, self.lost)
        self.ask(lambda admin: admin.create_topic("t", partitions, replication, None, False, 60.0))

    def ask(self, what: Callable[[Admin], Coroutine[Any, Any, Any]]) -> Any:
        """Run a function with an admin client, and return its result."""
        return self.cluster.run(self._ask(what), node="admin")

    async def _ask(self, what: Callable[[Admin], Coroutine[Any, Any, Any]]) -> Any:
        client = ClusterClient(self.cluster.runtime("admin", "admin"), self.cluster.bootstrap, "admin")
        try:
            return await what(Admin(client))
        finally:
            await client.close()

    @property
    def topic(self) -> Topic:
        image = self.mover.image
        assert image is not None
        return image.topic("t")

    @property
    def holders(self) -> list[list[int]]:
        return [[broker for _, broker in each.replicas] for each in self.topic.partitions]

    @property
    def held(self) -> Counter[int]:
        return Counter(broker for holders in self.holders for broker in holders)

    @property
    def led(self) -> Counter[int]:
        return Counter(holders[0] for holders in self.holders)

    def wait(self, condition: Callable[[], bool], seconds: float = 60.0) -> None:
        self.cluster.loop.run_until(condition, seconds)

    def settle(self) -> None:
        """Run the controller until it has nothing left to do."""
        self.mover.run_controller()
        self.wait(self.mover.all_moves_done, 120.0)


@pytest.fixture
def controlled_cluster() -> Iterator[Callable[..., ControlledCluster]]:
    made: list[ControlledCluster] = []

    def make(*arguments: Any) -> ControlledCluster:
        made.append(ControlledCluster(*arguments))
        return made[-1]

    yield make
    for each in made:
        each.mover.kill_controllers()
        each.cluster.close()


@pytest.mark.slow
def test_a_broker_that_joins_gets_its_share(controlled_cluster: Callable[..., ControlledCluster]) -> None:
    world = controlled_cluster(3, 8)
    world.settle()
    before = world.topic
    world.settle()
    assert world.topic == before, "no replica should move in a balanced cluster"
    added = world.cluster.join_broker()
    world.settle()
    assert sorted(world.held.values()) == [6, 6, 6, 6]
    assert sorted(world.led.values()) == [2, 2, 2, 2]
    assert world.led[added] == 2


@pytest.mark.slow
def test_a_cluster_in_which_nothing_changes_needs_no_plan(
    controlled_cluster: Callable[..., ControlledCluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    world = controlled_cluster(3, 8)
    world.settle()
    world.cluster.loop.run_for(10.0)
    decided: list[object] = []
    monkeypatch.setattr(controller, "plan_cluster", lambda *arguments: decided.append(arguments))
    world.cluster.loop.run_for(30.0)
    assert decided == []
    monkeypatch.undo()
    world.cluster.join_broker()
    world.settle()
    assert sorted(world.held.values()) == [6, 6, 6, 6]


@pytest.mark.slow
def test_a_drain_moves_leaders_first_and_can_be_undone(
    controlled_cluster: Callable[..., ControlledCluster],
) -> None:
    world = controlled_cluster(4, 8)
    world.settle()
    world.ask(lambda admin: admin.drain([1]))
    order: list[str] = []

    def is_empty() -> bool:
        if not world.led[1]:
            order.append("no leader")
        if world.held[1] < 6:
            order.append("fewer replicas")
        return not world.held[1] and not world.mover.is_moving

    world.wait(is_empty)
    assert order[0] == "no leader"
    rows = {row.id: row.state for row in broker_rows(world.cluster.brokers[0])}
    assert rows[1] == "draining"
    world.ask(lambda admin: admin.drain([1], undo=True))
    world.settle()
    assert sorted(world.held.values()) == [6, 6, 6, 6]
    with pytest.raises(ConfigError):
        world.ask(lambda admin: admin.drain([9]))


@pytest.mark.slow
def test_a_broker_that_has_just_lost_its_data_gets_no_replicas(
    controlled_cluster: Callable[..., ControlledCluster],
) -> None:
    """The metadata leader still considers the broker alive for a while after it has lost its data."""
    world = controlled_cluster(4, 1, 3)
    world.settle()
    world.mover.kill_controllers()
    (victim,) = {0, 1, 2, 3}.difference(world.holders[0])
    world.ask(lambda admin: admin.drain([world.holders[0][-1]]))
    world.cluster.cut_power(victim)
    del world.cluster.disks[victim]
    world.lost.add(victim)
    world.mover.run_controller()
    world.wait(lambda: world.mover.image is not None and victim not in world.mover.image.brokers)
    assert victim not in world.holders[0]


@pytest.mark.slow
def test_on_one_machine_a_lost_broker_gets_one_successor(
    controlled_cluster: Callable[..., ControlledCluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The metadata lists both the lost broker and its replacement for a while, which must not cause further
    brokers to join.
    """
    world, asked = controlled_cluster(3, 8), []

    async def observe() -> ObservedProcesses:
        node = Node("machine", disks=frozenset(world.cluster.disks))
        return ObservedProcesses({node.id: node}, frozenset(world.cluster.brokers), frozenset(world.lost))

    async def join(action: object) -> None:
        asked.append(action)

    for name, value in (("observe", observe), ("join", join), ("_policy", replace(POLICY, brokers=None))):
        monkeypatch.setattr(world.mover, name, value)
    world.cluster.cut_power(1)
    del world.cluster.disks[1]
    world.lost.add(1)
    world.mover.run_controller()
    world.wait(lambda: bool(asked))
    added = world.cluster.join_broker()
    asked.clear()
    world.wait(lambda: 1 not in world.mover.image.brokers)
    assert (sorted(world.held), asked) == ([0, 2, added], [])


@pytest.mark.slow
def test_a_drained_broker_is_forgotten_when_it_is_gone(
    controlled_cluster: Callable[..., ControlledCluster],
) -> None:
    world = controlled_cluster(4, 4)
    world.mover.run_controller()
    world.ask(lambda admin: admin.drain([2]))
    world.wait(lambda: not world.held[2] and not world.mover.is_moving)
    world.cluster.kill_broker(2)
    world.wait(lambda: world.mover.forgotten() == [2])
    assert sorted(world.held) == [0, 1, 3]


@pytest.mark.slow
def test_a_broker_is_replaced_only_if_it_stays_away(
    controlled_cluster: Callable[..., ControlledCluster],
) -> None:
    world = controlled_cluster(4, 4)
    world.settle()
    before = world.holders
    world.cluster.kill_broker(2)
    world.cluster.loop.run_for(2.0)
    world.cluster.start_broker(2)
    world.settle()
    assert world.holders == before
    world.cluster.kill_broker(2)
    world.wait(lambda: not world.held[2] and not world.mover.is_moving)
    assert all(len(set(holders)) == 3 for holders in world.holders)


@pytest.mark.slow
def test_a_new_broker_that_is_slow_to_start_is_not_replaced(
    controlled_cluster: Callable[..., ControlledCluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A replacement would be just as slow and would be replaced too, so the node would never get a broker."""
    world = controlled_cluster(3, 4)
    world.settle()
    added = world.cluster.join_broker()
    world.cluster.kill_broker(added)
    observe = world.mover.observe

    async def look_while_it_starts() -> ObservedProcesses:
        around = await observe()
        return replace(around, processes=around.processes | {added}, starting=frozenset({added}))

    with monkeypatch.context() as starting:
        starting.setattr(world.mover, "observe", look_while_it_starts)
        world.cluster.loop.run_for(10 * POLICY.replace_after_ms / 1000)
        assert world.mover.forgotten() == []
    world.cluster.loop.run_for(0.8 * POLICY.replace_after_ms / 1000)
    assert world.mover.forgotten() == [], (
        "the replace_after timer should not start until the broker has finished starting"
    )
    world.wait(lambda: world.mover.forgotten() == [added])


@pytest.mark.slow
def test_a_broker_that_returns_just_after_the_timeout_is_not_replaced(
    controlled_cluster: Callable[..., ControlledCluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression test: one reconcile pass used to both start the broker and declare it lost."""
    world = controlled_cluster(3, 4)
    world.settle()
    world.cluster.join_broker()
    world.settle()  # By now the controller has taken over the cluster.
    before, observe, started = world.holders, world.mover.observe, []
    world.cluster.kill_broker(2)
    world.cluster.loop.run_for(2.5)

    async def look_at_its_node() -> ObservedProcesses:
        around = await observe()
        nodes = {**around.nodes, "again": Node("again", disks=frozenset({2}))}
        here = frozenset(started)
        return replace(around, nodes=nodes, processes=around.processes | here, starting=here)

    async def start(action: StartBroker) -> None:
        started.append(action.broker_id)

    async def look_at_nothing() -> ObservedProcesses:
        raise Busy("the list of nodes is not to be had")

    with monkeypatch.context() as away:
        away.setattr(world.mover, "observe", look_at_nothing)
        world.cluster.loop.run_for(2 * POLICY.replace_after_ms / 1000)
    with monkeypatch.context() as back:
        back.setattr(world.mover, "observe", look_at_its_node)
        back.setattr(world.mover, "start", start)
        world.wait(lambda: bool(started))
        world.cluster.loop.run_for(1.0)
    world.cluster.start_broker(2)
    assert world.holders == before
    world.settle()
    assert started == [2]
    assert world.holders == before


@pytest.mark.slow
@pytest.mark.parametrize("after", [0.0, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.3])
def test_a_controller_may_die_at_any_step(
    controlled_cluster: Callable[..., ControlledCluster], after: float
) -> None:
    world = controlled_cluster(3, 4)
    world.settle()
    world.cluster.join_broker()
    for _ in range(4):
        world.mover.run_controller()
        world.wait(lambda: world.mover.has_controller)
        world.cluster.loop.run_for(after)
        world.mover.kill_controllers()
    world.settle()
    assert sorted(world.held.values()) == [3, 3, 3, 3]
    assert sorted(world.led.values()) == [1, 1, 1, 1]


@pytest.mark.slow
def test_two_controllers_converge(controlled_cluster: Callable[..., ControlledCluster]) -> None:
    world = controlled_cluster(3, 8)
    world.mover.run_controller(SECOND_CONTROLLER)
    world.mover.run_controller(CONTROLLER)
    world.cluster.join_broker()
    world.settle()
    assert sorted(world.held.values()) == [6, 6, 6, 6]


@pytest.mark.slow
def test_a_topic_gets_more_partitions_and_another_replication_factor(
    controlled_cluster: Callable[..., ControlledCluster],
) -> None:
    world = controlled_cluster(4, 2, 1)
    with pytest.raises(ConfigError, match="allow_key_reorder"):
        world.ask(lambda admin: admin.add_partitions("t", 2))
    more = world.ask(lambda admin: admin.add_partitions("t", 2, allow_key_reorder=True))
    assert more == 4
    assert [len(holders) for holders in world.holders] == [1, 1, 1, 1]
    with pytest.raises(UnknownTopic):
        world.ask(lambda admin: admin.set_replication("nothing", 2))
    with pytest.raises(InvalidReplicationFactor):
        world.ask(lambda admin: admin.set_replication("t", 9))
    world.ask(lambda admin: admin.set_replication("t", 3))
    world.settle()
    assert sorted(world.held.values()) == [3, 3, 3, 3]
    world.ask(lambda admin: admin.set_replication("t", 2))
    world.settle()
    assert sorted(world.held.values()) == [2, 2, 2, 2]


@pytest.mark.slow
def test_topics_made_with_few_brokers_are_raised_to_three_replicas(
    controlled_cluster: Callable[..., ControlledCluster],
) -> None:
    world = controlled_cluster(1, 3)
    assert {len(holders) for holders in world.holders} == {1}
    for _ in range(2):
        world.cluster.join_broker()
    world.settle()
    assert {len(holders) for holders in world.holders} == {3}


def test_controller_requests_are_rejected_for_other_clients(
    controlled_cluster: Callable[..., ControlledCluster],
) -> None:
    world = controlled_cluster(1, 1)

    async def ask(admin: Admin) -> None:
        with pytest.raises(ProtocolError):
            await admin._cluster.call_any(ImageRequest(0), timeout=5.0)
        with pytest.raises(ProtocolError):
            await admin._cluster.call_any(ReportRequest(), timeout=5.0)

    world.ask(ask)
