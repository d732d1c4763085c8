"""Tests which actions the controller chooses in a range of situations."""

import dataclasses
from collections import Counter

import pytest
from msgspec.structs import replace

from raftlog.controller.balance import BrokerState, Reason
from raftlog.controller.reconcile import (
    AssignReplicas,
    DrainBroker,
    JoinBroker,
    Node,
    Policy,
    RemoveEmptyBroker,
    StartBroker,
    broker_states,
    brokers_to_start,
    decide,
    find_work,
    intended_broker_count,
)
from raftlog.net.rpc_cluster import LedPartitionRow
from raftlog.state.image import Partition, Topic
from raftlog.state.metadata import MetadataState
from tests.controller.controller_kit import BALANCED, POLICY, TOPIC_ID, brokers, drain, image, seen


def change(state: MetadataState, index: int, **fields: object) -> Partition:
    partition = replace(state.partition(TOPIC_ID, index), **fields)
    state._set_partition(TOPIC_ID, index, partition)
    return partition


def unconverged(state, observed):
    return find_work(state, observed, broker_states(state, observed, 0, POLICY)).unconverged


def test_a_healthy_cluster_needs_no_action() -> None:
    state = image(3, *BALANCED)
    assert decide(state, seen(state), 0, POLICY) == []
    assert not unconverged(state, seen(state))


# -- processes -----------------------------------------------------------------------------------------------


def test_a_dead_broker_is_restarted_on_the_node_with_its_data() -> None:
    state = image(3, *BALANCED)
    nodes = {f"n{each}": Node(f"n{each}", disks=frozenset({each})) for each in range(3)}
    assert brokers_to_start(state, nodes, {0, 2}) == [StartBroker(1, "n1")]
    assert decide(state, seen(state, {0, 2}, nodes=nodes), 0, POLICY) == []


def test_without_metadata_all_brokers_are_started() -> None:
    nodes = {"a": Node("a", disks=frozenset({0, 1})), "b": Node("b", disks=frozenset({2}))}
    assert brokers_to_start(None, nodes, ()) == [
        StartBroker(0, "a"),
        StartBroker(1, "a"),
        StartBroker(2, "b"),
    ]


def test_brokers_on_a_shared_directory_are_spread_over_the_nodes() -> None:
    nodes = {each: Node(each, disks=frozenset({0, 1})) for each in "ab"}
    assert brokers_to_start(None, nodes, ()) == [StartBroker(0, "a"), StartBroker(1, "b")]


def test_a_broker_that_was_removed_is_not_started() -> None:
    state = image(3, *BALANCED)
    state.removed[7] = 99
    nodes = {f"n{each}": Node(f"n{each}", disks=frozenset({each, 7})) for each in range(3)}
    assert brokers_to_start(state, nodes, {0, 1, 2}) == []
    assert brokers_to_start(state, nodes, {0, 1}) == [StartBroker(2, "n2")]


def test_a_new_node_gets_a_broker() -> None:
    state = image(3, *BALANCED)
    observed = seen(state)
    nodes = {**observed.nodes, "new": Node("new")}
    assert decide(state, seen(state, nodes=nodes), 0, POLICY) == [JoinBroker("new")]
    leaving = {**observed.nodes, "new": Node("new", draining=True)}
    assert decide(state, seen(state, nodes=leaving), 0, POLICY) == []


def test_a_node_that_returns_before_it_is_declared_dead_gets_no_second_broker() -> None:
    state = image(3, *BALANCED)
    observed = seen(state, {0, 1})
    twice = {f"n{each}": Node(f"n{each}", disks=frozenset({each})) for each in range(3)}
    twice["n2-again"] = Node("n2-again", disks=frozenset({2}))
    assert decide(state, dataclasses.replace(observed, nodes=twice), 500, POLICY) == []
    both = {**twice, "new": Node("new")}
    assert decide(state, dataclasses.replace(observed, nodes=both), 500, POLICY) == [JoinBroker("new")]
    late = decide(state, dataclasses.replace(observed, nodes=twice), 2000, POLICY)
    assert not any(isinstance(action, JoinBroker) for action in late), (
        "no new broker should join, because the node's own broker will be started"
    )
    late = decide(state, dataclasses.replace(observed, nodes=both), 2000, POLICY)
    assert JoinBroker("new") in late


