"""A majority of each partition's replicas lies off spot nodes, as long as there are enough other nodes."""

from dataclasses import replace
from random import Random

import pytest

from raftlog.broker.metadata.placement import BrokerInfo, place_replicas
from raftlog.controller.balance import BrokerState, PartitionAssignment, plan
from raftlog.controller.reconcile import plan_moves
from simulator.environment.sim_cluster import SimCluster
from tests.broker.broker_kit import TOPIC as TOPIC_NAME
from tests.broker.broker_kit import World
from tests.controller.balance_kit import TOPIC, apply_moves, one_per_node, ring
from tests.controller.controller_kit import image, seen


def with_spot(count, permanent, zones=1):
    """Return brokers of which only the first ``permanent`` are not on spot nodes."""
    return [replace(site, is_transient=site.id >= permanent) for site in one_per_node(count, zones)]


@pytest.mark.quick_cases("0")
@pytest.mark.parametrize("first", range(0, 300, 20))
def test_placement_and_plans_keep_as_many_permanent_replicas_as_a_majority_needs(first: int) -> None:
    for seed in range(first, first + 20):
        rng = Random(seed)
        count = rng.randint(5, 10)
        permanent = rng.randint(0, count)
        factor = rng.randint(1, 5)
        sites = with_spot(count, permanent, rng.choice([1, 2, 3]))
        needed = min(factor // 2 + 1, permanent)

        infos = [
            BrokerInfo(site.id, site.node_id, site.zone, is_transient=site.is_transient) for site in sites
        ]
        placed = place_replicas(12, factor, infos)
        scattered = [
            PartitionAssignment(TOPIC, index, tuple(rng.sample(range(count), factor)), factor)
            for index in range(12)
        ]
        planned = apply_moves(scattered, plan(scattered, sites))
        for holders in (*placed, *(partition.brokers for partition in planned)):
            assert sum(holder < permanent for holder in holders) >= needed, seed
        assert plan(planned, sites) == [], seed


def test_spot_nodes_still_take_a_minority() -> None:
    current = ring(21, 3)
    balanced = apply_moves(current, plan(current, with_spot(10, 3)))
    assert [sum(holder >= 3 for holder in partition.brokers) for partition in balanced] == [1] * 21


def test_a_lost_replica_goes_to_a_spot_node_if_no_other_is_left() -> None:
    sites = with_spot(4, 2)
    sites[0] = replace(sites[0], state=BrokerState.LOST)
    (move,) = plan([PartitionAssignment(TOPIC, 0, (0, 1, 2), 3)], sites)
    assert set(move.brokers) == {1, 2, 3}


def test_the_controller_takes_the_labels_from_the_nodes() -> None:
    state = image(4, (0, 2, 3))
    observed = seen(state)
    states = dict.fromkeys(range(4), BrokerState.ALIVE)
    assert plan_moves(state, observed, states) == []

    nodes = {name: replace(node, is_transient=name in ("n2", "n3")) for name, node in observed.nodes.items()}
    (move,) = plan_moves(state, replace(observed, nodes=nodes), states)
    assert move.added == (1,)


def test_a_new_topic_avoids_the_brokers_that_report_a_spot_node(monkeypatch) -> None:
    start = SimCluster.start

    def start_with_spot_nodes(cluster):
        cluster.transient = {2, 3, 4}
        start(cluster)

    monkeypatch.setattr(SimCluster, "start", start_with_spot_nodes)
    with World(5, partitions=4) as world:
        partitions = world.broker(world.metadata_leader()).image.topics[TOPIC_NAME].partitions
        assert all({0, 1} < set(partition.hosts.values()) for partition in partitions)
