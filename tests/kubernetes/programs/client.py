"""The program of the producers' pods, which are outside the Ray cluster.

``client.py kafka`` and ``client.py native`` write numbered records, and print each outcome as JSON.
``client.py read TOPIC`` prints the committed records of a topic.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from collections.abc import Iterator
from functools import partial

import raftlog
from raftlog.errors import RaftlogError

TOPIC = "numbers"
PARTITIONS = 6
RECORDS_PER_S = 5
RECORDS = 4 * 3600 * RECORDS_PER_S
"""A producer that was left running stops after four hours."""


def numbered(name: str) -> Iterator[tuple[str, int]]:
    """Yield unique values, each with its partition, at a steady rate."""
    started = int(time.time())  # A later pod must not repeat the values of this one.
    for number in range(RECORDS):
        yield f"{name}-{started}-{number}", number % PARTITIONS
        threading.Event().wait(1 / RECORDS_PER_S)


def report(value: str, partition: int, sent: float, offset: int | None, error: object) -> None:
    outcome = {"value": value, "partition": partition, "offset": offset, "sent": sent}
    outcome |= {"seconds": time.time() - sent, "error": repr(error) if error else None}
    os.write(sys.stdout.fileno(), json.dumps(outcome).encode() + b"\n")


def connect() -> raftlog.Log:
    return raftlog.connect(servers="raftlog:9090", user=os.environ["LOGIN"], password=os.environ["PASSWORD"])


def produce_natively() -> None:
    def done(value, partition, sent, delivery) -> None:
        error = delivery.exception()
        report(value, partition, sent, None if error else delivery.result().offset, error)

    with connect() as log, log.producer() as producer:
        for value, partition in numbered("native"):
            sent = time.time()
            try:
                delivery = producer.send(TOPIC, value.encode(), partition=partition)
            except RaftlogError as error:
                report(value, partition, sent, None, error)
            else:
                delivery.add_done_callback(partial(done, value, partition, sent))


def produce_with_kafka() -> None:
    from confluent_kafka import Producer

    def done(value, partition, sent, error, message) -> None:
        report(value, partition, sent, None if error else message.offset(), error)

    ca_file = os.environ.get("RAFTLOG_CA_FILE")
    tls = {
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": ca_file,
        "ssl.endpoint.identification.algorithm": "none",
    }
    producer = Producer(
        {
            "bootstrap.servers": "raftlog-kafka:9092",
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": "SCRAM-SHA-256",
            "sasl.username": os.environ["LOGIN"],
            "sasl.password": os.environ["PASSWORD"],
            "enable.idempotence": True,
            **(tls if ca_file else {}),
        }
    )
    for value, partition in numbered("kafka"):
        on_delivery = partial(done, value, partition, time.time())
        producer.produce(TOPIC, value.encode(), partition=partition, on_delivery=on_delivery)
        producer.poll(0)


def read(topic: str) -> None:
    with connect() as log, log.consumer(topic) as consumer:
        records = consumer.records(until="end")
        print(json.dumps([(each.value.decode(), each.partition, each.offset) for each in records]))


if __name__ == "__main__":
    {"native": produce_natively, "kafka": produce_with_kafka, "read": read}[sys.argv[1]](*sys.argv[2:])
