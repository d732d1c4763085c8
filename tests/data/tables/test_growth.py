"""One more batch costs an aged table no more than a young one. The tests count files and bytes, not time."""

from __future__ import annotations

import json
import os
import time
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pyarrow as pa
import pytest
from deltalake import DeltaTable
from pyiceberg.io.pyarrow import PyArrowFile

import raftlog
from raftlog.archive.folder_bucket import FolderBucket
from raftlog.data.group_tables import GroupProgress, TableRange
from raftlog.data.tables import delta, iceberg, iceberg_expiry, parquet
from raftlog.data.tables.delta import DeltaLog
from raftlog.data.tables.history import parse_keep_history
from raftlog.data.tables.iceberg import IcebergTable, Written
from raftlog.data.tables.iceberg_removal import Removal
from raftlog.data.tables.parquet import ParquetFolder, file_prefix, parquet_files
from raftlog.data.tables.positions import Place
from raftlog.errors import ConfigError
from raftlog.model.table_findings import parse_long_history
from tests.data.tables import iceberg_kit
from tests.data.tables.delta_kit import numbers as delta_numbers
from tests.data.tables.delta_kit import written
from tests.data.tables.iceberg_kit import NAME, make_catalog, numbers, position
from tests.data.tables.local_kit import Feed, kinds
from tests.data.tables.table_kit import TOPIC_ID, patient, step


@pytest.mark.parametrize("given", [0, -1, True, "soon", float("nan"), float("inf"), [1]])
def test_keep_history_must_be_a_duration(given: Any) -> None:
    assert parse_keep_history("1h") == 3600
    with pytest.raises(ConfigError, match="keep_history"):
        parse_keep_history(given)


@pytest.mark.slow
@kinds("iceberg")
def test_health_names_the_option_until_the_history_is_short(
    feed: Feed, monkeypatch: pytest.MonkeyPatch
) -> None:
    def advice() -> list[str]:
        return [each.do for each in raftlog.health(feed.log).problems if each.kind == "table_history"]

    monkeypatch.setattr(iceberg, "LONG_HISTORY_SNAPSHOTS", 2)
    monkeypatch.setattr(iceberg_expiry, "EXPIRED_AT_ONCE_MIN", 1)
    assert [feed.step({"n": n}).long_history for n in range(4)] == [False, False, False, True]
    assert ["keep_history=" in each for each in advice()] == [True]
    monkeypatch.setattr(iceberg, "time", SimpleNamespace(time=lambda: time.time() + 7200))
    assert [feed.step({"n": n}, keep_history="1h").long_history for n in range(2)] == [True, False]
    assert advice() == []


def test_another_table_does_not_clear_the_report_of_a_long_history() -> None:
    progress = GroupProgress(0).with_table(0, "a" * 12, TableRange(0, 0)).with_history("a" * 12, True, 7)
    metadata = progress.with_history("b" * 12, False, 8).to_commit()[1]
    assert parse_long_history(metadata) == ("a" * 12, 7)


# -- Iceberg -------------------------------------------------------------------------------------------------


