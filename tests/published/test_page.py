"""The table of results lists all current cases, and the manual mentions those that failed."""

from pathlib import Path

from tests.published.cases import load_cases
from tests.published.page import NOT_RUN, PAGE, outcomes, update
from tests.published.result import Result, outcome
from tools import manual

CASES = load_cases()


def result(name: str, **fields: object) -> Result:
    found = {"acknowledged": 1234, "transactions": 0, "gap_s": 0.4, "anomalies": {}}
    return Result(CASES[name], 1, Path(), found | fields, trouble="")


def test_the_page_is_up_to_date() -> None:
    """If this fails, run `python -m tests.published healthy --page`."""
    page = PAGE.read_text()
    assert update(page, CASES.values(), {}) == page
    assert list(outcomes(page)) == list(CASES)


def test_the_manual_names_each_case_that_went_wrong() -> None:
    """The manual says that every case passed except those it names, so it must name exactly the cases that
    did not pass.
    """
    results, summary = PAGE.read_text(), manual.read(manual.ROOT / "tests/COVERAGE.md")
    wrong = {name for name, text in outcomes(results).items() if not text.startswith("nothing wrong")}
    assert wrong == {name for name in CASES if f"In `{name}`" in summary}
    assert results.count("| **") + results.count(NOT_RUN) == len(wrong), (
        "the README's table for tests.world has a row that failed or was not run"
    )


def test_an_outcome_is_written_into_its_row() -> None:
    page = PAGE.read_text()
    for text in ("nothing wrong: 7 records", "**3 lost**: 7 records", NOT_RUN):
        assert outcomes(update(page, CASES.values(), {"pauses": text})) == outcomes(page) | {"pauses": text}


def test_outcomes_are_described_in_words() -> None:
    assert outcome([result("pauses")]) == "nothing wrong: 1,234 records"
    kept = result("pauses", transactions=5, gap_s=7.2)
    kept.remarks.append("9 faults")
    assert outcome([kept]) == "nothing wrong: 1,234 records, 5 transactions, pauses up to 7 s, 9 faults"
    assert outcome([result("elections-of-three", acknowledged=0)]) == "nothing wrong"
    lost = result("pauses", anomalies={"lost": 3})
    lost.failures.append("nothing is acknowledged after a pause")
    assert outcome([lost]) == "**3 lost; nothing is acknowledged after a pause**: 1,234 records"
    assert lost.verdict == "BROKEN"


def test_the_outcomes_of_several_runs_are_combined() -> None:
    lost = result("pauses", anomalies={"lost": 3}, gap_s=9.0)
    runs = [result("pauses", gap_s=3.0), lost, lost]
    assert outcome(runs) == "**6 lost**: 3,702 records, pauses up to 9 s, 3 runs"
