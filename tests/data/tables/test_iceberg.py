"""Commits to an Iceberg table write each row once, despite concurrent writers and catalog failures."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from typing import Any

import pyarrow as pa
import pytest
from pyiceberg.exceptions import CommitFailedException, CommitStateUnknownException, ForbiddenError
from pyiceberg.table import Table

from raftlog.data.tables.iceberg import IcebergTable
from raftlog.errors import Busy, CommitInDoubt, ConfigError, StaleOffsets, TransactionAborted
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
from tests.data.tables.table_kit import step

Commit = Callable[[], Any]


@pytest.fixture
def catalog(tmp_path: Path) -> HookedCatalog:
    return make_catalog(tmp_path)


def lose_answer(commit: Commit) -> Any:
    commit()
    raise CommitStateUnknownException("504")


def lose_request(commit: Commit) -> Any:
    raise ConnectionError("reset")


def repeat_request(commit: Commit) -> Any:
    """Commit twice, as a proxy would that resends a request after losing the response."""
    commit()
    return commit()


@pytest.mark.slow
def test_rows_and_offsets_are_one_snapshot(catalog: HookedCatalog) -> None:
    write(catalog, 0, 10)
    write(catalog, 10, 30)
    assert numbers(catalog) == [*range(30)]
    assert position(catalog) == 30
    table = catalog.load_table(NAME)
    assert len(table.metadata.snapshots) == 2
    snapshot = table.current_snapshot()
    assert snapshot is not None
    assert snapshot.summary is not None
    positions = {"0a" * 16: {"topic": "orders", "offsets": {"0": 30}}}
    assert json.loads(snapshot.summary["raftlog.offsets.lake"]) == positions
    kept = json.loads(table.properties["raftlog.offsets.lake"])
    assert kept == {"snapshot": snapshot.snapshot_id, "positions": positions, "rows": 30}


@pytest.mark.slow
@pytest.mark.parametrize("start", [0, 20, 40])
def test_rows_must_start_at_the_tables_offsets(catalog: HookedCatalog, start: int) -> None:
    write(catalog, 0, 30)
    with pytest.raises(StaleOffsets, match=r"table shop\.orders is at offset 30 of orders\[0\]") as raised:
        write(catalog, start, 50)
    assert not raised.value.indeterminate
    assert numbers(catalog) == [*range(30)]


@pytest.mark.slow
def test_commit_without_rows_advances_the_offsets(catalog: HookedCatalog) -> None:
    write(catalog, 0, 5)
    table = table_in(catalog)
    table.append(written(table, range(0)), step(5, 100))
    assert position(catalog) == 100
    assert numbers(catalog) == [*range(5)]


@pytest.mark.slow
@pytest.mark.parametrize("fault", [lose_answer, lose_request, repeat_request])
def test_catalog_faults_cause_no_loss_or_duplicates(catalog: HookedCatalog, fault: Any) -> None:
    write(catalog, 0, 10)
    catalog.hooks = [fault, fault]
    write(catalog, 10, 20)
    assert numbers(catalog) == [*range(20)]
    assert position(catalog) == 20
    write(catalog, 20, 30)
    assert numbers(catalog) == [*range(30)], "the data files that the manifests list should still exist"


def test_garbled_catalog_response_is_not_treated_as_a_rejection(catalog: HookedCatalog) -> None:
    def garble(commit: Commit) -> Any:
        commit()
        raise ValueError("this is no JSON")

    catalog.hooks = [garble]
    write(catalog, 0, 10)
    assert numbers(catalog) == [*range(10)]


@pytest.mark.quick_cases("False")
@pytest.mark.parametrize("first", [True, False])
def test_a_commit_that_is_late_succeeds_once(catalog: HookedCatalog, first: bool) -> None:
    """A commit that timed out reaches the catalog later, either before or after the retry."""
    write(catalog, 0, 10)
    late: list[Commit] = []

    def delay(commit: Commit) -> Any:
        late.append(commit)
        raise TimeoutError("no answer")

    def meet(commit: Commit) -> Any:
        if first:
            late[0]()
            return commit()
        answer = commit()
        with pytest.raises(CommitFailedException):
            late[0]()
        return answer

    catalog.hooks = [delay, meet]
    write(catalog, 10, 20)
    assert not catalog.hooks
    assert numbers(catalog) == [*range(20)]
    assert position(catalog) == 20


@pytest.mark.slow
def test_only_one_of_two_programs_for_a_group_commits(catalog: HookedCatalog) -> None:
    """The second program commits during the first one's commit. The first is rejected, and then finds that
    its offsets are stale.
    """

    def overtake(commit: Commit) -> Any:
        write(catalog, 0, 15)
        return commit()

    catalog.hooks = [overtake]
    with pytest.raises(StaleOffsets, match="at offset 15"):
        write(catalog, 0, 10)
    assert numbers(catalog) == [*range(15)]


@pytest.mark.slow
def test_pipelines_of_other_names_both_commit(catalog: HookedCatalog) -> None:
    def overtake(commit: Commit) -> Any:
        write(catalog, 0, 15, group="other")
        return commit()

    catalog.hooks = [overtake]
    write(catalog, 0, 10)
    assert numbers(catalog) == sorted([*range(10), *range(15)])
    assert (position(catalog), position(catalog, "other")) == (10, 15)


@pytest.mark.slow
def test_catalog_that_never_responds_leaves_the_commit_in_doubt(catalog: HookedCatalog) -> None:
    table = table_in(catalog)
    rows = written(table, range(10))
    catalog.hooks = [lose_request] * 1000
    with pytest.raises(CommitInDoubt, match="reset"):
        table.append(rows, step(0, 10))
    catalog.hooks = []
    assert position(catalog) is None
    write(catalog, 0, 10)
    assert numbers(catalog) == [*range(10)]


@pytest.mark.slow
def test_constant_commit_conflicts_raise_busy(catalog: HookedCatalog) -> None:
    def conflict(commit: Commit) -> Any:
        raise CommitFailedException("somebody was first")

    catalog.hooks = [conflict] * 1000
    with pytest.raises(Busy, match="somebody was first"):
        write(catalog, 0, 10)


def test_rejected_commit_is_not_retried(catalog: HookedCatalog) -> None:
    def forbid(commit: Commit) -> Any:
        raise ForbiddenError("you may not")

    catalog.hooks = [forbid, lose_request]
    with pytest.raises(ForbiddenError):
        write(catalog, 0, 10)
    assert len(catalog.hooks) == 1


@pytest.mark.slow
def test_recreated_topic_is_read_from_its_start(catalog: HookedCatalog) -> None:
    write(catalog, 0, 10)
    write(catalog, 0, 5, topic_id="0b" * 16)
    assert position(catalog, topic_id="0b" * 16) == 5
    assert position(catalog) is None, "the offsets of the deleted topic should be dropped"
    assert numbers(catalog) == sorted([*range(10), *range(5)])


# -- what others do to the table -----------------------------------------------------------------------------


@pytest.mark.slow
def test_offsets_survive_compaction_and_snapshot_expiry(catalog: HookedCatalog) -> None:
    for start in range(0, 30, 10):
        write(catalog, start, start + 10)
    table = catalog.load_table(NAME)
    table.overwrite(table.scan().to_arrow())
    assert position(catalog) == 30
    table = catalog.load_table(NAME)
    expire(table)
    assert len(table.refresh().metadata.snapshots) == 1
    assert position(catalog) == 30
    write(catalog, 30, 40)
    assert numbers(catalog) == [*range(40)]


@pytest.mark.slow
def test_lost_response_causes_no_duplicates_after_its_snapshot_expired(catalog: HookedCatalog) -> None:
    def lose(commit: Commit) -> Any:
        commit()
        write(catalog, 0, 1, group="other")
        expire(catalog.load_table(NAME))
        raise TimeoutError

    catalog.hooks = [lose]
    write(catalog, 0, 10)
    assert numbers(catalog) == [0, *range(10)]


def roll_back(catalog: HookedCatalog, table: Table) -> None:
    """Roll the table back to the snapshot that was current when ``table`` was loaded."""
    snapshot = table.metadata.current_snapshot_id
    assert snapshot is not None
    catalog.load_table(NAME).manage_snapshots().rollback_to_snapshot(snapshot).commit()


@pytest.mark.slow
def test_a_table_that_is_rolled_back_gets_its_rows_again(catalog: HookedCatalog) -> None:
    write(catalog, 0, 10)
    table = catalog.load_table(NAME)
    write(catalog, 10, 20)
    roll_back(catalog, table)
    assert position(catalog) == 10
    write(catalog, 10, 30)
    assert numbers(catalog) == [*range(30)]


def test_rollback_to_before_the_pipelines_first_commit_is_an_error(catalog: HookedCatalog) -> None:
    write(catalog, 0, 10, group="other")
    table = catalog.load_table(NAME)
    write(catalog, 0, 20)
    roll_back(catalog, table)
    with pytest.raises(ConfigError, match="was rolled back to before the first rows"):
        position(catalog)
    write(catalog, 0, 20, group="lake-2")
    assert position(catalog, "lake-2") == 20


def test_recreated_table_gets_no_files_written_for_the_old_one(catalog: HookedCatalog) -> None:
    table = table_in(catalog)
    rows = written(table, range(10))
    catalog.drop_table(NAME)
    catalog.create_table(NAME, schema=pa.schema([("other", pa.int64()), ("number", pa.int64())]))
    with pytest.raises(TransactionAborted, match="was recreated, was repartitioned"):
        table.append(rows, step(0, 10))


def test_recreated_column_gets_no_values_written_for_the_old_one(catalog: HookedCatalog) -> None:
    table = table_in(catalog)
    table.add_columns(pa.schema([("city", pa.string())]))
    rows = written(table, range(10), city="Bonn")
    with catalog.load_table(NAME).update_schema(allow_incompatible_changes=True) as update:
        update.delete_column("city")
    table.add_columns(pa.schema([("city", pa.string())]))
    with pytest.raises(TransactionAborted, match="lost columns"):
        table.append(rows, step(0, 10))


@pytest.mark.slow
def test_a_table_gains_columns(catalog: HookedCatalog) -> None:
    write(catalog, 0, 2)
    table = table_in(catalog)
    schema = pa.schema([("number", pa.int64()), ("city", pa.string()), ("nothing", pa.null())])

    def overtake(commit: Commit) -> Any:
        with catalog.load_table(NAME).update_schema() as update:
            update.union_by_name(pa.schema([("zone", pa.string())]))
        return commit()

    catalog.hooks = [overtake]
    table.add_columns(schema)
    assert catalog.load_table(NAME).schema().column_names == ["number", "zone", "city"]
    before = catalog.load_table(NAME).metadata
    table.add_columns(schema)
    assert catalog.load_table(NAME).metadata == before
    table.append(written(table, range(2, 4), city="Bonn"), step(2, 4))
    rows = catalog.load_table(NAME).scan().to_arrow().sort_by("number").to_pydict()
    assert rows["city"] == [None, None, "Bonn", "Bonn"]
    with pytest.raises(ConfigError, match="cannot have the columns"):
        table.add_columns(pa.schema([("took", pa.duration("s"))]))


def test_missing_or_invalid_table_is_a_config_error(catalog: HookedCatalog) -> None:
    with pytest.raises(ConfigError, match=r"there is no table shop\.bills: .*catalog\.create_table"):
        IcebergTable("shop.bills", catalog).load()


# -- combined faults -----------------------------------------------------------------------------------------


class Killed(BaseException):
    """Raised to simulate the death of the program."""


def die_before(commit: Commit) -> Any:
    raise Killed


def die_after(commit: Commit) -> Any:
    commit()
    raise Killed


@pytest.mark.slow
def test_concurrent_programs_write_each_row_once_per_group(tmp_path: Path) -> None:
    """Four programs write concurrently, two for each of two groups."""
    make_catalog(tmp_path)

    def run(group: str) -> None:
        catalog = make_catalog(tmp_path)
        while (start := position(catalog, group) or 0) < 40:
            with contextlib.suppress(StaleOffsets):
                write(catalog, start, start + 10, group)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(run, ["lake", "lake", "other", "other"]))
    assert numbers(make_catalog(tmp_path)) == sorted([*range(40)] * 2)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_each_row_is_written_once(tmp_path: Path, seed: int) -> None:
    """The pipeline is restarted whenever it dies. Meanwhile another pipeline writes, snapshots expire, and
    the catalog is unreliable.
    """
    random = Random(seed)
    catalog = make_catalog(tmp_path)
    late: list[Commit] = []

    def delay(commit: Commit) -> Any:
        late.append(commit)
        raise TimeoutError

    def overtake(commit: Commit) -> Any:
        catalog.hooks, kept = [], catalog.hooks
        other = position(catalog, "other") or 0
        write(catalog, other, other + 1, group="other")
        catalog.hooks = kept
        return commit()

    def maintain(commit: Commit) -> Any:
        catalog.hooks, kept = [], catalog.hooks
        expire(catalog.load_table(NAME))
        catalog.hooks = kept
        return commit()

    def arrive(commit: Commit) -> Any:
        for each in late:
            with contextlib.suppress(CommitFailedException, Killed):
                each()
        late.clear()
        return commit()

    faults = [
        lose_answer,
        lose_request,
        repeat_request,
        delay,
        arrive,
        overtake,
        maintain,
        die_before,
        die_after,
    ]
    while (start := position(catalog) or 0) < 60:
        catalog.hooks = random.choices(faults, k=random.randrange(4))
        with contextlib.suppress(Killed, StaleOffsets):
            write(catalog, start, min(start + random.randint(1, 15), 60))
        catalog.hooks = []
    others = position(catalog, "other") or 0
    assert numbers(catalog) == sorted([*range(60), *range(others)])
