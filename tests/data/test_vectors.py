"""Tests for the encoding of a batch function's vectors, and for the copies of its results."""

from __future__ import annotations

import json

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from pydantic import BaseModel

from raftlog.data.cells import json_rows
from raftlog.data.column_batches import ColumnBatches
from raftlog.errors import ConfigError, InvalidRecord
from raftlog.record.types import Record

pytestmark = pytest.mark.filterwarnings("ignore:::ray")


class Point(BaseModel):
    x: float | None = None
    tags: list[int] | None = None


def records_of(values):
    raw = [json.dumps(value).encode() if isinstance(value, dict) else value for value in values]
    return [Record("a", 0, at, 0, None, value, ()) for at, value in enumerate(raw)]


def written(returned, values=({"x": 1}, {"x": 2}), value=None):
    columns = ColumnBatches(["a"], "numpy", Point, None, value=value)
    batch = columns.decode(records_of(values), None, has_sink=True)
    return [row for (row,) in columns.encode([returned], batch)]


def test_a_float32_is_written_with_its_fewest_digits():
    random = np.random.default_rng(0)
    numbers = random.uniform(-10, 10, 4000) * 10.0 ** random.integers(-8, 4, 4000)
    edges = [
        0.0,
        -0.0,
        0.1,
        3.0,
        *(10.0**power for power in range(-12, 5)),
        *(2.0**n for n in range(-40, 16)),
    ]
    singles = np.float32([*numbers, *edges])
    singles = np.concatenate([singles, np.nextafter(singles[singles != 0], np.float32(0))])
    (text,) = json_rows(singles[None])
    assert json.loads(bytes(text)) == [float(str(number)) for number in singles]


@pytest.mark.parametrize("dtype", [*"bBhHiIlLqQfd", ">f4", ">i8"])
def test_a_matrix_is_written_whatever_its_layout(dtype):
    matrix = np.arange(12).reshape(3, 4).astype(dtype)
    unaligned = np.frombuffer(b"x" + matrix.tobytes(), dtype, offset=1).reshape(3, 4)
    for view in (matrix, matrix.T, matrix[::-1, ::2], matrix[:, :0], matrix[:0], unaligned):
        assert repr([json.loads(bytes(row)) for row in json_rows(view)]) == repr(view.tolist())


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("form", [np.asarray, list])
@pytest.mark.parametrize(
    ("number", "expected"), [(3, 3.0), (1e-30, 1e-30), (1e30, 1e30), (np.nan, "NaN"), (-np.inf, "-Infinity")]
)
def test_every_number_of_a_vector_reaches_json(dtype, form, number, expected):
    rows = written({"v": form(np.array([[0.1, number], [0.2, 0.5]], dtype))})
    assert repr([json.loads(row)["v"] for row in rows]) == repr([[0.1, expected], [0.2, 0.5]])


@pytest.mark.parametrize("form", [np.float32, list, pd.Series])
def test_a_nan_in_a_vector_is_null_only_if_its_own_record_had_a_null(form):
    rows = written({"v": form([[np.nan], [np.nan]])}, [{"x": None}, {"x": 2}])
    assert rows == [b'{"v":[null]}', b'{"v":["NaN"]}']


VECTORS = np.float32([[0.1, np.nan], [-np.inf, 4]])


@pytest.mark.parametrize(
    "returned",
    [
        {"v": VECTORS, "other": [1, 2]},
        {"v": VECTORS.astype(">f4")},
        {"v": np.asfortranarray(VECTORS)},
        {"v": VECTORS.reshape(2, 1, 2)},
        {"v": list(VECTORS)},
        {"v": [vector.tobytes() for vector in VECTORS]},
        pd.DataFrame({"v": list(VECTORS)}),
        pa.table({"v": pa.array(list(VECTORS))}),
        pa.table({"v": pa.FixedSizeListArray.from_arrays(VECTORS.ravel(), 2)}),
    ],
)
def test_a_raw_value_has_the_bytes_of_its_vector(returned):
    assert written(returned, value="v") == [vector.astype("<f4").tobytes() for vector in VECTORS]


@pytest.mark.parametrize("form", [dict, pd.DataFrame, pa.table])
def test_a_raw_string_is_utf8_and_a_null_is_a_tombstone(form):
    assert written(form({"v": ["é", None]}), value="v") == ["é".encode(), None]


def test_a_column_that_has_no_raw_form_is_rejected():
    lists = [[0.5], [1.5]]
    with pytest.raises(ConfigError, match=r"type list .* np\.asarray\(vectors, \"float32\"\)"):
        written({"v": lists}, value="v")
    assert written({"v": np.asarray(lists, "float32")}, value="v")[1] == np.float32(1.5).tobytes()
    with pytest.raises(ConfigError, match="type float64"):
        written({"v": np.array([0.5, np.nan])}, value="v")
    with pytest.raises(ConfigError, match=r"\['w'\], but value='v'"):
        written({"w": VECTORS}, value="v")
    with pytest.raises(InvalidRecord, match="with a null"):
        written(pa.table({"v": [[1, None], [2, 3]]}), value="v")


@pytest.mark.parametrize(
    "result",
    [
        lambda buffer: {"v": buffer},
        lambda buffer: {"v": list(buffer)},
        lambda buffer: {"v": [{"inner": row} for row in buffer]},
        lambda buffer: {"v": np.fromiter(buffer, object)},
        lambda buffer: pd.DataFrame({"v": list(buffer), "w": buffer.ravel()[:2]}, copy=False),
        lambda buffer: pa.table({"v": buffer.ravel()[:2]}),
    ],
)
def test_a_copy_does_not_follow_the_array_that_a_model_reuses(result):
    buffer = np.float32([[1, 2], [3, 4]])
    batch = ColumnBatches(["a"], "numpy", Point, None).decode(records_of([{}, {}]), None, has_sink=True)
    expected = written(result(buffer))
    (copy,) = batch.copies_of([result(buffer)])
    buffer[:] = 0
    assert written(copy) == expected


@pytest.mark.parametrize("batch_format", ["numpy", "pandas", "pyarrow"])
def test_batches_that_are_decoded_together_equal_those_decoded_alone(batch_format):
    values = [{"x": 1, "tags": [1]}, None, None, None, {"x": 2.0}, {"tags": []}, {}, b"bad", {}, {}]
    records = records_of(values)
    columns = ColumnBatches(["a"], batch_format, Point, None)
    together = columns.decode_each(records, size=2, has_sink=True)

    assert len(together) == 3
    for start, batch in zip((0, 2, 4), together, strict=True):
        alone = columns.decode(records[start : start + 2], None, has_sink=True)
        assert (batch.rows, batch.records, batch.left_out) == (alone.rows, alone.records, alone.left_out)
        if batch.records:
            copies = batch.copies_of([batch.argument])
            assert columns.encode(copies, batch) == columns.encode([alone.argument], alone)
