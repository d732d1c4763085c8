"""Tests how the brokers' data directories are found and created, without Ray.

One test also checks that the metadata actor retries if it starts before any node is available.
"""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import ray

from raftlog.actors.cluster import cluster_host
from raftlog.actors.cluster_spec import ClusterSpec
from raftlog.actors.nodes import node_folders, node_inventory
from raftlog.broker.bootstrap import joining
from raftlog.broker.bootstrap.founding import FoundingPlan, found
from raftlog.broker.bootstrap.joining import JoiningPlan
from raftlog.errors import DataDirLocked
from raftlog.net.rpc_metadata import JoinRequest, JoinResponse
from raftlog.storage.real_disk import RealDisk
from simulator.environment.loop import SimLoop


@pytest.fixture
def folders(tmp_path: Path) -> Path:
    """Create a data directory that contains the bootstrapped folders of brokers 0 and 1."""

    async def make() -> None:
        plan = FoundingPlan.new("c", [0, 1])
        for broker_id in plan.brokers:
            disk = RealDisk(tmp_path / f"broker-{broker_id}")
            await found(disk, plan, broker_id)
            await disk.close()

    asyncio.run(make())
    return tmp_path


def test_a_renamed_broker_folder_is_ignored(folders: Path) -> None:
    (folders / "broker-1").rename(folders / "broker-1.old")
    identities, damaged = asyncio.run(node_folders._identities(sorted(folders.glob("broker-*"))))
    assert (identities.keys(), damaged) == ({0}, {})


def test_a_damaged_identity_file_does_not_hide_other_brokers(folders: Path) -> None:
    path = folders / "broker-1" / "IDENTITY"
    path.write_bytes(path.read_bytes()[:-3] + b"xxx")
    identities, damaged = asyncio.run(node_folders._identities(sorted(folders.glob("broker-*"))))
    assert (identities.keys(), list(damaged)) == ({0}, [str(folders / "broker-1")])


def test_brokers_join_in_one_directory_one_after_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two brokers can try to join in the same directory at once, because two nodes may share it, and because
    a join task that has timed out may keep running.
    """
    plan = JoiningPlan("id", "c", b"s" * 32, ())
    ids: dict[bytes, int] = {}
    join: Any = node_folders.join_cluster
    waits = [True]

    async def ask(runtime: object, plan: JoiningPlan, request: JoinRequest, timeout: float) -> JoinResponse:
        broker_id = ids.setdefault(request.disk_id, 5 + len(ids))
        if waits:
            waits.pop()
            with pytest.raises(DataDirLocked):
                await asyncio.to_thread(join._function, str(tmp_path), plan, "")
        return JoinResponse(broker_id, 9, [(0, 1)], {})

    monkeypatch.setattr(joining, "_request_join", ask)
    monkeypatch.setattr(ray, "get_runtime_context", lambda: SimpleNamespace(get_node_id=lambda: "n"))
    assert join._function(str(tmp_path), plan, "") == 5
    assert join._function(str(tmp_path), plan, "") == 6


def test_the_metadata_actor_retries_while_there_are_no_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    looks = []
    monkeypatch.setattr(node_inventory, "alive_nodes", lambda: looks.append(True) or {})
    monkeypatch.setattr(cluster_host, "running_brokers", lambda _: [])
    monkeypatch.setattr(cluster_host, "log_to_file", lambda *_: None)

    async def begin() -> None:
        cluster_host.ClusterHost(ClusterSpec("c", None, "/nowhere"))
        await asyncio.sleep(60)

    with closing(SimLoop(1)) as loop:
        loop.run_until_complete(begin())
    assert len(looks) > 3
