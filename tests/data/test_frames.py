"""``send_batch`` takes tables, and reads give a window's aggregates as columns."""

import json
from datetime import UTC, datetime, timedelta, timezone
from uuid import UUID

import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

from raftlog.data.lineage import Origin
from raftlog.data.table_rows import Layout, rows_of
from raftlog.data.typed import TypedValues
from raftlog.errors import InvalidRecord
from raftlog.schemas.json_schema import JsonSchema
from raftlog.testing import ProcessDriver

NOON = datetime(2024, 5, 1, 14, tzinfo=timezone(timedelta(hours=2)))
NOON_MS = 1_714_564_800_000
TABLE = pa.table(
    {"user": [7, 8], "at": [NOON, NOON + timedelta(seconds=1)], "delay": [-3.0, None], "to": ["ü", None]}
)
FRAMES = {
    "arrow": lambda: TABLE,
    "batch": lambda: TABLE.to_batches()[0],
    "pandas": lambda: TABLE.to_pandas().set_axis([5, 3]),
    "named index": lambda: TABLE.to_pandas().set_index("user"),
    "polars": lambda: pl.from_arrow(TABLE),
}


@pytest.fixture
def sent(raftlog_log, raftlog_topic):
    """Return a function that calls a method of a producer, and returns the topic's records."""
    raftlog_log.create_topic(raftlog_topic)

    def send(*arguments, method="send_batch", **keywords):
        with raftlog_log.producer() as producer:
            getattr(producer, method)(raftlog_topic, *arguments, **keywords)
        with raftlog_log.consumer(raftlog_topic) as consumer:
            return [(each.key, each.timestamp_ms, each.value) for each in consumer.records(until="end")]

    return send


@pytest.mark.parametrize("kind", FRAMES)
def test_each_row_becomes_a_record(sent, kind):
    assert sent(FRAMES[kind](), keys="user", timestamp_ms="at") == [
        (b"7", NOON_MS, '{"delay":-3.0,"to":"ü"}'.encode()),
        (b"8", NOON_MS + 1000, b'{"delay":null,"to":null}'),
    ]


@pytest.mark.parametrize("kind", ["arrow", "pandas", "polars"])
def test_a_column_that_is_passed_itself_stays_in_the_values(sent, kind):
    frame = FRAMES[kind]()
    records = sent(frame, keys=frame["to"], timestamp_ms=NOON)
    assert [(key, at, json.loads(value)["to"]) for key, at, value in records] == [
        ("ü".encode(), NOON_MS, "ü"),
        (None, NOON_MS, None),
    ]


def test_uuids_are_the_same_keys_in_every_form(sent):
    ids = [UUID(int=0xABCDEF << 100 | 5), None, UUID(int=1)]
    expected = [None if each is None else str(each).encode() for each in ids]
    sent(b"", key=ids[0], method="send")
    sent([b""] * 3, keys=ids)
    records = sent(pd.DataFrame({"id": ids, "n": 1}), keys="id")
    assert [key for key, _, _ in records] == [expected[0], *expected, *expected]


@pytest.mark.parametrize("frame_of", [pd.DataFrame, pl.DataFrame, pa.table])
def test_uuids_are_written_as_text_in_keys_and_values(sent, frame_of):
    frame = frame_of({"id": [UUID(int=1), None]})
    assert sent(frame[:0], keys=frame[:0]["id"]) == []
    assert sent(frame, keys=frame["id"], timestamp_ms=NOON) == [
        (str(UUID(int=1)).encode(), NOON_MS, f'{{"id":"{UUID(int=1)}"}}'.encode()),
        (None, NOON_MS, b'{"id":null}'),
    ]


def test_periods_and_intervals_are_written_as_pandas_prints_them(sent):
    frame = pd.DataFrame(
        {"month": pd.PeriodIndex(["2024-01", None], freq="M"), "bin": pd.cut([1, 7], [0, 2])}
    )
    assert [(key, value) for key, _, value in sent(frame, keys=frame["month"])] == [
        (b"2024-01", b'{"month":"2024-01","bin":"(0, 2]"}'),
        (None, b'{"month":null,"bin":null}'),
    ]


def test_periods_stay_text_after_a_conversion_to_arrow(sent):
    table = pa.table(pd.DataFrame({"month": pd.PeriodIndex(["2024-01", None], freq="M")}))
    assert [value for _, _, value in sent(table)] == [b'{"month":"2024-01"}', b'{"month":null}']


def test_an_index_with_data_is_not_dropped(sent):
    frame = pd.DataFrame({"n": [1]}, index=[NOON])
    with pytest.raises(InvalidRecord, match="rename_axis"):
        sent(frame)
    sent(frame.rename_axis("at"), timestamp_ms="at")
    sent(frame.reset_index(drop=True), timestamp_ms=NOON)
    assert sent(frame, timestamp_ms=frame.index) == [(None, NOON_MS, b'{"n":1}')] * 3


