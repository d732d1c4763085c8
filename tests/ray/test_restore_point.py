"""An operator takes a whole cluster back to a restore point, and undoes that."""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest
from ray_nodes import BIN, RayNodes, values_of
from waiting import PATIENCE_S, until

import raftlog
from raftlog.archive.cuts import newest_cut
from raftlog.archive.open_bucket import open_cluster_folder
from raftlog.broker.recovery.from_archive.takeover import Takeover
from raftlog.errors import AlreadyRunning, ForeignDataDir


def test_the_commands_restore_a_cluster_with_its_options_and_undo_that(tmp_path: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as sessions:
        nodes = RayNodes(tmp_path, sessions, 1, cpus=2)

        def run(command: str, input: str | None = None) -> str:
            done = nodes.run("raftlog", *command.split(), input=input)
            print(f"$ raftlog {command}\n{done.stderr}{done.stdout}", flush=True)
            assert done.returncode == 0
            return done.stderr + done.stdout

        try:
            run(f"start --brokers 3 --data-dir {tmp_path / 'data'} --archive {tmp_path.as_uri()}/archive")
            run("archive keep 7d")
            run("topics create orders")
            run("produce orders", "1\n2\n")
            run("archive mark good")
            run("produce orders", "3\n")
            run("topics create later")
            run("shutdown")
            assert "topic later is removed" in run("archive restore --to good --yes")
            assert nodes.values("orders") == [1, 2]
            assert "kept for 7d" in run("archive status")
            assert "abandoned by a restore" in run("archive cuts --topic orders")
            status = json.loads(nodes.raftlog("status", "--json"))["cluster"]
            assert (len(status["brokers"]), status["former_data"]) == (3, [])
            run("shutdown")
            assert "topic later returns" in run("archive restore --to before-restore")
            undo = ["archive", "restore", "--to", "before-restore", "--yes"]
            with subprocess.Popen([BIN / "raftlog", *undo], env=nodes.environment) as killed:
                until("the disks are set aside", lambda: len(list(tmp_path.glob("data/broker-*-of-*"))) == 6)
                killed.kill()
            # The metadata actor carries on, and may finish before the second command looks.
            again = nodes.run("raftlog", *undo).stderr
            print(again)
            assert "an earlier command has begun" in again or "while it is running" in again
            run("start")
            assert nodes.values("orders") == [1, 2, 3]
            run("archive verify --all-data")
        finally:
            nodes.kill()


def test_python_restores_after_an_interruption_but_not_from_a_foreign_archive(
    ray_session: None, tmp_path: Path
) -> None:
    archive, other, data = (tmp_path / "archive").as_uri(), (tmp_path / "other").as_uri(), tmp_path / "data"
    raftlog.start("back", brokers=1, data_dir=tmp_path / "other-data", archive=other).close()
    raftlog.shutdown("back")
    with raftlog.start("back", brokers=2, data_dir=data, archive=archive) as log, log.producer() as producer:
        log.create_topic("orders")
        producer.send("orders", b"good").result(PATIENCE_S)
        log.mark_point("good")
        producer.send("orders", b"bad").result(PATIENCE_S)
    with pytest.raises(AlreadyRunning):
        raftlog.backups.restore(archive, "good", name="back")
    raftlog.shutdown("back")
    with pytest.raises(ForeignDataDir, match="belongs to another cluster"):
        raftlog.backups.restore(other, "now", name="back")

    # A restore was killed after it had taken over the archive, and while a folder was still in its place.
    bucket = open_cluster_folder(archive, "back")
    cut = raftlog.backups.restore(archive, "good", name="back", dry_run=True).point.cut
    asyncio.run(Takeover(bucket, "killed", asyncio.run(newest_cut(bucket)), cut).take(0, take_over=True))
    shutil.move(data / "broker-0", tmp_path / "aside")

    for point, values in (("good", [b"good"]), ("before-restore", [b"good", b"bad"])):
        raftlog.backups.restore(archive, point, name="back")
        with raftlog.connect("back") as log:
            assert values_of(log, "orders") == values
        raftlog.shutdown("back")
