"""Commits to a Delta table write each row once, despite concurrent writers and store failures."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from typing import Any

import pyarrow as pa
import pyarrow.parquet
import pytest
from deltalake import DeltaTable
from deltalake.table import TableMerger

from raftlog.data.tables.attempts import Attempts
from raftlog.data.tables.delta import DeltaLog, Written
from raftlog.data.tables.positions import Place
from raftlog.errors import Busy, CommitInDoubt, ConfigError, StaleOffsets, TransactionAborted
from tests.data.tables.delta_kit import numbers, written
from tests.data.tables.table_kit import TOPIC_ID, Clock, changes, patient, step

Commit = Callable[[], None]


@pytest.fixture
def uri(tmp_path: Path) -> str:
    folder = tmp_path / "orders"
    DeltaTable.create(str(folder), pa.schema([("number", pa.int64())]))
    return str(folder)


@pytest.fixture
def hooks(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Provide a list of hooks. Each commit is passed to the next hook, as long as any are left."""
    waiting: list[Any] = []
    real = DeltaTable.create_write_transaction

    def commit(self: DeltaTable, *arguments: Any, **options: Any) -> None:
        def go_on() -> None:
            real(self, *arguments, **options)

        if waiting:
            waiting.pop(0)(go_on)
        else:
            go_on()

    monkeypatch.setattr(DeltaTable, "create_write_transaction", commit)
    return waiting


def write(uri: str, start: int, end: int, group: str = "lake") -> None:
    DeltaLog(uri, None, patient()).append(written(uri, range(start, end)), step(start, end, group))


def position(uri: str, group: str = "lake") -> int | None:
    return DeltaLog(uri).positions(step(0, 0, group)).offsets.get(Place(TOPIC_ID, 0))


def lose_answer(commit: Commit) -> None:
    commit()
    raise OSError("504")


def lose_request(commit: Commit) -> None:
    raise OSError("reset")


@pytest.mark.slow
def test_rows_and_offsets_are_one_commit(uri: str) -> None:
    write(uri, 0, 10)
    write(uri, 10, 30)
    assert numbers(uri) == [*range(30)]
    assert (position(uri), DeltaTable(uri).version()) == (30, 2)
    assert DeltaTable(uri).transaction_version(f"raftlog:lake:{TOPIC_ID}:0") == 30
    DeltaLog(uri).append(written(uri, range(0)), step(30, 40))
    assert (position(uri), len(numbers(uri))) == (40, 30)


@pytest.mark.parametrize("start", [0, 20, 40])
def test_rows_must_start_at_the_tables_offsets(uri: str, start: int) -> None:
    write(uri, 0, 30)
    with pytest.raises(StaleOffsets, match="at offset 30 of orders"):
        write(uri, start, 50)
    assert numbers(uri) == [*range(30)]


@pytest.mark.parametrize("fault", [lose_answer, lose_request])
def test_store_faults_cause_no_loss_or_duplicates(uri: str, hooks: list[Any], fault: Any) -> None:
    hooks += [fault, fault]
    write(uri, 0, 10)
    write(uri, 10, 20)
    assert numbers(uri) == [*range(20)]


def test_store_that_never_responds_leaves_the_commit_in_doubt(uri: str, hooks: list[Any]) -> None:
    hooks += [lose_request] * 1000
    with pytest.raises(CommitInDoubt, match="reset"):
        write(uri, 0, 10)
    hooks.clear()
    write(uri, 0, 10)
    assert numbers(uri) == [*range(10)]


def test_writer_that_loses_a_commit_race_rechecks_the_offsets(uri: str, hooks: list[Any]) -> None:
    def overtaken_by(group: str) -> Any:
        def overtake(commit: Commit) -> None:
            write(uri, 0, 15, group)
            commit()

        return overtake

    hooks.append(overtaken_by("other"))
    write(uri, 0, 10)
    assert numbers(uri) == sorted([*range(10), *range(15)]), (
        "a commit by another group should not affect this group's offsets"
    )
    hooks.append(overtaken_by("new"))
    with pytest.raises(StaleOffsets, match="at offset 15"):
        write(uri, 0, 10, "new")
    assert (position(uri), position(uri, "other"), position(uri, "new")) == (10, 15, 15)


@pytest.mark.slow
def test_constant_commit_conflicts_raise_busy(uri: str, hooks: list[Any]) -> None:
    rounds = 0

    def overtake(commit: Commit) -> None:
        nonlocal rounds
        kept, hooks[:] = hooks[:], []
        write(uri, rounds, rounds + 1, "other")
        hooks[:] = kept
        rounds += 1
        commit()

    hooks += [overtake] * 100
    with pytest.raises(Busy, match="nothing could be committed"):
        write(uri, 0, 10)


def test_commit_to_a_recreated_table_is_aborted(uri: str) -> None:
    files = written(uri, range(10))
    DeltaTable.create(uri, pa.schema([("number", pa.int64())]), mode="overwrite")
    with pytest.raises(TransactionAborted, match="was recreated"):
        DeltaLog(uri).append(files, step(0, 10))


@pytest.mark.slow
def test_a_table_that_is_restored_gets_its_rows_again(uri: str) -> None:
    write(uri, 0, 10)
    write(uri, 10, 20)
    DeltaTable(uri).restore(1)
    write(uri, 0, 1, "other")
    assert position(uri) == 10
    DeltaTable(uri).restore(2)
    assert (position(uri), position(uri, "other")) == (20, None)
    DeltaTable(uri).restore(4)
    assert (position(uri), position(uri, "other")) == (10, 1), (
        "restoring version 4, which follows an earlier restore, should bring back both groups' offsets"
    )
    write(uri, 10, 15)
    DeltaTable(uri).create_checkpoint()
    assert (position(uri), numbers(uri)) == (15, [0, *range(15)])


