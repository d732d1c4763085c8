"""Upgrades a cluster of the last release on a real Ray, both node by node and while it is stopped, and rolls
it back. The commands come from the changelog.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from earlier_code import ROOT
from installations import CURRENT, Clone, Installation, python_of
from ray_nodes import BIN, RayNodes
from waiting import until

from raftlog.state.metadata import FEATURE_LEVEL_MAX
from raftlog.testing import LocalCluster
from tools.release.checkout import changes, version
from tools.release.earlier import LAST_RELEASE, RELEASES

# A test runs pip up to twenty times, so it needs more than the usual timeout.
pytestmark = [pytest.mark.ray, pytest.mark.filterwarnings("ignore"), pytest.mark.timeout(2700)]

WORKERS = (1, 2, 3)
DATA = ("--data-dir", "$RAFTLOG_DISK/data")
VERSIONS = {commit: name for name, commit in RELEASES.items()} | {CURRENT: version()}
COUNT_CLICKS = ROOT / "tests/compat/programs/count_clicks.py"


def commands_under(heading: str) -> list[list[str]]:
    """Return the words of each command that the changelog shows below a heading."""
    (block,) = re.findall(rf"(?ms)^#+ {heading}$.*?^```console\n(.*?)^```", changes())
    return [line.split() for line in re.findall(r"(?m)^\$ ([^#\n]*)", block)]


def poll(what: str, condition: Callable[[], object]) -> None:
    """Wait until a condition holds. The checks are a second apart, because each starts a process."""
    until(what, condition, every_s=1)
    print(time.strftime("%X"), what)


class Upgrade:
    """A Ray cluster with a fault-tolerant head, on which nodes and commands can run either release.

    Each node has a virtual environment of its own, into which pip installs from one clone. The programs
    mirror a topic from the Kafka port of the cluster ``kafka``.
    """

    def __init__(self, folder: Path, sessions: str, kafka: LocalCluster) -> None:
        self._kafka = kafka
        kafka.log.create_topic("payments", partitions=1)
        self.old = LAST_RELEASE
        self.new = CURRENT
        self.archive = (folder / "archive").as_uri()
        self.written: list[int] = []
        self._options = (*DATA, "--archive", self.archive, "--replace-after", "600")
        self._clicks: list[tuple[str, str, int]] = []
        self._batches: list[list[tuple[str, str, int]]] = []
        self._points: dict[str, list[int]] = {}
        self._folder = folder
        self._sessions = sessions
        self._clone = Clone(folder / "clone")
        self._installed = {node: Installation(folder / f"installed-{node}") for node in (0, *WORKERS)}
        for installation in self._installed.values():
            installation.install(self._clone, self.old)
        environment = {
            "PATH": self._path_on(0),
            "RAY_gcs_storage": "rocksdb",
            "RAY_gcs_storage_path": str(folder / "gcs"),
            "RAY_gcs_rpc_server_reconnect_timeout_s": "600",
        }
        programs = self._installed[0].programs
        self.nodes = RayNodes(folder, sessions, 1, cpus=0, dashboard=True, programs=programs, **environment)

    def _path_on(self, node: int) -> str:
        return os.pathsep.join(map(str, (self._installed[node].programs, BIN, os.environ["PATH"])))

    def _on(self, node: int) -> RayNodes:
        """Select a node's installation for the following commands, and return the nodes."""
        self.nodes.programs = self._installed[node].programs
        return self.nodes

    def _start_ray(self, node: int) -> None:
        self._on(node).settings["PATH"] = self._path_on(node)
        if node == 0:  # This file would make Ray think that a head is running.
            Path(self._sessions, "ray_current_cluster").unlink()
        self.nodes.start(node, f"--num-cpus={min(node, 1)}")

    def of(self, release: str) -> RayNodes:
        """Select the release for the following commands, and return the nodes."""
        self.nodes.programs = python_of(release).parent
        return self.nodes

    def start_old_cluster(self) -> None:
        old = self.of(self.old)
        assert VERSIONS[self.old] in old.raftlog("--version")
        for node in WORKERS:
            self._start_ray(node)
        assert old.raftlog("start", *self._options).count("alive") == len(WORKERS)
        old.raftlog("topics", "create", "orders", "-p", "3", "-r", "3")
        self.write(self.old)

    def restore_orders(self, release: str) -> None:
        """Name a restore point, delete the topic ``orders``, and restore it from that point."""
        raftlog, point = self.of(release).raftlog, f"point-{len(self._points)}"
        raftlog("archive", "mark", point)
        self._points[point] = list(self.written)
        raftlog("topics", "delete", "orders", "--yes")
        raftlog("topics", "restore", "orders", "--from", point, "--yes")
        assert self.nodes.values("orders") == self.written

    def check_points(self, release: str) -> None:
        """Assert that this release can copy ``orders`` from each restore point, whichever release took it."""
        raftlog = self.of(release).raftlog
        for point, written in self._points.items():
            copy = f"{point}-of-{len(self._points)}"
            raftlog("topics", "restore", "orders", "--from", point, "--as", copy, "--yes")
            assert self.nodes.values(copy) == written

    # -- the changelog's commands ----------------------------------------------------------------------------

    def change_stopped_cluster(self, release: str, *, is_final: bool = False) -> None:
        """Change the release of all nodes at once. Unless the change is final, leave the feature level."""
        *commands, last = commands_under("With a full stop")
        assert last == ["raftlog", "upgrade"]
        for command in [*commands, last] if is_final else commands:
            self._follow(command, (0, *WORKERS), release)

    def change_node(self, node: int, release: str) -> None:
        for command in commands_under("Node by node"):
            self._follow(command, (node,), release)

    def _follow(self, command: list[str], nodes: tuple[int, ...], release: str) -> None:
        """Run a command of the changelog on the first of these nodes, and check what its comment says."""
        here = self._on(nodes[0])
        print(time.strftime("%X"), nodes, *command)
        match command:
            case ["raftlog", "status"]:
                poll("all is in sync", lambda: "none under-replicated" in here.run(*command).stdout)
            case ["raftlog", "health", "--ready"]:
                poll("the node is ready", lambda: here.run(*command).returncode == 0)
            case ["raftlog", "start", *options]:
                assert here.raftlog("start", *options, *self._options).count("alive") == len(WORKERS)
            case ["raftlog", "upgrade"]:
                assert f"feature level {FEATURE_LEVEL_MAX}" in here.raftlog("upgrade")
            case ["raftlog", "shutdown"]:
                here.raftlog("shutdown")
            case ["pip", "install", "--upgrade", "."]:
                for node in nodes:
                    self._installed[node].install(self._clone, release)
            case ["ray", "stop"]:  # The real command would stop all nodes on this machine.
                here.kill(*nodes)
                if nodes != (0,):
                    self.write(self.old)
            case ["ray", "start", "…"]:
                self._start_ray(*nodes)
            case _:
                pytest.fail(f"this test cannot follow the changelog's command {command}")

    # -- the programs ----------------------------------------------------------------------------------------

    def write(self, release: str) -> None:
        numbers = range(len(self.written), len(self.written) + 50)
        self.of(release).raftlog("produce", "orders", input="".join(f"{each}\n" for each in numbers))
        self.written += numbers

    def count_clicks(self, release: str) -> None:
        """Send 47 seconds of clicks and payments, and process them. The last windows stay open."""
        seconds = range(len(self._clicks), len(self._clicks) + 47)
        clicks = [(f"user-{second % 7}", f"page-{second % 5}", second) for second in seconds]
        with self._kafka.log.producer() as producer:
            producer.send_batch("payments", [b"%d" % second for second in seconds])
        self._batches.append(clicks)
        self._clicks += clicks
        self._run_pipeline(release, "batch", "end")

    def _run_pipeline(self, release: str, name: str, until: str) -> None:
        """Send all batches again, so that a forgotten id of ``log.once`` would make the counts wrong."""
        command = ("python", str(COUNT_CLICKS), name, self._kafka.kafka_servers, until)
        done = self.of(release).run(*command, input=json.dumps(self._batches))
        assert done.returncode == 0, done.stderr

    def state_partitions(self) -> int:
        """Return the number of partitions to which the state behind ``regroup`` has grown."""
        description = self.nodes.raftlog("topics", "describe", "batch-regrouped.state", "--json")
        return len(json.loads(description)["partitions"])

    def deploy(self) -> None:
        """Deploy a second pipeline over the same clicks, with the old release."""
        (code := self._folder / "code").mkdir()
        shutil.copy(COUNT_CLICKS, code)
        command = ("python", COUNT_CLICKS.name, "live", self._kafka.kafka_servers)
        self.of(self.old).raftlog("deploy", "live", "--working-dir", str(code), "--", *command)

    def check_deployment(self, release: str) -> None:
        """Wait until the deployed program runs with this release, and has processed all clicks."""
        raftlog = self.of(release).raftlog

        def is_running() -> bool:
            done = self.nodes.run("raftlog", "deployments", "list", "--json")
            return done.returncode == 0 and [each["state"] for each in json.loads(done.stdout)] == ["running"]

        def has_caught_up() -> bool:
            return raftlog("consume", "live-by-page", "--format", "%k").count("page-") == len(self._clicks)

        poll(
            "the program has that release",
            lambda: raftlog("consume", "runs").splitlines()[-1] == VERSIONS[release],
        )
        poll("the program has processed all clicks", has_caught_up)
        poll("the deployment is running", is_running)

    def drain_and_check_results(self, release: str) -> None:
        """Close the windows of both programs, and assert that each result was written once, and is right."""
        self.of(release).raftlog("deployments", "delete", "live", "--yes")
        by_user, by_page = (
            Counter((click[column], click[2] // 60 * 60) for click in self._clicks) for column in (0, 1)
        )
        hopping = Counter(
            (user, second // 5 * 5 - back) for user, _, second in self._clicks for back in range(0, 240, 5)
        )
        pairs = [
            (user, [clicked, viewed])
            for (user, _, clicked), (viewer, _, viewed) in product(self._clicks, repeat=2)
            if user == viewer and abs(clicked - viewed) <= 10
        ]
        counts = {"users": by_user, "pages": by_page, "regrouped": by_page, "hopping": hopping}
        for name in ("batch", "live"):
            self._run_pipeline(release, name, "drain")
            for topic, expected in counts.items():
                windows = self._read(f"{name}-{topic}")
                written = sorted(((key, each["start"] // 1000), each["value"]) for key, each in windows)
                assert written == sorted(expected.items()), f"{name}-{topic}"
            assert sorted(self._read(f"{name}-pairs")) == sorted(pairs)
            assert self.nodes.values(f"{name}-payments") == [second for *_, second in self._clicks]

    def _read(self, topic: str) -> list[tuple[str, Any]]:
        lines = self.nodes.raftlog("consume", topic, "--format", "%k %v").splitlines()
        return [(key, json.loads(value)) for key, value in (line.split(" ", 1) for line in lines)]


@pytest.fixture
def upgrade(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Upgrade]:
    """A running cluster of the last release, with a restored topic, a grown pipeline and a deployment."""
    monkeypatch.chdir(tmp_path)  # Ray's processes would otherwise import raftlog from the checkout.
    # raftlog would otherwise remember the cluster of the previous test, and refuse to start with other data.
    monkeypatch.setenv("RAFTLOG_STATE_DIR", str(tmp_path / "state"))
    with (
        tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as sessions,
        LocalCluster(brokers=1, kafka=True) as kafka,
    ):
        upgrade = Upgrade(tmp_path, sessions, kafka)
        try:
            upgrade.start_old_cluster()
            upgrade.restore_orders(upgrade.old)
            upgrade.count_clicks(upgrade.old)
            upgrade.count_clicks(upgrade.old)
            assert upgrade.state_partitions() == 6
            upgrade.deploy()
            yield upgrade
        finally:
            upgrade.nodes.kill()
            for file in Path(sessions).glob("session_2*/logs/raftlog-default-deployments.log"):
                print(file.read_text())  # pytest shows this if the test fails.


def test_programs_of_both_releases_work_during_the_upgrade(upgrade):
    old, new, of = upgrade.old, upgrade.new, upgrade.of
    upgrade.change_node(0, new)
    for release in (old, new):
        assert "already running" in of(release).raftlog("start", *DATA)
        upgrade.write(release)
    for node in WORKERS:
        upgrade.change_node(node, new)
    assert f"feature level {FEATURE_LEVEL_MAX}" in of(new).raftlog("upgrade")
    upgrade.write(old)
    upgrade.count_clicks(old)
    upgrade.check_deployment(new)
    assert "live" in of(old).raftlog("deployments", "list")  # the response describes the event time
    upgrade.drain_and_check_results(new)
    assert of(old).values("orders") == of(new).values("orders") == upgrade.written
    of(old).raftlog("shutdown")
    assert of(old).raftlog("start", *DATA).count("alive") == len(WORKERS)
    assert of(old).values("orders") == upgrade.written
    _start_from_a_cut(upgrade, upgrade.archive)


def test_an_upgrade_can_be_rolled_back_until_the_feature_level_is_raised(upgrade):
    for release in (upgrade.new, upgrade.old):
        upgrade.change_node(0, release)
        for node in WORKERS:
            upgrade.change_node(node, release)
            upgrade.count_clicks(upgrade.old if node == WORKERS[0] else release)
        upgrade.check_deployment(release)
        upgrade.write(release)
        upgrade.check_points(release)
        upgrade.restore_orders(release)
    upgrade.drain_and_check_results(upgrade.old)


def test_a_stopped_cluster_can_be_upgraded_and_rolled_back_while_ray_keeps_running(upgrade):
    for release, is_final in ((upgrade.new, False), (upgrade.old, False), (upgrade.new, True)):
        upgrade.change_stopped_cluster(release, is_final=is_final)
        upgrade.count_clicks(release)
        upgrade.check_deployment(release)
        upgrade.write(release)
        upgrade.check_points(release)
        upgrade.restore_orders(release)
    upgrade.drain_and_check_results(upgrade.new)
    assert upgrade.of(upgrade.new).values("orders") == upgrade.written
    assert upgrade.state_partitions() == 12


def _start_from_a_cut(upgrade: Upgrade, archive: str) -> None:
    """Restore the archive with this release, and check that the old release can use the restored cluster."""
    old, new, of = upgrade.old, upgrade.new, upgrade.of
    of(new).raftlog("shutdown")
    cut = max(each["number"] for each in json.loads(of(new).raftlog("archive", "cuts", archive, "--json")))
    of(new).raftlog("start", "--data-dir", "$RAFTLOG_DISK/other", "--archive", archive, "--cut", str(cut))
    assert "already running" in of(old).raftlog("start")
    assert of(old).values("orders") == upgrade.written
    of(old).raftlog("shutdown")
