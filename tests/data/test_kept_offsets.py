"""Tests that a group's offsets never expire once a pipeline has read or committed them."""

import pytest
from waiting import until

import raftlog
from raftlog.api.extension import send_offsets
from raftlog.data import source
from raftlog.testing import LocalCluster
from tests.data.tables.local_kit import LocalDataset


@pytest.mark.slow
def test_the_groups_of_pipelines_outlast_other_groups(monkeypatch, tmp_path):
    monkeypatch.setattr(source, "dataset_of", LocalDataset.reading)
    with LocalCluster(config={"offsets_retention_ms": 3000}) as cluster:
        log = cluster.log
        log.create_topic("in")
        with log.producer() as producer:
            producer.send("in", b"1")

        def read(group):
            return raftlog.read_topic("in", group=group, log=log)

        log.commit_offsets("older", {("in", 0): 1})
        read("older")
        log.commit_offsets("manual", raftlog.offsets_of(read("manual")))
        rows = read("table")
        raftlog.write_parquet(rows, str(tmp_path), commit=("table", raftlog.offsets_of(rows)), log=log)
        with log.producer(transactional_id="t") as producer, producer.transaction():
            send_offsets(log, producer, "topic", {("in", 0): 1})
        read("never committed")
        log.commit_offsets("plain", {("in", 0): 1})

        until("the plain group has expired", lambda: "plain" not in log.groups(), 90)
        until("only pipelines are left", lambda: log.groups() == ["manual", "older", "table", "topic"], 1)
