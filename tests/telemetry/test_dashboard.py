"""The dashboard shows every metric, and neither it nor the alert rules refer to unknown metrics."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest
import yaml

from raftlog.telemetry.catalogue import BROKER_METRICS, CLUSTER_METRICS, DEPLOYMENT_METRICS, Kind, Metric
from tools.reference.metrics import EVENTS

ROOT = Path(__file__).parents[2]
DASHBOARD = ROOT / "deploy" / "grafana" / "raftlog.json"
ALERTS = ROOT / "deploy" / "grafana" / "alerts.yaml"
METRICS = {f"ray_{each.name}": each for each in BROKER_METRICS + CLUSTER_METRICS + DEPLOYMENT_METRICS}
USE = re.compile(r"\b(ray_raftlog_\w+)(\{([^}]*)\})?")
ALWAYS = {"cluster"}


def panels() -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = json.loads(DASHBOARD.read_text())["panels"]
    return [panel for panel in found if panel["type"] != "row"]


def expressions() -> list[str]:
    return [target["expr"] for panel in panels() for target in panel["targets"]]


def metric_of(name: str) -> Metric:
    """Return the metric of a series name. A histogram must be queried by its ``_bucket`` series."""
    found = METRICS.get(name) or METRICS[name.removesuffix("_bucket")]
    assert (found.kind is Kind.HISTOGRAM) == name.endswith("_bucket"), name
    return found


def labels(text: str) -> set[str]:
    return set(re.findall(r"(\w+)\s*=", text or ""))


def check(expression: str) -> set[Metric]:
    """Check a PromQL expression against the metric catalogue, and return the metrics that it uses."""
    used = set()
    for name, _, selector in USE.findall(expression):
        metric = metric_of(name)
        used.add(metric)
        known = ALWAYS | set(metric.tags) | ({"broker"} if metric in BROKER_METRICS else set())
        assert labels(selector) <= known, expression
        for by in re.findall(r"by \(([^)]*)\)", expression):
            assert set(by.replace(" ", "").split(",")) <= known | {"le"}, expression
        if metric.kind is Kind.COUNTER:
            assert re.search(rf"(rate|increase)\({name}", expression), (
                "a counter must be queried with rate() or increase()"
            )
        elif metric.kind is Kind.HISTOGRAM:
            assert "histogram_quantile" in expression
            assert re.search(r"by \([^)]*\ble\b", expression)
        else:
            assert not re.search(rf"(rate|increase)\({name}", expression), expression
    return used


def test_dashboard_shows_every_metric() -> None:
    shown = set().union(*map(check, expressions()))
    assert set(METRICS.values()) - shown == set()


def test_every_panel_queries_the_selected_source_and_cluster() -> None:
    for panel in panels():
        assert panel["datasource"] == {"type": "prometheus", "uid": "${datasource}"}, panel["title"]
        for target in panel["targets"]:
            assert target["datasource"] == panel["datasource"]
            for name, _, selector in USE.findall(target["expr"]):
                assert 'cluster="$cluster"' in selector, name


def test_panels_do_not_overlap() -> None:
    document = json.loads(DASHBOARD.read_text())
    taken: set[tuple[int, int]] = set()
    for panel in document["panels"]:
        place = panel["gridPos"]
        cells = {
            (x, y)
            for x in range(place["x"], place["x"] + place["w"])
            for y in range(place["y"], place["y"] + place["h"])
        }
        assert not taken & cells, panel["title"]
        assert max(x for x, _ in cells) < 24
        taken |= cells
    assert len({panel["id"] for panel in document["panels"]}) == len(document["panels"])


def test_dashboard_variables_query_existing_metrics() -> None:
    variables = {each["name"]: each for each in json.loads(DASHBOARD.read_text())["templating"]["list"]}
    assert variables.keys() == {"datasource", "cluster", "broker", "topic"}
    for name in ("cluster", "broker", "topic"):
        asked = re.fullmatch(r"label_values\((ray_\w+)(\{.*\})?, (\w+)\)", variables[name]["definition"])
        assert asked is not None
        assert asked[3] == name
        assert name in {"cluster", "broker", *metric_of(asked[1]).tags}


def test_alerts_use_existing_metrics_and_say_what_to_do() -> None:
    (group,) = yaml.safe_load(ALERTS.read_text())["groups"]
    assert len(group["rules"]) >= 10
    assert len({rule["alert"] for rule in group["rules"]}) == len(group["rules"])
    for rule in group["rules"]:
        assert check(rule["expr"]), rule["alert"]
        assert rule["for"]
        assert {"summary", "description"} <= rule["annotations"].keys(), rule["alert"]
        known = set().union(*(labels.split(", ") for labels in re.findall(r"by \(([^)]*)\)", rule["expr"])))
        assert set(re.findall(r"\$labels\.(\w+)", str(rule["annotations"]))) <= known, rule["alert"]


@pytest.mark.parametrize(
    "wrong",
    [
        "ray_raftlog_replica",
        "sum(ray_raftlog_produced_bytes_total)",
        "rate(ray_raftlog_leaders[1m])",
        'sum by (topic) (ray_raftlog_leaders{cluster="x"})',
        'ray_raftlog_leaders{colour="red"}',
        "ray_raftlog_produce_seconds",
    ],
)
def test_the_check_detects_an_unknown_metric(wrong: str) -> None:
    with pytest.raises((AssertionError, KeyError)):
        check(wrong)


def test_the_docs_name_every_event_and_no_other() -> None:
    logged = {
        name
        for path in (ROOT / "raftlog").rglob("*.py")
        for name in re.findall(r'"([a-z]+_[a-z_]+)"', path.read_text())
    }
    documented = {name for names in EVENTS.values() for name in names.split()}
    assert len(documented) > 20
    assert documented <= logged, "the manual lists events that are never logged"
    for path in (ROOT / "raftlog").rglob("*.py"):
        for call in re.findall(r"(?:log_event|replica_event|_log)\(([^)]*)", path.read_text()):
            for name in re.findall(r'"([a-z]+_[a-z_]+)"', call):
                assert name in documented, f"{path}: the event {name} is not documented"
