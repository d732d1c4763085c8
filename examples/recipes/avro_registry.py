"""Writes and reads Avro with a schema registry, whose URL is the argument. This needs the extra `schemas`.

Each value is decoded with the schema that it was written with. The schema's id must be in the value, and the
schema must not be recursive.
"""

import sys

from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.serialization import MessageField, SerializationContext

import raftlog
from raftlog.schemas import Registry

SCHEMA = '{"type": "record", "name": "Parcel", "fields": [{"name": "kg", "type": "int"}]}'


def write_and_read(log: raftlog.Log, url: str) -> None:
    encode = AvroSerializer(SchemaRegistryClient({"url": url}), SCHEMA)
    context = SerializationContext("avro-parcels", MessageField.VALUE)

    log.create_topic("avro-parcels", exist_ok=True)
    with log.producer(value_serializer=lambda parcel: encode(parcel, context)) as producer:
        producer.send("avro-parcels", {"kg": 3})

    with log.consumer("avro-parcels", value_deserializer=Registry(url)) as consumer:
        print(next(iter(consumer)).value)


if __name__ == "__main__":
    write_and_read(raftlog.start(), sys.argv[1])
