"""Tests that a metadata actor which Ray has restarted only adopts or recovers an existing cluster. The tasks
that would run on the nodes run in this process, without Ray.
"""

import asyncio
from types import SimpleNamespace

import msgspec
import pytest

from raftlog.actors import broker
from raftlog.actors.brokers import broker_processes
from raftlog.actors.brokers.broker_processes import RayBrokerProcesses
from raftlog.actors.cluster import awaited_clusters, cluster_host, launch
from raftlog.actors.cluster.start_status import FailedAttempt, StartStatus
from raftlog.actors.cluster_spec import ClusterSpec
from raftlog.actors.nodes import node_folders, node_inventory
from raftlog.actors.nodes.node_inventory import RayNode
from raftlog.broker.bootstrap.founding import FoundingPlan, found
from raftlog.errors import DataDirError, DataNotFound, ForeignDataDir, RequestTimeout
from raftlog.storage.real_disk import RealDisk

NODE = RayNode("n", "192.0.2.1", "")


@pytest.fixture(autouse=True)
def one_node(monkeypatch, tmp_path):
    monkeypatch.setenv("RAFTLOG_STATE_DIR", str(tmp_path / "state"))
    monkeypatch.setattr(broker.ray, "get_runtime_context", lambda: SimpleNamespace(get_node_id=lambda: "n"))
    monkeypatch.setattr(node_inventory, "alive_nodes", lambda: {"n": NODE})
    monkeypatch.setattr(cluster_host, "running_brokers", lambda _: [])
    monkeypatch.setattr(cluster_host, "log_to_file", lambda *_: None)
    monkeypatch.setattr(cluster_host, "_was_restarted", lambda: True)


async def give_identity(folder, plan, broker_id):
    disk = RealDisk(folder)
    try:
        return await found(disk, plan, broker_id)
    finally:
        await disk.close()


@pytest.mark.parametrize(
    "options",
    [{}, {"new_id": "id"}, {"take_over": True}, {"cut": 1}, {"moves_archive": True}, {"ephemeral": True}],
    ids=str,
)
def test_a_restarted_actor_does_not_bootstrap_on_an_empty_disk(options, tmp_path):
    (tmp_path / "archive").mkdir()
    config = {"archive": (tmp_path / "archive").as_uri()}
    spec = ClusterSpec("c", 1, str(tmp_path / "data"), config=config, **options)

    async def start():
        with pytest.raises(DataNotFound, match="no node of the Ray cluster has the data") as caught:
            await cluster_host.ClusterHost(spec).bootstrap()
        assert FailedAttempt.of(caught.value) is FailedAttempt.AFTER_RESTART

    asyncio.run(start())
    assert not (tmp_path / "data").exists()
    assert not list((tmp_path / "archive").iterdir())


def test_a_restarted_actor_does_not_set_aside_the_first_disk_that_returns(tmp_path, monkeypatch):
    async def newest_readable_cut(*_):
        return SimpleNamespace(tails=["tail"], time="noon")

    monkeypatch.setattr(cluster_host, "newest_readable_cut", newest_readable_cut)
    spec = ClusterSpec(
        "c", None, str(tmp_path / "data"), config={"archive": tmp_path.as_uri()}, take_over=True
    )

    async def start():
        await give_identity(tmp_path / "data" / "broker-0", FoundingPlan.new("c", range(3)), 0)
        with pytest.raises(DataDirError, match="there is no majority"):
            await cluster_host.ClusterHost(spec).bootstrap()

    asyncio.run(start())
    assert [each.name for each in (tmp_path / "data").iterdir()] == ["broker-0"]


