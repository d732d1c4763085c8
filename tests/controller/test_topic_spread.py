"""Tests that the moves for added and drained brokers spread each topic evenly, at no further cost.

``pytest -s -k random_changes tests/controller/test_topic_spread.py`` prints the figures of the page on
scaling.
"""

import time
from collections import Counter, defaultdict
from dataclasses import replace
from itertools import product
from random import Random
from typing import NamedTuple

import pytest

from raftlog.broker.metadata.placement import BrokerInfo, place_replicas
from raftlog.controller.balance import BrokerState, BrokerSummary, PartitionAssignment, plan
from raftlog.controller.reconcile import Policy, _brokers_with_live_leader_first, _moves_leader_first
from raftlog.controller.topic_spread import TopicSpread
from tests.controller.balance_kit import added, apply_moves, counted, led, one_per_node, ring

GIB = 1 << 30
Assignments = list[PartitionAssignment]


def topics_on_ring(topics: int, partitions: int, brokers: int) -> Assignments:
    """Return topics of equal size, each of which is spread evenly over the brokers."""
    return [
        replace(partition, topic_id=b"%d" % (number // partitions), index=number % partitions)
        for number, partition in enumerate(ring(topics * partitions, brokers, size=1 << 20))
    ]


def by_topic(current: Assignments) -> list[Assignments]:
    topics: defaultdict[bytes, Assignments] = defaultdict(list)
    for partition in current:
        topics[partition.topic_id].append(partition)
    return list(topics.values())


def is_uneven(topic: Assignments, brokers: int) -> bool:
    """Return whether a broker exceeds its share of the topic's replicas or leaders by two or more."""
    return any(
        max(counts.values()) >= counts.total() / brokers + 2 for counts in (counted(topic), led(topic))
    )


def settle(
    current: Assignments, sites: list[BrokerSummary], passes_max: int = 1_000
) -> tuple[Assignments, int]:
    """Move as the controller does: plan, start a few copies for each broker, and plan again.

    Returns:
        The final assignment, and the number of bytes that were copied.
    """
    states = {site.id: site.state for site in sites}
    copied_bytes = 0
    for _ in range(passes_max):
        moves = plan(current, sites)
        if not moves:
            break

        handovers = [
            replace(move, brokers=_brokers_with_live_leader_first(move, states))
            for move in moves
            if _moves_leader_first(move, states)
        ]
        if handovers:  # A draining broker gives up its leaderships before any replica is copied.
            current = apply_moves(current, handovers)
            continue

        copies: Counter[int] = Counter()
        started = []
        for move in moves:
            involved = (move.current.brokers[0], *move.added) if move.added else ()
            if all(copies[broker_id] < Policy().copies_per_broker_max for broker_id in involved):
                copies.update(involved)
                started.append(move)
        copied_bytes += sum(move.bytes for move in started)
        current = apply_moves(current, started)
    return current, copied_bytes


def draining(sites: list[BrokerSummary], *broker_ids: int) -> list[BrokerSummary]:
    return [replace(site, state=BrokerState.DRAINING) if site.id in broker_ids else site for site in sites]


# -- examples ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("zones", [1, 3])
def test_every_topic_uses_the_added_brokers(zones: int) -> None:
    current = topics_on_ring(4, 12, 3)
    moves = plan(current, one_per_node(6, zones))

    assert added(moves) == 72
    for topic in by_topic(apply_moves(current, moves)):
        assert counted(topic) == dict.fromkeys(range(6), 6)
        assert led(topic) == dict.fromkeys(range(6), 2)


@pytest.mark.slow
def test_topics_spread_evenly_if_a_node_joins_while_replicas_move_to_another() -> None:
    on_three = [
        replace(partition, topic_id=b"%d" % topic)
        for topic, partitions in enumerate([12, 12, 18, 6])
        for partition in ring(partitions, 3)
    ]
    topics = []
    for passes_with_four, passes_with_five in product(range(1, 10), (0, 1, 3, 20)):
        on_four, _ = settle(on_three, one_per_node(4), passes_with_four)
        on_five, _ = settle(on_four, one_per_node(5), passes_with_five)
        on_six, _ = settle(on_five, one_per_node(6))
        topics += by_topic(on_six)
    assert sum(is_uneven(topic, 6) for topic in topics) <= 0.02 * len(topics)


def test_a_topic_with_fewer_replicas_than_zones_is_spread_too() -> None:
    single = [replace(partition, topic_id=b"single") for partition in ring(18, 3, factor=1)]
    current, _ = settle([*topics_on_ring(3, 18, 3), *single], one_per_node(9, zones=3))
    assert not any(is_uneven(topic, 9) for topic in by_topic(current))


def test_a_restarted_broker_gets_back_leaders_of_every_topic() -> None:
    sites = one_per_node(3)
    restarting = [replace(sites[0], state=BrokerState.RESTARTING), *sites[1:]]
    current = topics_on_ring(4, 12, 3)
    current = apply_moves(current, plan(current, restarting, balance=False))
    assert led(current)[0] == 0

    current, copied_bytes = settle(current, sites)
    assert copied_bytes == 0
    assert [led(topic) for topic in by_topic(current)] == [{0: 4, 1: 4, 2: 4}] * 4


def uneven_cluster() -> Assignments:
    """Return six brokers with equal totals, on which each topic uses only three of them."""
    return [
        replace(partition, brokers=tuple(broker_id + 3 * (number % 2) for broker_id in partition.brokers))
        for number, topic in enumerate(by_topic(topics_on_ring(4, 12, 3)))
        for partition in topic
    ]


def test_an_uneven_topic_alone_causes_no_move() -> None:
    """An upgrade must not start copying in a cluster that an earlier release has balanced."""
    assert plan(uneven_cluster(), one_per_node(6)) == []


@pytest.mark.slow
@pytest.mark.parametrize("zones", [1, 3])
def test_draining_and_refilling_each_broker_evens_out_the_topics(zones: int) -> None:
    """The page on scaling recommends this."""
    sites = one_per_node(6, zones)
    current = uneven_cluster()
    assert all(is_uneven(topic, 6) for topic in by_topic(current))

    for site in sites:
        current, _ = settle(current, draining(sites, site.id))
        current, _ = settle(current, sites)
    assert not any(is_uneven(topic, 6) for topic in by_topic(current))


def test_candidates_follow_changes_in_both_directions() -> None:
    spread = TopicSpread([0, 0, 0, 1, 1, 1, 1])
    for partition in range(5):
        spread.add(1, partition)
    assert spread.candidates(1, 2, lambda _: True, 16) == [0, 1, 2]

    spread.remove(1, 0)
    spread.add(2, 0)
    assert spread.candidates(1, 2, lambda _: True, 16) == [3, 4]
    assert spread.candidates(1, 2, lambda partition: partition < 3, 16) == [1, 2]

    spread.add(1, 5)
    assert spread.candidates(1, 2, lambda _: True, 2) == [3, 4]
    assert spread.candidates(1, 2, lambda _: False, 16) == []
    assert spread.candidates(1, 2, lambda _: True, 16) == [3, 4, 5]


# -- random clusters -----------------------------------------------------------------------------------------


def random_topics(rng: Random, sites: list[BrokerSummary], *, has_similar_sizes: bool) -> Assignments:
    """Create 2 to 12 topics as the brokers would place them, and balance them."""
    current: Assignments = []
    for topic in range(rng.randint(2, 12)):
        partitions = rng.choice([1, 3, 6, 8, 12, 12, 16, 24, 32, 48])
        factor = rng.choice([1, 2, 3, 3, 3, 3])
        replicas = counted(current)
        leaders = led(current)
        loads = [BrokerInfo(s.id, s.node_id, s.zone, replicas[s.id], leaders[s.id]) for s in sites]

        topic_scale = 1 if has_similar_sizes else rng.lognormvariate(0, 1.5)
        for index, brokers in enumerate(place_replicas(partitions, factor, loads)):
            scale = rng.uniform(0.8, 1.2) if has_similar_sizes else rng.lognormvariate(0, 1)
            size = int(GIB * topic_scale * scale)
            current.append(PartitionAssignment(b"%d" % topic, index, tuple(brokers), factor, size))
    return apply_moves(current, plan(current, sites))


class Outcome(NamedTuple):
    """The result of adding or draining brokers."""

    topics: int
    uneven_topics: int
    copied_bytes: int
    needed_bytes: float
    """The bytes of an even share for each added or drained broker."""


def random_change(seed: int, *, is_growth: bool, has_similar_sizes: bool) -> Outcome:
    """Add or drain up to six brokers. In a third of the clusters, three zones change by the same number."""
    rng = Random(seed)
    zones = rng.choice([1, 1, 3])
    fewer = rng.randrange(3, 9, zones)
    more = fewer + rng.randrange(zones, 7, zones)
    sites = one_per_node(more, zones)

    current = random_topics(rng, sites[:fewer] if is_growth else sites, has_similar_sizes=has_similar_sizes)
    current, copied_bytes = settle(current, sites if is_growth else draining(sites, *range(fewer, more)))

    topics = by_topic(current)
    uneven_topics = sum(is_uneven(topic, more if is_growth else fewer) for topic in topics)
    stored_bytes = sum(partition.size * partition.factor for partition in current)
    return Outcome(len(topics), uneven_topics, copied_bytes, stored_bytes * (more - fewer) / more)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_growth", "has_similar_sizes", "uneven_share_max", "copied_ratio_in_1_7"),
    [
        (True, True, 0.02, 1.018),
        (True, False, 0.05, 1.226),
        (False, True, 0.02, 0.995),
        (False, False, 0.05, 1.075),
    ],
    ids=["growth, similar sizes", "growth, uneven sizes", "drain, similar sizes", "drain, uneven sizes"],
)
def test_random_changes_leave_few_topics_uneven(
    is_growth: bool, has_similar_sizes: bool, uneven_share_max: float, copied_ratio_in_1_7: float
) -> None:
    outcomes = [
        random_change(seed, is_growth=is_growth, has_similar_sizes=has_similar_sizes) for seed in range(100)
    ]
    total = Outcome(*map(sum, zip(*outcomes, strict=True)))
    copied_ratio = total.copied_bytes / total.needed_bytes
    print(f"{total.uneven_topics} of {total.topics} topics are uneven; copied {copied_ratio:.3f} even shares")

    assert total.uneven_topics <= uneven_share_max * total.topics
    assert copied_ratio <= 1.1 * copied_ratio_in_1_7


@pytest.mark.slow
@pytest.mark.parametrize(
    "sites",
    [
        one_per_node(6),
        one_per_node(6, zones=3),
        one_per_node(4, zones=3),
        [*one_per_node(3), BrokerSummary(3, "n0", "z0")],
    ],
    ids=["three nodes", "a node in each zone", "a node in one zone", "a second broker on a node"],
)
def test_planning_time_grows_about_linearly_with_the_topics(sites: list[BrokerSummary]) -> None:
    seconds = []
    for topics in (100, 800):
        current = topics_on_ring(topics, 4, 3)
        began = time.process_time()
        assert plan(current, sites)
        seconds.append(time.process_time() - began)
    # Eight times the partitions would take 64 times as long if each move searched through all of them.
    assert seconds[1] < 30 * seconds[0]
