"""Applies a single health rule to a few descriptions."""

from raftlog.client.admin.descriptions import ClusterDescription
from raftlog.client.admin.health import Problem
from raftlog.client.admin.health.survey import Rule, Survey


def found_by(rule: Rule, cluster: str = "default", **descriptions) -> list[Problem]:
    """Return the problems that a rule finds. The keyword arguments are fields of ``Survey``."""
    return list(rule(Survey(ClusterDescription(cluster, "id", []), **descriptions)))
