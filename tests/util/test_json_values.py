"""Tests how Python values become JSON, and that errors name the field and a way that works."""

import base64
import json
import math
from dataclasses import dataclass, field
from datetime import UTC, datetime

import msgspec
import numpy as np
import pandas as pd
import pydantic
import pytest

from raftlog import serde
from raftlog.errors import InvalidRecord, SerializationError
from raftlog.processing.stored_state import values
from raftlog.record.encoding import check_is_list, encode_result, encode_value
from raftlog.serve import messages
from raftlog.util import json_values

PNG = b"\x89PNG\r\n\x1a\n"
MOMENT = "2026-01-02T03:04:05"


class EagerTensor:
    """Has the attributes by which a tensor of TensorFlow is recognized."""

    dtype = "float32"

    def numpy(self):
        return np.array([0.5], np.float32)

    def __repr__(self):
        # This text names a test case. With the default's address in it, pytest's workers would collect
        # different names, and refuse to run.
        return "EagerTensor()"


@pytest.mark.parametrize(
    ("value", "written"),
    [
        *((np.datetime64(MOMENT, unit), MOMENT) for unit in ("s", "ms", "us", "ns")),
        (np.datetime64(f"{MOMENT}.000000001"), f"{MOMENT}.000000001"),
        (np.datetime64("2026-01-02"), "2026-01-02"),
        (np.datetime64("12026-01-02"), "12026-01-02"),
        (np.array([[MOMENT, "NaT"]], "M8[ns]"), [[MOMENT, None]]),
        (np.array(MOMENT, "M8[ns]"), MOMENT),
        (np.array([(1, MOMENT)], [("n", "i4"), ("at", "M8[ns]")]), [[1, MOMENT]]),
        (np.timedelta64(5, "s"), "PT5S"),
        (np.timedelta64(5 * 10**9, "ns"), "PT5S"),
        (np.timedelta64(-1, "ns"), "-PT0.000000001S"),
        (np.ma.masked_array([1, 2], [False, True]), [1, None]),
        (pd.Timestamp(MOMENT), MOMENT),
        (pd.Timestamp(MOMENT, tz="Europe/Berlin"), f"{MOMENT}+01:00"),
        (pd.Timestamp(f"{MOMENT}.000000001Z"), f"{MOMENT}.000000001Z"),
        (pd.Timedelta(seconds=5), "PT5S"),
        (pd.Period("2026-01"), "2026-01"),
        (pd.Interval(0, 1), "(0, 1]"),
        (pd.NA, None),
        (pd.NaT, None),
        (EagerTensor(), [0.5]),
        ([None, 2**100], [None, 2**100]),
    ],
    ids=repr,
)
def test_scalars_times_and_tensors(value, written):
    assert json.loads(encode_value({"x": value})) == {"x": written}
    assert json.loads(messages.encode({"x": value}, "a result", keeps_types=False)) == {"x": written}


@pytest.mark.slow
def test_tensors_of_torch():
    torch = pytest.importorskip("torch")
    weights = torch.ones(2, 1, requires_grad=True)
    value = {"a": weights * 2, "b": weights.sum(), "c": torch.ones(1, dtype=torch.bfloat16)}
    assert encode_value(value) == b'{"a":[[2.0],[2.0]],"b":2.0,"c":[1.0]}'


@dataclass
class Hidden:
    vector: list = field(repr=False)


class Point(msgspec.Struct):
    x: float


class Scores(pydantic.BaseModel):
    top: set[float]
    link: pydantic.AnyUrl | None = None


class Constants(pydantic.BaseModel, ser_json_inf_nan="constants"):
    x: float


class Photo(pydantic.BaseModel):
    image: bytes