@pytest.mark.parametrize(
    ("was_restarted", "first_caller", "may_bootstrap"),
    [(True, "another", False), (True, "this", True), (False, "another", True)],
)
def test_a_repeated_start_only_recovers_a_cluster_that_has_run(
    was_restarted, first_caller, may_bootstrap, monkeypatch
):
    spec, killed = ClusterSpec("c", None, "/data", config={"archive": "s3://a"}, asked_by="this"), []

    def call(actor, method, **_):
        if killed:
            return StartStatus(actor)
        if method == "bootstrap":
            raise DataNotFound("no data", attempt="AFTER_RESTART" if was_restarted else "RETRY")
        return StartStatus(msgspec.structs.replace(spec, asked_by=first_caller))

    actor_class = SimpleNamespace(options=lambda **_: SimpleNamespace(remote=lambda spec: spec))
    monkeypatch.setattr(launch, "MetadataActor", actor_class)
    monkeypatch.setattr(launch, "find_metadata_actor", lambda _: None)
    monkeypatch.setattr(launch, "call_actor", call)
    monkeypatch.setattr(launch, "wait_until_name_is_free", lambda _: None)
    monkeypatch.setattr(launch.ray, "kill", killed.append)
    _, replacement, _ = launch._run(spec, "/usual")
    assert awaited_clusters.allows_empty_disks(replacement) is may_bootstrap


@pytest.mark.parametrize("readiness", [(False,), (False, False), (True, False), (True, True)], ids=str)
def test_started_brokers_are_stopped_if_none_of_them_becomes_ready(readiness, monkeypatch):
    def actor(is_ready):
        wait = (lambda: asyncio.sleep(0)) if is_ready else asyncio.Event().wait
        methods = {"ready": wait, "stop": lambda: asyncio.sleep(0)}
        return SimpleNamespace(call=SimpleNamespace(remote=lambda method: methods[method]()))

    actors, killed = [actor(each) for each in readiness], []
    never_created = actor(False)
    named = [*actors, never_created]
    monkeypatch.setattr(broker_processes, "running_brokers", lambda _: range(len(named)))
    monkeypatch.setattr(broker_processes, "find_broker", lambda _, broker_id: named[broker_id])
    monkeypatch.setattr(broker_processes.ray, "kill", killed.append)
    monkeypatch.setattr(broker_processes, "FIRST_CALL_TIMEOUT_S", 0.01)

    async def wait():
        processes = RayBrokerProcesses(ClusterSpec("c", None, "/data"), lambda: None)
        processes.running.update({broker_id: (each, None) for broker_id, each in enumerate(actors)})
        await processes.wait_until_ready()

    if any(readiness):
        asyncio.run(wait())
        assert killed == []
    else:
        with pytest.raises(RequestTimeout, match="did not reach a majority"):
            asyncio.run(wait())
        assert killed == named


def test_a_new_broker_is_not_deleted_in_favour_of_another_clusters_folder(tmp_path):
    async def join():
        await give_identity(tmp_path / "broker-1", FoundingPlan.new("c", range(3)), 1)
        identity = await give_identity(tmp_path / "joining", FoundingPlan.new("c", range(3)), 1)
        await node_folders._rename_to_broker_folder(tmp_path / "joining", identity)

    with pytest.raises(ForeignDataDir, match="move that folder away"):
        asyncio.run(join())
    assert (tmp_path / "joining").exists()


@pytest.mark.parametrize("is_predecessor", [True, False])
def test_a_node_with_another_clusters_data_gets_a_broker_only_after_a_take_over(
    is_predecessor, tmp_path, monkeypatch
):
    async def set_aside(self, _, cluster_id):
        await asyncio.to_thread(node_folders.set_aside._function, self.spec.data_dir, cluster_id)

    monkeypatch.setattr(node_inventory.NodeInventory, "set_aside", set_aside)
    monkeypatch.setattr(node_inventory, "draining_nodes", dict)
    monkeypatch.setattr(node_inventory, "_workers_without_cpus", list)
    monkeypatch.setattr(node_inventory, "_PROBE_RETRY_S", 0.0)
    old = FoundingPlan.new("c", range(3))

    async def observe():
        await give_identity(tmp_path / "broker-1", old, 1)
        probed = asyncio.Event()
        processes = RayBrokerProcesses(ClusterSpec("c", None, str(tmp_path)), probed.set)
        processes.plan = FoundingPlan.new("c", range(3))
        processes.nodes.replaced_cluster_id = old.cluster_id if is_predecessor else ""
        await processes.observe()
        await probed.wait()
        return await processes.observe()

    observed = asyncio.run(observe())
    assert ("n" in observed.nodes) is is_predecessor
    assert (tmp_path / "broker-1").exists() is not is_predecessor
    assert ("data of another cluster" in observed.unusable.get("n", "")) is not is_predecessor
    assert observed.start_obstacles == ()
