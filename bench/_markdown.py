"""Formats tables and numbers for docs/PERFORMANCE.md."""

from __future__ import annotations

from collections.abc import Sequence


def markdown(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """A table."""
    lines = [columns, ["---"] * len(columns), *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def number(value: float) -> str:
    """Three digits that matter, and no more than that of a large one."""
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"
