"""Tests that the table for ``tests.world`` in tests/published/README.md is up to date."""

import json
from pathlib import Path

from tests.published.checker import Findings
from tests.published.page import NOT_RUN, PAGE
from tests.world.page import TRIED, outcome, update
from tests.world.report import FROM_ARCHIVE, Outcome, write
from tests.world.timetable import CHANGES


def test_the_page_is_up_to_date() -> None:
    """If this fails, run `python -m tests.world.page`."""
    page = PAGE.read_text()
    assert update(page, []) == page
    assert all(each.does in page for each in TRIED)


def test_page_refers_only_to_existing_changes() -> None:
    assert {each.change for each in TRIED} <= CHANGES.keys() | {""}


def test_outcomes_add_up() -> None:
    tried = next(each for each in TRIED if each.change == "lost volumes")
    whole = vars(Findings(acknowledged=1200))
    found = {"history-3": whole, f"history-3{FROM_ARCHIVE}": whole, "t": whole}
    good = {"done": {"lost volumes": 2}, "found": found, "broken": []}
    lost = {
        "done": {"lost volumes": 1},
        "found": {f"history-9{FROM_ARCHIVE}": vars(Findings()) | {"anomalies": {"lost": 7}}},
        "broken": [],
    }
    other = good | {"done": {"smaller": 1}}
    assert outcome(tried, [good, good, other]) == "nothing wrong: 2,400 records, 4 times"
    assert outcome(tried, [good, lost]) == "**7 lost**: 1,200 records, 3 times"
    assert (
        outcome(tried, [good | {"broken": ["no start"]}]) == "**1 stuck or failed**: 1,200 records, 2 times"
    )
    assert outcome(tried, [other]) == NOT_RUN


def test_results_of_a_world_appear_on_the_page(tmp_path: Path) -> None:
    tried = next(each for each in TRIED if each.change == "lost volumes")
    found = Findings(acknowledged=9)
    found.add("lost", ["w.1:0", "w.1:1"])
    assert write(Outcome({"history-1": found}, [], {"lost volumes": 1}), tmp_path) == 1
    assert (
        outcome(tried, [json.loads((tmp_path / "result.json").read_text())]) == "**2 lost**: 9 records, once"
    )
