"""A pytest plugin that splits the selected tests into consecutive parts of similar duration.

Durations are estimated from the tests' marks. The parts therefore depend only on the source, and are the same
on every machine and in every run.
"""

from __future__ import annotations

import json
from collections import defaultdict
from pathlib import Path
from typing import Final

import pytest

from tools.pytest_shards import parse_fraction

_SECONDS_BY_MARK: Final = {"ray": 40.0, "netns": 60.0, "slow": 0.5}
"""The estimated time that a test with this mark adds to a run on two cores. The first match counts."""
_QUICK_SECONDS: Final = 0.1
_EXPENSIVE_FOLDERS: Final = ("tests/compat/", "tests/examples/", "tests/kafka/", "tests/simulation/")
"""The slow tests in these folders build and run other programs, or simulate whole clusters under faults."""
_EXPENSIVE_SECONDS: Final = 15.0


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--part",
        type=parse_fraction,
        default=(1, 1),
        metavar="I/N",
        help="run only the I-th of N parts of the tests",
    )
    parser.addoption(
        "--write-estimates",
        type=Path,
        metavar="FILE",
        help="write the estimated seconds of each test file to FILE as JSON, with and without Ray",
    )


def _estimate_seconds(item: pytest.Item) -> float:
    marked = (seconds for mark, seconds in _SECONDS_BY_MARK.items() if item.get_closest_marker(mark))
    seconds = next(marked, None)
    if seconds is None:
        return _QUICK_SECONDS
    return max(seconds, _EXPENSIVE_SECONDS) if item.nodeid.startswith(_EXPENSIVE_FOLDERS) else seconds


@pytest.hookimpl(trylast=True)  # Run after -m and -k have deselected tests.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    part, parts = config.getoption("part")
    seconds_per_part = sum(map(_estimate_seconds, items)) / parts
    selected: list[pytest.Item] = []
    others: list[pytest.Item] = []
    start = 0.0
    for item in items:
        is_selected = start // seconds_per_part == part - 1
        (selected if is_selected else others).append(item)
        start += _estimate_seconds(item)
    config.hook.pytest_deselected(items=others)
    items[:] = selected


def pytest_collection_finish(session: pytest.Session) -> None:
    if (path := session.config.getoption("write_estimates")) is not None:
        estimates: dict[str, dict[str, float]] = {"unit": defaultdict(float), "ray": defaultdict(float)}
        for item in session.items:
            seconds_by_file = estimates["ray" if item.get_closest_marker("ray") else "unit"]
            seconds_by_file[item.nodeid.partition("::")[0]] += _estimate_seconds(item)
        path.write_text(json.dumps(estimates))
