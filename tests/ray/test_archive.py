"""Tests that a new cluster is restored from the archive after the previous one has lost all of its disks."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
from waiting import PATIENCE_S

import raftlog
from raftlog.errors import AlreadyRunning, ArchiveUnavailable, ConfigError


def test_all_data_is_restored_after_all_disks_are_lost(ray_session: None, tmp_path: Path) -> None:
    archive = (tmp_path / "archive").as_uri()
    log = raftlog.start("saved", brokers=3, data_dir=str(tmp_path / "one"), archive=archive)
    log.create_topic("orders", partitions=3)
    with log.producer() as producer:
        producer.send_batch("orders", [b"%d" % n for n in range(3000)]).result(PATIENCE_S)
    with log.consumer("orders", group="billing") as consumer:
        assert len(list(consumer.records(until="end"))) == 3000
        consumer.commit()
    log.close()
    raftlog.shutdown("saved")
    shutil.rmtree(tmp_path / "one")

    log = raftlog.start("saved", brokers=2, data_dir=str(tmp_path / "two"), archive=archive)
    with log.consumer("orders") as consumer:
        values = [record.value for record in consumer.records(until="end")]
    assert sorted(values, key=int) == [b"%d" % n for n in range(3000)]
    with log.producer() as producer:
        producer.send("orders", b"new").result(PATIENCE_S)
    with log.consumer("orders", group="billing") as consumer:
        assert [record.value for record in consumer.records(until="end")] == [b"new"]
    log.close()
    raftlog.shutdown("saved")


def test_unmounted_archive_is_not_recreated(ray_session: None, tmp_path: Path) -> None:
    """Otherwise volumes would be written to the local disk under the mount point. Other nodes could not see
    them, and mounting the share would hide them.
    """
    share = tmp_path / "share"
    options = {"brokers": 1, "data_dir": str(tmp_path / "data")}
    raftlog.start("unmounted", **options).close()
    raftlog.shutdown("unmounted")
    # The first start with an archive is allowed to create the archive's folder.
    raftlog.start("unmounted", **options, archive=share.as_uri()).close()
    raftlog.shutdown("unmounted")

    share.rename(tmp_path / "unmounted")
    for archive in (None, share.as_uri()):
        with pytest.raises(ArchiveUnavailable, match="is the file system mounted on this node"):
            raftlog.start("unmounted", **options, archive=archive)
    assert not share.exists()
    (tmp_path / "unmounted").rename(share)
    raftlog.start("unmounted", **options).close()
    raftlog.shutdown("unmounted")


def values_of(log: raftlog.Log) -> list[bytes]:
    with log.consumer("orders") as consumer:
        return [record.value for record in consumer.records(until="end")]


def test_archive_can_be_copied_moved_and_detached(ray_session: None, tmp_path: Path) -> None:
    first, second, third = (tmp_path / name for name in ("first", "second", "third"))
    options = {"brokers": 1, "data_dir": str(tmp_path / "data")}
    with raftlog.start("moving", **options, archive=first.as_uri()) as log:
        log.create_topic("orders")
        with log.producer() as producer:
            producer.send("orders", b"one").result(PATIENCE_S)
        with pytest.raises(AlreadyRunning):
            raftlog.start("moving", **options, move_archive=second.as_uri())
    raftlog.shutdown("moving")
    with pytest.raises(ConfigError, match="--move-archive"):
        raftlog.start("moving", **options, archive=second.as_uri())
    with pytest.raises(ConfigError, match="copy the folder first"):
        raftlog.start("moving", **options, move_archive=second.as_uri())

    shutil.copytree(first, second)
    with raftlog.start("moving", **options, move_archive=second.as_uri()) as log, log.producer() as producer:
        producer.send("orders", b"two").result(PATIENCE_S)
    raftlog.shutdown("moving")
    shutil.rmtree(first)
    raftlog.start("moving", **options).close()
    raftlog.shutdown("moving")
    assert not first.exists()

    second.rename(third)
    with raftlog.start("moving", **options, move_archive="none") as log:
        assert values_of(log) == [b"one", b"two"]
    raftlog.shutdown("moving")
    with raftlog.start("moving", brokers=1, data_dir=str(tmp_path / "new"), archive=third.as_uri()) as log:
        assert values_of(log) == [b"one", b"two"]
    raftlog.shutdown("moving")
    assert not second.exists()


def test_start_reports_records_missing_from_the_archive_and_can_use_an_older_cut(
    ray_session: None, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    archive, cuts = (tmp_path / "archive").as_uri(), tmp_path / "archive/damaged/cuts"

    def start(disks: str, **more: Any) -> raftlog.Log:
        return raftlog.start("damaged", brokers=1, data_dir=str(tmp_path / disks), archive=archive, **more)

    for value in (b"one", b"two"):
        with start("first") as log, log.producer() as producer:
            log.create_topic("orders", exist_ok=True)
            producer.send("orders", value).result(PATIENCE_S)
        raftlog.shutdown("damaged")
        if value == b"one":
            older = int(max(cuts.iterdir()).name, 16)
    with pytest.raises(ConfigError, match="empty data directory"):
        start("first", cut=older)
    max((tmp_path / "archive").rglob("*.vol")).unlink()

    start("second").close()
    assert "orders[0] lacks the records at offsets 1 to 1" in caplog.text
    raftlog.shutdown("damaged")
    with start("third", cut=older) as log:
        assert values_of(log) == [b"one"]
    raftlog.shutdown("damaged")
