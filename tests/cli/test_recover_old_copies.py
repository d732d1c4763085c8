"""Each remedy for old snapshots of disks gives a working cluster with the newest records that are left."""

import shutil
from collections.abc import Iterable
from pathlib import Path

import pytest

from raftlog.errors import DataDirError
from raftlog.testing import LocalCluster
from tests.cli.recovery_kit import fill, lose, read, recover, wait_for_replicas

pytestmark = pytest.mark.slow


def restore_snapshots(folder: Path, broker_ids: Iterable[int], brokers: int = 3) -> Path:
    """Return a data directory in which these brokers are from two restarts ago, and lack the topic "new"."""
    data = folder / "data"
    with LocalCluster(brokers, data_dir=data) as cluster:
        fill(cluster, "old", [b"1"])
    shutil.copytree(data, folder / "snapshot")
    with LocalCluster(brokers, data_dir=data) as cluster:
        fill(cluster, "new", [b"2"], replication_factor=brokers)
        wait_for_replicas(cluster, "new", list(range(brokers)))
    with LocalCluster(brokers, data_dir=data) as cluster:
        assert read(cluster, "new") == [b"2"]

    for broker_id in broker_ids:
        lose(data, broker_id)
        shutil.copytree(folder / "snapshot" / f"broker-{broker_id}", data / f"broker-{broker_id}")
    return data


def check_has_everything(data: Path, brokers: int = 3) -> None:
    with LocalCluster(brokers, data_dir=data) as cluster:
        fill(cluster, "later", [b"3"])
        assert [read(cluster, topic) for topic in ("old", "new", "later")] == [[b"1"], [b"2"], [b"3"]]


def test_one_old_folder_is_moved_away(tmp_path: Path) -> None:
    data = restore_snapshots(tmp_path, [1])
    with pytest.raises(DataDirError, match=r"broker-1 .*move that folder away"):
        LocalCluster(3, data_dir=data).start()
    assert "move away what is outdated (broker-1)" in str(recover("--yes", data_dirs=[data]).output)

    lose(data, 1)
    check_has_everything(data)


def test_an_old_folder_is_recovered_if_too_few_brokers_would_remain(tmp_path: Path) -> None:
    data = restore_snapshots(tmp_path, [1])
    lose(data, 0)
    with pytest.raises(DataDirError, match="if too few brokers would remain, run `raftlog recover`"):
        LocalCluster(3, data_dir=data).start()

    assert recover("--yes", data_dirs=[data]).exit_code == 0
    check_has_everything(data)


@pytest.mark.parametrize(("brokers", "old"), [(3, [0, 1]), (5, [0, 1, 2, 3])])
def test_a_majority_of_old_folders_is_recovered(tmp_path: Path, brokers: int, old: list[int]) -> None:
    data = restore_snapshots(tmp_path, old, brokers)
    with pytest.raises(DataDirError, match="raftlog recover"):
        LocalCluster(brokers, data_dir=data).start()

    result = recover("--yes", data_dirs=[data])
    assert result.exit_code == 0
    assert "old snapshots or copies: brokers 0, 1" in result.output
    check_has_everything(data, brokers)
