"""Tests that a cluster is restored from Microsoft's emulator of Azure Storage."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
from ray_nodes import local_ray, values_of

import raftlog
from tests.archive.azurite import CONTAINER, azurite


@pytest.mark.ray
@pytest.mark.filterwarnings("ignore")  # Ray warns about its own unclosed files.
def test_cluster_is_restored_after_a_shutdown_and_after_a_forced_stop(tmp_path: Path) -> None:
    # The values are large enough to need a multipart upload.
    values = [random.Random(number).randbytes(1 << 20) for number in range(20)]

    def start(disk: str, **options: bool) -> raftlog.Log:
        archive = f"az://{CONTAINER}/archive"
        return raftlog.start("azure", brokers=1, data_dir=tmp_path / disk, archive=archive, **options)

    with azurite() as environment, local_ray(**environment):
        with start("first") as log, log.producer() as producer:
            log.create_topic("orders")
            for value in values:
                producer.send("orders", value)
        raftlog.shutdown("azure")

        with start("second") as log, log.producer() as producer:
            assert values_of(log, "orders") == values
            log.create_topic("payments", config={"flush": "archive"})
            producer.send("payments", b"paid")
        raftlog.shutdown("azure", force=True)

        with start("third", take_over=True) as log:
            assert (values_of(log, "orders"), values_of(log, "payments")) == (values, [b"paid"])
        raftlog.shutdown("azure")
