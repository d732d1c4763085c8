"""The table of cases in the README beside this file. Runs write their outcomes into it, with ``--page``."""

import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from tests.published.case import Case

PAGE: Final = Path(__file__).with_name("README.md")
HEAD: Final = (
    "| case | who failed | what raftlog did | `python -m tests.published` … |\n| --- | --- | --- | --- |\n"
)
NOT_RUN: Final = "not run yet"
_TABLE: Final = re.compile(re.escape(HEAD) + r"(?:\|.*\n)*")
_ROW: Final = re.compile(r"\| .* \| (.*) \| `([\w-]+)` \|\n")


def outcomes(page: str) -> dict[str, str]:
    """Return the outcome that the page shows for each case."""
    return {name: outcome for outcome, name in _ROW.findall(page)}


def update(page: str, cases: Iterable[Case], new: Mapping[str, str]) -> str:
    """Return the page with its table of cases regenerated. Cases without a new outcome keep their old one."""
    known = {**outcomes(page), **new}
    rows = "".join(_row(case, known.get(case.name, NOT_RUN)) for case in cases)
    updated, count = _TABLE.subn(lambda _: HEAD + rows, page)
    assert count == 1, "the page should contain exactly one table of cases"
    return updated


def _row(case: Case, outcome: str) -> str:
    assert case.play is not None
    does = " ".join((case.play.__doc__ or "").split()).removesuffix(".")
    failed = f"[{case.published.failed}]({case.published.address})" if case.published else "—"
    return f"| {does} | {failed} | {outcome} | `{case.name}` |\n"
