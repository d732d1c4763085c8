"""Generates the reference page for metrics from the metric catalogue."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raftlog.broker.coordinators.group_rounds import ABANDONED_GROUPS_MAX
from raftlog.telemetry.catalogue import (
    AGGREGATED_TAG,
    BROKER_METRICS,
    CLUSTER_METRICS,
    DEPLOYMENT_METRICS,
    Metric,
)
from raftlog.telemetry.problem_kinds import GENERAL_ALERT, PROBLEM_KINDS
from tools.reference.markdown import inline, joined, table

_INTRODUCTION: Final = f"""\
# Metrics

Ray exports these metrics to Prometheus, and adds the prefix `ray_` to each name. A counter starts at zero
when its process starts, and then only increases. A gauge shows a current value. A histogram is built from a
sample of the events, and not from all of them.

If a metric would have too many time series, raftlog reports one combined series for all topics, groups or
partitions. That series has the label value `{AGGREGATED_TAG}`.

A consumer group that has had no members and no commits for a day has metrics only if it is one of the
{ABANDONED_GROUPS_MAX} most recently used such groups of its coordinator. The groups of processors and
pipelines always have metrics, and `raftlog health` checks all groups.
"""


def page() -> str:
    return joined(
        [
            _INTRODUCTION,
            "## Metrics of the cluster",
            "The controller, which manages the brokers, reports these metrics. Each has the label `cluster`.",
            _table(CLUSTER_METRICS),
            "## Metrics of deployments",
            "The deployment supervisor reports these metrics. Each has the label `cluster`.",
            _table(DEPLOYMENT_METRICS),
            "## Metrics of brokers",
            "Every broker reports these metrics. Each has the labels `cluster` and `broker`.",
            _table(BROKER_METRICS),
            "## Kinds of problems",
            "These are the values of the label `kind` of `raftlog_health_problems`, and of `Problem.kind`.",
            _kinds(),
        ]
    )


def _kinds() -> str:
    rows = [
        [f"`{name}`", inline(kind.meaning), ", ".join(f"`{each}`" for each in kind.alerts or [GENERAL_ALERT])]
        for name, kind in sorted(PROBLEM_KINDS.items())
    ]
    return table(["kind", "meaning", "[alert](../operate/monitor.md#alerts)"], rows)


def _table(metrics: Iterable[Metric]) -> str:
    rows = []
    for each in sorted(metrics, key=lambda each: each.name):
        labels = f" Additional labels: {', '.join(f'`{tag}`' for tag in each.tags)}." if each.tags else ""
        rows.append([f"`{each.name}`", each.kind.value, inline(each.description) + labels])
    return table(["metric", "kind", "meaning"], rows)
