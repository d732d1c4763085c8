"""Tests how the controller starts and stops broker actors, using fake actors in virtual time."""

from __future__ import annotations

import asyncio
import errno
import os
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import ray
from ray.exceptions import RayError, RayTaskError

from raftlog.actors import broker
from raftlog.actors.brokers import broker_processes
from raftlog.actors.brokers.broker_processes import CALL_TIMEOUT_S, RayBrokerProcesses
from raftlog.actors.cluster import cluster_host
from raftlog.actors.cluster_spec import ClusterSpec
from raftlog.actors.nodes import node_folders, node_inventory
from raftlog.actors.nodes.node_folders import NodeProbe
from raftlog.actors.nodes.node_inventory import RayNode
from raftlog.controller.controller import Controller
from raftlog.controller.reconcile import StartBroker
from raftlog.errors import DataDirError, DataDirLocked, RaftlogError, RequestTimeout, StorageFailed
from raftlog.version import software_version
from simulator.environment.loop import SimLoop

NODE = RayNode("node", "192.0.2.1", "")


class Call:
    """A fake actor method that takes a fixed time, whether or not the caller waits for it."""

    def __init__(self, seconds: float, answer: object = None) -> None:
        self.seconds = seconds
        self.answer = answer

    def remote(self, *_: object) -> asyncio.Future[object]:
        async def carry_out() -> object:
            await asyncio.sleep(self.seconds)
            return self.answer

        return asyncio.ensure_future(carry_out())


class FakeBroker:
    """A fake broker actor."""

    def __init__(self) -> None:
        self.has_data = Call(0.1, True)
        self.start = Call(5.0)
        self.progress = Call(0.1, ("reading the journal", 0.0))
        self.stop = Call(0.1)
        self.call = SimpleNamespace(remote=lambda method, *given: getattr(self, method).remote(*given))


@pytest.fixture
def actors(monkeypatch: pytest.MonkeyPatch) -> dict[int, FakeBroker]:
    """Replace Ray with fakes, and return the existing broker actors by broker id."""
    there: dict[int, FakeBroker] = {}

    def kill(actor: FakeBroker) -> None:
        for broker_id in [each for each in there if there[each] is actor]:
            del there[broker_id]

    def make(_: RayBrokerProcesses, broker_id: int, node: RayNode) -> Any:
        return there.setdefault(broker_id, FakeBroker())

    monkeypatch.setattr(ray, "kill", kill)
    monkeypatch.setattr(node_inventory, "alive_nodes", lambda: {NODE.node_id: NODE})
    monkeypatch.setattr(node_inventory, "draining_nodes", dict)
    monkeypatch.setattr(node_inventory, "_workers_without_cpus", list)
    monkeypatch.setattr(broker_processes, "find_broker", lambda _, broker_id: there.get(broker_id))
    monkeypatch.setattr(broker_processes, "running_brokers", lambda _: sorted(there))
    monkeypatch.setattr(RayBrokerProcesses, "create_actor", make)
    return there


def test_a_broker_that_is_just_being_started_is_stopped_too(actors: dict[int, FakeBroker]) -> None:
    async def stop_meanwhile() -> None:
        mine = RayBrokerProcesses(ClusterSpec("c", 1, "data"), wake=lambda: None)
        await mine.start(StartBroker(0, NODE.node_id))
        await asyncio.sleep(1.0)
        assert list(actors) == [0]
        await mine.stop()

    with closing(SimLoop(1)) as loop:
        loop.run_until_complete(stop_meanwhile())
    assert not actors


