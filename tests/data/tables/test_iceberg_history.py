"""Tests the offsets stored in an Iceberg table after other tools change its history, and their storage
cost.
"""

from __future__ import annotations

import json
from pathlib import Path
from random import Random
from typing import Any

import fastavro
import pyarrow as pa
import pyarrow.parquet
import pytest
from pyiceberg.manifest import DataFile, DataFileContent, FileFormat

from raftlog.data.tables.creation import Creation
from raftlog.data.tables.iceberg import IcebergTable, Written
from raftlog.data.tables.iceberg_data import read_data_file, write_data_files
from raftlog.data.tables.iceberg_removal import Removal
from raftlog.data.tables.positions import Place, Step
from raftlog.errors import ConfigError
from tests.data.tables.iceberg_kit import (
    NAME,
    HookedCatalog,
    expire,
    make_catalog,
    numbers,
    position,
    table_in,
    write,
    written,
)
from tests.data.tables.table_kit import TOPIC_ID, changes, patient, step

pytestmark = pytest.mark.filterwarnings("ignore:Delete operation")


@pytest.fixture
def catalog(tmp_path: Path) -> HookedCatalog:
    return make_catalog(tmp_path)


def write_batches(catalog: HookedCatalog, partitions: int, count: int = 3) -> list[Any]:
    """Append ``count`` batches of ten rows each, and return the table's snapshots."""
    table, places = table_in(catalog), [Place(TOPIC_ID, each) for each in range(partitions)]
    for start in range(0, 10 * count, 10):
        offsets = dict.fromkeys(places, start), dict.fromkeys(places, start + 10)
        table.append(written(table, range(start, start + 10)), Step("lake", {TOPIC_ID: "orders"}, *offsets))
    return table.load().metadata.snapshots


def roll_back(catalog: HookedCatalog, snapshot: Any) -> None:
    catalog.load_table(NAME).manage_snapshots().rollback_to_snapshot(snapshot.snapshot_id).commit()


def compact_and_expire(catalog: HookedCatalog) -> None:
    table = catalog.load_table(NAME)
    table.overwrite(table.scan().to_arrow())
    expire(catalog.load_table(NAME))


def set_properties(catalog: HookedCatalog, properties: dict[str, str]) -> None:
    catalog.load_table(NAME).transaction().set_properties(properties).commit_transaction()


def forget_metadata(catalog: HookedCatalog) -> None:
    """Delete the table's earlier metadata files, as would happen after a hundred more commits."""
    for each in catalog.load_table(NAME).metadata.metadata_log:
        Path(each.metadata_file.removeprefix("file://")).unlink()


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [1, 500])
def test_offsets_are_correct_after_rollback_compaction_and_expiry(
    catalog: HookedCatalog, partitions: int
) -> None:
    snapshots = write_batches(catalog, partitions)
    roll_back(catalog, snapshots[0])
    assert position(catalog) == 10
    compact_and_expire(catalog)
    assert position(catalog) == 10
    for each in snapshots:  # Java's snapshot expiry also deletes the manifest lists.
        Path(each.manifest_list.removeprefix("file://")).unlink()
    assert position(catalog) == 10
    write(catalog, 10, 40)
    assert numbers(catalog) == [*range(40)]


@pytest.mark.slow
def test_a_catalog_that_sends_only_the_newest_snapshot(catalog: HookedCatalog, monkeypatch: Any) -> None:
    roll_back(catalog, write_batches(catalog, 1)[0])
    write(catalog, 0, 1, group="other")
    table = catalog.load_table(NAME)
    table.metadata = table.metadata.model_copy(update={"snapshots": [table.current_snapshot()]})
    monkeypatch.setattr(catalog, "load_table", lambda _: table)
    assert position(catalog) == 10


