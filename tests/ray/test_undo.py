"""On three brokers with MinIO, and under steady writes, an operator undoes two mistakes by command."""

import json
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import duckdb
import pyarrow as pa
import pytest
from ray_nodes import BIN, RayNodes, attached_to
from waiting import until

import raftlog
from tests.archive import s3_servers

PROGRAM = """
import sys
import raftlog

step = int(sys.argv[1])
window = raftlog.windows.tumbling("1m", lambda count, click: count + step, 0)
by_page = raftlog.regroup("clicks", lambda click: raftlog.Output(b"", key=click.value))
raftlog.connect().process(by_page, "counts", "count", window, event_time=raftlog.EventTime("5s")).wait()
"""


@pytest.fixture
def nodes(tmp_path, sessions, monkeypatch):
    (tmp_path / "store").mkdir()
    with s3_servers.minio(tmp_path / "store") as endpoint:
        variables = s3_servers.environment(endpoint) | {"PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}"}
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        nodes = RayNodes(tmp_path, sessions, 1, cpus=2, dashboard=True, **variables)
        try:
            archive = f"s3://{s3_servers.BUCKET}/undo"
            nodes.raftlog("start", "--data-dir", "$RAFTLOG_DISK/data", "--brokers", "3", "--archive", archive)
            yield nodes
        finally:
            nodes.kill()


@contextmanager
def steady_clicks(log):
    """Write clicks that are a second of event time apart, and yield the list of those written."""
    clicks, is_over = [], threading.Event()

    def write():
        with log.producer() as producer:
            while not is_over.wait(0.1):
                page, at = f"page-{len(clicks) ** 2 % 7}", len(clicks) * 1000
                producer.send("clicks", page.encode(), partition=len(clicks) % 2, timestamp_ms=at)
                clicks.append({"page": page, "ms": at})

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        try:
            yield clicks
        finally:
            is_over.set()
        writing.result()


def read(log, topic, **settings):
    with log.consumer(topic, **settings) as consumer:
        return list(consumer.records(until="end"))


def table(records):
    return {each.key: (each.value, each.timestamp_ms) for each in records}


def restore_a_compacted_topic(nodes, log):
    log.create_topic("prices", config={"cleanup_policy": "compact", "segment_bytes": 64 << 10})
    with log.producer(batch_bytes=8 << 10) as producer:
        for number in range(1000):
            producer.send("prices", os.urandom(500), key=b"%d" % (number % 100))
    until("the topic is compacted", lambda: len(read(log, "prices")) < 1000)
    before, settings = read(log, "prices"), log.describe_topic("prices").config
    log.commit_offsets("shop", {("prices", 0): before[-40].offset})
    nodes.raftlog("topics", "delete", "prices", "--yes")
    print(nodes.raftlog("topics", "restore", "prices", "--yes"))
    assert table(read(log, "prices")) == table(before)
    assert log.describe_topic("prices").config == settings
    assert [each.value for each in read(log, "prices", group="shop")] == [each.value for each in before[-40:]]


def counts(log):
    """Return the last result of each page and minute."""
    windows = ((each.key.decode(), json.loads(each.value)) for each in read(log, "counts"))
    return {(page, window["start"]): window["value"] for page, window in windows}


def test_a_deleted_topic_and_a_bad_deploy_are_undone(nodes, tmp_path):
    def deploy(step):
        raftlog.deploy("count", ["python", "count.py", step], working_dir=tmp_path / "code", timeout=600)

    (tmp_path / "code").mkdir()
    (tmp_path / "code" / "count.py").write_text(PROGRAM)
    with attached_to(nodes), raftlog.connect() as log:
        log.keep_points("7d")
        log.create_topic("clicks", 2)
        log.create_topic("counts")
        with steady_clicks(log) as clicks:
            deploy("1")
            restore_a_compacted_topic(nodes, log)
            until("a window has closed", lambda: counts(log))
            nodes.raftlog("archive", "mark", "before-v2")
            deploy("1000")
            until("a result is wrong", lambda: max(counts(log).values()) >= 1000)
            nodes.raftlog("deployments", "pause", "count")
            print(nodes.raftlog("groups", "rewind", "count", "--to-point", "before-v2", "--yes"))
            print(nodes.raftlog("deployments", "rollback", "count"))
            print(nodes.raftlog("deployments", "resume", "count"))
        with log.producer() as producer:  # these clicks close all earlier windows
            for partition in range(2):
                producer.send("clicks", b"end", partition=partition, timestamp_ms=10**9)
        query = "SELECT page, ms // 60000 * 60000, count(*) FROM clicks GROUP BY ALL"
        rows = duckdb.from_arrow(pa.Table.from_pylist(clicks)).query("clicks", query).fetchall()
        expected = {(page, start): count for page, start, count in rows}
        until("the results are those of DuckDB", lambda: counts(log) == expected)
        print(f"{len(expected)} windows of {len(clicks)} clicks match")
