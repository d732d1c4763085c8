"""The voters of the metadata group are the brokers that are least likely to fail together."""

import random
from collections import Counter

import pytest

from raftlog.broker.metadata.voters import VoterCandidate, choose_voters


def site(member, *, absent=False, transient=False, node=None, zone=""):
    return VoterCandidate(member, absent, transient, node or f"n{member}", zone)


def settled(sites, leader=0):
    """Start with the first five brokers as voters, and apply changes until none is left. Return the voters
    and the number of steps.
    """
    voters, steps = [each.member for each in sites[:5]], 0
    while True:
        others = [each for each in sites if each.member not in voters and not each.is_absent]
        chosen = choose_voters([sites[each] for each in voters], others, leader)
        if chosen == voters:
            return voters, steps
        assert len(set(chosen) - set(voters)) == 1, "each step should add exactly one voter"
        voters, steps = chosen, steps + 1


def test_voters_are_not_replaced_by_equally_good_brokers():
    assert settled([site(each) for each in range(9)]) == ([0, 1, 2, 3, 4], 0)


def test_new_voters_come_from_stable_nodes_and_other_zones():
    others = [
        site(1, transient=True, zone="b"),
        *(site(each, zone="a") for each in range(2, 7)),
        site(7, zone="c"),
    ]
    assert choose_voters([site(0, zone="a")], others, 0) == [0, 7, 2, 3, 4]


def test_an_absent_voter_ranks_below_one_on_a_preemptible_node():
    sites = [site(0), site(1, absent=True), site(2), site(3), site(4), site(5, transient=True)]
    assert sorted(settled(sites)[0]) == [0, 2, 3, 4, 5]


def test_two_brokers_of_one_node_do_not_both_vote_and_the_leader_stays():
    sites = [site(0, node="twins"), site(1, node="twins"), *map(site, range(2, 7))]
    assert sorted(settled(sites, leader=1)[0]) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("seed", range(20))
def test_among_a_hundred_brokers_voters_are_on_stable_nodes_and_no_zone_has_a_majority(seed):
    rng = random.Random(seed)
    sites = [site(each, transient=rng.random() < 0.7, zone=rng.choice("abc")) for each in range(100)]
    voters, steps = settled(sites)
    assert not any(sites[each].is_transient for each in voters)
    assert sorted(Counter(sites[each].zone for each in voters).values()) == [1, 2, 2]
    assert steps <= 5
