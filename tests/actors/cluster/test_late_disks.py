"""Tests that no start replaces disks that are only late with a restore from the archive.

The archive and the disks are real. The tasks and actors that would run on the nodes run in this process.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest
from ray.exceptions import ActorDiedError

from raftlog.actors.brokers.broker_processes import RayBrokerProcesses
from raftlog.actors.cluster import autostart, awaited_clusters, cluster_host, late_disks
from raftlog.actors.cluster_spec import ClusterSpec
from raftlog.actors.nodes import node_folders, node_inventory
from raftlog.actors.nodes.node_inventory import RayNode
from raftlog.broker.bootstrap.founding import FoundingPlan, found
from raftlog.broker.recovery.from_archive.takeover import Takeover
from raftlog.client.cluster.start_options import StartOptions
from raftlog.errors import ConfigError, DataDirError, DataNotFound
from raftlog.storage.real_disk import RealDisk
from tests.data.archive_kit import leave_archive

OLD = FoundingPlan.new("sim", range(3))


class Restored(DataDirError):
    """Ends a start as soon as it has taken the archive over."""


class Site:
    """A Ray cluster whose nodes each have a disk of their own, and an archive of the cluster "sim"."""

    def __init__(self, root: Path, monkeypatch) -> None:
        async def write(log):
            await log.create_topic("orders")

        self.root, self.archive = root, leave_archive(root / "store", write)
        self.nodes = {"first": RayNode("first", "192.0.2.1", "")}
        self.during = {}
        """What happens while the restore reads the archive ("prepare") or starts its brokers ("found")."""
        self._cuts = self.cuts()
        prepare = Takeover.prepare

        async def prepare_slowly(takeover):
            await self._happen("prepare")
            return await prepare(takeover)

        async def probe(_, node_ids):
            return [await self._probe(each) for each in node_ids]

        async def found_brokers(processes, where, is_restored=False):
            for broker_id, node in where.items():
                await self.add_disk(node.node_id, broker_id, processes.plan, is_restored=is_restored)
            await self._happen("found")

        async def set_aside(_, node_ids, cluster_id):
            rename = node_folders.set_aside._function
            return {each: await asyncio.to_thread(rename, str(root / each), cluster_id) for each in node_ids}

        async def on_nodes(calls):
            for node_id, function, arguments in calls:
                function(*(str(root / node_id) if each == "/data" else each for each in arguments))

        async def restore(*_):
            raise Restored

        async def nothing(*_):
            return {}

        monkeypatch.setattr(node_inventory, "alive_nodes", lambda: dict(self.nodes))
        monkeypatch.setattr(cluster_host, "running_brokers", lambda _: [])
        monkeypatch.setattr(cluster_host, "log_to_file", lambda *_: None)
        monkeypatch.setattr(Takeover, "prepare", prepare_slowly)
        monkeypatch.setattr(late_disks, "_on_nodes", on_nodes)
        for name, fake in {"probe": probe, "set_aside": set_aside, "read_logs": nothing}.items():
            monkeypatch.setattr(node_inventory.NodeInventory, name, fake)
        for name, fake in {"found": found_brokers, "restore": restore, "stop": nothing}.items():
            monkeypatch.setattr(RayBrokerProcesses, name, fake)

    async def _happen(self, step):
        if step in self.during:
            await self.during.pop(step)()

    async def _probe(self, node_id):
        return node_folders.NodeProbe(
            node_id, "", *await node_folders._identities(list((self.root / node_id).glob("*")))
        )

    async def add_disk(self, node_id, broker_id, plan=OLD, **options):
        self.nodes[node_id] = RayNode(node_id, "192.0.2.1", "")
        disk = RealDisk(self.root / node_id / f"broker-{broker_id}")
        await found(disk, plan, broker_id, **options)
        await disk.close()

    def cuts(self):
        return sorted((self.root / "store").rglob("cuts/*"))

    def folders(self):
        return sorted(str(each.relative_to(self.root)) for each in self.root.glob("*/broker-*"))

    def start(self, **options):
        """Start the cluster, and return the error with which the start ends."""

        async def run():
            spec = ClusterSpec("sim", 1, "/data", config={"archive": self.archive}, asked_by="me", **options)
            await cluster_host.ClusterHost(spec).bootstrap()

        with pytest.raises(DataDirError) as caught:
            asyncio.run(run())
        assert (self.cuts() != self._cuts) is isinstance(caught.value, Restored)
        return caught.value


@pytest.fixture
def site(tmp_path, monkeypatch):
    return Site(tmp_path, monkeypatch)


def await_cluster():
    awaited_clusters.add(ClusterSpec("sim", None, "/elsewhere", asked_by="autostart"))


@pytest.mark.slow
@pytest.mark.parametrize("has_minority", [False, True], ids=["empty disks", "a minority"])
def test_only_the_restore_command_restores_an_awaited_cluster(site, has_minority):
    """The waiting actor is absent here, as it is for a moment while another program's start replaces it."""
    if has_minority:
        asyncio.run(site.add_disk("first", 0))
    before = site.folders()
    await_cluster()
    for options in ({}, {"take_over": True}, {"cut": 1}):
        assert "`raftlog archive restore --cluster sim`" in str(site.start(**options))
        assert site.folders() == before
    assert isinstance(site.start(restores=True), Restored)
    assert (f"first/broker-0-of-{OLD.cluster_id}" in site.folders()) is has_minority


