"""Tests the Ray options of raftlog's actors."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from ray._private.label_utils import validate_label_selector

from raftlog.actors.options import broker_options, processor_options


def test_actors_reserve_memory_but_no_cpu() -> None:
    for options in (broker_options("c", 0, "node"), processor_options({})):
        assert options["num_cpus"] == 0
        assert options["memory"] > 0, "without a reservation, the autoscaler considers the node idle"


def test_workers_keep_off_nodes_that_offer_no_cpus() -> None:
    selector = processor_options({}, ["ab12", "cd34"])["label_selector"]
    assert selector == {"ray.io/node-id": "!in(ab12,cd34)"}
    assert validate_label_selector(selector) is None


@pytest.mark.parametrize(
    ("chosen", "reserves_cpu", "memory"),
    [
        ({}, True, None),
        ({"num_cpus": 0.5}, False, None),
        ({"num_gpus": 1}, False, None),
        ({"accelerator_type": "L4"}, False, None),
        ({"resources": {"TPU": 1}}, False, None),
        ({"num_cpus": 0}, True, 1),
        ({"num_gpus": 0, "resources": {"TPU": 0}}, False, 1),
        ({"memory": 2**30}, True, 2**30),
    ],
)
def test_a_worker_reserves_a_byte_only_if_it_reserves_nothing_else(chosen, reserves_cpu, memory):
    assert processor_options(chosen, reserves_cpu=reserves_cpu).get("memory") == memory


@pytest.mark.parametrize(
    ("chosen", "inherits"),
    [
        ({"scheduling_strategy": SimpleNamespace(placement_group=object())}, False),
        ({"placement_group": object()}, False),
        ({}, True),
    ],
)
def test_a_placement_group_alone_decides_where_workers_run(chosen, inherits):
    options = processor_options(chosen, ["ab12"], inherits_placement_group=inherits)
    assert options.keys().isdisjoint({"memory", "label_selector"})
    assert options.get("scheduling_strategy") is chosen.get("scheduling_strategy")


def test_workers_are_spread_unless_the_user_chose_a_strategy():
    assert processor_options({})["scheduling_strategy"] == "SPREAD"
    assert processor_options({}, reserves_cpu=True)["scheduling_strategy"] == "SPREAD"
    assert processor_options({"scheduling_strategy": "DEFAULT"})["scheduling_strategy"] == "DEFAULT"


def test_rays_memory_monitor_prefers_workers_to_brokers():
    assert processor_options({"max_restarts": 0})["max_restarts"] != 0
    assert broker_options("c", 0, "node")["max_restarts"] == 0
