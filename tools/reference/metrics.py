"""Generates the reference page for metrics from the metric catalogue."""

import re
from collections.abc import Iterable
from typing import Final

import yaml

from raftlog.broker.coordinators.group_rounds import ABANDONED_GROUPS_MAX
from raftlog.telemetry.catalogue import (
    AGGREGATED_TAG,
    BROKER_METRICS,
    CLUSTER_METRICS,
    DEPLOYMENT_METRICS,
    Metric,
)
from raftlog.telemetry.problem_kinds import GENERAL_ALERT, PROBLEM_KINDS
from tools import manual
from tools.reference.markdown import inline, joined, table

_INTRODUCTION: Final = f"""\
# Metrics and alerts

Ray exports these metrics to Prometheus, and adds the prefix `ray_` to each name. A counter starts at zero
when its process starts, and then only increases. A gauge shows a current value. A histogram is built from a
sample of the events, and not from all of them.

If a metric would have too many time series, raftlog reports one combined series for all topics, groups or
partitions. That series has the label value `{AGGREGATED_TAG}`.

A consumer group that has had no members and no commits for a day has metrics only if it is one of the
{ABANDONED_GROUPS_MAX} most recently used such groups of its coordinator. The groups of processors and
pipelines always have metrics, and `raftlog health` checks all groups.
"""
EVENTS: Final = {
    "a partition's leader changes": "leader_won leader_lost leadership_transfer",
    "a leader steps down because of its disk": "disk_stalled leader_damaged leader_full",
    "a replica takes part in elections again, although it may have lost acknowledged records": ""
    "unclean_election",
    "replicas move between brokers": "membership_change partition_assigned",
    "a broker's event loop was blocked": "loop_stalled",
    "a disk stops or resumes accepting writes": "storage_fault storage_recovered",
    "damaged data is found and repaired": "scrub_damage replica_damaged repair_waits segment_unreadable "
    "segment_rewritten replica_repaired records_missing replica_beyond_help replica_retired",
    "a broker starts or is replaced": "broker_started broker_replaced",
    "brokers join, fail, drain and leave": "broker_new broker_lost broker_back broker_removed "
    "broker_forgotten broker_drain_begun broker_drain_done broker_drain_undone",
    "the metadata actor starts brokers, or fails to": "broker_process_ended broker_starting "
    "broker_not_started broker_data_lost broker_joined cluster_running",
    "the audit log": "access_refused login_failed security_changed",
    "an upgrade raises the feature level": "feature_level",
}
"""The names of the events in the logs, by subject."""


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
            "## Alerts",
            "An alert fires when [its condition](../../deploy/grafana/alerts.yaml) has held for the given "
            "time. Each name links to the instructions.",
            _alerts(),
            "## Events in the logs",
            table(["event", "subject"], ([_code(names), subject] for subject, names in EVENTS.items())),
        ]
    )


def _code(names: str) -> str:
    return " ".join(f"`{name}`" for name in names.split())


def _alerts() -> str:
    (group,) = yaml.safe_load(manual.read(manual.ROOT / "deploy/grafana/alerts.yaml"))["groups"]
    rows = []
    for rule in group["rules"]:
        runbook = rule["annotations"]["runbook"].replace("docs/", "../")
        summary = re.sub(r"\{\{.*?\}\}", "…", rule["annotations"]["summary"])
        rows.append([f"[`{rule['alert']}`]({runbook})", summary, rule["for"], rule["labels"]["severity"]])
    return table(["alert", "summary", "after", "severity"], rows)


def _kinds() -> str:
    rows = [
        [f"`{name}`", inline(kind.meaning), ", ".join(f"`{each}`" for each in kind.alerts or [GENERAL_ALERT])]
        for name, kind in sorted(PROBLEM_KINDS.items())
    ]
    return table(["kind", "meaning", "[alert](#alerts)"], rows)


def _table(metrics: Iterable[Metric]) -> str:
    rows = []
    for each in sorted(metrics, key=lambda each: each.name):
        labels = f" Additional labels: {', '.join(f'`{tag}`' for tag in each.tags)}." if each.tags else ""
        rows.append([f"`{each.name}`", each.kind.value, inline(each.description) + labels])
    return table(["metric", "kind", "meaning"], rows)
