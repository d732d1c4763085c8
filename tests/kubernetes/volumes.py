"""Reads what the brokers have stored on their volumes, which are folders of this machine."""

from __future__ import annotations

from pathlib import Path

from raftlog.storage import manifest
from raftlog.storage.checked_file import decode_checked_as
from tests.kubernetes.rig.kubectl import volume_folders


def replicas() -> set[tuple[Path, int]]:
    """Return the broker's folder and the id of each replica. A replica that is copied gets a new id."""
    return {(folder, each.replica_id) for folder in _broker_folders() for each in _manifest(folder).replicas}


def brokers_that_stopped_cleanly() -> list[str]:
    return [folder.name for folder in _broker_folders() if _manifest(folder).clean]


def _broker_folders() -> list[Path]:
    found = []
    for claim, volume in volume_folders().items():
        folders = list(volume.glob("raftlog/broker-*"))
        # A second folder would mean that a new broker had replaced the original one on this volume.
        assert len(folders) <= 1, f"{claim} has the folders of several brokers: {folders}"
        found += folders
    return [folder for folder in found if (folder / manifest.MANIFEST_PATH).exists()]


def _manifest(folder: Path) -> manifest.Manifest:
    path = folder / manifest.MANIFEST_PATH
    return decode_checked_as(
        manifest.Manifest, manifest._MAGIC, manifest._VERSION, path.read_bytes(), path.name
    )