@pytest.mark.slow
def test_inconclusive_history_causes_a_warning_or_an_error(
    catalog: HookedCatalog, caplog: pytest.LogCaptureFixture
) -> None:
    newest = write_batches(catalog, 1)[-1]
    compact_and_expire(catalog)
    assert (position(catalog), caplog.text) == (30, "")
    forget_metadata(catalog)
    assert position(catalog) == 30
    assert "correct unless they were rolled back" in caplog.text
    catalog.load_table(NAME).delete("number < 5")
    with pytest.raises(ConfigError, match="25 rows instead of 30") as raised:
        position(catalog)
    assert f"'raftlog.not-rolled-back.lake' to '{newest.snapshot_id}'" in str(raised.value.hint)
    set_properties(catalog, {"raftlog.not-rolled-back.lake": str(newest.snapshot_id)})
    assert position(catalog) == 30


@pytest.mark.slow
def test_a_snapshot_does_not_grow_with_the_partitions(catalog: HookedCatalog) -> None:
    set_properties(catalog, {"write.metadata.previous-versions-max": "2"})
    snapshots = write_batches(catalog, 500, count=5)
    assert max(len(each.summary["raftlog.offsets.lake"]) for each in snapshots) < 20
    folder = Path(snapshots[0].manifest_list.removeprefix("file://")).parent
    assert len(list(folder.glob("*.metadata.json"))) == 3
    with open(snapshots[-1].manifest_list.removeprefix("file://"), "rb") as file:
        assert len(list(fastavro.reader(file))) == 5, (
            "other Avro readers should be able to read the manifest list"
        )
    roll_back(catalog, snapshots[1])
    assert position(catalog) == 20, "the offsets should be found without that snapshot's metadata file"


@pytest.mark.slow
def test_many_partitions_take_no_more_metadata_than_one(tmp_path: Path) -> None:
    """Compare the metadata size for 500 partitions and for one, after 80 commits.

    With 500 partitions, the offsets add a constant size per commit. With one, they are stored in the snapshot
    summary, and every metadata file repeats all summaries, so each commit adds more than the last. If 500
    partitions take less space after 80 commits, they therefore also do after a day's 1,440.
    """

    def size_after(commits: int, partitions: int) -> int:
        folder, random = tmp_path / f"{partitions:03}", Random(0)
        table = table_in(make_catalog(folder))
        starts = {Place(TOPIC_ID, each): 10**7 for each in range(partitions)}
        for _ in range(commits):
            ends = {place: at + random.randrange(900, 1100) for place, at in starts.items()}
            table.append(written(table, range(0)), Step("lake", {TOPIC_ID: "orders"}, starts, ends))
            starts = ends
        assert table.positions(step(0, 0)).offsets == starts
        return sum(each.stat().st_size for each in folder.glob("**/metadata/*"))

    assert size_after(80, 500) <= size_after(80, 1)


def test_rows_that_a_delete_file_names_do_not_come_back(catalog: HookedCatalog, tmp_path: Path) -> None:
    write(catalog, 0, 5)
    table = catalog.load_table(NAME)
    (task,) = table.scan().plan_files()
    path = str(tmp_path / "deletes.parquet")
    pyarrow.parquet.write_table(pa.table({"file_path": [task.file.file_path] * 2, "pos": [1, 3]}), path)
    kind = {"content": DataFileContent.POSITION_DELETES, "file_format": FileFormat.PARQUET}
    task.delete_files = {DataFile.from_args(file_path=path, **kind)}
    assert read_data_file(table, task, table.schema())["number"].to_pylist() == [0, 2, 4]


@pytest.mark.slow
def test_tables_own_metadata_retention_setting_is_respected(catalog: HookedCatalog) -> None:
    set_properties(catalog, {"write.metadata.delete-after-commit.enabled": "false"})
    write(catalog, 0, 1)
    assert catalog.load_table(NAME).properties["write.metadata.delete-after-commit.enabled"] == "false"


