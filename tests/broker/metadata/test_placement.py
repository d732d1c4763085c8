"""Replica placement is deterministic and balanced, uses different nodes, and spreads replicas over zones."""

import random
from collections import Counter
from itertools import combinations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftlog.broker.metadata.placement import BrokerInfo, place_replicas
from raftlog.errors import ConfigError, InvalidReplicationFactor
from tests.random_inputs import examples


def one_per_node(count: int) -> list[BrokerInfo]:
    return [BrokerInfo(number, f"node{number}") for number in range(1, count + 1)]


def spread(counts: Counter[int], brokers: list[BrokerInfo]) -> int:
    values = [counts[broker.id] for broker in brokers]
    return max(values) - min(values)


brokers_strategy = st.lists(
    st.builds(
        BrokerInfo,
        id=st.integers(1, 1000),
        node_id=st.sampled_from(["n1", "n2", "n3", "n4", "n5"]),
        zone=st.sampled_from(["", "a", "b", "c"]),
        replicas=st.integers(0, 20),
        leaders=st.integers(0, 20),
    ),
    min_size=1,
    max_size=9,
    unique_by=lambda broker: broker.id,
)


@pytest.mark.slow
@settings(max_examples=examples(200), deadline=None)
@given(
    brokers=brokers_strategy, partitions=st.integers(1, 30), factor=st.integers(1, 9), seed=st.integers(0, 9)
)
def test_every_placement_is_valid_and_depends_on_its_arguments_alone(
    brokers: list[BrokerInfo], partitions: int, factor: int, seed: int
) -> None:
    factor = min(factor, len(brokers))
    placement = place_replicas(partitions, factor, brokers)
    assert len(placement) == partitions
    ids = {broker.id for broker in brokers}
    for holders in placement:
        assert len(holders) == len(set(holders)) == factor
        assert set(holders) <= ids
    shuffled = brokers[:]
    random.Random(seed).shuffle(shuffled)
    assert place_replicas(partitions, factor, shuffled) == placement


@pytest.mark.slow
@settings(max_examples=examples(200), deadline=None)
@given(brokers=brokers_strategy, partitions=st.integers(1, 10), factor=st.integers(1, 9))
def test_replicas_are_spread_over_all_available_nodes(
    brokers: list[BrokerInfo], partitions: int, factor: int
) -> None:
    factor = min(factor, len(brokers))
    node_of = {broker.id: broker.node_id for broker in brokers}
    nodes = len(set(node_of.values()))
    for holders in place_replicas(partitions, factor, brokers):
        assert len({node_of[each] for each in holders}) == min(factor, nodes)


@pytest.mark.slow
@settings(max_examples=examples(200), deadline=None)
@given(
    zone_sizes=st.lists(st.integers(1, 3), min_size=1, max_size=4),
    partitions=st.integers(1, 10),
    factor=st.integers(1, 6),
)
def test_replicas_are_spread_over_all_available_zones(
    zone_sizes: list[int], partitions: int, factor: int
) -> None:
    zones = [zone for zone, size in enumerate(zone_sizes) for _ in range(size)]
    brokers = [BrokerInfo(number, f"n{number}", f"z{zone}") for number, zone in enumerate(zones)]
    factor = min(factor, len(brokers))
    for holders in place_replicas(partitions, factor, brokers):
        assert len({zones[each] for each in holders}) == min(factor, len(zone_sizes))


@pytest.mark.slow
@settings(max_examples=examples(200), deadline=None)
@given(count=st.integers(1, 9), partitions=st.integers(1, 60), factor=st.integers(1, 9))
def test_replicas_and_leaders_are_balanced_within_one(count: int, partitions: int, factor: int) -> None:
    brokers = one_per_node(count)
    placement = place_replicas(partitions, min(factor, count), brokers)
    assert spread(Counter(each for holders in placement for each in holders), brokers) <= 1
    assert spread(Counter(holders[0] for holders in placement), brokers) <= 1


@pytest.mark.slow
@settings(max_examples=examples(100), deadline=None)
@given(brokers=brokers_strategy, partitions=st.integers(1, 20), factor=st.integers(1, 9))
def test_no_leadership_transfer_could_improve_the_balance(
    brokers: list[BrokerInfo], partitions: int, factor: int
) -> None:
    placement = place_replicas(partitions, min(factor, len(brokers)), brokers)
    # The leaderships of other topics give a broker a head start of at most one.
    fewest = min(broker.leaders for broker in brokers)
    leaders = Counter({broker.id: min(broker.leaders, fewest + 1) for broker in brokers})
    leaders.update(holders[0] for holders in placement)
    for leader, *followers in placement:
        for follower in followers:
            assert leaders[leader] - leaders[follower] <= 1


