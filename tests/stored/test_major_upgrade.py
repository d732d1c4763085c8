"""The upgrade from 1.9 needs consent once, and then copes with brokers that are absent or lost."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from typer.testing import CliRunner

from raftlog.cli.main import app
from raftlog.errors import IncompatibleVersion
from raftlog.testing import LocalCluster
from tests.stored.features import records
from tests.stored.fixture import BROKERS, LAST_LEVEL_OF_1X
from tests.stored.stored_kit import open_cluster, unpacked


def files_in(folder: Path) -> dict[Path, bytes]:
    """Return the content of every file but the locks, which only name the process that holds them."""
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file() and path.name != "LOCK"}


def start_without_consent() -> LocalCluster:
    return LocalCluster(BROKERS, data_dir=Path("brokers").absolute())


@pytest.mark.quick_cases("killed")
@pytest.mark.parametrize("ending", ["stopped", "killed"])
def test_a_start_without_consent_changes_nothing(ending: str, tmp_path: Path) -> None:
    with unpacked(LAST_LEVEL_OF_1X, ending, tmp_path):
        before = files_in(tmp_path)
        with pytest.raises(IncompatibleVersion, match="--upgrade"), start_without_consent():
            pass
        assert files_in(tmp_path) == before


@pytest.mark.slow
def test_a_broker_that_has_missed_the_upgrade_follows_without_consent(tmp_path: Path) -> None:
    with unpacked(LAST_LEVEL_OF_1X, "stopped", tmp_path) as manifest:
        shutil.move("brokers/broker-2", "absent")
        with open_cluster():
            pass
        shutil.rmtree("brokers/broker-2", ignore_errors=True)
        shutil.move("absent", "brokers/broker-2")

        with start_without_consent() as cluster:
            records.check(cluster.log, manifest)


@pytest.mark.slow
def test_a_forced_recovery_of_old_folders_still_needs_consent(tmp_path: Path) -> None:
    with unpacked(LAST_LEVEL_OF_1X, "stopped", tmp_path):
        for lost in ("broker-1", "broker-2"):
            shutil.rmtree(Path("brokers", lost))
        recovered = CliRunner().invoke(app, ["recover", "--yes", "--data-dir", "brokers"])
        assert recovered.exit_code == 0, recovered.output

        with pytest.raises(IncompatibleVersion, match="--upgrade"), start_without_consent():
            pass
        with open_cluster() as log:
            for topic in records.COMPRESSIONS:
                records.check_mixed_records(log, topic)
