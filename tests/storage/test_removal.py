"""Large files are removed without delaying syncs and without affecting open readers or links."""

import asyncio
import itertools
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftlog.storage import removal
from raftlog.storage.real_disk import RealDisk
from raftlog.storage.removal import STEP_BYTES, remove_file

CONTENT = os.urandom(5 * STEP_BYTES + 7)


@pytest.fixture
def freed(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that records the size to which each file is truncated."""
    sizes: list[int] = []
    truncate = os.ftruncate
    monkeypatch.setattr(os, "ftruncate", lambda fd, size: (sizes.append(size), truncate(fd, size)))
    return sizes


def test_the_space_of_a_large_file_is_freed_in_steps(tmp_path: Path, freed: list[int]) -> None:
    path = tmp_path / "segment"
    path.write_bytes(CONTENT)
    remove_file(path, lambda: False)
    assert not path.exists()
    assert freed == [size * STEP_BYTES + 7 for size in (4, 3, 2, 1, 0)]


def test_the_remaining_space_is_freed_at_once_if_it_is_urgent(tmp_path: Path, freed: list[int]) -> None:
    path = tmp_path / "segment"
    path.write_bytes(CONTENT)
    remove_file(path, lambda: len(freed) == 2)
    assert not path.exists()
    assert len(freed) == 2


def test_a_suspension_does_not_cause_a_long_pause(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hours, pauses = itertools.count(step=3_600), []
    monkeypatch.setattr(removal, "time", SimpleNamespace(perf_counter=hours.__next__, sleep=pauses.append))
    path = tmp_path / "segment"
    path.write_bytes(CONTENT)
    remove_file(path, lambda: False)
    assert pauses == [removal.PAUSE_S_MAX] * 5


@pytest.mark.parametrize("size", [0, 1, STEP_BYTES])
def test_a_small_file_is_removed_in_one_step(tmp_path: Path, freed: list[int], size: int) -> None:
    path = tmp_path / "index"
    path.write_bytes(CONTENT[:size])
    remove_file(path, lambda: False)
    assert not path.exists()
    assert not freed


def test_an_open_reader_can_read_a_removed_file_to_its_end(tmp_path: Path) -> None:
    path = tmp_path / "segment"
    path.write_bytes(CONTENT)
    with path.open("rb") as reader:
        remove_file(path, lambda: False)
        assert not path.exists()
        assert reader.read() == CONTENT


def test_a_hard_linked_backup_stays_intact(tmp_path: Path) -> None:
    path, backup = tmp_path / "segment", tmp_path / "backup"
    path.write_bytes(CONTENT)
    backup.hardlink_to(path)
    remove_file(path, lambda: False)
    assert not path.exists()
    assert backup.read_bytes() == CONTENT


def test_the_target_of_a_removed_symlink_stays_intact(tmp_path: Path) -> None:
    target, link = tmp_path / "target", tmp_path / "link"
    target.write_bytes(CONTENT)
    link.symlink_to(target)
    remove_file(link, lambda: False)
    assert not link.is_symlink()
    assert target.read_bytes() == CONTENT


def test_the_real_disk_frees_files_and_folders_in_steps(tmp_path: Path, freed: list[int]) -> None:
    async def main() -> None:
        disk = RealDisk(tmp_path)
        for name in ("single", "topic/1/segment", "topic/2/segment"):
            path = tmp_path / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(CONTENT)
        await disk.remove("single")
        assert len(freed) == 5
        await disk.remove("single")
        await disk.remove_tree("topic")
        assert len(freed) == 15
        await disk.remove_tree("topic")
        assert os.listdir(tmp_path) == []
        await disk.close()

    asyncio.run(main())
