"""Tests ``VolatileNote``, a small file in shared memory that records which writes a broker has confirmed. The
file survives the broker's process, but not a reboot.
"""

import asyncio
import os
import shutil
from pathlib import Path

import pytest

from raftlog.storage import volatile_note
from raftlog.storage.real_disk import RealDisk
from raftlog.storage.store import BrokerStore
from raftlog.storage.volatile_note import VolatileNote
from tests.storage.storage_kit import DISK_ID, SMALL, grow, loose

NOTE = bytes(range(16))


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a folder that ``volatile_note`` regards as a tmpfs mount."""
    folder = tmp_path / "shm"
    folder.mkdir()
    mounts = tmp_path / "mounts"
    mounts.write_text(f"/dev/sda / ext4 rw 0 0\ntmpfs {folder} tmpfs rw 0 0\n")
    monkeypatch.setattr(volatile_note, "_FOLDER", folder)
    monkeypatch.setattr(volatile_note, "_MOUNTS", mounts)
    return folder


def test_the_next_process_finds_the_note(tmp_path: Path, folder: Path) -> None:
    note = VolatileNote(tmp_path, "boot", b"disk")
    assert note.read() == b""
    note.write(bytes(16))
    note.write(NOTE)
    again = VolatileNote(tmp_path, "boot", b"disk")
    assert again.read() == NOTE
    assert VolatileNote(tmp_path, "another boot", b"disk").read() == b""
    assert VolatileNote(tmp_path, "boot", b"another disk").read() == b""
    assert VolatileNote(tmp_path / "copy", "boot", b"disk").read() == b""
    again.remove()
    assert not list(folder.iterdir())


def test_notes_of_directories_that_are_gone_are_removed(tmp_path: Path, folder: Path) -> None:
    gone, used = tmp_path / "gone", tmp_path / "used"
    gone.mkdir()
    used.mkdir()
    running = VolatileNote(gone, "boot", b"running")
    running.write(NOTE)
    for owner in (gone, used):
        note = VolatileNote(owner, "boot", b"killed")
        note.write(NOTE)
        note.close()
    shutil.rmtree(gone)
    VolatileNote(tmp_path, "boot", b"disk").write(NOTE)
    assert VolatileNote(gone, "boot", b"killed").read() == b""
    assert VolatileNote(used, "boot", b"killed").read() == NOTE
    assert VolatileNote(gone, "boot", b"running").read() == NOTE, (
        "the note of a running process should be kept"
    )


@pytest.mark.parametrize("why", ["on a disk", "no such folder", "no mounts", "read-only", "another user's"])
def test_the_note_is_empty_if_there_is_no_usable_place_for_it(
    why: str, tmp_path: Path, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if why == "on a disk":
        (tmp_path / "mounts").write_text(f"/dev/sda {folder} ext4 rw 0 0\n")
    elif why == "no such folder":
        folder.rmdir()
    elif why == "no mounts":
        (tmp_path / "mounts").unlink()
    elif why == "read-only":

        def refuse(*_: object) -> int:
            raise OSError(30, "Read-only file system")

        monkeypatch.setattr(volatile_note, "_open", refuse)
    else:
        monkeypatch.setattr(os, "geteuid", lambda: 12345)
    note = VolatileNote(tmp_path, "boot", b"disk")
    note.write(NOTE)
    note.write(NOTE)
    assert note.read() == b""


def test_a_note_that_cannot_be_updated_is_removed(
    tmp_path: Path, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    note = VolatileNote(tmp_path, "boot", b"disk")
    note.write(NOTE)

    def refuse(*_: object) -> int:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "pwrite", refuse)
    note.write(NOTE)
    monkeypatch.undo()
    assert not list(folder.iterdir())


@pytest.mark.parametrize("is_kept", [True, False])
def test_a_killed_process_has_lost_nothing_if_the_note_says_so(
    is_kept: bool, tmp_path: Path, folder: Path
) -> None:
    async def scenario() -> None:
        store = await BrokerStore.open(RealDisk(tmp_path / "data"), SMALL, disk_id=DISK_ID)
        await grow(store, await store.create(loose()), 3)
        await store.abort()
        if not is_kept:
            shutil.rmtree(folder)
            os.mkdir(folder)
        store = await BrokerStore.open(RealDisk(tmp_path / "data"), SMALL, disk_id=DISK_ID)
        assert store.logs[1].last_index == 3
        assert store.logs[1].amnesiac is not is_kept
        await store.close()
        assert not os.listdir(folder), "a clean stop should remove the note"
        store = await BrokerStore.open(RealDisk(tmp_path / "data"), SMALL, disk_id=DISK_ID)
        assert store.logs[1].amnesiac is not is_kept
        await store.close()

    asyncio.run(scenario())
