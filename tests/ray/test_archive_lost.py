"""Tests that a cluster is restored from its archive after most or all of its disks are lost."""

from __future__ import annotations

import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from waiting import PATIENCE_S, until

import raftlog
from raftlog.actors import waiting
from raftlog.actors.cluster import launch
from raftlog.client.cluster.start_options import StartOptions
from raftlog.errors import ArchiveTaken, DataDirError


def test_surviving_minority_of_disks_is_set_aside_on_takeover(ray_session: None, tmp_path: Path) -> None:
    archive, data_dir = tmp_path / "archive", tmp_path / "data"
    options = {"brokers": 3, "data_dir": str(data_dir), "archive": archive.as_uri()}
    log = raftlog.start("lost", **options, config={"archive_interval_ms": 1000})
    log.create_topic("orders", config={"flush": "archive"})
    with log.producer() as producer:
        for number in range(20):
            producer.send("orders", b"%d" % number)
        producer.flush(PATIENCE_S)
    log.close()
    raftlog.shutdown("lost", force=True)
    shutil.copytree(data_dir, tmp_path / "copy")
    for broker_id in (0, 1):
        shutil.rmtree(data_dir / f"broker-{broker_id}")
    with pytest.raises(DataDirError, match="--take-over"):
        raftlog.start("lost", **options)

    log = raftlog.start("lost", **options, take_over=True)
    with log.consumer("orders") as consumer:
        values = [record.value for record in consumer.records(until="end")]
    assert sorted(values, key=int) == [b"%d" % number for number in range(20)]
    (old,) = data_dir.glob("broker-2-of-*")
    assert (old / "IDENTITY").exists()
    until("there is another cut", lambda: len(list(archive.rglob("cuts/*"))) > 3)
    log.close()
    raftlog.shutdown("lost")

    with pytest.raises(ArchiveTaken, match="not to the cluster on these disks"):
        raftlog.start("lost", **{**options, "data_dir": str(tmp_path / "copy")})


def test_after_the_loss_of_all_disks_a_start_says_what_it_waits_for(
    ray_session: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    archive, data_dir = tmp_path / "archive", tmp_path / "data"
    options = {"brokers": 1, "data_dir": str(data_dir), "archive": archive.as_uri()}
    with raftlog.start("all-lost", **options) as log, log.producer() as producer:
        log.create_topic("orders", config={"flush": "archive"})
        producer.send("orders", b"kept").result(PATIENCE_S)
    raftlog.shutdown("all-lost", force=True)
    shutil.rmtree(data_dir)
    told: list[str] = []
    monkeypatch.setattr(waiting, "tell", told.append)
    monkeypatch.setattr(waiting, "FIRST_S", 0.5)
    monkeypatch.setattr(waiting, "_REPEAT_INTERVAL_S", 0.5)
    with ThreadPoolExecutor() as pool:
        patient = pool.submit(launch.start, StartOptions(name="all-lost", **options))
        until(
            "the start suggests --take-over",
            lambda: patient.done() or any("--take-over" in each for each in told),
        )
        with raftlog.start("all-lost", **options, take_over=True) as log, log.consumer("orders") as consumer:
            assert [record.value for record in consumer.records(until="end")] == [b"kept"]
        patient.result()
    assert any(
        f"a sign of life from the cluster that last used the archive {archive.as_uri()}" in each
        for each in told
    )
    raftlog.shutdown("all-lost", force=True)
