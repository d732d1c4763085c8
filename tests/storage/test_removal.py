"""Large files are removed without delaying syncs and without affecting open readers or links."""

import asyncio
import itertools
import os
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftlog.storage import removal
from raftlog.storage.real_disk import RealDisk
from raftlog.storage.removal import STEP_BYTES, FileRemover

CONTENT = os.urandom(5 * STEP_BYTES + 7)


def remove_file(path: Path) -> None:
    """Remove a file, and wait until its space is freed."""
    remover = FileRemover()
    remover.remove(path)
    if (thread := remover._thread) is not None:
        thread.join()


def open_files() -> int:
    return len(os.listdir("/dev/fd"))


@pytest.fixture(autouse=True)
def space(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Return an object whose ``free`` sets the free space of the device."""
    device = SimpleNamespace(free=1 << 40)
    monkeypatch.setattr(removal, "_free_bytes", lambda _: device.free)
    return device


@pytest.fixture
def gate(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Return an event for which the pause after each step waits."""
    opened = threading.Event()
    monkeypatch.setattr(removal, "time", SimpleNamespace(perf_counter=float, sleep=lambda _: opened.wait(30)))
    return opened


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
    remove_file(path)
    assert not path.exists()
    assert freed == [size * STEP_BYTES + 7 for size in (4, 3, 2, 1, 0)]


@pytest.mark.parametrize("free", [removal.NEARLY_FULL_BYTES - 1, 3 << 30])
def test_the_remaining_space_is_freed_at_once_if_the_device_fills_up(
    tmp_path, freed, gate, space, free
) -> None:
    remover, before = FileRemover(), open_files()
    for name in "ab":
        with (tmp_path / name).open("wb") as file:
            file.truncate(4 << 30)
        remover.remove(tmp_path / name)
    thread, space.free = remover._thread, free
    gate.set()
    thread.join()
    assert len(freed) <= 1
    assert open_files() == before


def test_a_nearly_full_device_has_the_space_when_the_removal_returns(tmp_path, freed, space) -> None:
    path, before, space.free = tmp_path / "segment", open_files(), 0
    path.write_bytes(CONTENT)
    FileRemover().remove(path)
    assert (path.exists(), freed, open_files()) == (False, [], before)


def test_removed_files_do_not_use_up_the_descriptors(tmp_path, gate, monkeypatch) -> None:
    monkeypatch.setattr(removal.resource, "getrlimit", lambda _: (8, 8))
    remover, before = FileRemover(), open_files()
    for number in range(6):
        (tmp_path / str(number)).write_bytes(CONTENT)
        remover.remove(tmp_path / str(number))
    assert open_files() <= before + 3
    gate.set()
    remover.close()
    assert (os.listdir(tmp_path), open_files()) == ([], before)


@pytest.mark.slow
def test_a_crash_leaves_no_file_behind(tmp_path: Path) -> None:
    (tmp_path / "segment").write_bytes(CONTENT)
    program = (
        "import os, pathlib, sys; from raftlog.storage.removal import FileRemover; "
        "FileRemover().remove(pathlib.Path(sys.argv[1])); os._exit(0)"
    )
    subprocess.run([sys.executable, "-c", program, str(tmp_path / "segment")], check=True)
    assert os.listdir(tmp_path) == []


def test_a_suspension_does_not_cause_a_long_pause(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hours, pauses = itertools.count(step=3_600), []
    monkeypatch.setattr(removal, "time", SimpleNamespace(perf_counter=hours.__next__, sleep=pauses.append))
    path = tmp_path / "segment"
    path.write_bytes(CONTENT)
    remove_file(path)
    assert pauses == [removal.PAUSE_S_MAX] * 5


@pytest.mark.parametrize("size", [0, 1, STEP_BYTES])
def test_a_small_file_is_removed_in_one_step(tmp_path: Path, freed: list[int], size: int) -> None:
    path = tmp_path / "index"
    path.write_bytes(CONTENT[:size])
    remove_file(path)
    assert not path.exists()
    assert not freed


def test_an_open_reader_can_read_a_removed_file_to_its_end(tmp_path: Path) -> None:
    path = tmp_path / "segment"
    path.write_bytes(CONTENT)
    with path.open("rb") as reader:
        remove_file(path)
        assert not path.exists()
        assert reader.read() == CONTENT


def test_a_hard_linked_backup_stays_intact(tmp_path: Path) -> None:
    path, backup = tmp_path / "segment", tmp_path / "backup"
    path.write_bytes(CONTENT)
    backup.hardlink_to(path)
    remove_file(path)
    assert not path.exists()
    assert backup.read_bytes() == CONTENT


def test_the_target_of_a_removed_symlink_stays_intact(tmp_path: Path) -> None:
    target, link = tmp_path / "target", tmp_path / "link"
    target.write_bytes(CONTENT)
    link.symlink_to(target)
    remove_file(link)
    assert not link.is_symlink()
    assert target.read_bytes() == CONTENT


def test_the_real_disk_does_not_wait_for_the_steps(tmp_path: Path, freed: list[int], gate) -> None:
    async def main() -> None:
        before, disk = open_files(), RealDisk(tmp_path)
        for name in ("single", "topic/1/segment", "topic/2/segment"):
            path = tmp_path / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(CONTENT)
        for _ in range(2):
            await disk.remove("single")
            await disk.remove_tree("topic")
        assert os.listdir(tmp_path) == []
        assert len(freed) <= 1
        gate.set()
        await disk.close()
        assert open_files() == before

    asyncio.run(main())
