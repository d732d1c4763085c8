"""Tests that a read with a schema and default settings gives the right rows, or an error with a remedy."""

from __future__ import annotations

import json
import re
from uuid import uuid4

import pyarrow as pa
import pytest
from pydantic import BaseModel

import raftlog
from raftlog.data import source, streaming
from raftlog.data.column_batches import ColumnBatches
from raftlog.data.value_types import make_schema_resolver
from raftlog.errors import ConfigError, DeserializationError
from raftlog.schemas import Registry
from tests.data.tables.local_kit import LocalDataset
from tests.schemas.schema_kit import Fixture, Person, record


class Review(BaseModel):
    text: str | None


@pytest.fixture
def topic(log, monkeypatch):
    for module in (source, streaming):
        monkeypatch.setattr(module, "dataset_of", LocalDataset.reading)
    name = f"topic-{uuid4().hex}"
    log.create_topic(name, partitions=1)
    return name


def send(log, topic, values, keys=None):
    with log.producer() as producer:
        for at, value in enumerate(values):
            producer.send(topic, value, key=keys and keys[at])


def read(log, topic, **options):
    return raftlog.read_topic(topic, log=log, **options)


def first_batch(log, topic, **options):
    stream = raftlog.stream(topic, group=uuid4().hex, until="end", log=log, **options)
    batch = next(stream)
    stream.stop()
    return batch


def declared_in(error):
    return eval(re.search(r"schema=(pa\.schema\(.*\}\))", str(error.value))[1], {"pa": pa})


BOTH_READERS = pytest.mark.parametrize("reader", [read, first_batch])


@BOTH_READERS
@pytest.mark.parametrize("schema", [Review, "json"])
def test_dropna_keeps_complete_records_that_have_no_key(log, topic, reader, schema):
    send(log, topic, [{"text": "a"}, {"text": None}, {"text": "b"}])
    rows = reader(log, topic, schema=schema).map_batches(lambda rows: rows.dropna(), "pandas")
    assert rows.count() == 2


def test_a_field_named_like_an_attribute_has_its_own_column(log, topic):
    send(log, topic, [{"timestamp": 2024}])
    assert read(log, topic, schema="json").column("timestamp") == [2024]


@BOTH_READERS
def test_a_record_that_does_not_fit_raises_until_the_program_asks_for_its_row(log, topic, reader):
    send(log, topic, [{"text": "a"}, {"text": 5}])
    with pytest.raises(DeserializationError, match=r"(?s)offset 1 does not match.*on_error='column'"):
        reader(log, topic, schema=Review).count()
    assert reader(log, topic, schema=Review, on_error="column").column("_value") == [None, b'{"text":5}']


def test_an_incomplete_row_does_not_fit(log, topic):
    send(log, topic, [Person(id=1, born={"month": 5, "day": 1}).SerializeToString()])
    with pytest.raises(DeserializationError, match="born"):
        read(log, topic, schema=Person).count()
    assert read(log, topic, schema=Person, on_error="column").column("id") == [1]


@pytest.mark.parametrize(
    ("values", "column"),
    [
        ([21, "21"], [21, 21]),
        ([0.5, "21"], [0.5, 21.0]),
        ([1, True], ["1", "true"]),
        ([2**70], [str(2**70)]),
        ([0.5, 2**60 + 1], ["0.5", str(2**60 + 1)]),
        ([{"n": 1}, {"n": "2"}], [{"n": 1}, {"n": 2}]),
        ([[1, "2"]], [[1, 2]]),
        (["a", {"n": 1}], ['"a"', '{"n":1}']),
    ],
)
def test_a_field_of_several_types_raises_and_the_schema_in_the_error_works(log, topic, values, column):
    send(log, topic, [{"id": "a", "x": value} for value in values])
    with pytest.raises(DeserializationError, match="cannot infer a column for field 'x") as raised:
        read(log, topic, schema="json").count()
    assert read(log, topic, schema=declared_in(raised)).column("x") == column


def test_the_advice_for_strings_that_are_not_numbers_works(log, topic):
    send(log, topic, [{"postcode": 10115}, {"postcode": "LS1"}])
    with pytest.raises(DeserializationError, match=r"pa\.json_\(\) accepts any value"):
        read(log, topic, schema="json").count()
    texts = read(log, topic, schema=pa.schema({"postcode": pa.json_()})).column("postcode")
    assert [*map(json.loads, texts)] == [10115, "LS1"]


def test_keys_of_several_types_raise(log, topic):
    send(log, topic, [{"n": 1}] * 2, keys=[b'{"id":1}', b'{"id":"2"}'])
    with pytest.raises(DeserializationError, match="key_schema=pa") as raised:
        read(log, topic, schema="json", key_schema="json").count()
    assert read(log, topic, schema="json", key_schema=declared_in(raised)).column("_key") == [
        {"id": 1},
        {"id": 2},
    ]


@pytest.mark.parametrize(("first", "later"), [(1, "n/a"), ("a", 1), ({"n": 1}, {"n": "n/a"})])
def test_a_later_batch_does_not_hide_a_value_or_turn_it_into_a_string(log, topic, first, later):
    send(log, topic, [{"x": first}])
    stream = raftlog.stream(topic, group=topic, schema="json", max_seconds=0.001, log=log)
    batch = next(stream)
    assert batch.column("x") == [first]
    log.commit_offsets(topic, raftlog.offsets_of(batch))

    send(log, topic, [{"x": later}])
    with pytest.raises(DeserializationError, match="cannot infer a column for field 'x"):
        next(stream).count()
    stream.stop()


def test_integers_fractions_nulls_and_empty_values_share_a_column(log, topic):
    send(log, topic, [{"x": value} for value in (1, 2.5, None, [], "Infinity")])
    assert read(log, topic, schema="json").column("x") == [1, 2.5, None, None, float("inf")]


def test_the_description_in_an_envelope_of_kafka_connect_may_have_several_types(log, topic):
    send(log, topic, [{"schema": {"fields": [{"default": 0}, {"default": "false"}]}, "payload": {"id": 1}}])
    assert read(log, topic, schema="json").column("payload") == [{"id": 1}]


@pytest.mark.parametrize(
    "resolve",
    [
        lambda schema, topics: make_schema_resolver(schema, topics, None, "raise"),
        lambda schema, topics: ColumnBatches(topics, "numpy", schema, None),
    ],
    ids=["Ray Data", "log.process"],
)
def test_topics_are_not_read_together_if_fields_would_be_omitted(resolve):
    subjects = Fixture(uuid4().hex)
    subjects.register(record(id="long"), subject="narrow-value")
    subjects.register(record(id="long", coupon="string"), subject="wide-value")
    registry, topics = subjects.registry, ["narrow", "wide"]
    with pytest.raises(ConfigError, match=r"lacks the fields \['coupon'\]") as raised:
        resolve(registry, topics)

    assert resolve(registry, topics[::-1])
    subject = re.search(r"subject='(.*)'", str(raised.value))[1]
    assert resolve(Registry(registry.url, subject=subject), topics)
