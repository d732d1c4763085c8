"""Tests the label selector for the brokers' nodes."""

import pytest

from raftlog.actors.nodes.label_selectors import check_selector, matches
from raftlog.errors import ConfigError


@pytest.mark.parametrize(
    ("condition", "matching"),
    [
        ("a", {"a"}),
        ("!a", {"b", "c", None}),
        ("in(a,b)", {"a", "b"}),
        ("!in(a, b)", {"c", None}),
        ("", {None}),
        ("!", {"a", "b", "c"}),
    ],
)
def test_each_kind_of_selector_condition_is_evaluated(condition, matching):
    selector = check_selector({"kind": condition})
    nodes = {value: {"kind": value} for value in "abc"} | {None: {}}
    assert {value for value, labels in nodes.items() if matches(selector, labels)} == matching


def test_every_condition_must_hold():
    selector = {"ray.io/market-type": "!spot", "ray.io/accelerator-type": ""}
    assert matches(selector, {"ray.io/market-type": "on-demand"})
    assert not matches(selector, {"ray.io/market-type": "spot"})
    assert not matches(selector, {"ray.io/accelerator-type": "T4"})


@pytest.mark.parametrize("selector", ["a=b", {"a": 1}, {"a": "in()"}, {"a": "!!b"}, {"a": "b c"}, {"": "b"}])
def test_an_invalid_selector_is_rejected(selector):
    with pytest.raises(ConfigError, match="label_selector"):
        check_selector(selector)