@pytest.mark.slow
def test_table_of_an_earlier_release_is_resumed(catalog: HookedCatalog) -> None:
    """The old format has all offsets in each snapshot summary, and no row count in the table property."""
    table = catalog.load_table(NAME)
    for end in (10, 20):
        positions = {TOPIC_ID: {"topic": "orders", "offsets": dict.fromkeys(map(str, range(100)), end)}}
        table.append(
            pa.table({"number": range(end - 10, end)}), {"raftlog.offsets.lake": json.dumps(positions)}
        )
    kept = {"snapshot": table.metadata.current_snapshot_id, "positions": positions}
    set_properties(catalog, {"raftlog.offsets.lake": json.dumps(kept)})
    write(catalog, 20, 30)
    roll_back(catalog, table.metadata.snapshots[0])
    write(catalog, 10, 40)
    assert numbers(catalog) == [*range(40)]


@pytest.mark.quick_cases(0)
@pytest.mark.parametrize("rows", [0, 10])
def test_a_branch_has_its_own_rows_and_offsets(catalog: HookedCatalog, rows: int) -> None:
    if rows:
        write(catalog, 0, rows)
    branch = IcebergTable(NAME, catalog, patient(), branch="audit")
    branch.append(written(branch, range(rows, 20)), step(rows, 20))
    table = catalog.load_table(NAME)
    head = table.metadata.refs["audit"].snapshot_id
    assert sorted(table.scan(snapshot_id=head).to_arrow()["number"].to_pylist()) == [*range(20)]
    assert branch.positions(step(0, 0)).offsets == {Place(TOPIC_ID, 0): 20}
    assert (numbers(catalog), position(catalog)) == ([*range(rows)], rows or None)
    table.manage_snapshots().set_current_snapshot(head).commit()
    assert position(catalog) == 20, "publishing the branch should also publish its offsets"


def test_null_is_not_an_empty_list(catalog: HookedCatalog) -> None:
    item = pa.struct({"n": pa.int64()})
    schema = pa.schema({"number": pa.int64(), "items": pa.list_(item), "by": pa.map_(pa.string(), item)})
    rows = {
        "number": [0, 1, 2, 3],
        "items": [[], None, [], [{"n": 1}]],
        "by": [[], None, [], [("a", {"n": 1})]],
    }
    table = table_in(catalog)
    table.add_columns(schema)
    loaded = table.load()
    table.append(
        Written(write_data_files(pa.table(rows, schema), loaded.metadata, loaded.io), loaded.metadata), None
    )
    table.append(Written([], loaded.metadata, Removal(changes([], [0]).keys)), None)
    (task,) = table.load().scan().plan_files()
    found = pyarrow.parquet.read_table(task.file.file_path.removeprefix("file://")).to_pydict()
    assert found == {name: values[1:] for name, values in rows.items()}


@pytest.mark.slow
def test_upserts_apply_to_the_table_as_it_is_at_commit_time(catalog: HookedCatalog) -> None:
    write(catalog, 0, 5)
    write(catalog, 5, 10)

    def overtake(commit: Any) -> Any:
        write(catalog, 0, 3, group="other")
        return commit()

    catalog.hooks = [overtake]
    table = table_in(catalog)
    new = written(table, range(2, 3))
    table.append(Written(new.files, new.metadata, Removal(changes([2], [1, 99]).keys)), step(10, 13))
    assert (numbers(catalog), position(catalog)) == ([0, 0, *range(2, 10)], 13)
    assert len(table.load().metadata.snapshots) == 4


@pytest.mark.parametrize(
    ("by", "error"), [("day(nothing)", "names 'nothing'"), ("day(number)", "cannot create table")]
)
def test_failed_table_creation_is_a_config_error(catalog: HookedCatalog, by: str, error: str) -> None:
    table = IcebergTable("shop.new", catalog, patient(), creation=Creation(None, (by,)))
    with pytest.raises(ConfigError, match=error):
        table.add_columns(pa.schema({"number": pa.int64()}))
    assert table.find() is None
