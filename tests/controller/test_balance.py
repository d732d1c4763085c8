"""Tests that plans are deterministic, put replicas on different nodes, balance to within one, and avoid
unnecessary moves.
"""

import time
from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftlog.controller.balance import (
    BrokerState,
    BrokerSummary,
    PartitionAssignment,
    Reason,
    plan,
)
from tests.controller.balance_kit import TOPIC, added, apply_moves, counted, led, one_per_node, ring, spread
from tests.random_inputs import examples

ALIVE, AWAY, RESTARTING, DRAINING, LOST = BrokerState


@st.composite
def clusters(draw: st.DrawFn) -> tuple[list[PartitionAssignment], list[BrokerSummary]]:
    """Generate arbitrary clusters, with shared nodes, zones, mixed broker states, and some replicas on
    unknown brokers.
    """
    count = draw(st.integers(1, 8))
    sites = [
        BrokerSummary(
            each,
            draw(st.sampled_from(["n1", "n2", "n3", "n4", "n5", "n6"])),
            draw(st.sampled_from(["", "a", "b"])),
            draw(st.sampled_from([ALIVE, ALIVE, ALIVE, AWAY, DRAINING, LOST])),
        )
        for each in range(count)
    ]
    current = []
    for index in range(draw(st.integers(0, 25))):
        holders = draw(st.lists(st.integers(0, count + 1), min_size=1, max_size=4, unique=True))
        factor = draw(st.sampled_from([len(holders), 1, 3]))
        current.append(
            PartitionAssignment(TOPIC, index, tuple(holders), factor, draw(st.integers(0, 5)) << 30)
        )
    return current, sites


@pytest.mark.slow
@settings(max_examples=examples(300), deadline=None)
@given(clusters())
def test_a_plan_is_valid_and_needs_no_second_plan(
    cluster: tuple[list[PartitionAssignment], list[BrokerSummary]],
) -> None:
    current, sites = cluster
    moves = plan(current, sites)
    assert moves == plan(current, sites)
    after = apply_moves(current, moves)
    assert plan(after, sites) == []
    state = {site.id: site.state for site in sites}
    node_of = {site.id: site.node_id for site in sites}
    alive = [site for site in sites if site.state is ALIVE]
    for before, each in zip(current, after, strict=True):
        assert len(set(each.brokers)) == len(each.brokers)
        given = set(each.brokers) - set(before.brokers)
        assert all(state[broker_id] is ALIVE for broker_id in given)
        if not alive:
            assert each == before
            continue
        gone = [each for each in each.brokers if state.get(each, LOST) in (LOST, DRAINING)]
        others = [site.id for site in alive if site.id not in each.brokers]
        if gone or len(each.brokers) < each.factor:
            assert not others, (
                "the plan leaves a partition short of live replicas, although another live broker is "
                "available"
            )
        if not gone and all(state[broker_id] is ALIVE for broker_id in each.brokers):
            nodes = len({site.node_id for site in alive})
            here = len({node_of[broker_id] for broker_id in each.brokers})
            assert here == min(len(each.brokers), nodes), (
                "two replicas share a node although another node has none"
            )
        if any(state.get(broker_id) is ALIVE for broker_id in each.brokers):
            assert state.get(each.brokers[0], LOST) in (ALIVE, AWAY), (
                "the preferred leader is lost or draining, although a live broker has a replica"
            )


@pytest.mark.slow
@settings(max_examples=examples(200), deadline=None)
@given(
    st.integers(3, 9),
    st.lists(st.permutations(list(range(9))), min_size=1, max_size=40),
    st.integers(1, 3),
)
def test_with_one_broker_per_node_loads_differ_by_at_most_one(
    count: int, orders: list[list[int]], factor: int
) -> None:
    brokers = list(range(count))
    current = [
        PartitionAssignment(TOPIC, index, tuple(each for each in order if each < count)[:factor], factor)
        for index, order in enumerate(orders)
    ]
    moves = plan(current, one_per_node(count))
    after = apply_moves(current, moves)
    before, now = counted(current), counted(after)
    assert spread(now, brokers) <= 1
    for leader, *followers in (each.brokers for each in after):
        for follower in followers:
            assert led(after)[leader] - led(after)[follower] <= 1
    # The number of moves must be minimal: only the excess of the brokers above the mean moves.
    mean, rest = divmod(sum(before.values()), count)
    ranked = sorted((before[each] for each in brokers), reverse=True)
    targets = [mean + (position < rest) for position in range(count)]
    assert added(moves) == sum(max(0, has - should) for has, should in zip(ranked, targets, strict=True))