def test_leaders_are_evened_out_over_chains_of_partitions() -> None:
    """A broker that leads too many partitions may share none with a broker that leads too few. It then has to
    pass one leadership to a third broker, which passes on another.
    """
    brokers = [
        BrokerInfo(1, "a", leaders=1),
        BrokerInfo(2, "b", leaders=1),
        BrokerInfo(3, "c"),
        BrokerInfo(4, "d"),
    ]
    placement = place_replicas(12, 2, brokers)
    leaders = Counter({1: 1, 2: 1})
    leaders.update(holders[0] for holders in placement)
    assert sorted(leaders.values()) == [3, 3, 4, 4]


def test_a_new_topic_is_spread_over_all_brokers_and_a_small_one_goes_to_the_emptiest() -> None:
    brokers = [
        BrokerInfo(1, "a", replicas=100, leaders=50),
        BrokerInfo(2, "b", replicas=100, leaders=50),
        BrokerInfo(3, "c"),
        BrokerInfo(4, "d"),
    ]
    placement = place_replicas(10, 2, brokers)
    replicas = Counter(broker for holders in placement for broker in holders)
    assert all(4 <= replicas[broker.id] <= 6 for broker in brokers)
    assert sorted(Counter(holders[0] for holders in placement).values()) == [2, 2, 3, 3]
    assert sorted(place_replicas(1, 2, brokers)[0]) == [3, 4]


def test_small_topics_that_are_created_during_a_growth_do_not_pile_up_on_the_lowest_ids() -> None:
    replicas = Counter(dict.fromkeys(range(6), 500))
    for _ in range(60):
        brokers = [BrokerInfo(each, f"n{each}", replicas=replicas[each]) for each in range(7)]
        replicas.update(place_replicas(1, 3, brokers)[0])
    assert [replicas[each] - 500 for each in range(6)] == [20] * 6


def test_a_new_topic_avoids_brokers_without_room_but_gives_up_no_zone_and_no_replica() -> None:
    brokers = [BrokerInfo(each, f"n{each}", has_room=each != 0) for each in range(4)]
    assert not any(0 in holders for holders in place_replicas(8, 3, brokers))
    assert all(0 in holders for holders in place_replicas(8, 4, brokers))
    in_zones = [BrokerInfo(each, f"n{each}", "abcc"[each], has_room=each != 0) for each in range(4)]
    assert all(0 in holders for holders in place_replicas(8, 3, in_zones))


def test_partitions_share_pairs_of_brokers_evenly_so_that_a_failure_spreads() -> None:
    placement = place_replicas(20, 2, one_per_node(5))
    pairs = Counter(pair for holders in placement for pair in combinations(sorted(holders), 2))
    assert len(pairs) == 10
    assert set(pairs.values()) == {2}


def test_placement_handles_several_brokers_on_one_node() -> None:
    brokers = [BrokerInfo(1, "a"), BrokerInfo(2, "a"), BrokerInfo(3, "a"), BrokerInfo(4, "b")]
    for holders in place_replicas(6, 2, brokers):
        assert 4 in holders
    for holders in place_replicas(6, 3, brokers):
        assert len(holders) == 3


@pytest.mark.parametrize("factor", [0, -1, 4, 100])
def test_replication_factor_above_the_number_of_brokers(factor: int) -> None:
    with pytest.raises(InvalidReplicationFactor) as caught:
        place_replicas(1, factor, one_per_node(3))
    assert str(factor) in caught.value.message
    assert "3" in caught.value.message
    assert (caught.value.replication_factor, caught.value.brokers) == (factor, 3)
    assert place_replicas(1, 3, one_per_node(3)) == [[1, 2, 3]], (
        "a valid request should succeed after the error"
    )


def test_placement_without_partitions_or_brokers_is_rejected() -> None:
    with pytest.raises(ConfigError, match="at least 1 partition"):
        place_replicas(0, 1, one_per_node(3))
    with pytest.raises(InvalidReplicationFactor, match="1 to 0"):
        place_replicas(1, 1, [])