@pytest.fixture
def catalog(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Provide a table whose limits are so small that a few commits reach them."""
    monkeypatch.setattr(iceberg_expiry, "EXPIRED_AT_ONCE_MIN", 2)
    catalog = make_catalog(tmp_path)
    with catalog.load_table(NAME).transaction() as txn:
        txn.set_properties(
            {"commit.manifest.min-count-to-merge": "4", "write.metadata.previous-versions-max": "2"}
        )
    return catalog


def append(catalog: Any, at: int, group: str = "lake", keep_s: float | None = -60, **options: Any) -> None:
    """Write the row ``at``, and delete the row ``replaces``. By default, every earlier snapshot is old."""
    replaces = options.pop("replaces", None)
    table = IcebergTable(NAME, catalog, patient(), keep_history_s=keep_s, **options)
    files = iceberg_kit.written(table, range(at, at + 1))
    removal = None if replaces is None else Removal(pa.table({"number": pa.array([replaces], pa.int64())}))
    table.append(Written(files.files, files.metadata, removal), step(at, at + 1, group))


def files_in(folder: Path, pattern: str) -> list[Path]:
    return [each for each in folder.rglob(pattern) if each.is_file()]


@pytest.mark.slow
@pytest.mark.parametrize("is_upsert", [False, True])
def test_iceberg_batches_cost_the_same_at_any_age(
    catalog: Any, is_upsert: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    used: Counter[str] = Counter()
    for method, given in (("open", PyArrowFile.open), ("create", PyArrowFile.create)):

        def count(self: Any, *args: Any, real: Any = given, **kwargs: Any) -> Any:
            used["files"] += 1
            used["bytes read"] += len(self) if self.exists() else 0
            return real(self, *args, **kwargs)

        monkeypatch.setattr(PyArrowFile, method, count)
    rounds = []
    for at in range(36):
        append(catalog, at, replaces=at - 1 if is_upsert and at % 2 else None)
        if at % 6 == 5:
            rounds.append(used.copy())
            used.clear()

    # The merged manifest grows with the live files, until it has Iceberg's target size. With upserts, the
    # bytes of one round also vary by a tenth from run to run.
    early = rounds[1] + rounds[2]
    late = rounds[-2] + rounds[-1]
    assert late["files"] <= 1.2 * early["files"], rounds
    assert late["bytes read"] <= (1.4 if is_upsert else 1.2) * early["bytes read"], rounds
    assert numbers(catalog) == list(range(1, 36, 2) if is_upsert else range(36))
    assert position(catalog) == 36
    assert not caplog.text


@pytest.mark.slow
def test_iceberg_expiry_deletes_only_the_files_that_nothing_uses(catalog: Any, tmp_path: Path) -> None:
    append(catalog, 0)
    table = catalog.load_table(NAME)
    table.manage_snapshots().create_tag(table.metadata.current_snapshot_id, "first").commit()
    for at in range(1, 9):
        append(catalog, at, replaces=at - 1)
    table = catalog.load_table(NAME)
    assert len(table.snapshots()) <= 3
    assert table.scan().use_ref("first").to_arrow()["number"].to_pylist() == [0]
    assert all(len(table.scan(snapshot_id=each.snapshot_id).to_arrow()) == 1 for each in table.snapshots())
    assert len(files_in(tmp_path, "snap-*.avro")) == len(table.snapshots())
    assert len(files_in(tmp_path, "*.parquet")) <= len(table.snapshots()) + 1


@pytest.mark.slow
def test_iceberg_keeps_recent_snapshots_and_all_without_consent(catalog: Any) -> None:
    for at in range(6):
        append(catalog, at, keep_s=None if at < 5 else 3600)
    assert len(catalog.load_table(NAME).snapshots()) == 6


@pytest.mark.slow
def test_iceberg_expiry_leaves_other_branches_and_shared_files_alone(catalog: Any, tmp_path: Path) -> None:
    with catalog.load_table(NAME).transaction() as txn:
        txn.set_properties({"gc.enabled": "false"})
    for at in range(3):
        append(catalog, at, keep_s=None)
    main = {each.snapshot_id for each in catalog.load_table(NAME).snapshots()}
    for at in range(3, 9):
        append(catalog, at, branch="audit")
    left = {each.snapshot_id for each in catalog.load_table(NAME).snapshots()}
    assert main < left
    assert len(left) <= 5
    assert len(files_in(tmp_path, "snap-*.avro")) == 9


@pytest.mark.slow
def test_offsets_of_an_idle_pipeline_survive_iceberg_expiry(
    catalog: Any, caplog: pytest.LogCaptureFixture
) -> None:
    append(catalog, 100, "idle")
    append(catalog, 101, "idle")
    append(catalog, 0, replaces=100)
    append(catalog, 1, replaces=101)
    for at in range(2, 9):  # The table ends up with fewer rows, as it would after a rollback.
        append(catalog, at, replaces=at - 1)
        if at == 5:
            catalog.load_table(NAME).delete("number == 0")
    assert position(catalog, "idle") == 102
    assert not caplog.text


@pytest.mark.slow
def test_a_rollback_after_iceberg_expiry_rolls_the_offsets_back(catalog: Any) -> None:
    append(catalog, 100, "idle")
    for at in range(6):
        append(catalog, at)
    table = catalog.load_table(NAME)
    before = table.metadata.current_snapshot_id
    append(catalog, 101, "idle", keep_s=None)
    catalog.load_table(NAME).manage_snapshots().rollback_to_snapshot(before).commit()
    assert position(catalog, "idle") == 101
    for at in range(6, 10):
        append(catalog, at)
    assert position(catalog, "idle") == 101


@pytest.mark.slow
def test_iceberg_reports_a_long_history_until_it_is_shortened(
    catalog: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(iceberg, "LONG_HISTORY_SNAPSHOTS", 3)
    table, found = IcebergTable(NAME, catalog), []
    for at in range(5):
        append(catalog, at, keep_s=None if at < 4 else -60)
        table.positions(step(None, 0))
        found.append(table.has_long_history)
    assert found == [False, False, False, True, False]


# -- Delta ---------------------------------------------------------------------------------------------------


@pytest.fixture
def uri(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setattr(delta, "UPKEEP_INTERVAL_VERSIONS", 8)
    DeltaTable.create(str(tmp_path), pa.schema([("number", pa.int64())]))
    return str(tmp_path)


def commit(uri: str, at: int, group: str = "lake", keep_s: float | None = 60) -> None:
    """Write the row ``at``, after making all earlier log entries an hour old."""
    for each in Path(uri, "_delta_log").iterdir():
        os.utime(each, (time.time() - 3600,) * 2)
    table = DeltaLog(uri, None, patient(), keep_history_s=keep_s)
    table.append(written(uri, range(at, at + 1)), step(at, at + 1, group))


def delta_position(uri: str, group: str) -> int:
    return DeltaLog(uri).positions(step(None, 0, group)).offsets[Place(TOPIC_ID, 0)]


@pytest.mark.slow
def test_delta_batches_cost_the_same_at_any_age(uri: str, caplog: pytest.LogCaptureFixture) -> None:
    """deltalake does its I/O in Rust. Each write lists the whole log, and loads every data file's entry."""
    commit(uri, 100, "idle")
    sizes = []
    for at in range(42):
        commit(uri, at)
        log = files_in(Path(uri, "_delta_log"), "*")
        sizes.append((len(log), len(DeltaTable(uri).file_uris())))
    assert all(
        max(each[n] for each in sizes[-14:]) <= max(each[n] for each in sizes[:14]) + 1 for n in (0, 1)
    )
    assert delta_numbers(uri) == [*range(42), 100]
    assert (delta_position(uri, "lake"), delta_position(uri, "idle")) == (42, 101)
    assert not caplog.text


def test_delta_deletes_replaced_files_once_they_are_old(uri: str) -> None:
    for name, age_s in (("old", 5400), ("recent", 60), ("uncommitted", None)):
        Path(uri, f"{name}.parquet").touch()
        if age_s is not None:
            at_ms = int(1000 * (time.time() - age_s))
            remove = {"remove": {"path": f"{name}.parquet", "deletionTimestamp": at_ms, "dataChange": True}}
            Path(uri, f"_delta_log/{DeltaTable(uri).version() + 1:020}.json").write_text(json.dumps(remove))
    commit(uri, 0)
    left = {each.stem for each in Path(uri).glob("*.parquet")}
    assert left & {"old", "recent", "uncommitted"} == {"recent", "uncommitted"}


def test_a_delta_write_does_not_list_the_history(uri: str, monkeypatch: pytest.MonkeyPatch) -> None:
    commit(uri, 0, keep_s=None)
    monkeypatch.delattr(DeltaTable, "history")
    commit(uri, 1, keep_s=None)
    assert DeltaTable(uri).metadata().configuration == {}
    assert len(files_in(Path(uri, "_delta_log"), "*.json")) == 3


@pytest.mark.slow
def test_a_delta_restore_that_has_left_the_log_is_not_overlooked(uri: str) -> None:
    commit(uri, 0, keep_s=None)
    commit(uri, 100, "idle", keep_s=None)
    commit(uri, 101, "idle", keep_s=None)
    DeltaTable(uri).restore(2)
    assert delta_position(uri, "idle") == 101
    for at in range(1, 20):
        commit(uri, at)
    assert delta_position(uri, "lake") == 20
    with pytest.raises(ConfigError, match="was restored in version 4"):
        delta_position(uri, "idle")


@pytest.mark.slow
def test_delta_reports_a_long_history_until_it_is_shortened(
    uri: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(delta, "LONG_HISTORY_VERSIONS", 6)
    monkeypatch.setattr(delta, "UPKEEP_INTERVAL_VERSIONS", 1)
    table, found = DeltaLog(uri), []
    for at in range(8):  # The log can be cut only at an old checkpoint, so that takes two rounds of upkeep.
        commit(uri, at, keep_s=None if at < 6 else 60)
        table.positions(step(None, 0))
        found.append(table.has_long_history)
    assert found == [False] * 5 + [True, True, False]


# -- Parquet -------------------------------------------------------------------------------------------------


def add_file(path: Path, at: int) -> str:
    folder, batch = ParquetFolder(str(path)), step(at, at + 1)
    folder.positions(batch), folder.columns("lake")
    name = folder.write("lake", b"rows", file_prefix(batch))
    folder.append(parquet.Written([name], pa.schema([]), file_prefix(batch)), batch)
    return f"{path}/{name}"


@pytest.fixture
def small_summaries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parquet, "SUMMARY_EVERY", 4)
    monkeypatch.setattr(parquet, "FULL_SUMMARIES_UNTIL", 8)


@pytest.mark.slow
@pytest.mark.usefixtures("small_summaries")
def test_parquet_batches_cost_the_same_at_any_age(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    used = SimpleNamespace(listed=0, read=0)
    walk, read = FolderBucket._walk, FolderBucket.read

    def counted_walk(*args: Any) -> Any:
        found = list(walk(*args))
        used.listed += len(found)
        return iter(found)

    async def counted_read(*args: Any) -> Any:
        data = await read(*args)
        used.read += len(data)
        return data

    monkeypatch.setattr(FolderBucket, "_walk", counted_walk)
    monkeypatch.setattr(FolderBucket, "read", counted_read)
    files, rounds = [], []
    for start in range(0, 48, 4):
        used.listed = used.read = 0
        files += [add_file(tmp_path, at) for at in range(start, start + 4)]
        rounds.append((used.listed, used.read))
    assert rounds[-1] == rounds[4]
    assert parquet_files(str(tmp_path)) == files
    assert not files_in(tmp_path / parquet.PENDING, "*")
    last = (tmp_path / parquet._manifest("lake", 48)).read_bytes()
    released = msgspec.defstruct("Manifest", [("earlier", list[str] | None, None)])
    with pytest.raises(msgspec.ValidationError):  # Release 1.2 must fail rather than overlook files.
        msgspec.json.decode(last, type=released)


def test_parquet_removes_the_files_of_other_attempts_without_listing_the_rest(tmp_path: Path) -> None:
    files = [add_file(tmp_path, 0)]
    ParquetFolder(str(tmp_path)).write("lake", b"lost", file_prefix(step(1, 5)))
    assert all(each.stat().st_size for each in files_in(tmp_path, "*.parquet")), "a marker is not a data file"
    files.append(add_file(tmp_path, 1))
    assert {str(each) for each in files_in(tmp_path, "*.parquet")} == set(files)
