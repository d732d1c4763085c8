"""The current code opens the brokers' folders and the archive of every level, and continues their work."""

from __future__ import annotations

from pathlib import Path

import pytest
from typer.testing import CliRunner

import raftlog
from raftlog.cli.main import app
from tests.stored.features import archive, features_of, regrouped
from tests.stored.fixture import ARCHIVE_LEVEL, Manifest, values
from tests.stored.stored_kit import levels_with, open_cluster, restore_from_archive, unpacked

LEVELS = levels_with("stopped")
ARCHIVE_LEVELS = [level for level in LEVELS if level >= ARCHIVE_LEVEL]


def test_no_level_has_lost_its_fixtures() -> None:
    assert LEVELS[:10] == [1, 4, 6, 7, 8, 9, 10, 11, 12, 13]
    assert levels_with("killed") == LEVELS
    assert levels_with("regrouped") == [level for level in LEVELS if level >= 12]
    assert levels_with("ray") == ARCHIVE_LEVELS


@pytest.mark.quick_cases("1-stopped", "6-killed")
@pytest.mark.parametrize("ending", ["stopped", "killed"])
@pytest.mark.parametrize("level", LEVELS)
def test_work_continues_on_the_same_disks(level: int, ending: str, tmp_path: Path) -> None:
    with unpacked(level, ending, tmp_path) as manifest:
        verified = CliRunner().invoke(app, ["verify", "brokers/broker-0"])
        assert verified.exit_code == 0, verified.output
        assert "no damage found" in verified.stdout

        with open_cluster() as log:
            check_features(log, manifest)
            if manifest.was_killed:
                check_stream(log, manifest)


@pytest.mark.slow
@pytest.mark.parametrize("level", levels_with("regrouped"))
def test_windows_and_joins_continue_with_the_records_between_their_stages(level: int, tmp_path: Path) -> None:
    with unpacked(level, "regrouped", tmp_path) as manifest, open_cluster() as log:
        regrouped.check(log, manifest)


@pytest.mark.slow
@pytest.mark.parametrize("level", ARCHIVE_LEVELS)
def test_work_continues_after_a_restore_from_the_archive(level: int, tmp_path: Path) -> None:
    with unpacked(level, "stopped", tmp_path) as manifest:
        restore_from_archive(manifest)
        with open_cluster() as log:
            check_features(log, manifest)


@pytest.mark.slow
@pytest.mark.parametrize("level", ARCHIVE_LEVELS)
def test_the_cluster_returns_to_a_restore_point(level: int, tmp_path: Path) -> None:
    with unpacked(level, "killed", tmp_path) as manifest:
        restore_from_archive(manifest, manifest.notes["point"])
        with open_cluster() as log:
            archive.check_at_point(log, manifest)


def check_features(log: raftlog.Log, manifest: Manifest) -> None:
    for feature in features_of(manifest.level):
        feature.check(log, manifest)


def check_stream(log: raftlog.Log, manifest: Manifest) -> None:
    """Check that the topic that was being written at the kill has all acknowledged records, without gaps."""
    numbers = [int(value) for value in values(log, "stream")]
    assert numbers == list(range(len(numbers)))
    assert len(numbers) >= manifest.notes["acknowledged"]
