"""A deployed program cannot keep a table in the folder that Ray replaces with each version."""

import pytest

from raftlog.client.work.protocol import VARIABLE
from raftlog.data.tables.durability import check_durable
from raftlog.data.tables.parquet import ParquetFolder
from raftlog.errors import ConfigError


@pytest.fixture
def folder(tmp_path, monkeypatch):
    folder = tmp_path / "session_1" / "runtime_resources" / "working_dir_files" / "_ray_pkg_0f"
    folder.mkdir(parents=True)
    monkeypatch.chdir(folder)
    monkeypatch.setenv(VARIABLE, "{}")
    return folder


def rejected(what):
    return pytest.raises(ConfigError, match=f"the {what} is inside the deployment's temporary folder")


def test_only_locations_in_the_folder_of_a_deployment_are_rejected(folder, tmp_path, monkeypatch):
    (folder / "link").symlink_to(tmp_path)
    for location in ("link/lake", "s3://bucket/lake", f"sqlite:///{tmp_path}/c.db", tmp_path.as_uri(), None):
        check_durable("table", location)
    for location in ("lake", str(folder), folder.as_uri(), "sqlite:///c.db", f"sqlite:///{folder}/c.db"):
        with rejected("table"):
            check_durable("table", location)
    monkeypatch.delenv(VARIABLE)
    check_durable("table", "lake")


def test_every_writer_checks_its_location(folder, tmp_path):
    delta = pytest.importorskip("raftlog.data.tables.delta", exc_type=ImportError)
    iceberg = pytest.importorskip("raftlog.data.tables.iceberg", exc_type=ImportError)
    with rejected("folder"):
        ParquetFolder("lake")
    with rejected("table"):
        delta.DeltaLog("lake")
    with rejected("catalog"):
        iceberg.IcebergTable("a.b", {"uri": "sqlite:///c.db", "warehouse": tmp_path.as_uri()})
    with rejected("warehouse"):
        iceberg.IcebergTable("a.b", {"uri": f"sqlite:///{tmp_path}/c.db", "warehouse": folder.as_uri()})