@pytest.mark.parametrize("is_busy", [True, False])
def test_a_slow_broker_start_continues_while_it_makes_progress(
    actors: dict[int, FakeBroker], is_busy: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Progress(Call):
        def remote(self, *_: object) -> asyncio.Future[object]:
            share = 1.0 if is_busy else 0.4 / CALL_TIMEOUT_S  # the CPU usage of an idle Ray worker
            self.answer = ("3 of 9 replicas are recovered", asyncio.get_running_loop().time() * share)
            return super().remote()

    started: list[int] = []
    monkeypatch.setattr(
        RayBrokerProcesses, "add_running", lambda _, broker_id, *__: started.append(broker_id)
    )

    async def start() -> dict[int, str]:
        actors[0] = FakeBroker()
        actors[0].start, actors[0].progress = Call(5 * CALL_TIMEOUT_S), Progress(0.1)
        monkeypatch.setattr(FakeBroker, "info", Call(0.1), raising=False)
        mine = RayBrokerProcesses(ClusterSpec("c", 1, "data"), wake=lambda: None)
        await mine.start(StartBroker(0, NODE.node_id))
        await asyncio.sleep(2 * CALL_TIMEOUT_S)
        errors = dict(mine.start_errors)
        await asyncio.sleep(4 * CALL_TIMEOUT_S)
        return errors

    with closing(SimLoop(1)) as loop:
        errors = loop.run_until_complete(start())
    assert "3 of 9 replicas" in errors[0].message
    assert started == ([0] if is_busy else [])
    assert bool(actors) is is_busy


def test_a_broker_process_that_is_slow_to_launch_is_not_killed(
    actors: dict[int, FakeBroker], monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a busy node a replacement process would be just as slow, so no broker would ever start."""
    started: list[int] = []
    monkeypatch.setattr(
        RayBrokerProcesses, "add_running", lambda _, broker_id, *__: started.append(broker_id)
    )
    monkeypatch.setattr(FakeBroker, "info", Call(0.1), raising=False)

    async def start() -> None:
        actors[0] = slow = FakeBroker()
        slow.has_data = Call(2 * CALL_TIMEOUT_S, True)
        mine = RayBrokerProcesses(ClusterSpec("c", 1, "data"), wake=lambda: None)
        await mine.start(StartBroker(0, NODE.node_id))
        await asyncio.sleep(3 * CALL_TIMEOUT_S)
        assert actors == {0: slow}

    with closing(SimLoop(1)) as loop:
        loop.run_until_complete(start())
    assert started == [0]


def test_an_unscheduled_actor_is_reported_and_removed(
    actors: dict[int, FakeBroker], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(FakeBroker, "found", Call(1e6), raising=False)
    mine = RayBrokerProcesses(ClusterSpec("c", 1, "data"), wake=lambda: None)
    with (
        closing(SimLoop(1)) as loop,
        pytest.raises(RequestTimeout, match="broker 0: its actor was not placed"),
    ):
        loop.run_until_complete(mine.found({0: NODE}))
    assert not actors


def test_a_broker_counts_as_starting_until_its_start_fails(
    actors: dict[int, FakeBroker], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A broker that returns with its disk must count as starting while it waits for its new actor.

    The actor is delayed because Ray lists the broker's dead node as alive for a while. The controller used to
    treat the broker as absent during that delay, and on a slow machine started a second broker on its node.
    """
    make, loop, held_for = RayBrokerProcesses.create_actor, SimLoop(1), 20.0
    begin, fails_after = loop.time(), held_for + 2 * CALL_TIMEOUT_S

    def place(mine: RayBrokerProcesses, broker_id: int, node: RayNode) -> Any:
        if loop.time() < begin + held_for:
            raise ValueError("the name is already taken")
        actor = make(mine, broker_id, node)
        monkeypatch.setattr(actor, "start", Call(1e6))
        return actor

    monkeypatch.setattr(RayBrokerProcesses, "create_actor", place)

    async def look_on() -> dict[float, bool]:
        """Keep requesting the broker's start. Return {elapsed seconds: whether it counted as starting}."""
        mine = RayBrokerProcesses(ClusterSpec("c", 1, "data"), wake=lambda: None)
        mine.nodes.record_broker_data(0, NODE.node_id)
        seen = {}
        while (after := loop.time() - begin) < 2 * fails_after:
            await mine.start(StartBroker(0, NODE.node_id))
            seen[after] = 0 in (await mine.observe()).starting
            await asyncio.sleep(0.1)
        await mine.stop()
        return seen

    with closing(loop):
        seen = loop.run_until_complete(look_on())
    assert {seen[after] for after in seen if after < fails_after} == {True}
    assert {seen[after] for after in seen if after > fails_after + 1.0} == {False}


@pytest.mark.parametrize("is_head", [True, False])
def test_a_node_whose_data_cannot_be_read_says_why(
    is_head: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The head node is probed in a thread and other nodes in a Ray task, so both paths are tested."""

    class Task:
        def remote(self, *where: str) -> asyncio.Future[NodeProbe]:
            async def carry_out() -> NodeProbe:
                try:
                    return await asyncio.to_thread(node_folders.probe_here, *where)
                except RaftlogError as error:
                    raise RayTaskError("probe", "", error).as_instanceof_cause() from None

            return asyncio.ensure_future(carry_out())

    class Context:
        def get_node_id(self) -> str:
            return NODE.node_id if is_head else "another"

    monkeypatch.setattr(ray, "get_runtime_context", Context)
    monkeypatch.setattr(node_inventory, "probe_node", SimpleNamespace(options=lambda **_: Task()))
    processes = RayBrokerProcesses(ClusterSpec("c", 1, str(tmp_path)), wake=lambda: None)
    (probe,) = asyncio.run(processes.nodes.probe([NODE.node_id]))
    assert probe.identities == {}
    (tmp_path / "broker-0" / "IDENTITY").mkdir(parents=True)
    with pytest.raises(StorageFailed, match="IDENTITY"):
        asyncio.run(processes.nodes.probe([NODE.node_id]))


def test_a_node_whose_disk_fails_for_a_moment_does_not_look_empty(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(ray, "get_runtime_context", lambda: SimpleNamespace(get_node_id=lambda: NODE.node_id))
    (tmp_path / "broker-0").mkdir()
    (tmp_path / "broker-0" / "IDENTITY").write_bytes(b"not read")
    monkeypatch.setattr(os, "pread", fail)
    assert "the disk cannot read byte 0" in node_folders.probe_here(str(tmp_path), "c").unsafe


def test_a_start_on_a_thousand_nodes_chooses_thirty_although_one_dies_and_reports_it(monkeypatch, tmp_path):
    nodes = {
        f"n{each:03}": RayNode(f"n{each:03}", "", "abc"[each % 3], each % 2 == 1) for each in range(1000)
    }
    told, placed = [], {}

    def probe(label_selector, **_):
        node_id = label_selector["ray.io/node-id"]

        async def answer(*_):
            if node_id == "n000":
                del nodes[node_id]
                raise RayError("the node has died")
            return NodeProbe(node_id, software_version(), {})

        return SimpleNamespace(remote=answer)

    def create_actor(_, broker_id, node):
        placed[broker_id] = node
        actor = FakeBroker()
        actor.start = Call(1.0, broker.BrokerInfo(broker_id, (1, "", 9000 + broker_id), node.node_id, 1))
        actor.found, actor.ready, actor.watch = Call(0.1), Call(0.1), Call(1e6)
        actor.learn = SimpleNamespace(remote=told.append)
        actor.launch = Call(0.1, SimpleNamespace(config={"metrics_interval_ms": 0}))
        return actor

    for module in (node_inventory, cluster_host):
        monkeypatch.setattr(module, "alive_nodes", lambda: dict(nodes))
    for module in (broker_processes, cluster_host):
        monkeypatch.setattr(module, "running_brokers", lambda _: [])
    monkeypatch.setattr(ray, "get_runtime_context", lambda: SimpleNamespace(get_node_id=lambda: "head"))
    monkeypatch.setattr(node_inventory, "probe_node", SimpleNamespace(options=probe))
    monkeypatch.setattr(broker_processes, "find_broker", lambda *_: None)
    monkeypatch.setattr(RayBrokerProcesses, "create_actor", create_actor)
    monkeypatch.setattr(cluster_host, "log_to_file", lambda *_: None)
    monkeypatch.setattr(cluster_host.BrokerNodes, "_update_nodes", lambda _: asyncio.sleep(0))
    monkeypatch.setattr(Controller, "run", lambda _: asyncio.Event().wait())

    async def start():
        spec = ClusterSpec("c", None, str(tmp_path), config={"metrics_interval_ms": 0})
        return await cluster_host.ClusterHost(spec).origin()

    with closing(SimLoop(1)) as loop:
        origin = loop.run_until_complete(start())
    assert "brokers run on 30 of 1000 nodes, and more join" in str(origin)
    assert len({node.node_id for node in placed.values()} & nodes.keys()) == 30
    assert not any(node.is_transient for node in placed.values())
    assert [len(addresses) for addresses in told] == list(range(1, 31)), (
        "each broker's address should be announced in exactly one call"
    )


def test_settings_that_differ_from_the_running_cluster_are_listed() -> None:
    running = ClusterSpec("c", 3, "/data", config={"log_format": "text", "election_timeout_ms": 2000})

    def kept(**asked: Any) -> dict[str, object]:
        return ClusterSpec(**{"name": "c", "brokers": None, "data_dir": "/usual"} | asked).differing_settings(
            running, "/usual"
        )

    assert kept() == kept(brokers=3, data_dir="/data", config={"election_timeout_ms": 2000}) == {}
    assert kept(ephemeral=True) == {"ephemeral": False}
    assert kept(data_dir="/other") == {"data_dir": "/data"}
    assert kept(config={"election_timeout_ms": 500, "log_format": "json"}) == {
        "election_timeout_ms": 2000,
        "log_format": "text",
    }


@pytest.mark.parametrize(("kind", "raised"), [(DataDirLocked, DataDirLocked), (StorageFailed, DataDirError)])
def test_a_start_without_any_broker_shows_their_errors_without_a_traceback(
    actors: dict[int, FakeBroker], kind: type[RaftlogError], raised: type[RaftlogError]
) -> None:
    processes = RayBrokerProcesses(ClusterSpec("c", 1, "data"), wake=lambda: None)
    actors[0] = FakeBroker()
    error = RayTaskError("start", "Traceback (most recent call last): ...", kind("the reason"))
    processes._note_failed_start(0, NODE.node_id, actors[0], error)

    host = SimpleNamespace(_processes=processes, _node_of_broker={})
    with closing(SimLoop(1)) as loop, pytest.raises(DataDirError) as caught:
        loop.run_until_complete(cluster_host.ClusterHost._start_brokers(host))
    assert type(caught.value) is raised
    assert str(caught.value).endswith(f"could be started: broker 0: {kind.__name__}: the reason")
