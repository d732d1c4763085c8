"""Tests that interrupt a shutdown while it is uploading the remaining data to the archive."""

from __future__ import annotations

import os
import random
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import ray
from ray_nodes import values_of
from waiting import PATIENCE_S, until

import raftlog
from raftlog.actors.cluster.discovery import metadata_actor
from raftlog.errors import NotRunning

PARTITIONS = 12
"""The partitions are archived one after another, each by a separate process."""
CLUSTER = "interrupted"


@pytest.fixture
def archive(ray_session: None, tmp_path: Path) -> str:
    """The archive URL of a running cluster that has one record in each partition."""
    url = (tmp_path / "archive").as_uri()
    with raftlog.start(CLUSTER, brokers=1, data_dir=str(tmp_path / "data"), archive=url) as log:
        log.create_topic("orders", partitions=PARTITIONS)
        with log.producer() as producer:
            for partition in range(PARTITIONS):
                producer.send("orders", b"%d:" % partition + random.randbytes(1 << 20), partition=partition)
    return url


@contextmanager
def being_saved(archive: str) -> Iterator[subprocess.Popen[bytes]]:
    """Start `raftlog shutdown`, and yield its process once it has archived the first partition."""
    volumes = Path(archive.removeprefix("file://")) / CLUSTER / "volumes"
    environment = os.environ | {"RAY_ADDRESS": ray.get_runtime_context().gcs_address}
    command = [sys.executable, "-m", "raftlog.cli.main", "shutdown", "--cluster", CLUSTER]
    with subprocess.Popen(command, env=environment, stderr=subprocess.DEVNULL) as process:
        until("a partition is saved", lambda: list(volumes.glob("*/*/*.vol")))
        try:
            yield process
        finally:
            process.kill()


def has_ended() -> bool:
    try:
        metadata_actor(CLUSTER)
    except NotRunning:
        return True
    return False


def test_shutdown_still_archives_everything_after_ctrl_c(archive: str, tmp_path: Path) -> None:
    with being_saved(archive) as shutdown:
        shutdown.send_signal(signal.SIGINT)
        assert shutdown.wait(PATIENCE_S) == 130
    until("the cluster has ended", has_ended)
    shutil.rmtree(tmp_path / "data")
    with raftlog.start(CLUSTER, brokers=1, data_dir=str(tmp_path / "new"), archive=archive) as log:
        assert {int(value.partition(b":")[0]) for value in values_of(log, "orders")} == {*range(PARTITIONS)}
    raftlog.shutdown(CLUSTER)


def test_cluster_keeps_running_if_its_metadata_actor_dies_during_shutdown(
    archive: str, tmp_path: Path
) -> None:
    pid = ray.get(metadata_actor(CLUSTER).call.remote("pid"))
    with being_saved(archive):
        os.kill(pid, signal.SIGKILL)
    with raftlog.connect(CLUSTER, timeout=PATIENCE_S) as log:
        with log.producer() as producer:
            producer.send("orders", b"99:", partition=0).result(PATIENCE_S)
        assert len(values_of(log, "orders")) == PARTITIONS + 1
    raftlog.shutdown(CLUSTER)
    shutil.rmtree(tmp_path / "data")
    with raftlog.start(CLUSTER, brokers=1, data_dir=str(tmp_path / "new"), archive=archive) as log:
        assert len(values_of(log, "orders")) == PARTITIONS + 1
    raftlog.shutdown(CLUSTER)