@pytest.mark.parametrize(
    ("value", "name"),
    [
        ({"vector": np.where(np.arange(1536) == 700, np.nan, 1)}, "vector"),
        ({"big": 2**100, "a": [0, {"b": -math.inf}]}, "a[1].b"),
        ({"s": {math.nan}}, "s"),
        (Hidden([1.0, math.nan]), "vector[1]"),
        ({"at": Point(math.inf)}, "at.x"),
        (Scores(top={math.nan}, link="https://example.org"), "top"),
        (Constants(x=math.nan), "x"),
        ({"inner": Constants(x=-math.inf)}, "inner.x"),
        ({"a": {"b": object()}}, "a.b"),
        ({"counts": pd.Series({"a": 1})}, "counts"),
        ({"months": np.timedelta64(1, "M")}, "months"),
        ({"z": np.complex64(1)}, "z"),
        ({"text": "\ud800"}, "text"),
        (Photo(image=PNG), "image"),
        ({"photos": [Photo(image=PNG)]}, "photos[0].image"),
    ],
)
def test_an_error_names_the_field(value, name):
    with pytest.raises(SerializationError) as raised:
        encode_value(value)
    assert f"field {name!r}: " in str(raised.value)
    assert str(raised.value).count("field '") == 1


def test_repr_is_never_consulted():
    @dataclass
    class Quiet:
        x: None = None

        def __repr__(self):
            raise AssertionError

    assert encode_value({"a": Quiet()}) == b'{"a":{"x":null}}'


def test_values_that_only_resemble_nan_are_written():
    class Strings(pydantic.BaseModel, ser_json_inf_nan="strings"):
        x: float

    assert encode_value(Strings(x=math.nan)) == b'{"x":"NaN"}'
    assert encode_value({"n": 0xCB7FF800, "none": None}) == b'{"n":3414161408,"none":null}'


@pytest.mark.parametrize(
    "value", [{"a": None, "b": math.nan}, {"a": None, "b": [math.inf]}, [None, math.nan]]
)
def test_a_none_does_not_hide_a_nan(value):
    with pytest.raises(SerializationError, match="JSON cannot represent"):
        encode_value(value)


def test_the_advice_for_a_data_frame_works():
    frame = pd.DataFrame(
        {
            "name": ["Ada", None],
            "score": [0.5, None],
            "id": pd.array([2**60 + 1, None], "Int64"),
            "at": [datetime(2026, 1, 2, tzinfo=UTC), None],
        }
    )
    with pytest.raises(InvalidRecord) as whole:
        check_is_list(frame, "values", "record")
    with pytest.raises(SerializationError) as missing:
        encode_value(frame.to_dict("records")[1])
    assert json_values.FRAME_TO_ROWS in str(whole.value)
    assert json_values.FRAME_TO_ROWS in str(missing.value)
    assert [json.loads(encode_value(row)) for row in eval(json_values.FRAME_TO_ROWS)] == [
        {"name": "Ada", "score": 0.5, "id": 2**60 + 1, "at": "2026-01-02T00:00:00Z"},
        dict.fromkeys(frame.columns),
    ]


def test_the_advice_for_images_works():
    class Encoded(pydantic.BaseModel):
        image: pydantic.Base64Bytes

    with pytest.raises(SerializationError, match=r"b64encode.*Base64Bytes"):
        encode_value(Photo(image=PNG))
    text = base64.b64encode(PNG).decode()
    for value in ({"image": text}, Encoded(image=text)):
        assert serde.pydantic(Encoded).deserialize(encode_value(value)).image == PNG


@pytest.mark.parametrize(
    ("result", "written"),
    [
        (0, b"0"),
        (0.5, b"0.5"),
        (False, b"false"),
        ((1, "a"), b'[1,"a"]'),
        (np.int64(7), b"7"),
        (np.arange(2), b"[0,1]"),
        (np.str_("a"), b"a"),
    ],
)
def test_results_may_be_numbers_booleans_and_tuples(result, written):
    assert encode_result(result) == written


def test_state_still_rejects_what_it_could_not_restore():
    for value in (pd.Timestamp(MOMENT), pd.NA, Photo(image=b"")):
        with pytest.raises(TypeError, match="state cannot hold"):
            values.serde_for(serde.json).serialize({"x": value})


def test_an_error_of_a_models_own_serializer_is_not_hidden() -> None:
    class OnlyJson(pydantic.BaseModel):
        note: str | None = None

        @pydantic.field_serializer("note")
        def write_note(self, note, info):
            if not info.mode_is_json():
                raise ValueError("only for JSON")
            return note

    with pytest.raises(ValueError, match="only for JSON"):
        json_values.encode_model(OnlyJson, OnlyJson())
