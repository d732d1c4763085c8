"""Upgrades a cluster of the last release on a real Ray, both node by node and while it is stopped, and rolls
it back, as docs/UPGRADE.md describes.
"""

from __future__ import annotations

import json
import tempfile
from collections import Counter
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
COUNT_CLICKS = """
import json, sys
import raftlog

log = raftlog.connect()
for topic in ("clicks", "minutes"):
    log.create_topic(topic, partitions=3, exist_ok=True)
with log.producer() as producer:
    for user, second in json.load(sys.stdin):
        producer.send("clicks", b"", key=user.encode(), timestamp_ms=second * 1000)
count = raftlog.windows.tumbling("1m", lambda clicks, record: clicks + 1, initial=0)
event_time = raftlog.EventTime("20s")
log.process("clicks", "minutes", "count", count, event_time=event_time, until=sys.argv[1]).wait()
"""


class Upgrade:
    """A Ray cluster with a fault-tolerant head, on which nodes and commands can run either release."""

    def __init__(self, folder: Path, sessions: str) -> None:
        self.old = str(code_of(LAST_RELEASE, folder / "old"))
        self.new = str(ROOT)
        self.written: list[int] = []
        self._clicks: list[tuple[str, int]] = []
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

    def count_clicks(self, release: str, until: str = "end") -> None:
        """Send 47 seconds of clicks and count them by the minute. Unless drained, windows stay open."""
        clicks = [
            (f"user-{second % 7}", second) for second in range(len(self._clicks), len(self._clicks) + 47)
        ]
        done = self.of(release).run("python", "-c", COUNT_CLICKS, until, input=json.dumps(clicks))
        assert done.returncode == 0, done.stderr
        self._clicks += clicks

    def drain_and_check_counts(self, release: str) -> None:
        """Close all windows, and assert that each was written once, with all of its clicks."""
        self.count_clicks(release, "drain")
        lines = self.of(release).raftlog("consume", "minutes", "--format", "%k %v").splitlines()
        windows = [(user, json.loads(window)) for user, window in (line.split(" ", 1) for line in lines)]
        written = sorted(((user, window["start"]), window["value"]) for user, window in windows)
        expected = Counter((user, second // 60 * 60_000) for user, second in self._clicks)
        assert written == sorted(expected.items())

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
    # raftlog would otherwise remember the cluster of the previous test, and refuse to start with other data.
    monkeypatch.setenv("RAFTLOG_STATE_DIR", str(tmp_path / "state"))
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
    upgrade.count_clicks(upgrade.old)
    for release in (upgrade.new, upgrade.old):
        upgrade.replace_head(release)
        for node in WORKERS:
            upgrade.replace_worker(node, release)
            upgrade.count_clicks(upgrade.old if node == WORKERS[0] else release)
        upgrade.write(release)
        assert upgrade.of(release).values("orders") == upgrade.written
    upgrade.drain_and_check_counts(upgrade.old)


def test_a_stopped_cluster_can_be_upgraded_and_rolled_back_while_ray_keeps_running(upgrade, tmp_path):
    """Follow the changelog's commands. Replacing a link to the code stands for ``pip install``."""
    link = tmp_path / "installed"
    link.symlink_to(upgrade.old)
    installed = str(link)
    upgrade.nodes.kill(0)
    for node in (0, *WORKERS):
        upgrade.start(node, installed)
    raftlog = upgrade.of(installed).raftlog
    raftlog("start", *DATA)
    upgrade.count_clicks(installed)
    for release in (upgrade.new, upgrade.old, upgrade.new):
        until("all replicas are in sync", lambda: "none under-replicated" in raftlog("status"))
        raftlog("shutdown")
        link.unlink()
        link.symlink_to(release)
        assert raftlog("start", *DATA).count("alive") == len(WORKERS)
        upgrade.count_clicks(installed)
    assert f"feature level {FEATURE_LEVEL_MAX}" in raftlog("upgrade")
    upgrade.count_clicks(installed)
    upgrade.drain_and_check_counts(installed)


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
    for release in (old, new):
        assert "already running" in of(release).raftlog("start", *DATA)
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
    """Restore the archive with this release, and check that the old release can use the restored cluster."""
    old, new, of = upgrade.old, upgrade.new, upgrade.of
    of(new).raftlog("shutdown")
    cut = max(each["number"] for each in json.loads(of(new).raftlog("archive", "cuts", archive, "--json")))
    of(new).raftlog("start", "--data-dir", "$RAFTLOG_DISK/other", "--archive", archive, "--cut", str(cut))
    assert "already running" in of(old).raftlog("start")
    assert of(old).values("orders") == upgrade.written
    of(old).raftlog("shutdown")