def test_a_node_gets_the_configured_number_of_brokers() -> None:
    state = image(1)
    nodes = {"n0": Node("n0", disks=frozenset({0}))}
    two = Policy(brokers_per_node=2)
    assert decide(state, seen(state, nodes=nodes), 0, two) == [JoinBroker("n0")]
    assert decide(state, seen(state, nodes=nodes), 0, Policy(brokers=3)) == [JoinBroker("n0")]
    assert decide(state, seen(state, nodes=nodes), 0, Policy(brokers=1, brokers_per_node=9)) == []


def test_a_broker_missing_from_shared_directories_is_replaced() -> None:
    state = image(3, *BALANCED)
    state.initial_members = ((0, 1), (1, 2), (2, 3))
    both = frozenset({0, 2})
    alone = seen(state, {0, 2}, nodes={"n0": Node("n0", disks=both)})
    assert broker_states(state, alone, 0, POLICY)[1] is BrokerState.AWAY, (
        "the broker should not count as lost before its own node is probed"
    )
    nodes = {"n0": Node("n0", disks=both), "n1": Node("n1", disks=both)}
    observed = seen(state, {0, 2}, nodes=nodes)
    assert (
        broker_states(state, dataclasses.replace(observed, nodes={"n1": nodes["n1"]}), 0, POLICY)[1]
        is BrokerState.LOST
    ), "the broker should count as lost once a probe of its own node finds no data directory for it"
    assert broker_states(state, observed, 0, POLICY)[1] is BrokerState.LOST
    assert JoinBroker("n1") in decide(state, observed, 0, POLICY)
    # Broker 3 has just joined, so no probe of the nodes has found its data directory yet.
    state.brokers[3] = replace(state.brokers[0], broker_id=3)
    joining = dataclasses.replace(seen(state, {0, 2}, nodes=nodes), is_joining=True)
    assert broker_states(state, joining, 0, POLICY)[3] is BrokerState.AWAY
    assert decide(state, joining, 0, POLICY) == []
    nodes = {"n0": Node("n0", disks=frozenset({0, 2, 3}))}
    assert JoinBroker("n0") not in decide(state, seen(state, {0, 2, 3}, nodes=nodes), 0, POLICY)


def joins_in_pass(state, observed, size):
    """Return the number of brokers that join in one reconcile pass, and the size for the next pass."""
    actions = decide(state, dataclasses.replace(observed, size=size), 0, POLICY)
    size = intended_broker_count(state, broker_states(state, observed, 0, POLICY), size)
    return sum(isinstance(action, JoinBroker) for action in actions), size


def nodes_with(*disks):
    return {f"n{index}": Node(f"n{index}", disks=frozenset(each)) for index, each in enumerate(disks)}


@pytest.mark.parametrize("is_joining", [True, False], ids=["during the join", "before all nodes are probed"])
def test_a_pass_that_doubts_the_loss_adds_no_second_replacement(is_joining) -> None:
    state = image(3, *BALANCED)
    joins, size = joins_in_pass(state, seen(state, {0, 2}, nodes=nodes_with({0, 2}, {0, 2})), 0)
    assert joins == 1

    state.brokers[3] = replace(state.brokers[1], broker_id=3)
    nodes = nodes_with({0, 2}, {0, 2} if is_joining else {0, 2, 3})
    doubting = dataclasses.replace(seen(state, {0, 2}, nodes=nodes), is_joining=is_joining)
    assert broker_states(state, doubting, 0, POLICY)[1] is BrokerState.AWAY
    joins, size = joins_in_pass(state, doubting, size)
    assert joins == 0

    joined = seen(state, {0, 2, 3}, nodes=nodes_with({0, 2, 3}, {0, 2, 3}))
    assert joins_in_pass(state, joined, size) == (0, 3)


