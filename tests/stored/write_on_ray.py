"""Writes tables and deployments into the working directory, with whichever raftlog is on the path.

``make_fixtures.py`` runs this program with a release's code, as ``write_on_ray COMMIT``. The cluster ends
with ``raftlog.shutdown``, so its archive has the cut of a clean stop.
"""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import ray
from waiting import until

import raftlog
from raftlog.state.metadata import FEATURE_LEVEL_MAX
from tests.stored.features import deployments, tables
from tests.stored.fixture import ARCHIVE, BROKERS, CLUSTER, HERE, Manifest
from tests.stored.on_ray import ray_in_working_directory


def has_shut_down() -> bool:
    try:
        raftlog.shutdown(CLUSTER)
    except raftlog.errors.ClusterInUse:
        return False
    return True


def main(commit: str) -> None:
    manifest = Manifest.begin(FEATURE_LEVEL_MAX, commit)
    features = [feature for feature in (deployments, tables) if manifest.level >= feature.LEVEL]
    Path("archive").mkdir()
    options = {"data_dir": f"{HERE}/brokers", "archive": ARCHIVE, "config": {"internal_partitions": 2}}

    with ray_in_working_directory(dashboard=deployments in features) as nodes:
        with raftlog.start(CLUSTER, brokers=BROKERS, **options) as log, ThreadPoolExecutor() as threads:
            assert log.upgrade() == manifest.level
            for writing in [threads.submit(feature.write, log, manifest) for feature in features]:
                writing.result()

        # Ray Data's idle workers stay connected, and would prevent a clean shutdown. They end with this job.
        ray.shutdown()
        ray.init(nodes.address)
        until("the cluster has shut down", has_shut_down, every_s=1)
    manifest.save()


if __name__ == "__main__":
    main(*sys.argv[1:])
