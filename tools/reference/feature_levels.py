"""Generates the manual's table of feature levels from ``raftlog/record/feature_levels.py``."""

from __future__ import annotations

import ast
import inspect
import re
from itertools import pairwise
from typing import Final

from raftlog.record import feature_levels

_RELEASES: Final = {7: "1.0", 8: "1.1", 9: "1.2", 10: "1.3, 1.4", 11: "1.5", 12: "1.6, 1.7, 1.8, 1.9"}
"""The releases whose highest level each level is."""
_HEADER: Final = "| release | level | enables |\n| --- | --- | --- |\n"


def update_table(text: str) -> str:
    """Return the text of a page with current rows in its table of feature levels, if it has that table."""
    enabled: dict[int, list[str]] = {}
    for constant, following in pairwise(ast.parse(inspect.getsource(feature_levels)).body):
        if isinstance(constant, ast.AnnAssign):
            assert isinstance(following, ast.Expr), f"{ast.unparse(constant.target)} has no docstring"
            level = getattr(feature_levels, ast.unparse(constant.target))
            enabled.setdefault(level, []).append(ast.literal_eval(following.value).replace("``", "`"))
    rows = [f"| {_RELEASES[level]} | {level} | {' '.join(enabled[level])} |\n" for level in sorted(enabled)]
    return re.sub(re.escape(_HEADER) + r"(\|.*\n)*", lambda _: _HEADER + "".join(rows), text)
