"""Follows the manual's steps for the drill, the two moves and the second region, with the usual slips.

The commands are read from the manual. Only their paths and URLs are replaced.
"""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from ray_nodes import RayNodes
from waiting import PATIENCE_S, until

from raftlog.testing import LocalCluster

MANUAL = Path(__file__).parents[2] / "docs" / "operate"
EARLY, LATE = list(range(10)), list(range(10, 20))


def commands_in(page: str, heading: str, placeholders: dict[str, object]) -> list[str]:
    """Return the ``raftlog`` commands in the numbered steps of a section."""
    section = (MANUAL / page).read_text().partition(f"# {heading}\n")[2].partition("\n#")[0]
    steps = " ".join(re.findall(r"^\d\. .*(?:\n   .*)*", section, re.MULTILINE))
    for placeholder, value in placeholders.items():
        steps = steps.replace(placeholder, str(value))
    return re.findall(r"`(raftlog [^`]+)`", steps)


class Operator:
    """Runs commands for the cluster "local", whose options are in a file."""

    def __init__(self, nodes: RayNodes, root: Path) -> None:
        self.nodes, self.root = nodes, root
        self.data, self.archive = root / "data", root / "archive"
        nodes.environment |= {"RAFTLOG_OPTIONS": str(root / "options.yaml"), "RAFTLOG_CLUSTER": "local"}
        self.write_options(self.data, self.archive)

    def write_options(self, data: Path, archive: Path) -> None:
        options = f"cluster: local\ndata_dir: {data}\narchive: {archive.as_uri()}\n"
        (self.root / "options.yaml").write_text(options)

    def attempt(self, command: str) -> subprocess.CompletedProcess[str]:
        return self.nodes.run(*shlex.split(command))

    def run(self, command: str) -> str:
        done = self.attempt(command)
        assert done.returncode == 0, (command, done.stdout, done.stderr)
        return done.stdout + done.stderr

    def fail(self, command: str) -> str:
        """Run a command that must fail, and return its output."""
        done = self.attempt(command)
        assert done.returncode == 1, (command, done.stdout, done.stderr)
        return " ".join((done.stdout + done.stderr).split())

    def create(self) -> None:
        self.run("raftlog start")
        self.run("raftlog topics create orders --partitions 1")
        self.write(EARLY)

    def write(self, numbers: list[int]) -> None:
        self.nodes.raftlog("produce", "orders", input="".join(f"{number}\n" for number in numbers))

    def read(self) -> list[int]:
        return self.nodes.values("orders")


@pytest.fixture
def operator(tmp_path: Path, sessions: str) -> Iterator[Operator]:
    nodes = RayNodes(tmp_path, sessions, 1, cpus=2)
    try:
        yield Operator(nodes, tmp_path)
    finally:
        nodes.kill()


def test_a_drill_with_productions_options_leaves_production_alone(operator: Operator, tmp_path: Path) -> None:
    copy = tmp_path / "copy"
    (restore,) = commands_in("archive.md", "Practise a restore", {"s3://copy/folder": copy.as_uri()})
    config = {"archive": operator.archive.as_uri(), "archive_interval_ms": 1000}
    with LocalCluster(data_dir=tmp_path / "production", config=config) as production:
        production.log.create_topic("orders", partitions=1, config={"flush": "archive"})
        with production.log.producer() as producer:
            producer.send_batch("orders", [b"%d" % number for number in EARLY]).result(PATIENCE_S)
            shutil.copytree(operator.archive, copy, ignore=shutil.ignore_patterns(".*"))

            # The operator forgets --archive, while production keeps writing.
            command = [str(operator.nodes.programs / "raftlog"), "archive", "restore", "--yes"]
            with subprocess.Popen(
                command, env=operator.nodes.environment, stderr=subprocess.PIPE, text=True
            ) as slip:

                def has_ended() -> bool:
                    producer.send("orders", b"99").result(PATIENCE_S)
                    return slip.poll() is not None

                until("the restore has ended", has_ended)
                said = slip.stderr.read()
            assert slip.returncode == 1
            assert f"archive: {operator.archive.as_uri()}" in said
            assert "was not shut down" in said

            # The copy looks like the archive of a crashed cluster, so this watches it first.
            assert f"archive: {copy.as_uri()}" in operator.run(restore)
            assert operator.read() == EARLY
            producer.send("orders", b"99").result(PATIENCE_S)


