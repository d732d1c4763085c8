"""Tests that pickles of a struct stay readable across releases that add fields to it."""

from __future__ import annotations

import copy
import pickle
import sys

import msgspec
import pytest

from raftlog.compat.growing_struct import GrowingStruct, all_or_nothing


class Detail(msgspec.Struct, frozen=True):
    text: str


class Answer(GrowingStruct, frozen=True):
    name: str
    size: int = 0
    age: int = 0
    details: tuple[Detail, ...] = ()

    _first_fields = 2


class First(msgspec.Struct, frozen=True):
    name: str
    size: int = 0


class Second(GrowingStruct, frozen=True):
    name: str
    size: int = 0
    age: int = 0

    _first_fields = 2


ANSWER = Answer("a", 1, 2, (Detail("d"),))


def test_the_same_release_gets_all_fields():
    for each in (ANSWER, all_or_nothing(ANSWER)):
        assert pickle.loads(pickle.dumps(each)) == ANSWER
    assert copy.copy(ANSWER) == copy.deepcopy(ANSWER) == ANSWER


@pytest.mark.parametrize("expected", [First("a", 1), Second("a", 1, 2)])
def test_an_earlier_release_gets_the_fields_that_it_knows(expected, monkeypatch):
    lenient, strict = pickle.dumps(ANSWER), pickle.dumps(all_or_nothing(ANSWER))
    monkeypatch.setattr(sys.modules[__name__], "Answer", type(expected))
    monkeypatch.delattr(sys.modules[__name__], "Detail")
    assert pickle.loads(lenient) == expected
    with pytest.raises(AttributeError):
        pickle.loads(strict)


def test_a_later_release_uses_defaults_for_missing_fields(monkeypatch):
    pickled = pickle.dumps(Second("a", 1, 2))
    monkeypatch.setattr(sys.modules[__name__], "Second", Answer)
    assert pickle.loads(pickled) == Answer("a", 1, 2)
