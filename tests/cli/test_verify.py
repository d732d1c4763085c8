"""Tests ``raftlog verify`` on directories that are intact, damaged, in use, or missing."""

import asyncio
import hashlib
import json
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from released import unpack
from typer.testing import CliRunner
from waiting import PATIENCE_S, until_level

from raftlog.cli.main import app
from raftlog.storage import store
from raftlog.storage.real_disk import RealDisk
from raftlog.storage.verify import ReplicaRow
from raftlog.storage.verify import verify as verify_disk
from raftlog.testing.local_cluster import LocalCluster

RECORDS = 100


def verify(*arguments: Path | str) -> Any:
    return CliRunner().invoke(app, ["verify", *map(str, arguments)])


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The data of three brokers that were shut down cleanly."""
    folder = tmp_path_factory.mktemp("original")
    with (
        pytest.MonkeyPatch.context() as patch,
        LocalCluster(brokers=3, data_dir=folder) as cluster,
    ):
        # This makes the brokers flush everything to segments when they stop.
        patch.setattr(store, "_RECOVERY_READ_BYTES_MAX", 0)
        cluster.log.create_topic("orders")
        with cluster.log.producer() as producer:
            for number in range(RECORDS):
                producer.send("orders", b"value %d" % number)
        until_level(cluster.log)
    for reserve in folder.glob("*/RESERVE"):
        reserve.unlink()  # The reserve files would triple the size of each copy.
    return folder


@pytest.fixture
def data_dir(original: Path, tmp_path: Path) -> Path:
    """A copy of ``original`` that the test may modify."""
    subprocess.run(["cp", "-r", "--sparse=always", original, tmp_path / "data"], check=True)
    return tmp_path / "data"


@pytest.mark.slow
def test_intact_data_passes_and_is_not_modified(data_dir: Path) -> None:
    before = contents(data_dir)
    result = verify(data_dir)
    assert result.exit_code == 0, result.output
    assert result.stdout.count("no damage found") == 3
    rows = [line.split() for line in result.stdout.splitlines() if line.startswith("orders ")]
    assert len(rows) == 3
    assert all(row[1] == "0" and row[4] == f"0..{RECORDS}" for row in rows)
    assert contents(data_dir) == before
    one = verify("--json", data_dir / "broker-1")
    (report,) = json.loads(one.stdout).values()
    assert (report["broker_id"], report["problems"]) == (1, [])


@pytest.mark.slow
def test_replicas_of_different_length_are_compared_through_an_index(tmp_path: Path) -> None:
    def row(through: int | None) -> ReplicaRow:
        bound = {} if through is None else {("orders", 0): through}
        report = asyncio.run(verify_disk(RealDisk(tmp_path / "broker-0"), bound))
        return next(row for row in report.replicas if row.topic == "orders")

    def write(cluster: LocalCluster) -> None:
        with cluster.log.producer(linger_ms=0) as producer:
            for number in range(20):
                producer.send("orders", b"%d" % number).result(PATIENCE_S)

    with LocalCluster(data_dir=tmp_path) as cluster:
        cluster.log.create_topic("orders")
        write(cluster)
    short = row(None)
    with LocalCluster(data_dir=tmp_path) as cluster:
        write(cluster)
    long = row(None)
    assert long.last_index > short.last_index
    assert long.sha256 != short.sha256
    assert row(short.last_index).sha256 == short.sha256
    assert row(short.last_index - 1).sha256 != short.sha256
    assert row(long.last_index).sha256 == long.sha256
    assert row(0).sha256 == hashlib.sha256().hexdigest()


def contents(data_dir: Path) -> dict[str, bytes]:
    files = (path for path in data_dir.rglob("*") if path.is_file() and path.name != "LOCK")
    return {str(path): path.read_bytes() for path in files}


def segment(folder: Path) -> Path:
    return max(folder.rglob("*.seg"), key=lambda path: path.stat().st_size)


@pytest.mark.slow
@pytest.mark.parametrize(
    "find", [segment, lambda folder: folder / "IDENTITY", lambda folder: folder / "MANIFEST"]
)
def test_flipped_bit_is_reported_and_exits_1(data_dir: Path, find: Callable[[Path], Path]) -> None:
    path = find(data_dir / "broker-2")
    data = bytearray(path.read_bytes())
    data[len(data) // 2 if path.suffix != ".seg" else 150] ^= 1
    path.write_bytes(data)
    result = verify(data_dir)
    assert result.exit_code == 1, result.output
    assert result.stdout.count("no damage found") == 2
    (wrong,) = (line for line in result.stdout.splitlines() if line.startswith("problem: "))
    assert path.name in wrong
    assert ("if one has a good copy" in " ".join(result.stdout.split())) == (path.suffix == ".seg")
    assert "Traceback" not in result.output
    repaired = bytearray(data)
    repaired[len(data) // 2 if path.suffix != ".seg" else 150] ^= 1
    path.write_bytes(repaired)
    assert verify(data_dir).exit_code == 0


@pytest.mark.slow
def test_verify_leaves_a_running_broker_alone(data_dir: Path) -> None:
    with LocalCluster(brokers=3, data_dir=data_dir):
        result = verify(data_dir)
    assert result.exit_code == 1
    assert result.stderr.startswith("error: ")
    assert result.stderr.count("\n") == 1
    assert verify(data_dir).exit_code == 0


def test_missing_data_gives_a_one_line_error(tmp_path: Path) -> None:
    for path in (tmp_path, tmp_path / "missing"):
        result = verify(path)
        assert result.exit_code == 1
        assert result.stderr.startswith(f"error: no broker data was found in {path}")
        assert result.stderr.count("\n") == 1


@pytest.mark.slow
def test_unreadable_batch_is_reported(tmp_path: Path) -> None:
    """The first release could write batches with one record more than their header says. Their checksums are
    valid, but every reader stops at them.
    """
    unpack("malformed", tmp_path)
    result = verify("--json", tmp_path)
    assert result.exit_code == 1
    (report,) = json.loads(result.stdout).values()
    found = [(each["path"], each["what"]) for each in report["problems"]]
    assert len(found) == 2
    for partition, (path, what) in enumerate(found):
        assert path.startswith(f"replicas/{1000 + partition}/")
        counts = "offsets 3 to 4: the header says 2 records, but the batch has 3"
        assert what == f"{path}: a batch of broken-{partition}, {counts}"
    assert all(each["position"] > 0 for each in report["problems"])
    assert "stops readers, who can seek past it" in " ".join(verify(tmp_path).stdout.split())


@pytest.mark.slow
@pytest.mark.parametrize("left_out", ["IDENTITY", "MANIFEST", "*"])
def test_incomplete_folders_fail_beside_a_complete_one(data_dir: Path, left_out: str) -> None:
    for path in list(data_dir.glob(f"broker-[12]/{left_out}")):
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    for given in (data_dir, data_dir.parent):
        result = verify("--json", given)
        assert result.exit_code == 1
        assert [bool(report["problems"]) for report in json.loads(result.stdout).values()] == [
            False,
            True,
            True,
        ]
    assert "stops the broker" in " ".join(verify(data_dir / "broker-1").stdout.split())


@pytest.mark.slow
def test_a_mount_point_that_is_named_like_a_broker_is_not_verified(data_dir: Path) -> None:
    mount = data_dir.rename(data_dir.with_name("broker-7"))
    assert verify(mount).exit_code == 0
    assert verify(mount.parent).exit_code == 0
