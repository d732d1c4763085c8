"""The default state encoding either returns a value unchanged, or rejects it when it is written."""

import enum
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import numpy as np
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from raftlog import serde
from raftlog.processing.stored_state.layout import (
    KEY_PREFIX,
    SLOT_PREFIX,
    address_of,
    split_address,
)
from raftlog.processing.stored_state.values import decode, encode

SCALARS = (
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text()
)
HASHABLE = st.recursive(
    SCALARS | st.binary(), lambda each: st.tuples(each, each) | st.frozensets(each), max_leaves=4
)
VALUES = st.recursive(
    SCALARS | st.binary() | st.sets(HASHABLE, max_size=3),
    lambda each: st.lists(each) | st.tuples(each, each) | st.dictionaries(HASHABLE, each),
    max_leaves=6,
)


@dataclass
class Visit:
    pages: object


@dataclass(frozen=True)
class Point:
    x: int


class Row(msgspec.Struct):
    ids: list


class Colour(enum.Enum):
    RED = 1


class Level(enum.IntEnum):
    HIGH = 2


@pytest.mark.slow
@given(VALUES)
def test_state_values_round_trip(value):
    assert decode(encode(value)) == value


@pytest.mark.parametrize(
    "value",
    [
        {200: 1},
        {"a": [{("x", 1): None}]},
        b"\xff",
        [bytearray(b"a")],
        {"seen": {1, 2}},
        datetime(2024, 11, 3, 1, 30, fold=1, tzinfo=ZoneInfo("America/New_York")),
        [datetime(2024, 1, 1, tzinfo=UTC), date(2024, 1, 1), time(3), timedelta(-1, 5)],
        Decimal("1.10"),
        UUID(int=5),
        (1, [2, (3,)]),
        {"a": ()},
        [np.int64(3), np.float32(0.1), np.float64(2), np.bool_(True), np.str_("a")],
    ],
)
def test_types_that_json_would_lose_are_restored(value):
    assert repr(decode(encode(value))) == repr(value)


@pytest.mark.parametrize("value", [Counter("aab"), OrderedDict(b=1, a=2)])
def test_counters_and_ordered_dicts_keep_their_type(value):
    assert repr(decode(encode([value]))) == repr([value])


@pytest.mark.parametrize("value", ["~", ["set", 1], {"a": [1.5, None]}], ids=repr)
def test_plain_values_are_stored_as_json(value):
    assert encode(value) == serde.json.serialize(value)
    assert decode(encode(value)) == value


@pytest.mark.parametrize(
    ("value", "name"),
    [
        (Colour.RED, "Colour"),
        (Level.HIGH, "Level"),
        (Visit(["a"]), "Visit"),
        (Row([1]), "Row"),
        ({"a": np.arange(2.0)}, "ndarray"),
        (defaultdict(int, a=1), "defaultdict"),
        (namedtuple("Pair", "x y")(1, 2), "Pair"),
        ([deque()], "deque"),
        ({Point(1)}, "Point"),
        (1j, "complex"),
    ],
)
def test_other_types_are_rejected_by_name(value, name):
    with pytest.raises(TypeError, match=name):
        encode(value)


def test_values_without_an_encoding_are_rejected():
    loop = []
    loop += [loop] * 50
    with pytest.raises(RecursionError):
        encode(loop)
    with pytest.raises(ValueError, match="nan"):
        encode({1: float("nan")})


@given(st.binary(), st.binary(max_size=255))
def test_an_address_names_its_key_and_slot(key, slot):
    assume(slot or not (KEY_PREFIX + key).startswith(SLOT_PREFIX))  # see "Keyed state" in FORMAT.md
    assert split_address(address_of(key, slot)) == (key, slot)