def test_a_plain_start_restores_a_cluster_that_is_not_awaited(site):
    assert isinstance(site.start(), Restored)


def test_a_restore_does_not_overwrite_a_folder_that_lacks_only_its_identity(site):
    manifest = site.root / "first" / "broker-0" / "MANIFEST"
    manifest.parent.mkdir(parents=True)
    manifest.write_bytes(b"newer than the archive")
    assert "finish copying" in str(site.start())
    assert list(manifest.parent.iterdir()) == [manifest]


def test_an_actor_that_ray_has_restarted_awaits_its_cluster(site, monkeypatch):
    monkeypatch.setattr(cluster_host, "_was_restarted", lambda: True)
    assert isinstance(site.start(take_over=True, restores=True), DataNotFound)
    automatic = awaited_clusters.find("sim")
    assert (automatic.is_automatic, automatic.restores, automatic.take_over) == (True, False, False)


@pytest.mark.quick_cases("empty disks-joined late-prepare", "a minority-joined late-found")
@pytest.mark.parametrize("step", ["prepare", "found"])
@pytest.mark.parametrize("node", ["first", "second"], ids=["mounted late", "joined late"])
@pytest.mark.parametrize("has_minority", [False, True], ids=["empty disks", "a minority"])
def test_a_disk_that_arrives_during_a_restore_ends_it_and_nothing_is_changed(site, step, node, has_minority):
    if has_minority:
        asyncio.run(site.add_disk("first", 0))
    before = site.folders()
    site.during[step] = lambda: site.add_disk(node, 1)
    assert f"node {node} now has broker data" in str(site.start(take_over=True, restores=True))
    assert site.folders() == [*before, f"{node}/broker-1"]
    identities = asyncio.run(site._probe("first")).identities.values()
    assert all(each.cluster_id == OLD.cluster_id for each in identities)


def test_an_automatic_start_that_comes_second_ends_a_programs_restore(site):
    async def autostart():
        await_cluster()

    site.during["found"] = autostart
    assert isinstance(site.start(), DataNotFound)
    assert not site.folders()


@pytest.mark.parametrize(
    "options",
    [{"config": {"native_port": 99999}}, {"archive": "nonsense://x"}, {"broker_memory": 5}],
    ids=str,
)
def test_autostart_rejects_invalid_options_before_it_waits_for_ray(options, monkeypatch):
    monkeypatch.setattr(autostart, "wait_for_ray", lambda: pytest.fail("the command waits for Ray"))
    monkeypatch.setattr(autostart.launch, "ray", SimpleNamespace(is_initialized=lambda: False))
    with pytest.raises(ConfigError):
        autostart.start_when_ready(StartOptions(**options))
    with pytest.raises(ConfigError):
        autostart.create_or_recover(StartOptions(**options), 3)


def test_autostart_creates_another_metadata_actor_if_the_first_one_dies(monkeypatch):
    actors, launch = [], autostart.launch

    def spec_of(actor):
        if len(actors) == 1:
            raise ActorDiedError
        return actors[-1]

    monkeypatch.setattr(launch, "cluster_spec", lambda *_: (ClusterSpec("sim", None, "/data"), "/data"))
    monkeypatch.setattr(launch, "create_metadata_actor", actors.append)
    monkeypatch.setattr(launch, "spec_of", spec_of)
    monkeypatch.setattr(launch, "time", SimpleNamespace(sleep=lambda _: None))
    monkeypatch.setattr(awaited_clusters, "add", lambda spec, overwrite: None)
    assert autostart.start_when_ready(StartOptions())
    assert [each.is_automatic for each in actors] == [True, True]