def test_the_data_moves_to_another_path(operator: Operator, tmp_path: Path) -> None:
    new = tmp_path / "new"
    shutdown, verify, start, status = commands_in(
        "scale.md", "Move the data to another disk or path", {"NEW_PATH": new}
    )
    operator.create()
    operator.run(shutdown)

    # The copying is interrupted, and the operator starts the cluster although the check has failed.
    shutil.copytree(operator.data, new, ignore=shutil.ignore_patterns("MANIFEST", "RESERVE"))
    operator.write_options(new, operator.archive)
    assert "MANIFEST is missing" in operator.fail(verify)
    assert "MANIFEST is missing" in operator.fail(start)

    for manifest in operator.data.glob("*/MANIFEST"):
        shutil.copy(manifest, new / manifest.relative_to(operator.data))
    operator.run(verify)
    operator.run(start)
    assert "none under-replicated" in operator.run(status)
    assert operator.read() == EARLY

    # The old options return, and the operator follows the error's advice.
    operator.write(LATE)
    operator.run(shutdown)
    operator.write_options(operator.data, operator.archive)
    error = operator.fail(start)
    assert "older than the archive" in error
    operator.run(re.search(r"`(raftlog archive restore [^`]+)`", error)[1] + " --yes")
    assert operator.read() == EARLY + LATE


def test_the_advice_for_two_old_disks_keeps_the_records_of_the_third(
    operator: Operator, tmp_path: Path
) -> None:
    with (tmp_path / "options.yaml").open("a") as options:
        options.write("brokers: 3\n")
    operator.create()
    operator.run("raftlog shutdown")
    snapshot = shutil.copytree(operator.data, tmp_path / "snapshot", ignore=shutil.ignore_patterns("RESERVE"))
    operator.run("raftlog start")
    operator.write(LATE)
    operator.run("raftlog shutdown")

    for folder in ("broker-0", "broker-1"):
        shutil.rmtree(operator.data / folder)
        shutil.copytree(snapshot / folder, operator.data / folder)
    error = operator.fail("raftlog start")
    assert "the disks of brokers 0 and 1 are older" in error

    folder = re.search(r"move (broker-\d) out of the data directory", error)[1]
    shutil.move(operator.data / folder, tmp_path / folder)
    operator.run("raftlog start")
    assert operator.read() == EARLY + LATE
    until("the broker is replaced", lambda: "none under-replicated" in operator.run("raftlog status"))


def test_the_archive_moves_with_its_restore_points(operator: Operator, tmp_path: Path) -> None:
    new = tmp_path / "new"
    shutdown, move = commands_in(
        "archive.md", "Move, copy or turn off the archive", {"s3://new/folder": new.as_uri()}
    )
    operator.create()
    operator.run("raftlog archive mark audit --keep 365d")
    operator.run(shutdown)

    shutil.copytree(operator.archive, new, ignore=shutil.ignore_patterns("tails"))
    operator.write_options(operator.data, new)
    assert "of restore points" in operator.fail(move)

    shutil.copytree(operator.archive, new, dirs_exist_ok=True)
    operator.run(move)
    operator.run("raftlog archive verify audit --all-data")
    operator.write(LATE)
    operator.run(shutdown)

    shutil.rmtree(operator.data)
    error = operator.fail(f"raftlog archive restore --archive {operator.archive.as_uri()} --yes")
    assert f"continued with the archive {new.as_uri()}" in error
    operator.run("raftlog archive restore --yes")
    assert operator.read() == EARLY + LATE


def test_a_second_region_continues_from_its_copy(operator: Operator, tmp_path: Path) -> None:
    copy = tmp_path / "copy"
    verify, start, _, print_ca = commands_in(
        "archive.md", "Recover in a second region", {"s3://copy/folder": copy.as_uri()}
    )
    operator.create()
    operator.run("raftlog shutdown")
    shutil.copytree(operator.archive, copy)
    shutil.rmtree(operator.archive)
    shutil.rmtree(operator.data)

    operator.run(verify)
    operator.write_options(operator.data, copy)
    operator.run(start)
    assert "BEGIN CERTIFICATE" in operator.run(print_ca)
    operator.write(LATE)
    assert operator.read() == EARLY + LATE
