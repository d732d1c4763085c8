"""Helpers that all benchmarks share: the command line, percentiles, printed tables and the JSON file."""

import argparse
import json
import math
import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any

from rich.console import Console
from rich.table import Table

_WIDTH_MIN = 110

console = Console(highlight=False)
if not console.is_terminal:
    console = Console(highlight=False, width=_WIDTH_MIN)


def percentile(values: Sequence[float], percent: float) -> float:
    """Return the value that ``percent`` of the values do not exceed (nearest rank)."""
    ordered = sorted(values)
    return ordered[max(1, math.ceil(percent / 100 * len(ordered))) - 1]


def spread(values: Sequence[float]) -> dict[str, float]:
    """Return the median, minimum and maximum of the values."""
    return {"median": median(values), "min": min(values), "max": max(values)}


def find_program(name: str) -> str | None:
    """Return the path of a program that is in this Python's folder or on the PATH, or None."""
    return shutil.which(name, path=Path(sys.executable).parent) or shutil.which(name)


def arguments(description: str | None) -> argparse.ArgumentParser:
    """Return a parser with the option ``--json``, through which ``run.py`` collects a benchmark's figures."""
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--json", type=Path, metavar="PATH", help="also write the figures to this file")
    return parser


def write(path: Path | None, result: Mapping[str, Any]) -> None:
    """Write the result as JSON with five significant digits, unless ``path`` is None."""
    if path is None:
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(_rounded(result), indent=2) + "\n")


def _rounded(value: Any) -> Any:
    if isinstance(value, float):
        return float(f"{value:.5g}")
    if isinstance(value, Mapping):
        return {key: _rounded(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [_rounded(each) for each in value]
    return value


def show(title: str, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print a table; the first column is text, the others numbers."""
    table = Table(title=title, title_justify="left")
    for i, column in enumerate(columns):
        table.add_column(column, justify="left" if i == 0 else "right")
    for row in rows:
        table.add_row(*row)
    console.print(table)
