"""Checks that the measures of ``structure.py`` stay within their limits. If you reduce a measure, lower its
limit too.
"""

import ast

import pytest

from tests.style import structure

LIMITS = {
    "files that name the class Broker": 13,
    "choices between here and another broker": 1,
    "notions of who leads": 1,
}


@pytest.mark.parametrize("name", structure.MEASURES)
def test_each_measure_of_structural_complexity_stays_within_its_limit(name: str) -> None:
    found = structure.MEASURES[name]()
    assert len(found) <= LIMITS[name], "\n" + "\n".join(found)


@pytest.mark.parametrize(
    "call", ["router.send_to_broker", "connection.call", "self._request_cuts", "self._query_state"]
)
def test_code_that_chooses_between_brokers_is_detected(call: str) -> None:
    choice = "def f(host):\n    if leader == host.broker_id:\n        return here()\n    return "
    assert structure.choices_in(ast.parse(f"{choice}{call}(leader)")) == ["f"]
    assert structure.choices_in(ast.parse(f"{choice}leader")) == []


def test_code_that_tracks_leaders_is_detected() -> None:
    table = "def __init__(self):\n    self._leaders: dict[int, int] = {}\n"
    text = table + "def leader_of(self) -> int: ..."
    assert structure.notions_in(ast.parse(text)) == ["leader_of()", "self._leaders"]
    assert structure.notions_in(ast.parse("def find_leader() -> Replica: ...")) == []
