"""A deployed program mirrors Avro records from Apache Kafka and windows them, while processes are killed."""

import json
import os
import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import duckdb
import pyarrow as pa
import pytest
from confluent_kafka import Producer
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.serialization import SerializationContext
from waiting import PATIENCE_S, leader_of, until, until_level

import raftlog
from raftlog.errors import DeployFailed
from tests.kafka.apache_kafka import PASSWORD, ApacheKafka, login
from tests.ray.ray_kit import ray_cluster, url

__all__ = ["url"]
pytestmark = pytest.mark.slow

GROUP = "raftlog.mirror.orders"
FIELDS = [{"name": name, "type": "long"} for name in ("number", "shop", "cents", "ms")]
PROGRAM = """
import json
from pathlib import Path

import raftlog
from raftlog import agg

log = raftlog.connect()
log.mirror("orders", lambda: json.loads(Path({settings!r}).read_text()), workers=2)
log.process(
    raftlog.regroup("orders", key="shop"),
    "totals",
    "total",
    raftlog.windows.tumbling("2s", dict(orders=agg.count(), cents=agg.sum("cents"))),
    event_time=raftlog.EventTime("5s", "ms", idle="15s"),
    value_deserializer=raftlog.schemas.Registry({url!r}),
).wait()
"""


def write_orders(settings, url, rows, stop):
    """Write twenty orders a second. The producer buffers them while Kafka is down."""
    schema = json.dumps({"type": "record", "name": "Order", "fields": FIELDS})
    encode, rng = AvroSerializer(SchemaRegistryClient({"url": url}), schema), random.Random(1)
    producer = Producer(
        settings | {"enable.idempotence": True, "reconnect.backoff.max.ms": 1000, "log_level": 0}
    )
    while not stop.wait(0.05):
        row = {"number": len(rows), "shop": rng.randrange(5), "cents": rng.randrange(999)}
        rows.append(row | {"ms": time.time_ns() // 10**6})
        value = encode(rows[-1], SerializationContext("orders", "value"))
        producer.produce("orders", value, partition=row["number"] % 3)
    assert producer.flush(PATIENCE_S) == 0


def test_the_results_equal_those_of_duckdb(tmp_path, url):
    def deploy(name, settings):
        (file := tmp_path / f"{name}.json").write_text(json.dumps(settings))
        (code := tmp_path / name).mkdir()
        (code / "main.py").write_text(PROGRAM.format(settings=str(file), url=url))
        raftlog.deploy("orders", ["python", "main.py"], working_dir=code)

    def read(topic, **settings):
        with log.consumer(topic, **settings) as consumer:
            return list(consumer.records(until="end"))

    def wait_for_copies():
        count = len(rows) + 50
        until("the mirror continues", lambda: len(read("orders")) >= count, every_s=1)

    def totals():
        windows = [(int(each.key), json.loads(each.value)) for each in read("totals")]
        return sorted(
            (shop, it["start"], it["value"]["orders"], it["value"]["cents"]) for shop, it in windows
        )

    rows, stop = [], threading.Event()
    with ApacheKafka(tmp_path) as kafka, ray_cluster(tmp_path) as (log, logs), ThreadPoolExecutor(1) as pool:
        settings = login(kafka.kafka_servers, kafka.ca_file)
        writing = pool.submit(write_orders, settings, url, rows, stop)
        try:
            log.create_topic("totals")
            until("Kafka has created the topic", (kafka.logs / "orders-2").exists)
            deploy("first", settings)
            kafka.kill_broker(0)
            count = len(rows) + 400
            until("Kafka has been down for longer than the idle time", lambda: len(rows) >= count)
            kafka.restart_broker(0)
            wait_for_copies()
            leader = leader_of(log, "orders")
            os.kill(next(it.pid for it in log.describe_cluster().brokers if it.id == leader), signal.SIGKILL)
            wait_for_copies()
            until_level(log)
            os.kill(int(log.describe_group(GROUP).members[0].client_id.split(":")[1]), signal.SIGKILL)
            wait_for_copies()
            with pytest.raises(DeployFailed, match="rejected the login"):
                deploy("wrong", settings | {"sasl.password": f"{PASSWORD}!"})
            deploy("corrected", settings)
        finally:
            stop.set()
        writing.result()

        def has_all_results():
            assert read("total.late") == []
            return sum(each[2] for each in totals()) >= len(rows)

        until("the last windows have closed", has_all_results, every_s=2)
        query = "select shop, ms - ms % 2000, count(*), sum(cents) from orders group by all order by all"
        assert totals() == duckdb.from_arrow(pa.Table.from_pylist(rows)).query("orders", query).fetchall()
        copies = read("orders", value_deserializer=raftlog.schemas.Registry(url))
        for index in range(3):
            assert [each.value for each in copies if each.partition == index] == rows[index::3]
        assert [it for it in logs.rglob("*") if it.is_file() and PASSWORD.encode() in it.read_bytes()] == []
