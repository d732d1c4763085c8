"""Tests that the health check reports the records that only the disks of an earlier cluster have."""

import asyncio
import dataclasses
import os
import shutil
from types import SimpleNamespace

import msgspec
import pytest
from typer.testing import CliRunner

from raftlog.actors.cluster import former_data
from raftlog.actors.cluster.former_data import FormerData, FormerFolder, compare
from raftlog.archive.cuts import newest_cut
from raftlog.archive.open_bucket import open_bucket
from raftlog.broker.recovery.from_archive.takeover import Takeover
from raftlog.cli.main import app
from raftlog.client.admin.health import check, judge
from raftlog.net.rpc_status import RemovedFolderRow
from raftlog.testing import LocalCluster, local_cluster
from tests.actors.old_disks import leave_old_disks
from tests.ray.waiting import until

GROUP = (b"id", 0)


@pytest.fixture
def checked_nodes(monkeypatch):
    checked = []

    async def find_on_node(node_id, **arguments):
        checked.append(node_id)
        return await asyncio.to_thread(former_data.find_folders, *arguments.values())

    monkeypatch.setattr(former_data, "_find_on_node", find_on_node)
    monkeypatch.setattr(former_data, "RECHECK_S", 0.0)
    return checked


def watch(data_dir, url, cluster_id="new", removed=()):
    """Return a function that checks the nodes of a cluster, and returns what is reported."""
    processes = SimpleNamespace(
        spec=SimpleNamespace(name="local", data_dir=str(data_dir)),
        plan=SimpleNamespace(cluster_id=cluster_id),
        removed_folders=[],
        nodes=SimpleNamespace(probed_hosts=lambda: {"n": "192.0.2.1"}),
    )
    watcher = FormerData(processes, lambda: url, lambda: removed)

    def update():
        asyncio.run(watcher.update())
        return processes.former_data

    update.processes = processes
    return update


@pytest.mark.slow
@pytest.mark.parametrize("total", [3, 5])
@pytest.mark.parametrize("name", ["broker-0", "broker-0-of-0a-1b"])
def test_old_disks_are_reported_while_they_have_more_than_was_restored(tmp_path, checked_nodes, name, total):
    data, archive = tmp_path / "data", tmp_path / "archive"
    leave_old_disks(data, archive, brokers=1, archived=3, total=total)
    folder = (data / "broker-0").rename(data / name)

    async def take_over():
        bucket = open_bucket((archive / "local").as_uri())
        await Takeover(bucket, "new", await newest_cut(bucket)).take(0, take_over=True)

    asyncio.run(take_over())
    update = watch(data, archive.as_uri())
    expected = [([f"192.0.2.1:{folder}"], [("numbers", 0, 3, 5)], "")] if total > 3 else []
    for _ in range(2):
        assert [(each.folders, each.ranges, each.doubt) for each in update()] == expected
    shutil.move(folder, tmp_path / "rescue")
    assert update() == update() == []
    assert len(checked_nodes) == (3 if expected else 1), "a node without a finding must be left idle"


def test_without_a_restore_all_old_records_are_reported_and_so_is_what_cannot_be_read(
    tmp_path, checked_nodes
):
    with LocalCluster(1, data_dir=tmp_path) as cluster, cluster.log.producer() as producer:
        cluster.log.create_topic("numbers", partitions=2)
        producer.send("numbers", b"0", partition=1)
    assert [each.ranges for each in watch(tmp_path, "")()] == [[("numbers", 1, 0, 1)]]
    assert "cannot tell which records" in watch(tmp_path, (tmp_path / "empty").as_uri())()[0].doubt
    (tmp_path / "broker-0" / "MANIFEST").write_bytes(b"damaged")
    assert "broker-0 cannot be read" in watch(tmp_path, "")()[0].doubt


