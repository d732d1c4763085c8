"""Tests how many brokers a Ray cluster gets and on which nodes, both at bootstrap and later."""

import dataclasses
from collections import Counter

import pytest

from raftlog.actors.cluster.cluster_plan import plan_cluster
from raftlog.actors.cluster_spec import ClusterSpec
from raftlog.actors.nodes.node_inventory import RayNode
from raftlog.controller.reconcile import JoinBroker, Node, Policy, decide
from raftlog.controller.sizing import BROKERS_MAX, Load, broker_count_for_load
from raftlog.errors import ConfigError
from tests.controller.controller_kit import image, seen

GB = 10**9


def ray_nodes(count, lasting):
    """Build ``count`` nodes in three zones, mostly in the first. The last ``lasting`` nodes are permanent,
    and the rest are spot instances.
    """
    made = (
        RayNode(f"n{each:04}", "", "aaabc"[each % 5], is_transient=each < count - lasting)
        for each in range(count)
    )
    return {node.node_id: node for node in made}


def founded(nodes, brokers=None, per_node=1):
    spec = ClusterSpec("c", brokers, "/data", brokers_per_node=per_node)
    return list(plan_cluster(spec, nodes, [], {}, has_archive=False).nodes.values())


@pytest.mark.parametrize(
    ("nodes", "lasting", "brokers", "transient"),
    [
        (3, 1, 3, 2),
        (30, 5, 30, 25),
        (1000, 1000, 30, 0),
        (1000, 200, 30, 0),
        (1000, 8, 8, 0),
        (1000, 3, 5, 2),
        (1000, 1, 30, 29),
    ],
)
def test_the_initial_number_of_brokers_follows_the_nodes(nodes, lasting, brokers, transient):
    chosen = founded(ray_nodes(nodes, lasting))
    assert len(set(chosen)) == len(chosen) == brokers
    assert sum(node.is_transient for node in chosen) == transient
    assert not chosen[0].is_transient


def test_brokers_and_the_first_voters_are_spread_over_zones():
    chosen = founded(ray_nodes(1000, 200))
    assert Counter(node.zone for node in chosen) == {"a": 10, "b": 10, "c": 10}
    assert sorted(Counter(node.zone for node in chosen[:5]).values()) == [1, 2, 2]


@pytest.mark.slow
def test_an_explicit_broker_count_is_respected():
    assert len(set(founded(ray_nodes(1000, 200), 300))) == 300
    assert sorted(Counter(founded(ray_nodes(4, 2), 7)).values()) == [1, 2, 2, 2]
    assert len(founded(ray_nodes(20, 20), per_node=4)) == 80


def test_too_many_initial_brokers_are_rejected():
    with pytest.raises(ConfigError, match="at most 999 brokers, got 1000"):
        founded(ray_nodes(1000, 1000), 1000)


def joins(load, brokers=30, policy=None, **changes):
    """Return the nodes on which new brokers join, in a cluster of 1,000 nodes in which every broker has this
    load.
    """
    state = image(brokers, *(tuple((each + more) % brokers for more in range(3)) for each in range(brokers)))
    observed = seen(state)
    free = {f"x{each}": Node(f"x{each}", is_transient=each % 2 == 0) for each in range(1000 - brokers)}
    loads = dict.fromkeys(range(brokers), load)
    observed = dataclasses.replace(observed, nodes={**observed.nodes, **free}, loads=loads, **changes)
    actions = decide(state, observed, 0, policy or Policy())
    return [observed.nodes[action.node_id] for action in actions if isinstance(action, JoinBroker)]


def test_lightly_loaded_brokers_get_no_additions_however_many_nodes_there_are():
    assert joins(Load(50 * GB, 50 * GB, 0.5)) == []
    assert joins(Load(50 * GB, None, 0.0)) == [], "an unknown amount of disk space should not add brokers"


@pytest.mark.slow
@pytest.mark.parametrize("load", [Load(GB, 99 * GB, 0.7), Load(70 * GB, 30 * GB, 0.0)])
def test_load_and_data_add_brokers_on_stable_nodes(load):
    new = joins(load)
    assert 5 <= len(new) <= 6
    assert not any(node.is_transient for node in new)
    assert joins(load, policy=Policy(brokers=30)) == []
    assert joins(load, is_joining=True) == []


def test_several_brokers_join_at_once_to_replace_lost_ones():
    assert len(set(joins(Load(), 21))) == 9


def test_losing_a_stable_node_does_not_fill_spot_nodes_with_brokers():
    state = image(5, (0, 1, 2))
    nodes = {
        f"n{each}": Node(f"n{each}", disks=frozenset({each}), is_transient=each > 2) for each in range(1, 5)
    }
    nodes |= {f"x{each}": Node(f"x{each}", is_transient=True) for each in range(995)}
    actions = decide(state, seen(state, range(1, 5), nodes=nodes, gone={0}), 0, Policy())
    assert sum(isinstance(action, JoinBroker) for action in actions) == 1


def test_the_wanted_broker_count_is_stable_while_new_brokers_get_their_share():
    before = broker_count_for_load([Load(80 * GB, 20 * GB)] * 30, 3000)
    assert before == 40
    assert broker_count_for_load([Load(80 * GB, 20 * GB)] * 30 + [Load(0, 100 * GB)] * 10, 3000) == before
    assert broker_count_for_load([Load(60 * GB, 40 * GB)] * 40, 3000) == before


def test_the_broker_count_for_load_is_capped():
    assert broker_count_for_load([], 90_000) == 45
    assert broker_count_for_load([Load(GB, 0, 1.0)] * 30, 12) == 12, (
        "there should be no more brokers than replicas"
    )
    assert broker_count_for_load([Load(GB, 0, 1.0)] * 90, 3000) == BROKERS_MAX