def test_the_intended_size_follows_joins_and_drains_but_not_restarts() -> None:
    state = image(4, *BALANCED)
    assert joins_in_pass(state, seen(state), 3) == (0, 4)
    drain(state, 3)
    assert joins_in_pass(state, dataclasses.replace(seen(state), restarting=frozenset({3})), 4) == (0, 4)
    assert joins_in_pass(state, seen(state), 4) == (0, 3)


def test_a_node_that_is_away_for_a_moment_is_not_replaced_by_another() -> None:
    state = image(3, *BALANCED)
    assert decide(state, seen(state, {0, 1}, away_since_ms=500), 1000, POLICY) == []


# -- lost and draining brokers -------------------------------------------------------------------------------


def test_brokers_on_a_draining_node_are_drained() -> None:
    state = image(4, *BALANCED)
    observed = seen(state)
    nodes = {**observed.nodes, "n1": Node("n1", draining=True, disks=frozenset({1}))}
    assert DrainBroker(1) in decide(state, seen(state, nodes=nodes), 0, POLICY)
    drain(state, 1)
    assert DrainBroker(1) not in decide(state, seen(state, nodes=nodes), 0, POLICY)


def test_leaders_leave_a_draining_broker_before_replicas_do() -> None:
    state = image(4, *BALANCED)
    drain(state, 1)
    actions = [each for each in decide(state, seen(state), 0, POLICY) if isinstance(each, AssignReplicas)]
    assert all(set(brokers(each)) == {0, 1, 2} for each in actions), (
        "no replica should move before the leaderships have moved"
    )
    first = next(each for each in actions if each.index == 1)
    assert brokers(first)[0] != 1, "the draining broker should no longer be the preferred leader"
    change(state, 1, replicas=tuple((replica, broker) for broker, replica in first.replicas))
    then = decide(state, seen(state), 0, POLICY)
    assert len(then) == 3
    assert all(set(brokers(each)) == {0, 2, 3} for each in then)
    assert all((3, 0) in each.replicas for each in then if isinstance(each, AssignReplicas)), (
        "broker 3 should get a new replica of each partition"
    )


def test_an_unreachable_broker_is_replaced_after_the_timeout() -> None:
    state = image(4, (0, 1, 2), (1, 2, 3))
    assert decide(state, seen(state, {0, 1, 3}, away_since_ms=1), 1000, POLICY) == []
    moves = decide(state, seen(state, {0, 1, 3}, away_since_ms=0), 1000, POLICY)
    assert [set(brokers(each)) for each in moves] == [{0, 1, 3}, {0, 1, 3}]


def test_a_draining_broker_that_stops_is_replaced_at_once() -> None:
    state = image(4, (0, 1, 2))
    drain(state, 2)
    (move,) = decide(state, seen(state, {0, 1, 3}, away_since_ms=999), 1000, POLICY)
    assert set(brokers(move)) == {0, 1, 3}


def test_an_only_replica_is_never_replaced_by_an_empty_one() -> None:
    """A new replica would have no source for the records, whether the old broker is away, drained or has lost
    its data.
    """
    for kind in ("away", "drained", "gone"):
        state = image(4, *BALANCED, (3,), replication=0)
        if kind == "drained":
            drain(state, 3)
        observed = seen(state, {0, 1, 2}, gone={3} if kind == "gone" else ())
        assert decide(state, observed, 5000, POLICY) == [], kind
    state = image(4, *BALANCED, (0, 2, 3))
    observed = seen(state, {0, 1})
    assert {brokers(each)[0] for each in decide(state, observed, 5000, POLICY)} <= {0, 1}
    assert all(
        action.index != 3
        for action in decide(state, observed, 5000, POLICY)
        if isinstance(action, AssignReplicas)
    ), "a partition with only one of three replicas left should not be reassigned"


