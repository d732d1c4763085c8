"""Debezium in Kafka Connect writes PostgreSQL's changes exactly once, and raftlog fills tables with them."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import date, timedelta
from decimal import Decimal
from pathlib import Path

import pytest
from ray_nodes import ray_of_all
from waiting import until

import raftlog
from raftlog.testing import LocalCluster
from tests.data.tables.lake_kit import Lake
from tests.kafka.applications.postgres import USER, Database, postgres
from tests.kafka.kafka_programs import Programs, create_connector, free_port
from tests.kafka.live_topics import Feed, follow, kill_each_broker

TOPIC = "shop.public.items"
"""Debezium names the topic after the table."""


@pytest.fixture
def database() -> Iterator[Database]:
    with postgres() as database:
        yield database


@pytest.fixture
def start_worker(cluster: LocalCluster, database: Database, tmp_path: Path):
    """Provide a function that runs a Connect worker with the connector."""
    programs, port = Programs(tmp_path, "debezium"), free_port()
    cluster.log.create_topic(TOPIC)
    settings = {
        "bootstrap.servers": cluster.kafka_servers,
        "listeners": f"http://127.0.0.1:{port}",
        "group.id": "workers",
        "exactly.once.source.support": "enabled",
        "key.converter": "org.apache.kafka.connect.json.JsonConverter",
        "value.converter": "org.apache.kafka.connect.json.JsonConverter",
        "plugin.discovery": "service_load",
        "scheduled.rebalance.max.delay.ms": 0,  # By default, a dead worker's tasks wait for five minutes.
        "offset.storage.partitions": 3,
        **{f"{name}.storage.topic": f"connect-{name}" for name in ("config", "offset", "status")},
    }
    connector = {
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
        "exactly.once.support": "required",
        "plugin.name": "pgoutput",
        "topic.prefix": "shop",
        "table.include.list": "public.items",  # PostGIS has a large table of its own.
        "database.hostname": "127.0.0.1",
        "database.port": str(database.port),
        "database.user": USER,
        "database.dbname": "postgres",
    }

    @contextmanager
    def start():
        main, file = "org.apache.kafka.connect.cli.ConnectDistributed", programs.write("worker", settings)
        with programs.start(main, file) as worker:
            until(
                "the worker has the connector",
                lambda: worker.poll() or create_connector(port, "shop", connector),
            )
            assert worker.poll() is None
            yield worker

    return start


def changed_id(value: bytes | None) -> int | None:
    """Return the id of the row that an event has inserted or updated, or None for a delete or a tombstone."""
    row = value and json.loads(value)["payload"]["after"]
    return row["id"] if row else None


def test_each_change_once_while_brokers_and_the_worker_die(
    cluster: LocalCluster, database: Database, start_worker
) -> None:
    database.run("CREATE TABLE items (id integer PRIMARY KEY); INSERT INTO items VALUES (-1)")
    feed = Feed(lambda number: database.run(f"INSERT INTO items VALUES ({number})"))
    with follow(cluster.log, TOPIC, changed_id) as ids, ExitStack() as feeding:
        with start_worker() as worker:
            until("the snapshot has arrived", ids)
            feeding.enter_context(feed)
            kill_each_broker(cluster, lambda: feed.until_arrived(ids, worker))
        with start_worker() as worker:
            feed.until_arrived(ids, worker)
            feed.stop()
            feed.until_arrived(ids, worker)
        assert ids() == list(range(-1, feed.count))


ITEMS = """
    CREATE TABLE items (
        id integer PRIMARY KEY, name text, stock bigint, weight double precision, price numeric(6, 2),
        added date, is_sold boolean, notes text
    );
    ALTER TABLE items ALTER notes SET STORAGE EXTERNAL;
    INSERT INTO items
        SELECT n, 'größe ' || n, 9007199254740993 + n, n / 8.0, n * 1.25 - 10, date '2020-01-01' + n,
            n % 2 = 0, repeat(md5(n::text), 200)
        FROM generate_series(1, 30) AS n
"""
"""PostgreSQL stores these large notes out of line (TOAST), so Debezium sends a placeholder for them when an
update leaves them unchanged.
"""
ROUNDS = [
    """
    UPDATE items SET name = 'renamed' WHERE id <= 5;
    UPDATE items SET weight = 'NaN' WHERE id = 6;
    DELETE FROM items WHERE id = 7
    """,
    """
    UPDATE items SET stock = stock + 1 WHERE id BETWEEN 4 AND 12;
    UPDATE items SET weight = 'Infinity' WHERE id = 8;
    UPDATE items SET weight = '-Infinity', name = NULL WHERE id = 9;
    UPDATE items SET notes = repeat('changed ', 900) WHERE id = 10;
    UPDATE items SET price = 3.75 WHERE id = 10;
    UPDATE items SET id = 40, notes = 'moved' WHERE id = 11;
    DELETE FROM items WHERE id = 12;
    ALTER TABLE items ADD colour text;
    UPDATE items SET colour = 'red' WHERE id = 13
    """,
]
"""In the first round, the original notes are in the same batch as the updates. In the second, they are only
in the target table.
"""


def rows_of_source(database: Database) -> list[dict]:
    text = database.run("SELECT json_agg(items ORDER BY id) FROM items")
    rows = json.loads(text, parse_float=Decimal)
    # Compare doubles by their repr, because NaN does not equal itself.
    return [row | {"weight": row["weight"] and repr(float(row["weight"]))} for row in rows]


def decoded(row: dict) -> dict:
    """Undo Debezium's documented encodings: a decimal is its unscaled bytes, and a date a number of days."""
    if row["price"] is None:
        return row
    unscaled = int.from_bytes(base64.b64decode(row["price"]), signed=True)
    added = date(1970, 1, 1) + timedelta(days=row["added"])
    return row | {"price": Decimal(unscaled) / 100, "added": added.isoformat(), "weight": repr(row["weight"])}


