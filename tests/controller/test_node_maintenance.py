"""Tests what the controller decides when nodes restart, return with their disks, or are added by an
autoscaler.
"""

from dataclasses import replace

import msgspec
import pytest

from raftlog.controller.balance import BrokerState
from raftlog.controller.reconcile import (
    AssignReplicas,
    DrainBroker,
    JoinBroker,
    Node,
    Policy,
    RemoveEmptyBroker,
    broker_states,
    brokers_to_start,
    decide,
    nodes_without_brokers,
)
from raftlog.controller.sizing import WorkerGroup, eligible_nodes
from tests.controller.controller_kit import BALANCED, POLICY, brokers, drain, image, seen

GPUS = WorkerGroup("gpus", 0)


def nodes(*extra: Node, count: int = 3) -> dict[str, Node]:
    own = [Node(f"n{each}", disks=frozenset({each})) for each in range(count)]
    return {node.id: node for node in (*own, *extra)}


def joins(actions) -> list[str]:
    return [each.node_id for each in actions if isinstance(each, JoinBroker)]


def put_on(state, broker_id: int, node_id: str) -> None:
    state.brokers[broker_id] = msgspec.structs.replace(state.brokers[broker_id], node_id=node_id)


def test_a_restarting_node_gives_up_its_leaderships_and_keeps_its_replicas():
    state = image(4, *BALANCED)
    stopping = Node("n0", draining=True, disks=frozenset({0}), is_restarting=True, is_stopping=True)
    observed = seen(state, nodes=nodes(stopping, count=4))
    assert DrainBroker(0, is_restart=True) in decide(state, observed, 0, POLICY)
    drain(state, 0)
    (move,) = decide(state, replace(observed, restarting=frozenset({0})), 0, POLICY)
    assert set(brokers(move)) == {0, 1, 2}
    assert brokers(move)[0] != 0
    assert brokers_to_start(state, observed.nodes, {1, 2, 3}) == []


def test_a_broker_that_stopped_for_a_restart_is_replaced_only_after_the_usual_time():
    state = image(4, *BALANCED)
    drain(state, 0)
    observed = replace(seen(state, {1, 2, 3}), restarting=frozenset({0}))
    assert decide(state, observed, POLICY.replace_after_ms - 1, POLICY) == []
    assert broker_states(state, observed, POLICY.replace_after_ms, POLICY)[0] is BrokerState.LOST


@pytest.mark.parametrize("running", [{0, 1}, {0, 1, 2}], ids=["starting", "not registered yet"])
@pytest.mark.parametrize("is_old_node_listed", [False, True])
def test_a_drained_node_that_returns_with_its_disk_gets_no_second_broker(running, is_old_node_listed):
    state = image(3, *BALANCED)
    drain(state, 2)
    old = [Node("n2", draining=True, disks=frozenset({2}))] * is_old_node_listed
    observed = seen(state, running, nodes=nodes(*old, Node("back", disks=frozenset({2})), count=2))
    assert joins(decide(state, replace(observed, processes=frozenset({0, 1, 2})), 0, POLICY)) == []


def test_the_second_broker_of_a_node_is_drained_and_then_removed():
    state = image(4, *BALANCED)
    put_on(state, 3, "n2")
    observed = seen(state, nodes=nodes(Node("n2", disks=frozenset({2, 3}))))
    assert DrainBroker(3) in decide(state, observed, 0, POLICY)
    for policy in (Policy(brokers_per_node=2), Policy(brokers=4)):
        assert DrainBroker(3) not in decide(state, observed, 0, policy)
    drain(state, 3)
    assert decide(state, replace(observed, voters=frozenset(range(4))), 0, POLICY) == []
    assert decide(state, observed, 0, POLICY) == [RemoveEmptyBroker(3)]


@pytest.mark.parametrize("stale_node", ["n2", "gone"])
def test_a_broker_that_has_not_registered_its_new_node_is_not_drained(stale_node):
    state = image(4, *BALANCED)
    put_on(state, 2, stale_node)
    put_on(state, 3, stale_node)
    observed = seen(state, nodes=nodes(Node("n3", disks=frozenset({3}))))
    assert DrainBroker(3) not in decide(state, observed, 0, POLICY)


