"""Tests how nodes record data directories, and how a start without ``data_dir`` chooses among them."""

import asyncio
import os
import re
import shutil
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from raftlog.actors.nodes import data_dirs
from raftlog.actors.nodes.data_dirs import (
    State,
    check_explicit_data_dir,
    choose_data_dir,
    other_clusters_data_dirs,
    record_data_dir,
    recorded_data_dirs,
)
from raftlog.broker.bootstrap.founding import FoundingPlan, found
from raftlog.cli.advice import format_error_for_shell
from raftlog.errors import DataNotFound
from raftlog.storage.identity import find_identity
from raftlog.storage.real_disk import RealDisk

USUAL = "/usual"


@pytest.fixture(autouse=True)
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Set up a node with its own state folder and a fake advancing clock, on which no path counts as
    temporary.
    """
    monkeypatch.setenv("RAFTLOG_STATE_DIR", str(tmp_path / "state"))
    monkeypatch.setattr(data_dirs, "_is_temporary", lambda _: False)
    times = iter(range(1_000, 100_000))
    monkeypatch.setattr(data_dirs, "time", SimpleNamespace(time=lambda: next(times)))
    return tmp_path


def run_on(data_dir: str | Path, cluster: str = "c", cluster_id: str = "") -> str:
    """Simulate a broker starting in a directory, bootstrapping it if necessary, and return the
    cluster's id.
    """

    async def make() -> str:
        disk = RealDisk(data_dirs.resolve_data_dir(str(data_dir)) / "broker-0")
        try:
            identity = await find_identity(disk)
            return (identity or await found(disk, FoundingPlan.new(cluster, [0]), 0)).cluster_id
        finally:
            await disk.close()

    made = cluster_id or asyncio.run(make())
    record_data_dir(cluster, made, str(data_dir))
    return made


def chosen(cluster: str = "c") -> str:
    return choose_data_dir(cluster, USUAL, recorded_data_dirs(cluster, USUAL))


def test_a_new_cluster_is_bootstrapped_in_the_default_directory() -> None:
    assert chosen() == USUAL


def test_missing_data_can_be_restored_from_an_archive(node: Path) -> None:
    run_on(node / "a")
    shutil.rmtree(node / "a")
    known = recorded_data_dirs("c", USUAL)
    with pytest.raises(DataNotFound):
        choose_data_dir("c", USUAL, known)
    assert choose_data_dir("c", USUAL, known, is_archived=True) == USUAL
    away = msgspec.structs.replace(known[0], state=State.UNMOUNTED)
    with pytest.raises(DataNotFound, match="mount it"):
        choose_data_dir("c", USUAL, [away], is_archived=True)


def test_a_cluster_resumes_in_its_last_directory(node: Path) -> None:
    first = run_on(node / "a")
    second = run_on(node / "b")
    run_on(node / "other", cluster="d")
    assert chosen() == str(node / "b")
    assert other_clusters_data_dirs(second, recorded_data_dirs("c", USUAL)) == [str(node / "a")]
    run_on(node / "a")
    assert chosen() == str(node / "a")
    assert other_clusters_data_dirs(first, recorded_data_dirs("c", USUAL)) == [str(node / "b")]
    assert chosen("d") == str(node / "other")


def test_the_last_directory_is_remembered_even_if_the_clock_was_set_back(
    node: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_on(node / "a")
    monkeypatch.setattr(data_dirs, "time", SimpleNamespace(time=lambda: 1.0))
    for name in ("b", "c"):
        run_on(node / name)
        assert chosen() == str(node / name)


def test_the_error_for_missing_data_points_to_the_archive(node: Path) -> None:
    record_data_dir("c", run_on(node / "a"), str(node / "a"), "s3://key:secret@bucket/folder")
    shutil.rmtree(node / "a")
    with pytest.raises(DataNotFound) as caught:
        chosen()
    assert re.search(
        r"if the data is lost, `raftlog archive restore --archive \S*bucket/folder",
        format_error_for_shell(caught.value),
    )
    assert "secret" not in str(caught.value)


def test_moved_data_is_found_again_once_its_directory_is_given(node: Path) -> None:
    run_on(node / "a")
    (node / "a").rename(node / "b")
    with pytest.raises(DataNotFound, match=f"data in {node}/a, but the data is no longer there"):
        chosen()
    run_on(node / "b")
    assert chosen() == str(node / "b")


def test_other_data_in_a_recorded_directory_is_not_mistaken_for_the_clusters(node: Path) -> None:
    cluster_id = run_on(node / "a")
    shutil.rmtree(node / "a")
    run_on(node / "b")
    record_data_dir("c", cluster_id, str(node / "a"))
    run_on(node / "a", cluster_id="nobody's")
    with pytest.raises(DataNotFound, match=f"another cluster with that name has its data in {node}/b"):
        chosen()


def test_an_unmounted_volume_is_reported(node: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """When a disk is not mounted, its mount point is just an empty directory on the parent file system."""
    mounts = {str(node / "disk"), "/"}
    monkeypatch.setattr(os.path, "ismount", lambda path: str(path) in mounts)
    run_on(node / "disk" / "data")
    shutil.rmtree(node / "disk" / "data")
    assert [each.state for each in recorded_data_dirs("c", USUAL)] == [State.GONE]
    # The disk is still mounted, so raftlog assumes that the user deleted the data, and raises no error.
    check_explicit_data_dir("c", recorded_data_dirs("c", str(node / "disk" / "data")))
    mounts.remove(str(node / "disk"))
    with pytest.raises(DataNotFound, match=f"mounted at {node}/disk is missing: mount it"):
        chosen()
    with pytest.raises(DataNotFound, match="mount it"):
        check_explicit_data_dir("c", recorded_data_dirs("c", str(node / "disk" / "data")))
    check_explicit_data_dir("c", recorded_data_dirs("c", str(node / "elsewhere")))


def test_variables_in_the_data_dir_are_expanded_on_the_node(
    node: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DISK", str(node / "disk-1"))
    run_on("$DISK/data")
    assert chosen() == "$DISK/data"
    monkeypatch.setenv("DISK", str(node / "disk-2"))
    with pytest.raises(DataNotFound, match=f"data in {node}/disk-1/data, but its data_dir '\\$DISK/data'"):
        chosen()


def test_one_node_with_the_data_is_enough(node: Path) -> None:
    run_on(node / "a")
    here = recorded_data_dirs("c", USUAL)
    shutil.rmtree(node / "a")
    assert choose_data_dir("c", USUAL, recorded_data_dirs("c", USUAL) + here) == str(node / "a")


def test_the_record_of_a_deleted_temporary_folder_is_dropped(
    node: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(data_dirs, "_is_temporary", lambda path: path == str(node / "tmp"))
    run_on(node / "kept")
    run_on(node / "tmp")
    assert chosen() == str(node / "tmp")
    shutil.rmtree(node / "tmp")
    assert chosen() == str(node / "kept")


def test_damaged_or_unwritable_records_are_tolerated(node: Path, caplog: pytest.LogCaptureFixture) -> None:
    """A node still runs brokers if its records of data directories are damaged or cannot be written."""
    run_on(node / "a")
    (note,) = (node / "state" / "clusters").glob("*.json")
    note.write_bytes(b"{")
    assert chosen() == USUAL
    assert str(note) in caplog.text
    shutil.rmtree(node / "state")
    (node / "state").write_text("a file")
    run_on(node / "a")
    assert "specify it explicitly at the next start" in caplog.text
    assert chosen() == USUAL


def test_which_paths_count_as_temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(data_dirs.tempfile, "tempdir", None)
    assert data_dirs._is_temporary(str(tmp_path / "x"))
    assert data_dirs._is_temporary("/tmp/x")
    assert not data_dirs._is_temporary("/var/lib/x")
