"""Tests ``Registry`` as a ``value_deserializer``, with values that Confluent's serializers have written."""

import pickle

import pytest
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import SerializationContext
from google.protobuf.wrappers_pb2 import DoubleValue, StringValue

from raftlog.config import ProcessConfig
from raftlog.schemas import Registry

URL = "mock://deserializer"
PARCEL = '{"type": "record", "name": "Parcel", "fields": [{"name": "kg", "type": ["int", "string"]}]}'


def written(make, value):
    return make(Registry(URL)._connection()._client)(value, SerializationContext("parcels", "value"))


@pytest.mark.parametrize(
    ("make", "value", "message"),
    [
        (lambda client: AvroSerializer(client, PARCEL), {"kg": 3}, None),
        (lambda client: AvroSerializer(client, '"string"'), "tea", None),
        (lambda client: JSONSerializer('{"title": "Parcel"}', client), {"kg": 3}, None),
        (lambda client: ProtobufSerializer(DoubleValue, client), DoubleValue(value=3), DoubleValue),
        (lambda client: ProtobufSerializer(StringValue, client), StringValue(value="a"), StringValue),
    ],
)
def test_values_are_decoded_after_pickling(make, value, message):
    data = written(make, value)
    config = pickle.loads(pickle.dumps(ProcessConfig(value_deserializer=Registry(URL, message=message))))
    assert config.value_deserializer(data) == value


def test_bad_values_are_explained():
    avro = written(lambda client: AvroSerializer(client, PARCEL), {"kg": 3})
    proto = written(lambda client: ProtobufSerializer(DoubleValue, client), DoubleValue())
    for value, message, error in (
        (b"{}", None, "must begin with a zero byte"),
        (b"\0\0\0\7\7", None, "has no schema 1799"),
        (avro[:-1], None, "not valid Avro"),
        (avro + b"x", None, "left over"),
        (proto, None, "pass its message class"),
        (proto, StringValue, "expected message"),
    ):
        with pytest.raises(ValueError, match=error):
            Registry(URL, message=message).deserialize(value)