def test_a_second_broker_stays_if_a_topic_needs_it_for_its_replicas():
    state = image(3, *BALANCED)
    put_on(state, 2, "n1")
    observed = seen(state, nodes=nodes(Node("n1", disks=frozenset({1, 2})), count=2))
    assert decide(state, observed, 0, POLICY) == []


def test_a_fixed_number_of_brokers_spreads_out_again_when_a_node_returns():
    state, policy = image(3, *BALANCED), Policy(brokers=3)
    put_on(state, 2, "n1")
    observed = seen(state, nodes=nodes(Node("n1", disks=frozenset({1, 2})), Node("back"), count=2))
    assert decide(state, observed, 0, policy) == [DrainBroker(2)]
    drain(state, 2)
    assert joins(decide(state, observed, 0, policy)) == ["back"]


def test_brokers_never_spread_to_nodes_that_the_autoscaler_added():
    state = image(3, *BALANCED)
    for broker_id in (1, 2):
        put_on(state, broker_id, "n0")
    added = [Node(f"gpu{each}", group=GPUS) for each in range(2)]
    observed = seen(state, nodes=nodes(Node("n0", disks=frozenset({0, 1, 2})), *added, count=1))
    assert decide(state, observed, 0, Policy(brokers=3)) == []


def test_only_the_minimum_of_an_autoscaled_group_gets_brokers():
    state = image(3, *BALANCED)
    added = [
        Node("gpu", group=GPUS),
        *(Node(f"cpu{each}", group=WorkerGroup("cpus", 2)) for each in range(3)),
    ]
    observed = seen(state, nodes=nodes(*added, Node("by hand")))
    assert sorted(joins(decide(state, observed, 0, POLICY))) == ["by hand", "cpu0", "cpu1"]
    reasons = nodes_without_brokers(state, observed, POLICY)
    assert "'gpus' is autoscaled, and only its minimum of 0" in reasons["gpu"]
    assert "minimum of 2" in reasons["cpu2"]
    assert reasons["by hand"] == "a broker is about to join"


@pytest.mark.parametrize("brokers", [None, 3])
def test_a_node_with_an_empty_disk_is_said_to_wait_for_the_missing_broker(brokers):
    state, policy = image(3, *BALANCED), replace(POLICY, brokers=brokers)
    observed = seen(state, running=[0, 1])
    observed = replace(observed, nodes={**observed.nodes, "empty": Node("empty")})
    assert "replace_after" in nodes_without_brokers(state, observed, policy)["empty"]
    assert not joins(decide(state, observed, 0, policy))
    assert joins(decide(state, observed, policy.replace_after_ms, policy)) == ["empty"]


def test_an_existing_broker_on_an_autoscaled_node_stays():
    state = image(3, *BALANCED)
    observed = seen(state, nodes=nodes(Node("n2", disks=frozenset({2}), group=GPUS), Node("new", group=GPUS)))
    assert not [each for each in decide(state, observed, 0, POLICY) if not isinstance(each, AssignReplicas)]


def test_three_nodes_get_brokers_if_every_node_may_be_scaled_away():
    assert len(eligible_nodes(Node(f"gpu{each}", group=GPUS) for each in range(5))) == 3


def test_a_cluster_that_began_with_two_brokers_per_node_keeps_them_without_the_option():
    state = image(6, *BALANCED)
    state.initial_members = tuple((each, each + 1) for each in range(6))
    for broker_id in range(3, 6):
        put_on(state, broker_id, f"n{broker_id - 3}")
    doubled = [Node(f"n{each}", disks=frozenset({each, each + 3})) for each in range(3)]
    observed = seen(state, nodes=nodes(*doubled))
    assert DrainBroker(5) not in decide(state, observed, 0, POLICY)
    state.initial_members = state.initial_members[:3]
    assert DrainBroker(5) in decide(state, observed, 0, POLICY)
