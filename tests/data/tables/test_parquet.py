"""The manifests of a Parquet folder list each row once, despite concurrent writers and store failures."""

from __future__ import annotations

import contextlib
import json
import stat
from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random
from typing import Any

import pyarrow as pa
import pyarrow.parquet
import pytest

from raftlog.archive.folder_bucket import FolderBucket
from raftlog.data.tables import parquet
from raftlog.data.tables.parquet import ParquetFolder, Written, parquet_files
from raftlog.data.tables.positions import Place
from raftlog.errors import ArchiveRefused, ArchiveUnavailable, Busy, CommitInDoubt, ConfigError, StaleOffsets
from tests.data.tables.local_kit import Feed, kinds
from tests.data.tables.table_kit import TOPIC_ID, patient, step

Create = Callable[[], Awaitable[None]]


@pytest.fixture
def path(tmp_path: Path) -> str:
    return str(tmp_path / "orders of today")


@pytest.fixture
def hooks(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Provide a list of hooks. Each creation of a manifest is passed to the next hook, while any are left."""
    waiting: list[Any] = []
    real = FolderBucket.create

    async def create(self: FolderBucket, name: str, data: Any) -> None:
        async def go_on() -> None:
            await real(self, name, data)

        await (waiting.pop(0)(go_on) if waiting else go_on())

    monkeypatch.setattr(FolderBucket, "create", create)
    return waiting


def write(path: str, start: int, end: int, group: str = "lake") -> None:
    folder = ParquetFolder(path, patient())
    buffer = pa.BufferOutputStream()
    pyarrow.parquet.write_table(pa.table({"number": range(start, end)}), buffer)
    file = folder.write(group, memoryview(buffer.getvalue()))
    folder.append(Written([file]), step(start, end, group))


def numbers(path: str) -> list[int]:
    return sorted(
        n for file in parquet_files(path) for n in pyarrow.parquet.read_table(file)["number"].to_pylist()
    )


def position(path: str, group: str = "lake") -> int | None:
    return ParquetFolder(path).positions(step(0, 0, group)).offsets.get(Place(TOPIC_ID, 0))


async def lose_answer(create: Create) -> None:
    await create()
    raise ArchiveUnavailable("504", indeterminate=True)


async def lose_request(create: Create) -> None:
    raise ArchiveUnavailable("reset", indeterminate=True)


def test_files_are_visible_only_when_a_manifest_lists_them(path: str) -> None:
    assert (parquet_files(path), position(path)) == ([], None)
    write(path, 0, 10)
    ParquetFolder(path).write("lake", b"left by somebody who died")
    write(path, 10, 30)
    ParquetFolder(path).append(Written([]), step(30, 40))
    assert numbers(path) == [*range(30)]
    assert position(path) == 40
    newest = json.loads(Path(path, "_raftlog", "lake", f"{3:020}.json").read_text())
    assert newest["files"] == []
    assert json.loads(newest["positions"]) == {TOPIC_ID: {"topic": "orders", "offsets": {"0": 40}}}
    assert stat.S_IMODE(Path(parquet_files(path)[0]).stat().st_mode) & 0o044, (
        "the files should be readable by other users"
    )


@pytest.mark.parametrize("start", [0, 20, 40])
def test_rows_must_start_at_the_folders_offsets(path: str, start: int) -> None:
    write(path, 0, 30)
    with pytest.raises(StaleOffsets, match="at offset 30 of orders"):
        write(path, start, 50)
    assert numbers(path) == [*range(30)]


@pytest.mark.parametrize("fault", [lose_answer, lose_request])
def test_store_faults_cause_no_loss_or_duplicates(path: str, hooks: list[Any], fault: Any) -> None:
    hooks += [fault, fault]
    write(path, 0, 10)
    write(path, 10, 20)
    assert numbers(path) == [*range(20)]


def test_a_store_that_never_answers_or_refuses(path: str, hooks: list[Any]) -> None:
    hooks += [lose_request] * 1000
    with pytest.raises(CommitInDoubt, match="reset"):
        write(path, 0, 10)

    async def refuse(create: Create) -> None:
        raise ArchiveRefused("you may not")

    async def conflict(create: Create) -> None:
        raise FileExistsError

    hooks[:] = [refuse]
    with pytest.raises(ArchiveRefused):
        write(path, 0, 10)
    hooks += [conflict] * 1000
    with pytest.raises(Busy):
        write(path, 0, 10)
    hooks.clear()
    write(path, 0, 10)
    assert numbers(path) == [*range(10)]


@pytest.mark.parametrize("group", ["a/b", "..", "-", "é", "x" * 900])
def test_pipelines_have_folders_of_their_own(path: str, group: str) -> None:
    write(path, 0, 5, group)
    write(path, 0, 10)
    ParquetFolder(path).append(Written([]), None)
    assert (position(path, group), position(path)) == (5, 10)
    assert numbers(path) == sorted([*range(5), *range(10)])


@pytest.mark.slow
def test_readers_need_few_manifests(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parquet, "SUMMARY_EVERY", 4)
    for number in range(10):
        write(path, number, number + 1)
        assert numbers(path) == [*range(number + 1)]
    for manifest in sorted(Path(path, "_raftlog", "lake").iterdir())[:7]:
        manifest.unlink()
    assert numbers(path) == [*range(10)]


def test_unsupported_folder_url_is_rejected() -> None:
    with pytest.raises(ConfigError, match="folder='ftp://x/y' is not a supported archive URL"):
        ParquetFolder("ftp://x/y")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_each_row_is_written_once(path: str, hooks: list[Any], seed: int) -> None:
    random, died = Random(seed), ArchiveRefused("which nothing in the program gets over")

    async def die_before(create: Create) -> None:
        raise died

    async def die_after(create: Create) -> None:
        await create()
        raise died

    while (start := position(path) or 0) < 60:
        hooks[:] = random.choices([lose_answer, lose_request, die_before, die_after], k=random.randrange(4))
        with contextlib.suppress(ArchiveRefused):
            write(path, start, min(start + random.randint(1, 15), 60))
        hooks.clear()
    assert numbers(path) == [*range(60)]


def write_file(folder: ParquetFolder, start: int, end: int) -> Written:
    prefix = parquet.file_prefix(step(start, end))
    return Written([folder.write("lake", b"rows", prefix)], prefix=prefix)


def test_commit_removes_the_files_of_other_attempts_at_its_batch(path: str) -> None:
    folder = ParquetFolder(path, patient())
    rival, following, own = write_file(folder, 0, 5), write_file(folder, 10, 20), write_file(folder, 0, 10)
    folder.append(own, step(0, 10))
    with pytest.raises(StaleOffsets):
        folder.append(rival, step(0, 5))
    folder.append(following, step(10, 20))
    assert sorted(map(str, Path(path).rglob("*.parquet"))) == sorted(parquet_files(path))
    assert len(parquet_files(path)) == 2


def test_commit_succeeds_without_the_permission_to_delete(path: str, monkeypatch, caplog) -> None:
    async def remove(self: FolderBucket, names: list[str]) -> None:
        raise ArchiveRefused("access denied")

    monkeypatch.setattr(FolderBucket, "remove", remove)
    folder = ParquetFolder(path, patient())
    write_file(folder, 0, 10)
    folder.append(write_file(folder, 0, 10), step(0, 10))
    assert (position(path), "cannot remove the uncommitted files" in caplog.text) == (10, True)


@pytest.mark.slow
@kinds("parquet")
def test_plain_read_has_no_duplicates_after_a_crash(feed: Feed, monkeypatch: pytest.MonkeyPatch) -> None:
    feed.send('{"id": 1}')
    with monkeypatch.context() as patch:
        patch.setattr(ParquetFolder, "append", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            feed.run()
    feed.send('{"id": 2}')
    feed.run()
    assert pyarrow.parquet.read_table(feed.lake.name)["id"].to_pylist() == [1, 2]