@pytest.mark.ray
@pytest.mark.filterwarnings("ignore")  # Ray warns about its own unclosed files.
def test_iceberg_and_delta_tables_equal_the_source(
    cluster: LocalCluster, database: Database, start_worker, tmp_path: Path
) -> None:
    log, lakes = cluster.log, [Lake(kind, tmp_path) for kind in ("iceberg", "delta")]
    database.run(ITEMS)
    with start_worker(), follow(log, TOPIC, changed_id) as ids, ray_of_all():
        until("the snapshot has arrived", lambda: len(ids()) == 30)
        for last_id, changes in enumerate(ROUNDS, 100):
            database.run(f"{changes}; INSERT INTO items (id) VALUES ({last_id})")
            until("the changes have arrived", lambda last_id=last_id: last_id in ids())
            reading = {"schema": "json", "record_columns": [], "until": "end"}
            for batch in raftlog.stream(TOPIC, group="lake", log=log, **reading):
                commit = ("lake", raftlog.offsets_of(batch))
                for lake in lakes:
                    lake.write(batch, create=True, key="id", changes="debezium", commit=commit, log=log)
            for lake in lakes:
                rows = [decoded(row) for row in lake.table().sort_by("id").to_pylist()]
                assert rows == rows_of_source(database), lake.kind
    with log.consumer(TOPIC) as consumer:
        events = b"".join(each.value or b"" for each in consumer.records(until="end"))
    assert b"__debezium_unavailable_value" in events, "the test must cover the placeholder"


LARGE_VALUES = {
    "plpgsql": {
        "weights": "array_fill(0.5::float8, array[600])",
        "flags": "array_fill(true, array[3000])",
        "prices": "array_fill(0.5::numeric(6, 2), array[600])",
        "times": "array_fill(timestamp '2020-01-01', array[600])",
    },
    "vector": {
        "embedding": "array_fill(0.5, array[1536])::vector",
        "sparse": "array_fill(0.5, array[600])::vector::sparsevec",
    },
    "postgis": {"shape": "ST_Buffer(ST_Point(0, 0), 1, 100)"},
}
"""Values for which Debezium has no placeholder, keyed by the PostgreSQL extension that they need. The first
extension is available on every server.
"""


@pytest.mark.ray
@pytest.mark.filterwarnings("ignore")  # Ray warns about its own unclosed files.
def test_erased_values_are_reported_and_replica_identity_full_keeps_them(
    cluster: LocalCluster, database: Database, start_worker, tmp_path: Path
) -> None:
    log, lake, large = cluster.log, Lake("delta", tmp_path), {}
    for extension in LARGE_VALUES.keys() & database.run("SELECT name FROM pg_available_extensions").split():
        database.run(f"CREATE EXTENSION IF NOT EXISTS {extension}")
        large |= LARGE_VALUES[extension]
    print("testing the columns", *large)
    columns = ", ".join(f"{value} AS {name}" for name, value in large.items())
    rows = f"SELECT id, 0 AS views, array['a'] AS tags, {columns} FROM generate_series(1, 2) AS id"
    database.run(f"CREATE TABLE items AS {rows} WITH NO DATA; ALTER TABLE items ADD PRIMARY KEY (id)")
    for name in large:
        database.run(f"ALTER TABLE items ALTER {name} SET STORAGE EXTERNAL")
    database.run(f"INSERT INTO items {rows}")

    def load(event_count: int, **options) -> raftlog.WriteResult:
        until("the changes have arrived", lambda: len(ids()) == event_count)
        batch = raftlog.read_topic(TOPIC, group="lake", schema="json", record_columns=[], log=log)
        commit = ("lake", raftlog.offsets_of(batch))
        return lake.write(batch, create=True, key="id", changes="debezium", commit=commit, log=log, **options)

    with start_worker(), follow(log, TOPIC, changed_id) as ids, ray_of_all():
        assert load(2) == raftlog.WriteResult()
        values = lake.rows("id", *large)[0][1:]
        assert None not in values
        database.run("UPDATE items SET views = 1, tags = NULL WHERE id = 1")
        assert load(3, accept="debezium-nulls").possibly_erased == dict.fromkeys(large, 1)
        assert lake.rows("id", *large)[0] == (1, *[None] * len(large)), (
            "Debezium's behaviour has changed, so docs/process/tables.md needs updating"
        )
        # With REPLICA IDENTITY FULL, row 2 keeps its values, and an update of row 1 restores its erased
        # values.
        database.run("ALTER TABLE items REPLICA IDENTITY FULL; UPDATE items SET views = 2")
        assert load(5) == raftlog.WriteResult()
        assert lake.rows("id", "views", *large) == [(1, 2, *values), (2, 2, *values)]
