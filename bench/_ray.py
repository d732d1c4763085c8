"""Starts a private Ray cluster and a raftlog cluster for the duration of a benchmark."""

from __future__ import annotations

import logging
import os
import secrets
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import ray
from contenders.base import free_ports

import raftlog

if TYPE_CHECKING:
    from raftlog import Log

CLUSTER = "bench"
BROKERS = 3
_LEVEL_S = 60.0
_TOKEN = secrets.token_hex(32)
"""A process remembers the token of its first Ray, which would otherwise be in a home folder that is gone."""


@contextmanager
def kept_to_itself() -> Iterator[None]:
    """Keep a Ray that starts in this block from contacting anything outside this machine.

    Without the file in its home folder, Ray queries the metadata addresses of clouds. Without a dead report
    URL, it reports that usage statistics are disabled. Its nodes listen on the loopback interface.
    """
    with tempfile.TemporaryDirectory(prefix="raftlog-home-", ignore_cleanup_errors=True) as home:
        (Path(home) / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
        settings = {
            "HOME": home,
            "RAY_AUTH_TOKEN": _TOKEN,
            "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0",
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_USAGE_STATS_REPORT_URL": f"http://127.0.0.1:{free_ports(1)[0]}/",
        }
        with patch.dict(os.environ, settings), patch("ray._private.ray_constants.ENABLE_RAY_CLUSTER", False):
            yield


@contextmanager
def own_ray() -> Iterator[None]:
    """Run a private local Ray for the duration of the block."""
    with kept_to_itself():
        try:
            ray.init(
                address="local",
                num_cpus=4,
                include_dashboard=False,
                logging_level=logging.ERROR,
                log_to_driver=False,
                _node_ip_address="127.0.0.1",
            )
            yield
        finally:
            ray.shutdown()


@contextmanager
def own_cluster(**options: Any) -> Iterator[Log]:
    """Run three brokers on a private Ray, with temporary data. ``options`` go to ``raftlog.start``."""
    with own_ray(), tempfile.TemporaryDirectory(prefix="raftlog-bench-") as directory:
        log = raftlog.start(CLUSTER, brokers=BROKERS, data_dir=str(Path(directory) / "log"), **options)
        try:
            yield log
        finally:
            log.close()
            raftlog.shutdown(CLUSTER, force=True)


def wait_until(
    condition: Callable[[], bool], what: str, timeout: float = _LEVEL_S, step: float = 0.005
) -> None:
    """Check the condition every ``step`` seconds until it holds.

    Raises:
        TimeoutError: it did not come true within ``timeout`` seconds.
    """
    deadline = time.monotonic() + timeout
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"not within {timeout:.0f} s: {what}")
        time.sleep(step)


def is_level(log: Log, topic: str) -> bool:
    """Return whether every broker is alive, and every partition has a leader and no replica that lags."""
    brokers = log.describe_cluster().brokers
    partitions = log.describe_topic(topic).partitions
    return all(broker.state == "alive" for broker in brokers) and all(
        partition.leader is not None and not partition.lagging for partition in partitions
    )


def new_topic(log: Log, name: str, partitions: int) -> str:
    """Create a topic with three replicas, wait until all partitions are ready, and return its name."""
    log.create_topic(name, partitions=partitions, replication_factor=BROKERS)
    wait_until(lambda: is_level(log, name), f"topic {name} is ready")
    return name
