"""Tests programs and commands under ``uv run``, in a project that Ray's hook for uv cannot reproduce."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from ray_nodes import BIN, LOOPBACK, PATIENT, SECRET, RayNodes, keep_to_itself

from raftlog.actors.uv_hook import VARIABLE

pytestmark = pytest.mark.slow

PROGRAM = """
import ray, raftlog
log = raftlog.start(brokers=1)
log.create_topic("orders", exist_ok=True)
with log.producer() as producer:
    producer.send("orders", b"1").result()
    print("sent", flush=True)
    print("offset", ray.get(producer.send("orders", b"2").ref).offset)
"""
# Ray searches the machine's processes for a cluster, and would find the one that other tests share.
HIDE_OTHER_RAYS = """
import functools
from ray._private import services
services.find_gcs_addresses = functools.cache(frozenset)
"""
LEAVE_A_STUCK_ACTOR = """
import ray, raftlog
from raftlog.actors import launch, uv_hook
uv_hook.check_workers_can_start = lambda: None
launch.START_TIMEOUT_S = 5
if {like_release_1_7}:
    uv_hook.worker_command = lambda: None
raftlog.start(brokers=1)
"""


class Project:
    """A uv project with one dependency, an empty wheel. The real packages come from PYTHONPATH."""

    def __init__(self, top: Path, *, is_wheel_inside: bool) -> None:
        self.folder = top / "app"
        (self.folder / "sub").mkdir(parents=True)
        (self.folder / "pyproject.toml").write_text(
            '[project]\nname = "app"\nversion = "1"\nrequires-python = ">=3.14"\n'
        )
        (self.folder / "first.py").write_text(PROGRAM)
        self.environment = {
            "PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": os.pathsep.join(filter(None, [str(Path(__file__).parents[2]), *sys.path])),
            "UV_OFFLINE": "1",
            "UV_PYTHON": sys.executable,
            "UV_CACHE_DIR": str(top / "cache"),
            "RAFTLOG_DATA_DIR": str(top / "data"),
        }

        wheel = "empty-1-py3-none-any.whl" if is_wheel_inside else "../empty-1-py3-none-any.whl"
        with zipfile.ZipFile(self.folder / wheel, "w") as files:
            files.writestr("empty-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: empty\nVersion: 1\n")
            files.writestr("empty-1.dist-info/WHEEL", "Wheel-Version: 1.0\nTag: py3-none-any\n")
            files.writestr("empty-1.dist-info/RECORD", "")
        assert self.uv("add", f"./{wheel}").returncode == 0

    def uv(self, *arguments: str, folder: str = ".", **variables: str) -> subprocess.CompletedProcess[str]:
        inherited = {name: value for name, value in os.environ.items() if name != VARIABLE}
        return subprocess.run(
            [BIN / "uv", *arguments],
            cwd=self.folder / folder,
            env=inherited | self.environment | variables,
            capture_output=True,
            text=True,
        )

    def start_ray(self, top: Path, sessions: str) -> RayNodes:
        # A worker that has died at its start keeps Ray from starting another one until this timeout, which is
        # a minute by default.
        timeout = {"RAY_worker_register_timeout_seconds": "60"}
        nodes = RayNodes(top, f"{sessions}/1", 1, **self.environment, **timeout)
        self.environment = nodes.environment
        return nodes


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return Project(tmp_path, is_wheel_inside=False)


@pytest.fixture
def nodes(project: Project, tmp_path: Path, sessions: str) -> Iterator[RayNodes]:
    started = project.start_ray(tmp_path, sessions)
    yield started
    started.kill()


def test_a_program_starts_its_own_ray_from_a_subfolder(
    project: Project, tmp_path: Path, sessions: str
) -> None:
    (project.folder / "first.py").write_text(HIDE_OTHER_RAYS + PROGRAM)
    variables = {**SECRET, **PATIENT, **LOOPBACK, **keep_to_itself(tmp_path / "home"), "RAY_TMPDIR": sessions}
    done = project.uv("run", "../first.py", folder="sub", **variables)
    assert (done.returncode, done.stdout) == (0, "sent\noffset 1\n"), done.stderr


def test_a_start_fails_with_the_error_of_uv_and_its_advice_works(project: Project, nodes: RayNodes) -> None:
    for command in (["first.py"], ["raftlog", "start", "--brokers", "1"]):
        failed = project.uv("run", *command)
        assert "empty-1-py3-none-any.whl" in failed.stderr
        assert f"{VARIABLE}=0" in failed.stderr
        assert "no raftlog cluster" in nodes.run("raftlog", "status").stderr

    in_subfolder = project.uv("run", "raftlog", "start", folder="sub")
    assert f"{VARIABLE}=0" in in_subfolder.stderr
    assert "a bug in raftlog" not in in_subfolder.stderr

    advised = project.uv("run", "first.py", **{VARIABLE: "0"})
    assert (advised.returncode, advised.stdout) == (0, "sent\noffset 1\n"), advised.stderr


def test_a_running_cluster_needs_the_hook_only_for_new_actors(project: Project, nodes: RayNodes) -> None:
    nodes.raftlog("start", "--brokers", "1")

    program = project.uv("run", "first.py")
    assert program.stdout == "sent\n"
    # The warning is less definite if uv has not failed yet, as on a busy machine.
    assert re.search("tasks and actors (will )?never start", program.stderr)
    assert f"{VARIABLE}=0" in program.stderr

    assert f"{VARIABLE}=0" in project.uv("run", "raftlog", "restart").stderr
    for command in (["rebalance", "--dry-run"], ["topics", "list"], ["shutdown", "--force"]):
        done = project.uv("run", "raftlog", *command, folder="sub")
        assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("like_release_1_7", [False, True])
def test_an_actor_that_never_starts_is_removed(
    project: Project, nodes: RayNodes, like_release_1_7: bool
) -> None:
    failed = project.uv("run", "python", "-c", LEAVE_A_STUCK_ACTOR.format(like_release_1_7=like_release_1_7))
    assert "timed out" in failed.stderr
    if like_release_1_7:
        nodes.raftlog("shutdown")
    else:
        assert f"{VARIABLE}=0" in failed.stderr

    nodes.raftlog("start", "--brokers", "1")


def test_a_cluster_keeps_the_hook_if_it_works(tmp_path: Path, sessions: str) -> None:
    project = Project(tmp_path, is_wheel_inside=True)
    (project.folder / "first.py").write_text(
        PROGRAM
        + "ray.get(ray.remote(lambda: __import__('importlib.metadata').metadata.version('empty')).remote())"
    )
    nodes = project.start_ray(tmp_path, sessions)
    try:
        done = project.uv("run", "first.py")
        assert (done.returncode, done.stdout) == (0, "sent\noffset 1\n"), done.stderr
    finally:
        nodes.kill()