def test_a_balanced_cluster_is_left_unchanged() -> None:
    assert plan(ring(60, 6), one_per_node(6)) == []


def test_a_node_that_joins_gets_its_share_and_nothing_else_moves() -> None:
    current = ring(60, 5)
    moves = plan(current, one_per_node(6))
    after = apply_moves(current, moves)
    assert added(moves) == 30
    assert all(move.added == (5,) for move in moves if move.added)
    assert set(counted(after).values()) == {30}
    assert set(led(after).values()) == {10}


def test_a_draining_broker_gives_up_its_leaderships_and_then_its_replicas() -> None:
    current = ring(60, 5)
    sites = one_per_node(5)
    sites[2] = replace(sites[2], state=DRAINING)
    moves = plan(current, sites)
    after = apply_moves(current, moves)
    assert counted(after)[2] == 0
    assert spread(counted(after), [0, 1, 3, 4]) <= 1
    assert added(moves) == 36
    reasons = [move.reason for move in moves]
    assert reasons[:12] == [Reason.LEADER_LEAVES] * 12
    assert Reason.LEADER_LEAVES not in reasons[12:]


def test_a_lost_broker_is_replaced_and_a_briefly_absent_one_is_not() -> None:
    sites = one_per_node(5)
    sites[0] = replace(sites[0], state=AWAY)
    assert plan(ring(20, 5), sites, balance=False) == []
    sites[0] = replace(sites[0], state=LOST)
    moves = plan(ring(20, 5), sites, balance=False)
    assert {move.reason for move in moves} == {Reason.LOST}
    assert counted(apply_moves(ring(20, 5), moves))[0] == 0


def test_replicas_stay_if_no_broker_can_take_them() -> None:
    sites = one_per_node(3)
    sites[1] = replace(sites[1], state=LOST)
    after = apply_moves(ring(9, 3), plan(ring(9, 3), sites))
    assert all(set(each.brokers) == {0, 1, 2} for each in after), (
        "the lost broker should keep its replicas, because it may return"
    )
    assert led(after)[1] == 0


def test_a_replication_factor_is_raised_and_lowered() -> None:
    current = [replace(each, factor=3) for each in ring(12, 6, factor=1)]
    after = apply_moves(current, plan(current, one_per_node(6)))
    assert {len(each.brokers) for each in after} == {3}
    assert set(counted(after).values()) == {6}
    current = [replace(each, factor=2) for each in after]
    moves = plan(current, one_per_node(6))
    after = apply_moves(current, moves)
    assert {len(each.brokers) for each in after} == {2}
    assert spread(counted(after), list(range(6))) <= 1
    assert set(led(after).values()) == {2}


def test_replicas_go_to_other_zones_when_there_are_any() -> None:
    current = ring(12, 3)
    sites = [*one_per_node(3), BrokerSummary(3, "n3", "other"), BrokerSummary(4, "n4", "third")]
    after = apply_moves(current, plan(current, sites))
    zone_of = {site.id: site.zone for site in sites}
    assert all(len({zone_of[broker_id] for broker_id in each.brokers}) == 3 for each in after)


def test_bytes_are_evened_out_without_changing_the_counts() -> None:
    current = [
        replace(each, size=(100 << 30) if 0 in each.brokers else 1 << 30) for each in ring(40, 8, factor=1)
    ]
    moves = plan(current, one_per_node(8))
    after = apply_moves(current, moves)
    assert set(counted(after).values()) == {5}
    sizes: Counter[int] = Counter()
    for each in after:
        sizes[each.brokers[0]] += each.size
    assert max(sizes.values()) <= 105 << 30
    assert plan(after, one_per_node(8)) == []


@pytest.mark.slow
def test_planning_handles_two_hundred_nodes_and_twenty_thousand_partitions() -> None:
    sites = one_per_node(200, zones=4)
    sites[7] = replace(sites[7], state=LOST)
    sites[8] = replace(sites[8], state=DRAINING)
    took = []
    for partitions in (5_000, 20_000):
        current = ring(partitions, 100)
        begin = time.process_time()
        after = apply_moves(current, plan(current, sites))
        took.append(time.process_time() - begin)
    assert took[1] < 10 * took[0], (
        "the planning time should grow about linearly with the number of partitions"
    )
    alive = [site.id for site in sites if site.state is ALIVE]
    assert spread(counted(after), alive) <= 2
    assert plan(after, sites) == []
