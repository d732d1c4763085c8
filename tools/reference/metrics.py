"""Generates the reference page for metrics from the metric catalogue."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raftlog.telemetry.catalogue import AGGREGATED_TAG, BROKER_METRICS, CLUSTER_METRICS, Metric
from tools.reference.markdown import inline, joined, table

_INTRODUCTION: Final = f"""\
# Metrics

Ray exports these metrics to Prometheus, and puts `ray_` before each name. A counter only grows while its
process runs, a gauge is the present value, and a histogram has a sample of all events. Where a metric would
have too many series, `{AGGREGATED_TAG}` stands for all topics, groups or partitions together.
"""


def page() -> str:
    return joined(
        [
            _INTRODUCTION,
            "## Metrics of the cluster",
            "The controller reports them, with the label `cluster`.",
            _table(CLUSTER_METRICS),
            "## Metrics of brokers",
            "Each broker reports them, with the labels `cluster` and `broker`.",
            _table(BROKER_METRICS),
        ]
    )


def _table(metrics: Iterable[Metric]) -> str:
    rows = []
    for each in sorted(metrics, key=lambda each: each.name):
        labels = f" Further labels: {', '.join(f'`{tag}`' for tag in each.tags)}." if each.tags else ""
        rows.append([f"`{each.name}`", each.kind.value, inline(each.description) + labels])
    return table(["metric", "kind", "meaning"], rows)
