"""Tests the permanent loss of two of three disks. A normal start cannot bring the cluster back, but
``raftlog recover`` restores it from the third disk, as docs/operate/repair.md describes.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path

from ray_nodes import RayNodes
from waiting import until

NODES = 3
DATA_DIR = ("--data-dir", "$RAFTLOG_DISK/data")


def test_cluster_is_recovered_from_its_last_disk(tmp_path: Path, sessions: str) -> None:
    nodes = RayNodes(tmp_path, f"{sessions}/1", NODES)

    def produce(first: int, end: int) -> None:
        nodes.raftlog("produce", "orders", input="\n".join(map(str, range(first, end))))

    def is_whole() -> bool:
        found = json.loads(nodes.raftlog("status", "--json"))
        partitions = [each for topic in found["topics"] for each in topic["partitions"]]
        return all(
            len(each["replicas"]) == NODES and each["leader"] is not None and not each["lagging"]
            for each in partitions
        )

    try:
        nodes.raftlog("start", *DATA_DIR)
        nodes.raftlog("topics", "create", "orders", "-p", "2", "-r", "3")
        produce(0, 500)
        until("all replicas have all records", is_whole)
        nodes.raftlog("shutdown")
        for lost in (1, 2):
            shutil.rmtree(tmp_path / f"disk-{lost}")
        (survivor,) = tmp_path.glob("disk-0/data/broker-*")

        refused = nodes.run("raftlog", "start", *DATA_DIR)
        assert refused.returncode == 1
        assert "so there is no majority" in refused.stderr
        assert "raftlog recover" in refused.stderr
        assert list(tmp_path.glob("disk-[12]/data/*")) == [], (
            "the failed start should not bootstrap brokers on the empty disks"
        )

        recovered = nodes.raftlog("recover", "--data-dir", str(survivor.parent), "--yes")
        assert "lost: brokers" in recovered
        started = nodes.raftlog("start", *DATA_DIR)
        assert started.count("alive") >= 1
        produce(500, 600)
        assert nodes.values("orders") == list(range(600)), (
            "expected the survivor's records followed by the new ones"
        )
        until("the new brokers have caught up", is_whole)
    finally:
        nodes.kill()
