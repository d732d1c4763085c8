"""The current code continues the tables of every level at their stored positions.

Ray Data's tasks run in this process, so that the test needs no Ray.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

import raftlog
from raftlog.data import streaming
from tests.data.tables.local_kit import LocalDataset
from tests.stored.features import tables
from tests.stored.fixture import ARCHIVE, CLUSTER, Manifest
from tests.stored.stored_kit import levels_with, open_cluster, restore_from_archive, unpacked

# Ignore Ray's warnings about its own unclosed files and deprecations.
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]


@pytest.fixture(params=levels_with("ray"))
def manifest(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Manifest]:
    monkeypatch.setattr(streaming, "dataset_of", LocalDataset.reading)
    with unpacked(request.param, "ray", tmp_path) as manifest:
        yield manifest


def test_each_record_reaches_a_table_once(manifest: Manifest) -> None:
    with open_cluster() as log:
        tables.check(log, manifest)


def test_the_position_in_a_table_counts_if_its_group_is_gone(manifest: Manifest) -> None:
    """The group has a copy of the position, which would hide a position that can no longer be read."""
    with open_cluster() as log:
        for group in tables.FORMATS:
            log.delete_group(group)
        tables.check(log, manifest)


def test_tables_continue_after_a_restore_from_the_cut_of_a_shutdown(manifest: Manifest) -> None:
    assert raftlog.backups.points(ARCHIVE, name=CLUSTER)[-1].state == "stopped"
    restore_from_archive(manifest)
    with open_cluster() as log:
        tables.check(log, manifest)
