"""Checks that docs/reference/ is complete and up to date with the source."""

from __future__ import annotations

import re

import pytest

import raftlog
from raftlog.errors import RaftlogError
from raftlog.telemetry import catalogue
from raftlog.telemetry.problem_kinds import PROBLEM_KINDS
from tools import manual
from tools.reference import environment, errors, metrics, pages
from tools.reference.markdown import inline, prose
from tools.reference.permission_needs import NEEDS
from tools.reference.permissions import ALLOWS

NAMED = re.compile(r"\b(_?RAFTLOG_[A-Z_]*[A-Z])\b|(?:environ(?:\.\w+\(|\[)|getenv\(|envvar=)\s*\"(\w+)\"")
NEAR_ENVIRON = re.compile(r"(?<!sysconf\()\"([A-Z][A-Z0-9]*(?:_[A-Z0-9]+)+)\"")


# Importing ray.serve causes this warning.
@pytest.mark.filterwarnings("ignore::pydantic.PydanticDeprecatedSince20")
def test_the_reference_and_the_figures_are_those_of_the_source():
    assert [manual.name_of(page) for page in pages.stale()] == [], (
        f"these pages are out of date: run {pages.COMMAND}"
    )


def test_each_error_has_a_cause_and_a_remedy():
    classes = [cls for cls in errors.classes().values() if cls is not RaftlogError]
    lacking = [cls.__name__ for cls in classes if not all(errors.cause_and_remedy(cls))]
    assert not lacking, 'these error classes need a docstring, plus a hint or a final "Remedy: …" paragraph'


def test_causes_and_remedies_are_not_inherited():
    class Vague(errors.classes()["NotRunning"]):
        pass

    assert errors.cause_and_remedy(Vague) == ("", "")


def variables_in(source: str) -> set[str]:
    """Return the environment variables that a source file names. If the file uses ``os.environ``, string
    constants that look like variable names count too.
    """
    found = {own or other for own, other in NAMED.findall(source)}
    return found | set(NEAR_ENVIRON.findall(source) if "os.environ" in source else ())


def test_the_page_has_each_variable_that_the_source_reads_and_no_other():
    sources = (manual.ROOT / "raftlog").rglob("*.py")
    read = {name for path in sources for name in variables_in(path.read_text(encoding="utf-8"))}
    rows = re.findall(r"^\| (`.*?) \|", environment.page(), re.MULTILINE)
    shown = set(re.findall(r"\w+", " ".join(rows)))
    assert read == shown, "tools/reference/environment.py must list exactly the variables that raftlog reads"


@pytest.mark.parametrize(
    "source",
    [
        'os.environ.get("A_B", "")',
        'os.environ["A_B"]',
        '"A_B" in os.environ',
        'getenv("A_B")',
        'envvar="A_B"',
    ],
)
def test_variables_are_found(source):
    assert variables_in(source) == {"A_B"}


def test_the_page_has_each_metric():
    defined = {each.name for each in vars(catalogue).values() if isinstance(each, catalogue.Metric)}
    page = metrics.page().partition("## Events")[0]
    assert set(re.findall(r"^\| `(\w+)`", page, re.MULTILINE)) == defined | set(PROBLEM_KINDS)


def test_the_page_has_each_permission_that_a_request_needs():
    assert {(need.resource, need.operation) for needs in NEEDS.values() for need in needs} <= set(ALLOWS)


def test_a_docstring_becomes_markdown():
    docstring = """Do it, as :func:`other` does::

        do(a)

        do(b)

    Args:
        a, b: what, in
            two lines.

    Raises:
        Busy: later.
    """
    assert prose(docstring, lambda name: f"#{name.lower()}").split("\n\n") == [
        "Do it, as [`other`](#other) does:",
        *("```python\ndo(a)", "do(b)\n```"),
        *("**Arguments:**", "- `a`, `b`: what, in two lines."),
        *("**Raises:**", "- [`Busy`](#busy): later."),
    ]
    assert inline("<a> * _b_ [c] ``<*>``") == r"&lt;a> \* \_b_ \[c] `<*>`"


def test_the_docstring_of_log_names_each_member_once():
    members = [name for name in dir(raftlog.Log) if not name.startswith("_")]
    assert sorted(re.findall(r"``(\w+)``", raftlog.Log.__doc__)) == members
