"""Helpers for tests of ``raftlog recover``. They create a cluster's data, delete part of it, and run the
command.
"""

import hashlib
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from typer.testing import CliRunner
from waiting import PATIENCE_S, until

from raftlog.cli.main import app
from raftlog.testing.local_cluster import LocalCluster


def recover(*arguments: str, data_dirs: Iterable[Path]) -> Any:
    """Run ``raftlog recover`` with these directories."""
    named = [part for each in data_dirs for part in ("--data-dir", str(each))]
    return CliRunner().invoke(app, ["recover", *named, *arguments])


def lose(data_dir: Path, *brokers: int) -> None:
    """Delete the data directories of these brokers."""
    for broker in brokers:
        shutil.rmtree(data_dir / f"broker-{broker}")


def digest(folder: Path) -> dict[str, str]:
    """Return the SHA-256 of every file under a folder, except the lock files."""
    return {
        str(path.relative_to(folder)): hashlib.sha256(path.read_bytes()).hexdigest()
        for path in sorted(folder.rglob("*"))
        if path.is_file() and path.name != "LOCK"
    }


def fill(cluster: LocalCluster, topic: str, values: Iterable[bytes], **settings: Any) -> None:
    """Create a topic, send the values to it, and wait until they are acknowledged."""
    cluster.log.create_topic(topic, **settings)
    with cluster.log.producer() as producer:
        producer.send_batch(topic, list(values)).result(PATIENCE_S)


def read(cluster: LocalCluster, topic: str) -> list[bytes | None]:
    """Return all values in a topic."""
    with cluster.log.consumer(topic) as consumer:
        return [record.value for record in consumer.records(until="end")]


def wait_for_replicas(cluster: LocalCluster, topic: str, brokers: list[int]) -> None:
    """Wait until every partition has a leader, is replicated on exactly these brokers, and has no lagging
    replica.
    """

    def is_so(partition: Any) -> bool:
        return (
            partition.leader is not None and not partition.lagging and sorted(partition.replicas) == brokers
        )

    log = cluster.log
    until(f"brokers {brokers} hold {topic}", lambda: all(map(is_so, log.describe_topic(topic).partitions)))
