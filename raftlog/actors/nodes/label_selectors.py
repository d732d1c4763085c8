"""Evaluates the Ray label selector with which users choose the brokers' nodes.

Ray evaluates selectors only inside its scheduler. The controller has to know the matching nodes beforehand,
because it pins each broker to the node with its data.
"""

import re
from collections.abc import Mapping
from typing import Final

import ray

from raftlog.errors import ConfigError

_VALUE: Final = r"[a-zA-Z0-9](?:[a-zA-Z0-9_.-]{0,61}[a-zA-Z0-9])?"
_CONDITION: Final = re.compile(
    rf"(?P<negated>!?)(?:in\((?P<several>{_VALUE}(?:, ?{_VALUE})*)\)|(?P<one>(?:{_VALUE})?))"
)


def check_selector(selector: object) -> dict[str, str]:
    """Return the selector as a dict, or raise ConfigError if it is not in Ray's syntax."""
    if not isinstance(selector, Mapping):
        raise ConfigError(f"label_selector must be a dict of labels and conditions, got {selector!r}")
    for label, condition in selector.items():
        if not (label and isinstance(label, str) and isinstance(condition, str)):
            raise ConfigError(f"label_selector must map strings to strings, got {label!r}: {condition!r}")
        if not _CONDITION.fullmatch(condition):
            raise ConfigError(
                f"the condition for {label} in label_selector must be VALUE, !VALUE, in(A,B) or !in(A,B), "
                f"got {condition!r}"
            )
    return dict(selector)


def matches(selector: Mapping[str, str], labels: Mapping[str, str]) -> bool:
    """Return whether a node with these labels meets every condition. A missing label counts as empty."""
    for label, condition in selector.items():
        parts = _CONDITION.fullmatch(condition)
        assert parts is not None, "the selector must have been checked"
        values = re.split(", ?", parts["several"]) if parts["several"] else [parts["one"]]
        if (labels.get(label, "") in values) == bool(parts["negated"]):
            return False
    return True


def excluded_node_ids(selector: Mapping[str, str]) -> set[str]:
    """Return the ids of the live nodes that do not match the selector."""
    if not selector:
        return set()
    return {
        node["NodeID"]
        for node in ray.nodes()
        if node["Alive"] and not matches(selector, node.get("Labels", {}))
    }


def format_selector(selector: Mapping[str, str]) -> str:
    """Format a selector as it is written on the command line."""
    return " ".join(f"{label}={condition}" for label, condition in selector.items())