def test_keys_from_an_unsorted_frame_are_not_given_to_other_rows(sent):
    frame = pd.DataFrame({"user": ["ann", "bob"], "n": [2, 1]})
    ordered = frame.sort_values("n")
    with pytest.raises(InvalidRecord, match="in another order"):
        sent(ordered[["n"]], keys=frame["user"])
    sent(ordered[["n"]], keys=ordered["user"])
    records = sent(ordered[["n"]], keys=ordered["user"].to_numpy())
    assert [(key, value) for key, _, value in records] == [(b"bob", b'{"n":1}'), (b"ann", b'{"n":2}')] * 2


def test_integer_keys_with_a_gap_are_sent_as_the_error_says(sent):
    frame = pd.DataFrame({"user": [7, None], "n": 1})
    with pytest.raises(InvalidRecord, match="Int64"):
        sent(frame, keys="user")
    assert [key for key, _, _ in sent(frame.astype({"user": "Int64"}), keys="user")] == [b"7", None]


def test_a_value_column_of_the_user_is_written(sent):
    sent(pd.DataFrame({"_field": ["cpu"], "_value": [0.5]}))
    records = sent(pa.table({"n": [1], "_value": pa.nulls(1, pa.large_binary())}))
    assert [value for _, _, value in records] == [b'{"_field":"cpu","_value":0.5}', b'{"n":1}']


def test_a_column_of_seconds_gets_the_warning_of_send(sent, caplog):
    sent(pd.DataFrame({"at": [NOON_MS // 1000], "n": 1}), timestamp_ms="at")
    assert "seconds" in caplog.text


def test_the_driver_takes_a_datetime_and_does_not_send_the_names_of_columns():
    driver = ProcessDriver(lambda record: record.value)
    assert driver.send("a", timestamp_ms=NOON)[0].timestamp_ms == NOON_MS
    with pytest.raises(InvalidRecord, match="one item per record"):
        driver.send_batch(pd.DataFrame({"n": [1]}))


def test_an_empty_table_sends_nothing(sent):
    assert sent(TABLE.slice(0, 0), keys="user", timestamp_ms="at") == []


def test_a_time_needs_a_zone(sent):
    with pytest.raises(InvalidRecord, match="time zone"):
        sent(b"", timestamp_ms=NOON.replace(tzinfo=None), method="send")
    assert sent(b"", timestamp_ms=NOON.astimezone(UTC), method="send") == [(None, NOON_MS, b"")]


@pytest.mark.parametrize(
    ("frame", "keys", "message"),
    [
        (TABLE, "typo", "the columns are user, at"),
        (TABLE, [1], "has 1 items"),
        (TABLE, "delay", "holds double"),
        (pd.DataFrame({"a": [1, "x"]}), None, "one type"),
        (pa.table([[1], [2]], names=["a", "a"]), None, "several columns named 'a'"),
    ],
)
def test_an_invalid_table_sends_nothing(sent, frame, keys, message):
    with pytest.raises(InvalidRecord, match=message):
        sent(frame, keys=keys)
    assert sent([]) == []


RESULT = b'{"start":0,"end":60000,"value":{"clicks":3,"mean":0.5}}'


def read(columns=None, lifts=True):
    totals = pa.struct({"clicks": pa.int64(), "mean": pa.float64()})
    schema = JsonSchema.of_arrow(pa.schema({"start": pa.int64(), "end": pa.int64(), "value": totals}))
    typed = TypedValues(schema, columns, "raise", lifts_aggregates=lifts)
    raw = {"topic": ["t"], "partition": [0], "offset": [0]}
    raw |= {name: pa.array([data], pa.large_binary()) for name, data in (("key", b"a"), ("value", RESULT))}
    return typed, typed.convert(pa.table(raw))


@pytest.mark.parametrize(("columns", "key"), [(None, "_key"), (("key",), "key")])
def test_aggregates_are_columns_and_are_written_back_as_they_were(columns, key):
    typed, rows = read(columns)
    assert rows.to_pylist() == [{key: b"a", "start": 0, "end": 60000, "clicks": 3, "mean": 0.5}]
    assert typed.naming.displaced == []

    origin = Origin(typed.arrow_schema, typed.naming)
    written = rows_of(rows, Layout("t", 1, 1000, None, key, None, origin=origin))
    assert written._values.array.to_pylist() == [RESULT]
    assert origin.for_table(rows, read(lifts=False)[1].schema)["value"].to_pylist() == [
        {"clicks": 3, "mean": 0.5}
    ]
