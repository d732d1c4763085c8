"""Tests the Ray options of raftlog's actors."""

from __future__ import annotations

from ray._private.label_utils import validate_label_selector

from raftlog.actors.options import broker_options, processor_options


def test_actors_reserve_memory_but_no_cpu() -> None:
    for options in (broker_options("c", 0, "node"), processor_options()):
        assert options["num_cpus"] == 0
        assert options["memory"] > 0, "else its node is idle to the autoscaler"


def test_workers_keep_off_nodes_that_offer_no_cpus() -> None:
    selector = processor_options(["ab12", "cd34"])["label_selector"]
    assert selector == {"ray.io/node-id": "!in(ab12,cd34)"}
    assert validate_label_selector(selector) is None
