"""Writes the data of one cluster into the working directory, with whichever raftlog is on the path.

``make_fixtures.py`` runs this program with a release's code, as ``write_local COMMIT KIND``. The kind is
"stopped", "killed" or "regrouped".
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
import traceback
from dataclasses import replace
from pathlib import Path
from typing import Any

import raftlog
from raftlog.config import BrokerConfig
from raftlog.state.metadata import FEATURE_LEVEL_MAX
from raftlog.storage.store import BrokerStore
from raftlog.testing import LocalCluster
from tests.stored.features import features_of, regrouped
from tests.stored.fixture import ARCHIVE, ARCHIVE_LEVEL, BROKERS, MINUTE_MS, Manifest

BUNDLES_LEVEL = 10


def shrink_storage(manifest: Manifest) -> None:
    """Change the storage settings, so that little data has the files that otherwise need gigabytes."""
    settings = {}
    # The stopped cluster has a snapshot of every state machine. The killed one has nearly none, so that its
    # commands are replayed. Together they cover both stored forms.
    if not manifest.was_killed:
        settings |= {"snapshot_bytes": 1}
    if manifest.level >= ARCHIVE_LEVEL:
        settings |= {"volume_bytes": 1}
    if manifest.level >= BUNDLES_LEVEL:
        settings |= {"volumes_per_bundle": 2, "volume_list_length": 4}

    open_store = BrokerStore.open

    def open_shrunk(disk: Any, config: Any, *arguments: Any, **options: Any) -> Any:
        return open_store(disk, replace(config, **settings), *arguments, **options)

    BrokerStore.open = open_shrunk


def start_cluster(manifest: Manifest) -> LocalCluster:
    shrink_storage(manifest)
    settings = {"internal_partitions": 2}
    if manifest.level >= ARCHIVE_LEVEL:
        Path("archive").mkdir()
        settings |= {"archive": ARCHIVE}
    cluster = LocalCluster(BROKERS, data_dir=Path("brokers").absolute(), config=BrokerConfig(**settings))
    return cluster.start()


def die_while_writing(log: raftlog.Log, manifest: Manifest) -> None:
    """Kill this process, and so all brokers, while a producer has records in flight."""
    log.create_topic("stream")
    producer = log.producer(linger_ms=0)
    manifest.notes["acknowledged"] = acknowledged = 100
    manifest.save()

    def kill_after(delivery: raftlog.Delivery) -> None:
        delivery.result()
        os.kill(os.getpid(), signal.SIGKILL)

    for number in range(10**6):
        delivery = producer.send("stream", b"%d" % number)
        if number == acknowledged - 1:
            threading.Thread(target=kill_after, args=(delivery,)).start()
        elif number % 10 == 0:
            delivery.result()


def main(commit: str, ending: str) -> None:
    manifest = Manifest.begin(FEATURE_LEVEL_MAX, commit, was_killed=ending == "killed")
    cluster = start_cluster(manifest)
    log = raftlog.Log(cluster.bootstrap)
    assert log.upgrade() == manifest.level
    for feature in [regrouped] if ending == "regrouped" else features_of(manifest.level):
        print(f"{time.time() - manifest.started_ms / 1000:5.1f} s: {feature.__name__}", flush=True)
        feature.write(log, manifest)
    if time.time() * 1000 > manifest.due_ms - MINUTE_MS:
        raise TimeoutError("writing took so long that timers and delayed tasks may have become due")

    if manifest.was_killed:
        die_while_writing(log, manifest)
    manifest.save()
    cluster.stop()
    os._exit(0)  # A normal exit would end the open transaction, and release the running task.


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    finally:
        traceback.print_exc()  # Only an error gets here. The brokers' threads would bury it under others.
        os._exit(1)