def test_a_table_restored_to_a_time_gets_its_rows_again(uri: str) -> None:
    write(uri, 0, 10)
    write(uri, 10, 20)
    for number, path in enumerate(sorted(Path(uri, "_delta_log").glob("*.json"))):
        os.utime(path, (1000 * number, 1000 * number))
    DeltaTable(uri).restore(datetime.fromtimestamp(1500, UTC))
    assert (position(uri), numbers(uri)) == (10, [*range(10)])


def test_a_table_gains_columns(uri: str) -> None:
    table = DeltaLog(uri)
    for _ in range(2):
        table.add_columns(pa.schema([("number", pa.int64()), ("city", pa.string()), ("nothing", pa.null())]))
    assert pa.schema(DeltaTable(uri).schema().to_arrow()).names == ["number", "city"]
    assert DeltaTable(uri).version() == 1


@pytest.mark.quick_cases("column0", "column1")
@pytest.mark.parametrize(
    "column",
    [
        ("NUMBER", pa.int64()),
        ("rough", pa.float64()),
        ("opens", pa.time64("us")),
        ("took", pa.duration("s")),
        ("huge", pa.decimal256(50, 2)),
    ],
)
def test_unsupported_column_is_rejected_immediately(uri: str, column: Any) -> None:
    clock = Clock()
    table = DeltaLog(uri, None, Attempts(lambda: clock.now, clock.wait))
    table.add_columns(pa.schema([("rough", pa.float32())]))
    with pytest.raises(ConfigError, match=f"cannot have the columns of these rows .{column[0]}"):
        table.add_columns(pa.schema([column]))
    assert clock.now == 0


@pytest.mark.slow
@pytest.mark.parametrize("fault", [lose_answer, lose_request])
def test_changes_and_offsets_are_one_commit(uri: str, monkeypatch: pytest.MonkeyPatch, fault: Any) -> None:
    write(uri, 0, 5)
    table, table_id = DeltaLog(uri, None, patient()), str(DeltaTable(uri).metadata().id)
    faults, real = [fault], TableMerger.execute
    monkeypatch.setattr(
        TableMerger, "execute", lambda it: faults.pop()(lambda: real(it)) if faults else real(it)
    )
    table.append(Written([], table_id, changes([4, 7], [1])), step(5, 8))
    assert (numbers(uri), position(uri), DeltaTable(uri).version()) == ([0, 2, 3, 4, 7], 8, 2)
    table.append(Written([], table_id, changes([], [99])), step(8, 9))
    assert (position(uri), DeltaTable(uri).version()) == (9, 3), (
        "the offsets should be committed even if no row changes"
    )


def test_merge_that_loses_a_commit_race_rechecks_the_offsets(
    uri: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = TableMerger.execute

    def overtaken(merger: TableMerger) -> Any:
        write(uri, 0, 3)
        return real(merger)

    monkeypatch.setattr(TableMerger, "execute", overtaken)
    late = Written([], str(DeltaTable(uri).metadata().id), changes([7], []))
    with pytest.raises(StaleOffsets):
        DeltaLog(uri, None, patient()).append(late, step(0, 1))
    assert (numbers(uri), position(uri)) == ([0, 1, 2], 3)


def test_missing_table_is_a_config_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"there is no Delta table .*DeltaTable\.create"):
        DeltaLog(str(tmp_path / "nothing")).load()


def test_tables_with_constraints_or_generated_columns_are_rejected(uri: str, tmp_path: Path) -> None:
    files = written(uri, range(10))
    DeltaTable(uri).alter.add_constraint({"few": "number < 5"})
    with pytest.raises(ConfigError, match=r"has rules that .*: delta\.constraints\.few"):
        DeltaLog(uri).append(files, step(0, 10))
    doubled = pa.field("twice", pa.int64(), metadata={"delta.generationExpression": "number * 2"})
    DeltaTable.create(str(tmp_path / "made"), pa.schema([("number", pa.int64()), doubled]))
    with pytest.raises(ConfigError, match=r"delta\.generationExpression of twice"):
        DeltaLog(str(tmp_path / "made")).load()


class Killed(BaseException):
    """Raised to simulate the death of the program."""


def die_before(commit: Commit) -> None:
    raise Killed


def die_after(commit: Commit) -> None:
    commit()
    raise Killed


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_each_row_is_written_once(uri: str, hooks: list[Any], seed: int) -> None:
    """The pipeline is restarted whenever it dies. Meanwhile another pipeline writes, checkpoints are created,
    and the store loses requests and responses.
    """
    random = Random(seed)

    def overtake(commit: Commit) -> None:
        kept, hooks[:] = hooks[:], []
        other = position(uri, "other") or 0
        write(uri, other, other + 1, "other")
        DeltaTable(uri).create_checkpoint()
        hooks[:] = kept
        commit()

    faults = [lose_answer, lose_request, overtake, die_before, die_after]
    while (start := position(uri) or 0) < 60:
        hooks[:] = random.choices(faults, k=random.randrange(4))
        with contextlib.suppress(Killed):
            write(uri, start, min(start + random.randint(1, 15), 60))
        hooks.clear()
    assert numbers(uri) == sorted([*range(60), *range(position(uri, "other") or 0)])
