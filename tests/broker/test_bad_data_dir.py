"""A broker refuses to start on a data directory that it must not use, and its error names the file and the
remedy. Once the remedy is applied, the broker starts with its data intact.
"""

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from waiting import PATIENCE_S

from raftlog.config import BrokerConfig
from raftlog.errors import DamagedData, DataDirError, DataDirLocked, ForeignDataDir, RaftlogError
from raftlog.storage import real_disk
from raftlog.testing.local_cluster import LocalCluster

TOPIC = "orders"
FAST = BrokerConfig(election_timeout_ms=100, heartbeat_ms=20)


def local(folder: Path, brokers: int = 1) -> LocalCluster:
    """Return a cluster that elects its leaders quickly after a restart."""
    return LocalCluster(brokers, data_dir=folder, config=FAST)


def begin(folder: Path, brokers: int = 1, value: bytes = b"kept") -> None:
    """Create a cluster, write one record, and stop the cluster."""
    with local(folder, brokers) as cluster:
        cluster.log.create_topic(TOPIC)
        write(cluster, value)


def write(cluster: LocalCluster, value: bytes) -> None:
    with cluster.log.producer(linger_ms=0) as producer:
        producer.send(TOPIC, value).result(PATIENCE_S)


def read(cluster: LocalCluster) -> list[bytes | None]:
    with cluster.log.consumer(TOPIC) as consumer:
        return [record.value for record in consumer.records(until="end")]


def starts(folder: Path, brokers: int = 1) -> None:
    """Check that the cluster starts, still has its record, and accepts another."""
    with local(folder, brokers) as cluster:
        assert read(cluster) == [b"kept"]
        write(cluster, b"more")
        assert read(cluster) == [b"kept", b"more"]


def refuses(folder: Path, expected: type[RaftlogError], brokers: int = 1) -> str:
    """Check that starting fails with exactly this error, and return its message."""
    cluster = local(folder, brokers)
    with pytest.raises(expected) as caught:
        cluster.start()
    assert type(caught.value) is expected
    return str(caught.value)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Return the data directory of a stopped cluster with one broker."""
    begin(tmp_path / "data")
    return tmp_path / "data"


# -- another cluster's directory -----------------------------------------------------------------------------


@pytest.mark.slow
def test_data_directory_of_another_cluster_is_rejected(tmp_path: Path) -> None:
    ours, theirs, aside = tmp_path / "ours", tmp_path / "theirs", tmp_path / "aside"
    begin(ours, 2)
    begin(theirs, 2, b"other")
    (ours / "broker-1").rename(aside)
    shutil.copytree(theirs / "broker-1", ours / "broker-1")
    said = refuses(ours, ForeignDataDir, 2)
    assert "brokers 0 and 1 have data of different clusters" in said
    assert "move away" in said
    shutil.rmtree(ours / "broker-1")
    aside.rename(ours / "broker-1")
    starts(ours, 2)


@pytest.mark.slow
def test_data_directory_of_another_broker_is_rejected(tmp_path: Path) -> None:
    data = tmp_path / "data"
    begin(data, 2)

    def swap() -> None:
        (data / "broker-0").rename(data / "aside")
        (data / "broker-1").rename(data / "broker-0")
        (data / "aside").rename(data / "broker-1")

    swap()
    said = refuses(data, ForeignDataDir, 2)
    assert "the directory of broker 0 holds data of broker 1" in said
    swap()
    starts(data, 2)


@pytest.mark.slow
def test_data_directory_whose_identity_was_lost_is_rejected(folder: Path) -> None:
    """The broker must not start with a new identity, because the journal (WAL) records the id of the original
    disk.
    """
    identity = folder / "broker-0" / "IDENTITY"
    kept = identity.read_bytes()
    identity.unlink()
    said = refuses(folder, ForeignDataDir)
    assert "disk" in said
    identity.write_bytes(kept)
    starts(folder)


# -- locked --------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_locked_data_directory_is_rejected(folder: Path) -> None:
    with local(folder) as cluster:
        said = refuses(folder, DataDirLocked)
        assert str(folder / "broker-0") in said
        assert str(os.getpid()) in said
        assert "shut down the cluster" in said
        assert read(cluster) == [b"kept"], "the cluster that holds the lock should keep working"
        cluster.log.create_topic("more")
        assert set(cluster.log.topics()) == {TOPIC, "more"}
    starts(folder)


# -- unwritable ----------------------------------------------------------------------------------------------


def test_unwritable_data_directory_is_rejected(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        # Patch the check, because file permissions do not restrict root.
        patch.setattr(real_disk.os, "access", lambda path, mode: False)
        said = refuses(folder, DataDirError)
    assert str(folder / "broker-0") in said
    assert "not writable" in said
    starts(folder)


@pytest.mark.slow
def test_data_directory_that_is_a_file_is_rejected(tmp_path: Path) -> None:
    data = tmp_path / "data"
    data.mkdir()
    (data / "broker-0").write_bytes(b"a file of mine")
    said = refuses(data, DataDirError)
    assert str(data / "broker-0") in said
    assert (data / "broker-0").read_bytes() == b"a file of mine"
    (data / "broker-0").unlink()
    begin(data)
    starts(data)


# -- damaged -------------------------------------------------------------------------------------------------


def journal(folder: Path) -> Path:
    """Return the path of the oldest journal file."""
    return min(path for path in (folder / "broker-0").rglob("*") if "journal" in str(path) and path.is_file())


def flip(path: Path, position: int) -> None:
    data = bytearray(path.read_bytes())
    data[position] ^= 0x10
    path.write_bytes(data)


DAMAGE: dict[str, tuple[Callable[[Path], Path], int]] = {
    "identity": (lambda folder: folder / "broker-0" / "IDENTITY", 30),
    "identity's header": (lambda folder: folder / "broker-0" / "IDENTITY", 1),
    "manifest": (lambda folder: folder / "broker-0" / "MANIFEST", 40),
    "journal's header": (journal, 3),
    "journal": (journal, 200),
}


@pytest.mark.quick_cases("manifest")
@pytest.mark.parametrize("case", DAMAGE)
def test_damaged_data_directory_is_rejected(folder: Path, case: str) -> None:
    find, position = DAMAGE[case]
    path = find(folder)
    flip(path, position)
    said = refuses(folder, DamagedData)
    assert path.name in said
    before = path.read_bytes()
    refuses(folder, DamagedData)
    assert path.read_bytes() == before, "a failed start should not modify the damaged file"
    flip(path, position)
    starts(folder)


@pytest.mark.slow
@pytest.mark.parametrize("size", [0, 10])
def test_data_directory_with_a_truncated_identity_file_is_rejected(folder: Path, size: int) -> None:
    path = folder / "broker-0" / "IDENTITY"
    kept = path.read_bytes()
    path.write_bytes(kept[:size])
    assert "IDENTITY" in refuses(folder, DamagedData)
    path.write_bytes(kept)
    starts(folder)
