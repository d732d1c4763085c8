"""Upgrades a cluster of the last release node by node on a real Ray, and rolls it back, as docs/UPGRADE.md
describes.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from earlier_code import ROOT, code_of
from ray_nodes import RayNodes
from waiting import until

from raftlog.state.metadata import FEATURE_LEVEL_MAX
from tools.release.earlier import LAST_RELEASE

pytestmark = [pytest.mark.ray, pytest.mark.filterwarnings("ignore")]

WORKERS = (1, 2, 3)
DATA = ("--data-dir", "$RAFTLOG_DISK/data")


class Upgrade:
    """A Ray cluster with a fault-tolerant head, on which nodes and commands can run either release."""

    def __init__(self, folder: Path, sessions: str) -> None:
        self.old = str(code_of(LAST_RELEASE, folder / "old"))
        self.new = str(ROOT)
        self.written: list[int] = []
        self._sessions = sessions
        storage = {
            "RAY_gcs_storage": "rocksdb",
            "RAY_gcs_storage_path": str(folder / "gcs"),
            "RAY_gcs_rpc_server_reconnect_timeout_s": "600",
        }
        self.nodes = RayNodes(folder, sessions, 1, cpus=0, PYTHONPATH=self.old, **storage)

    def start(self, node: int, release: str) -> None:
        self.nodes.settings["PYTHONPATH"] = release
        if node == 0:  # This file would make Ray think that a head is running.
            Path(self._sessions, "ray_current_cluster").unlink()
        self.nodes.start(node, f"--num-cpus={min(node, 1)}")

    def of(self, release: str) -> RayNodes:
        """Select the release for the following commands, and return the nodes."""
        self.nodes.environment["PYTHONPATH"] = release
        return self.nodes

    def write(self, release: str) -> None:
        numbers = range(len(self.written), len(self.written) + 50)
        self.of(release).raftlog("produce", "orders", input="".join(f"{each}\n" for each in numbers))
        self.written += numbers

    def replace_head(self, release: str) -> None:
        self.nodes.kill(0)
        self.start(0, release)
        until(
            "the metadata actor is back",
            lambda: self.of(self.old).run("raftlog", "rebalance").returncode == 0,
        )

    def replace_worker(self, node: int, release: str) -> None:
        """Restart a node with this release, and write records while it is down."""
        self.nodes.kill(node)
        self.write(self.old)
        self.start(node, release)
        until("the cluster is healthy", lambda: self.of(release).run("raftlog", "health").returncode == 0)


@pytest.fixture
def upgrade(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Upgrade]:
    monkeypatch.chdir(tmp_path)  # Ray's processes would otherwise import raftlog from the checkout.
    with tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as sessions:
        upgrade = Upgrade(tmp_path, sessions)
        try:
            yield upgrade
        finally:
            upgrade.nodes.kill()


def test_programs_of_both_releases_work_during_the_upgrade(upgrade, tmp_path):
    archive = (tmp_path / "archive").as_uri()
    _start_old_cluster(upgrade, archive)
    _upgrade(upgrade)
    _start_from_a_cut(upgrade, archive)


def test_an_upgrade_can_be_rolled_back_until_the_feature_level_is_raised(upgrade, tmp_path):
    _start_old_cluster(upgrade, (tmp_path / "archive").as_uri())
    for release in (upgrade.new, upgrade.old):
        upgrade.replace_head(release)
        for node in WORKERS:
            upgrade.replace_worker(node, release)
        upgrade.write(release)
        assert upgrade.of(release).values("orders") == upgrade.written


def _start_old_cluster(upgrade: Upgrade, archive: str) -> None:
    old, of = upgrade.old, upgrade.of
    assert of(old).run("python", "-c", "import raftlog; print(raftlog.__file__)").stdout.startswith(old)
    for node in WORKERS:
        upgrade.start(node, old)
    started = of(old).raftlog("start", *DATA, "--archive", archive, "--replace-after", "600")
    assert started.count("alive") == len(WORKERS)
    of(old).raftlog("topics", "create", "orders", "-p", "3", "-r", "3")
    upgrade.write(old)


def _upgrade(upgrade: Upgrade) -> None:
    old, new, of = upgrade.old, upgrade.new, upgrade.of
    upgrade.replace_head(new)
    for release, message in ((old, "runs already"), (new, "already running")):
        assert message in of(release).raftlog("start", *DATA)
        upgrade.write(release)
    for node in WORKERS:
        assert of(new).run("raftlog", "upgrade").stdout.count(f"level {FEATURE_LEVEL_MAX}") == 0
        upgrade.replace_worker(node, new)
    assert f"feature level {FEATURE_LEVEL_MAX}" in of(new).raftlog("upgrade")
    upgrade.write(old)
    assert of(old).values("orders") == of(new).values("orders") == upgrade.written
    of(old).raftlog("shutdown")
    assert of(old).raftlog("start", *DATA).count("alive") == len(WORKERS)
    assert of(old).values("orders") == upgrade.written


def _start_from_a_cut(upgrade: Upgrade, archive: str) -> None:
    """Start with ``--cut``, which the old release lacks, and check that the old release can still use the
    cluster.
    """
    old, new, of = upgrade.old, upgrade.new, upgrade.of
    of(new).raftlog("shutdown")
    cut = max(each["number"] for each in json.loads(of(new).raftlog("archive", "cuts", archive, "--json")))
    of(new).raftlog("start", "--data-dir", "$RAFTLOG_DISK/other", "--archive", archive, "--cut", str(cut))
    assert "runs already" in of(old).raftlog("start")
    assert of(old).values("orders") == upgrade.written
    of(old).raftlog("shutdown")