@pytest.mark.slow
@pytest.mark.parametrize("missed", [0, 2])
def test_disks_that_return_after_a_forced_recovery_are_reported_if_they_have_more(
    tmp_path, checked_nodes, missed
):
    old, data = tmp_path / "old", tmp_path / "data"

    def write(cluster, count):
        with cluster.log.producer() as producer:
            for _ in range(count):
                producer.send("numbers", b"")

    with LocalCluster(3, data_dir=old) as cluster:
        cluster.log.create_topic("numbers", partitions=1)
        write(cluster, 3)
        until(
            "all replicas have the records",
            lambda: (
                [
                    each.lag_entries
                    for each in cluster.log.describe_topic("numbers").partitions[0].replica_states
                ]
                == [0] * 3
            ),
        )
        cluster.kill_broker(0)
        write(cluster, missed)
        cluster_id = cluster.bootstrap.cluster_id
    shutil.copytree(old / "broker-0", data / "broker-0")
    for command in (["recover", "--yes", "--data-dir"], ["verify"]):
        result = CliRunner().invoke(app, [*command, str(data)])
        assert result.exit_code == 0, result.output
    folder = (old / "broker-1").rename(data / "broker-1")
    update = watch(data, "", cluster_id, removed={1, 2})
    update()  # The first check finds the recovery's note.
    assert update.processes.removed_folders == []
    expected = [([f"192.0.2.1:{folder}"], [("numbers", 0, 3, 5)])] if missed else []
    assert [(each.folders, each.ranges) for each in update()] == expected
    assert len(update.processes.removed_folders) == (0 if missed else 1), "needed records must not be deleted"
    shutil.rmtree(folder)
    assert update() == []


def test_the_longest_replica_counts_and_the_list_is_limited():
    folders = [("host", FormerFolder(f"/{end}", "old", {GROUP: ("t", end)})) for end in (9, 12, 4)]
    assert compare(folders, {GROUP: 5}).ranges == [("t", 0, 5, 12)]
    assert compare(folders, {GROUP: 12}) is None
    many = compare([("host", FormerFolder("/", "old", {(b"id", n): ("t", 1) for n in range(1500)}))], {})
    assert (many.partitions, len(many.ranges)) == (1500, former_data.RANGES_MAX)


def test_the_finding_travels_from_the_controller_to_the_health_check(monkeypatch):
    row = compare([("host", FormerFolder("/data/broker-1", "old", {GROUP: ("orders", 200)}))], {GROUP: 100})
    observe = local_cluster._LocalProcesses.observe

    async def observe_with_finding(processes):
        return dataclasses.replace(await observe(processes), former_data=(row,))

    monkeypatch.setattr(local_cluster._LocalProcesses, "observe", observe_with_finding)
    with LocalCluster(1) as cluster:
        until("the problem is reported", lambda: check(cluster.log).problems)
        (problem,) = check(cluster.log).problems
        described = cluster.log.describe_cluster()
    with_idle_node = judge(msgspec.structs.replace(described, nodes_without_brokers={"why": ["n"]}), [])
    assert [each.kind for each in with_idle_node.problems] == ["former_data", "placement"]
    assert "earlier cluster" in with_idle_node.summary
    assert (problem.kind, problem.severity) == ("former_data", "attention")
    assert "(orders[0] from offset 100), in host:/data/broker-1" in problem.what


def test_a_removed_brokers_folder_is_reported_with_its_size_until_it_is_deleted(tmp_path, checked_nodes):
    with LocalCluster(1, data_dir=tmp_path) as cluster:
        cluster_id, removed = cluster.bootstrap.cluster_id, set()
    update = watch(tmp_path, "", cluster_id, removed)
    assert update() == update.processes.removed_folders == []
    (tmp_path / "broker-0" / "more").write_bytes(os.urandom(1 << 20))
    removed.add(0)
    assert update() == []
    (row,) = update.processes.removed_folders
    assert (row.broker_id, row.folder) == (0, f"192.0.2.1:{tmp_path}/broker-0")
    assert row.size_bytes > 1 << 20
    shutil.rmtree(tmp_path / "broker-0")
    assert update() == update() == update.processes.removed_folders == []
    assert len(checked_nodes) == 3, "a node without a finding must be left idle"


def test_health_says_whether_a_removed_brokers_folder_is_safe_to_delete(monkeypatch):
    row = RemovedFolderRow(3, "host:/data/broker-3", 5 << 30)
    observe = local_cluster._LocalProcesses.observe

    async def observe_with_finding(processes):
        return dataclasses.replace(await observe(processes), removed_folders=(row,))

    monkeypatch.setattr(local_cluster._LocalProcesses, "observe", observe_with_finding)
    with LocalCluster(1) as cluster:
        cluster.log.create_topic("orders", partitions=1)
        until("the folder may go", lambda: "it is safe to delete this folder" in check(cluster.log).summary)
        described, topic = cluster.log.describe_cluster(), cluster.log.describe_topic("orders")
    leaderless = msgspec.structs.replace(topic.partitions[0], leader=None)
    problem = judge(described, [msgspec.structs.replace(topic, partitions=[leaderless])]).problems[-1]
    assert "host:/data/broker-3 (5" in problem.what
    assert problem.do.startswith("keep this folder until")
