"""The folder that holds a new name is synced."""

import os

import pytest

from raftlog.storage.real_disk import RealDisk
from raftlog.util import durable_folders


@pytest.fixture
def synced(monkeypatch):
    """The entries that each folder had when it was synced."""
    listings = []
    monkeypatch.setattr(durable_folders, "sync", lambda fd: listings.append(os.listdir(fd)))
    return listings


def test_a_new_data_directory_is_synced_up_to_the_first_folder_that_existed(tmp_path, synced) -> None:
    RealDisk(tmp_path / "data" / "broker-0")
    assert synced == [["data"], ["broker-0"]]
    assert (tmp_path / "data" / "broker-0").stat().st_mode & 0o777 == 0o700

    RealDisk(tmp_path / "data" / "broker-0")
    assert len(synced) == 2


def test_a_rename_is_synced(tmp_path, synced) -> None:
    (tmp_path / "joining").mkdir()
    durable_folders.rename_folder(tmp_path / "joining", tmp_path / "broker-3")
    assert synced == [["broker-3"]]
