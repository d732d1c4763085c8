"""Tests that the order of a set, which differs between processes, does not affect a pipeline."""

from itertools import permutations

import pytest

from raftlog import State, regroup
from raftlog.errors import StateMismatch
from raftlog.processing.planning.stages import plan_stages
from tests.processing.planning.planning_kit import World, by_value
from tests.processing.stateful_stage.state_kit import count


def set_in_order(items):
    """Return a set that iterates in this order, as it might with some hash seed."""
    return type("OrderedSet", (set,), {"__iter__": lambda _: iter(items)})(items)


@pytest.mark.parametrize(
    "sources",
    [
        ["web", "shop", "app"],
        ["web", regroup("shop", key="item"), regroup("shop", key="user"), regroup("shop", by_value)],
    ],
)
def test_the_stages_of_a_set_are_the_same_in_every_order(sources):
    plans = set()
    for order in permutations(sources):
        stages = plan_stages(regroup(set_in_order(order), key="item"), "out", "g", by_value, None, {})
        plans.add(tuple((work.group, work.source) for work, _ in stages))
    assert len(plans) == 1


@pytest.mark.slow
@pytest.mark.parametrize("with_state", ["last stage", "regroup", None])
def test_a_pipeline_that_began_under_another_name_never_starts_afresh(with_state):
    def run(sources, name=None):
        for topic in ("web", "shop"):
            world.write([(b"k", b"k", world.now_ms())], topic)
        if with_state == "regroup":
            world.process(by_value, names=(regroup(sources, count, state=State(), name=name), "out", "g"))
        elif with_state == "last stage":
            world.count(names=(regroup(sources, by_value, name=name), "out", "g"))
        else:
            world.process(by_value, names=(regroup(sources, by_value, name=name), "out", "g"))

    with World() as world:
        world.create("web")
        world.create("shop")
        run(["web", "shop"])  # an earlier release might have ordered the set like this
        if with_state is None:
            run({"web", "shop"})
            assert world.values() == ["k"] * 4
        else:
            with pytest.raises(StateMismatch, match=r"(?s)\bweb\b.*pass its former name="):
                run({"web", "shop"})
            run({"web", "shop"}, name="web")
            assert world.values() == ["k1", "k2", "k3", "k4", "k5", "k6"]
