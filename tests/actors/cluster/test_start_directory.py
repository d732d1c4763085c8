"""Tests that ``start`` uses the data directory that the caller meant, and rejects temporary ones."""

from __future__ import annotations

import socket
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from raftlog.actors.cluster import launch, start_directory
from raftlog.actors.cluster.cluster_plan import plan_cluster
from raftlog.actors.cluster.origin import Origin
from raftlog.actors.cluster.start_directory import choose_directory
from raftlog.actors.cluster_spec import ClusterSpec
from raftlog.actors.nodes import volatile_storage
from raftlog.actors.nodes.data_dirs import Known, KnownDataDir, State, check_explicit_data_dir, check_location
from raftlog.actors.nodes.node_folders import NodeProbe
from raftlog.actors.nodes.node_inventory import RayNode
from raftlog.actors.nodes.volatile_storage import Storage, storage_of
from raftlog.client.cluster.start_options import StartOptions
from raftlog.config.environment import Environment
from raftlog.errors import AlreadyRunning, ConfigError, DataNotFound
from raftlog.storage.identity import Identity


@pytest.fixture(autouse=True)
def without_uv(monkeypatch: pytest.MonkeyPatch) -> None:
    """These tests only pretend that Ray is running, so no job can say how it starts its workers."""
    monkeypatch.setattr("raftlog.actors.uv_hook.worker_command", lambda: None)


def chosen(environment=None, **options):
    return choose_directory(StartOptions(**options), environment or Environment())


def test_a_relative_directory_is_resolved_against_the_callers_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert chosen(data_dir="data").data_dir == str(tmp_path / "data")
    assert chosen(Environment.read({"RAFTLOG_DATA_DIR": "data"})).data_dir == str(tmp_path / "data")
    assert [chosen(data_dir=each).data_dir for each in ("~/data", "$DISK/data")] == ["~/data", "$DISK/data"]


def test_a_ray_client_uses_the_folders_of_the_head(monkeypatch):
    task = SimpleNamespace(
        options=lambda **_: SimpleNamespace(remote=lambda _: ("", "/head/data", "/scratch"))
    )
    monkeypatch.setattr(start_directory.ray.util.client.ray, "is_connected", lambda: True)
    monkeypatch.setattr(start_directory.ray, "remote", lambda _: task)
    monkeypatch.setattr(start_directory.ray, "get", lambda result: result)
    assert chosen() == ("/head/data", "/head/data", True)
    assert chosen(ephemeral=True).data_dir.startswith("/scratch/")
    assert "must be an absolute path" in check_location(chosen(data_dir="data").data_dir)


@pytest.mark.parametrize(
    ("data_dir", "reason"),
    [
        ("$NOT_SET/data", "which is not set on the node"),
        ("/data/${NOT_SET}", "which is not set on the node"),
        ("data", "must be an absolute path"),
        ("/ray/session_1/runtime_resources/working_dir_files/_ray_pkg_1/data", "which Ray deletes"),
    ],
)
def test_no_cluster_is_bootstrapped_in_a_directory_that_will_not_last(data_dir, reason):
    probe = NodeProbe("n", "", {}, unsafe=check_location(data_dir))
    with pytest.raises(ConfigError, match=reason):
        plan_cluster(
            ClusterSpec("c", 1, data_dir), {"n": RayNode("n", "", "")}, [probe], {}, has_archive=False
        )


@pytest.mark.parametrize(("before", "now"), [("$DISK/data", "$DISK/data"), ("data", "/project/data")])
def test_a_data_dir_that_used_to_mean_another_directory_is_rejected(before, now):
    known = [Known(KnownDataDir("c", "id", before, "/old/data", "/", 1), State.ASTRAY, is_asked=False)]
    with pytest.raises(DataNotFound, match="/old/data"):
        check_explicit_data_dir("c", known, now)
    check_explicit_data_dir("c", known, "/project/other")


def test_a_start_that_names_durable_storage_does_not_join_an_ephemeral_cluster(monkeypatch, tmp_path, caplog):
    running = ClusterSpec("default", None, "/scratch", ephemeral=True, asked_by="another team")
    monkeypatch.delenv("RAFTLOG_DATA_DIR", raising=False)
    monkeypatch.setattr(launch.ray, "is_initialized", lambda: True)
    monkeypatch.setattr(launch, "_origins", {})
    monkeypatch.setattr(launch, "_run", lambda *_: ("bootstrap", running, Origin("founded", "/scratch")))
    for options in (StartOptions(data_dir=tmp_path), StartOptions(archive=tmp_path.as_uri())):
        with pytest.raises(AlreadyRunning, match="is ephemeral"):
            launch.start(options)
    assert launch.start(StartOptions()) == "bootstrap"
    assert "its data is deleted when it stops" in caplog.text


