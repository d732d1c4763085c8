"""Tests starting a cluster without ``data_dir`` through the metadata actor. The tasks that would run on the
nodes run in this process, without Ray.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftlog.errors import DataNotFound, DataNotNew
from raftlog.storage.real_disk import RealDisk

pytestmark = pytest.mark.filterwarnings("ignore")  # Ray emits warnings about its own code


@pytest.fixture
def metadata(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Any:
    """Return a function that starts a cluster on one fake node. Its brokers bootstrap and record their
    directory, but do not serve.
    """
    pytest.importorskip("ray")
    from raftlog.actors import broker
    from raftlog.actors.brokers import broker_processes
    from raftlog.actors.cluster import cluster_host
    from raftlog.actors.nodes import data_dirs, node_folders, node_inventory
    from raftlog.broker.bootstrap.founding import found

    monkeypatch.setenv("RAFTLOG_STATE_DIR", str(tmp_path / "state"))
    monkeypatch.setattr(data_dirs, "_is_temporary", lambda _: False)
    monkeypatch.setattr(broker.ray, "get_runtime_context", lambda: SimpleNamespace(get_node_id=lambda: "n"))

    async def probe(self: Any, node_ids: Iterable[str]) -> list[Any]:
        ask: Any = node_folders.probe_node
        return [await asyncio.to_thread(ask._function, self.spec.data_dir, self.spec.name) for _ in node_ids]

    monkeypatch.setattr(node_inventory.NodeInventory, "probe", probe)

    async def start(host: Any) -> str:
        """Plan the start as the metadata actor does, write what the brokers would write, and return the
        cluster's id.
        """
        nodes = {"n": node_inventory.RayNode("n", "192.0.2.1", "")}
        plan, where, *_ = await host._plan(nodes, await host._probe_data_dirs(nodes))
        for broker_id in where:
            disk = RealDisk(node_folders.broker_folder(host._processes.spec.data_dir, broker_id))
            try:
                await found(disk, plan, broker_id)
            finally:
                await disk.close()
        data_dirs.record_data_dir(plan.cluster_name, plan.cluster_id, host._processes.spec.data_dir)
        return str(plan.cluster_id)

    def run(data_dir: Path | None = None, **settings: Any) -> str:
        spec = broker_processes.ClusterSpec(
            "c", 1, str(data_dir or tmp_path / "usual"), is_usual=data_dir is None, **settings
        )
        host = object.__new__(cluster_host.ClusterHost)
        host._processes = broker_processes.RayBrokerProcesses(spec, lambda: None)
        host._is_user_requested_start = True
        return asyncio.run(start(host))

    return run


def test_a_start_without_a_data_dir_finds_the_previously_named_directory(
    metadata: Any, tmp_path: Path
) -> None:
    first = metadata(tmp_path / "named")
    assert metadata() == first
    assert not (tmp_path / "usual").exists()
    (tmp_path / "named").rename(tmp_path / "moved")
    with pytest.raises(DataNotFound, match="named"):
        metadata()
    assert metadata(tmp_path / "moved") == first
    assert metadata() == first


def test_a_new_cluster_is_bootstrapped_only_once(metadata: Any, tmp_path: Path) -> None:
    first = metadata(tmp_path / "named")
    new = metadata(new_id="new")
    assert new == "new" != first
    assert metadata(new_id="new") == "new", "a restarted actor should resume the cluster that it bootstrapped"
    with pytest.raises(DataNotNew, match="usual"):
        metadata(new_id="newer")
    assert metadata() == "new", "a plain start should choose the cluster that ran last"
    assert metadata(tmp_path / "named") == first
    assert metadata() == first