def test_a_broker_that_lost_its_data_is_replaced_at_once_and_removed() -> None:
    state = image(4, (0, 1, 2))
    (move,) = decide(state, seen(state, {0, 1, 3}, gone={2}), 0, POLICY)
    assert set(brokers(move)) == {0, 1, 3}
    state = image(4, (0, 1, 3))
    assert decide(state, seen(state, {0, 1, 3}, gone={2}), 0, POLICY) == [RemoveEmptyBroker(2)]


def test_the_newest_broker_is_not_chosen_to_replace_a_replica_if_it_already_has_one() -> None:
    """The first partition has replicas on both the lost broker 2 and the newest broker 3, so its new replica
    must go to broker 1 (simulator seed 200329).
    """
    state = image(4, (0, 2, 3), (1, 2, 0))
    moves = decide(state, seen(state, {0, 1, 3}, gone={2}), 0, POLICY)
    assert [set(brokers(move)) for move in moves] == [{0, 1, 3}, {0, 1, 3}]


def test_an_empty_broker_is_removed_if_enough_others_remain() -> None:
    state = image(4, (0, 1, 2))
    assert decide(state, seen(state, {0, 1, 2}), 999, POLICY) == []
    assert decide(state, seen(state, {0, 1, 2}), 1000, POLICY) == [RemoveEmptyBroker(3)]
    change(state, 0, leaving=((77, 3),))
    assert RemoveEmptyBroker(3) not in decide(state, seen(state, {0, 1, 2}), 1000, POLICY)
    few = image(3, (0, 1))
    assert RemoveEmptyBroker(2) not in decide(few, seen(few, {0, 1}), 1000, POLICY)


# -- limits --------------------------------------------------------------------------------------------------


def test_concurrent_moves_are_limited() -> None:
    state = image(6, *((0, 1, 2) for _ in range(12)))
    moves = decide(state, seen(state), 0, Policy(copies_per_broker_max=2, leader_changes_max=0))
    assert len(moves) == 2
    index = moves[0].index if isinstance(moves[0], AssignReplicas) else -1
    change(state, index, leaving=((99, 0),))  # this move is now in progress
    assert len(decide(state, seen(state), 0, Policy(copies_per_broker_max=2, leader_changes_max=0))) == 1