def test_variables_of_the_job_that_brokers_would_keep_are_named_without_their_values(monkeypatch, caplog):
    context = SimpleNamespace(runtime_env={"env_vars": {"TOKEN": "secret", "RAY_worker_niceness": "0"}})
    monkeypatch.setattr(launch.ray, "get_runtime_context", lambda: context)
    launch.warn_of_job_environment("c")
    assert "(TOKEN)" in caplog.text
    assert "secret" not in caplog.text


@pytest.fixture
def join(monkeypatch):
    """Return a function that starts a cluster which is already running in /data, with the given archive."""
    monkeypatch.delenv("RAFTLOG_DATA_DIR", raising=False)
    monkeypatch.setenv("DISK", "/data")
    monkeypatch.setattr(launch.ray, "is_initialized", lambda: True)
    monkeypatch.setattr(launch, "_origins", {})
    monkeypatch.setattr(launch, "metadata_actor", lambda name: name)
    running = ClusterSpec("default", None, "$DISK", asked_by="another program")
    monkeypatch.setattr(launch, "_run", lambda *_: ("joined", running, Origin("founded", "$DISK")))

    def join(running_archive="", **options):
        monkeypatch.setattr(launch, "call_actor", lambda *_, **__: running_archive)
        return launch.start(StartOptions(**options))

    return join


def test_a_start_does_not_join_a_cluster_with_another_directory(join, monkeypatch, caplog):
    assert join() == join(data_dir="/data") == join(data_dir="/data/../data/") == "joined"
    assert not [record for record in caplog.records if record.levelname == "WARNING"]
    with pytest.raises(AlreadyRunning, match="cannot use the data directory /mine"):
        join(data_dir="/mine")

    monkeypatch.setenv("RAFTLOG_DATA_DIR", "/mine")
    with pytest.raises(AlreadyRunning, match="omit data_dir and RAFTLOG_DATA_DIR"):
        join()


def test_a_start_does_not_join_a_cluster_that_lacks_its_archive(join, tmp_path):
    url = tmp_path.as_uri()
    assert join(url) == join(url, archive=f"{url}/") == "joined"
    with pytest.raises(AlreadyRunning, match="running without an archive"):
        join(archive=url)
    with pytest.raises(AlreadyRunning, match="move_archive"):
        join(f"{url}/another", archive=url)


@pytest.fixture
def mounts(monkeypatch, tmp_path):
    """Describe a container with a volume on /volumes/my disk, and memory on /volumes."""
    lines = [
        "overlay / overlay rw 0 0",
        "a /volumes ext4 rw 0 0",
        "b /volumes tmpfs rw 0 0",
        r"c /volumes/my\040disk xfs rw 0 0",
    ]
    (tmp_path / "mounts").write_text("\n".join(lines))
    monkeypatch.setattr(volatile_storage, "_MOUNTS", tmp_path / "mounts")
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)


def test_the_storage_of_a_directory_is_that_of_its_innermost_mount(mounts, monkeypatch):
    assert storage_of(Path("/volumes/my disk/raftlog")) is Storage.DISK
    assert storage_of(Path("/volumes/my disks")) is Storage.MEMORY
    assert storage_of(Path("/app")) is Storage.CONTAINER
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "kubernetes")
    assert storage_of(Path("/app")) is Storage.POD


@pytest.mark.parametrize(
    ("storage", "is_on_head", "is_accepted"),
    [
        (Storage.DISK, False, True),
        (Storage.CONTAINER, True, True),
        (Storage.CONTAINER, False, False),
        (Storage.POD, True, False),
        (Storage.MEMORY, True, False),
    ],
)
def test_no_cluster_is_created_in_a_default_directory_that_will_not_last(storage, is_on_head, is_accepted):
    probe = NodeProbe("n", "", {}, storage=storage, hostname=socket.gethostname() if is_on_head else "worker")

    def plan(probe, *, is_usual):
        spec = ClusterSpec("c", 1, "/data", is_usual=is_usual)
        return plan_cluster(spec, {"n": RayNode("n", "", "")}, [probe], {}, has_archive=False)

    with nullcontext() if is_accepted else pytest.raises(ConfigError, match="pass data_dir"):
        assert plan(probe, is_usual=True).needs_bootstrap
    assert plan(probe, is_usual=False).needs_bootstrap, "a named or ephemeral directory is the user's choice"

    existing = Identity("id", "c", 0, bytes(16), 0, bytes(32), 1, ((0, 1),))
    assert not plan(msgspec.structs.replace(probe, identities={0: existing}), is_usual=True).needs_bootstrap
