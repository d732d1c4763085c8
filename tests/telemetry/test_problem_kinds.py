"""Every kind of problem that the health check can report is listed, so that it has a metric and an alert."""

import ast
import re
from pathlib import Path

import yaml

from raftlog.telemetry.problem_kinds import GENERAL_ALERT, PROBLEM_KINDS

ROOT = Path(__file__).parents[2]


def kinds_in(source):
    """Return the literal kinds in the calls of ``Problem``."""
    return {
        kind.value
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call) and ast.unparse(node.func).rpartition(".")[2] == "Problem"
        for kind in (*node.args[:1], *(each.value for each in node.keywords if each.arg == "kind"))
        if isinstance(kind, ast.Constant)
    }


def test_the_list_has_exactly_the_kinds_that_the_source_reports():
    folders = [
        ROOT / "raftlog" / name
        for name in ("api", "cli", "client", "console", "processing", "queues", "restoring")
    ]
    sources = [path.read_text() for folder in folders for path in folder.rglob("*.py")]
    reported = set().union(*(kinds_in(each) for each in sources if "Problem(" in each))
    assert reported == PROBLEM_KINDS.keys(), "add the kind to raftlog/telemetry/problem_kinds.py"


def test_each_kind_has_either_its_own_rules_or_the_general_one():
    (group,) = yaml.safe_load((ROOT / "deploy/grafana/alerts.yaml").read_text())["groups"]
    rules = {rule["alert"]: rule["expr"] for rule in group["rules"]}
    general = rules[GENERAL_ALERT]
    excluded = set("|".join(re.findall(r'kind!~"(.*?)"', general)).split("|"))
    excluded -= set(re.findall(r'kind="(.*?)"', general))
    assert excluded == {name for name, kind in PROBLEM_KINDS.items() if kind.alerts}
    assert {alert for kind in PROBLEM_KINDS.values() for alert in kind.alerts} <= rules.keys()


def test_a_new_kind_is_noticed():
    assert kinds_in('health.Problem("one", "attention", what, do), Problem(kind="two")') == {"one", "two"}