def test_lost_replicas_are_recreated_on_all_brokers_at_once():
    state = image(40, *((index % 10, 10 + index % 30, 10 + (index + 1) % 30) for index in range(300)))
    alive = range(10, 40)
    empty = decide(state, seen(state, alive, gone=range(10)), 0, POLICY)
    assert len(empty) == 300
    large = decide(state, seen(state, alive, gone=range(10), size=POLICY.bytes_max // 2), 0, POLICY)
    targets = Counter(each for move in large for each, replica_id in move.replicas if not replica_id)
    assert 20 <= len(large) <= 30, "each broker should take part in at most two copies at a time"
    assert max(targets.values()) <= 2


def test_a_new_broker_gets_its_share_beside_partitions_that_have_lost_their_majority():
    state = image(6, *((0, 1, 2),) * 6, *((2, 3, 4),) * 6)
    moves = decide(state, seen(state, range(2, 6), gone={0, 1}), 0, POLICY)
    assert any(5 in brokers(move) for move in moves)


def test_the_bytes_in_concurrent_moves_are_limited() -> None:
    state = image(6, *((0, 1, 2) for _ in range(12)))
    policy = Policy(copies_per_broker_max=9, leader_changes_max=0, bytes_max=250)
    assert len(decide(state, seen(state, size=100), 0, policy)) in (1, 2)
    assert len(decide(state, seen(state, size=10_000), 0, policy)) == 1, (
        "one move should start even if it exceeds the byte limit"
    )
    assert len(decide(state, seen(state, size=1), 0, policy)) == 6, (
        "all necessary moves should start if they fit within the byte limit"
    )


def test_concurrent_leader_changes_for_balance_are_limited() -> None:
    state = image(3, *((0, 1, 2) for _ in range(30)))
    moves = decide(state, seen(state), 0, Policy(leader_changes_max=5))
    assert len(moves) == 5
    assert {each.reason for each in moves if isinstance(each, AssignReplicas)} == {Reason.LEADERS}


def test_a_move_in_progress_changes_only_if_its_target_is_lost() -> None:
    state = image(5, (0, 1, 2), replication=3)
    change(state, 0, replicas=((10, 0), (11, 1), (12, 3)), leaving=((13, 2),))
    observed = seen(state, {0, 1, 2, 4}, away_since_ms=500)
    assert decide(state, observed, 1000, POLICY) == []
    (move,) = decide(state, seen(state, {0, 1, 2, 4}), 1000, POLICY)
    assert brokers(move) in ((0, 1, 2), (0, 1, 4))
    if brokers(move)[2] == 2:
        assert isinstance(move, AssignReplicas)
        assert move.replicas[2] == (2, 13), "the replica that was leaving should be kept"


def test_replication_is_raised_as_brokers_join_and_never_lowered_automatically() -> None:
    state = image(3, (0,), (1,), (2,))
    moves = decide(state, seen(state), 0, POLICY)
    assert all(set(brokers(each)) == {0, 1, 2} for each in moves)
    assert len(moves) == 3
    explicit = image(3, (0,), (1,), (2,), replication=1)
    assert decide(explicit, seen(explicit), 0, POLICY) == []
    many = image(5, (0, 1, 2, 3, 4))
    assert decide(many, seen(many), 0, POLICY) == []
    fewer = image(5, (0, 1, 2, 3, 4), replication=3)
    (move,) = decide(fewer, seen(fewer), 0, POLICY)
    assert len(brokers(move)) == 3
    assert set(brokers(move)) < {0, 1, 2, 3, 4}


def test_internal_topics_tolerate_as_many_failures_as_users_topics() -> None:
    def internal(brokers: int, replicas: int, factor: int = 0) -> int:
        state = image(brokers, tuple(range(replicas)), replication=factor)
        group = Partition.founded(((100, 0), (101, 1), (102, 2)))
        state._set_topic(Topic("__groups", b"g" * 16, {}, True, (group,)))
        moves = [each for each in decide(state, seen(state), 0, POLICY) if isinstance(each, AssignReplicas)]
        (wanted,) = [len(each.replicas) for each in moves if each.topic_id == b"g" * 16] or [3]
        return wanted

    assert [internal(7, replicas, replicas) for replicas in (1, 3, 4, 5, 7)] == [3, 3, 3, 5, 5]
    assert internal(5, 5) == 5, (
        "__groups should get five replicas if a topic has five explicitly assigned ones"
    )
    assert internal(5, 3, 5) == 5, "__groups should get five replicas if a topic is growing to five"
    assert internal(5, 5, 3) == 3, (
        "__groups should keep three replicas if the only topic is shrinking to three"
    )


def test_no_rebalancing_while_a_broker_is_away() -> None:
    state = image(4, *((0, 1, 2) for _ in range(8)))
    observed = seen(state, {0, 1, 3}, away_since_ms=0)
    assert decide(state, observed, 500, POLICY) == []
    assert broker_states(state, observed, 500, POLICY)[2] is BrokerState.AWAY


def test_a_move_is_not_complete_until_the_leader_confirms_it() -> None:
    state = image(3, *BALANCED)
    observed = seen(state)
    rows = dict(observed.led)
    for said in (
        LedPartitionRow(0, (0, 1), 0, False),
        LedPartitionRow(0, (0, 1, 2), 0, True),
        LedPartitionRow(1, (0, 1, 2), 0, False),
    ):
        led = {**rows, said.replica_id: said}
        if said.replica_id:
            del led[0]
        assert unconverged(state, dataclasses.replace(observed, led=led))
