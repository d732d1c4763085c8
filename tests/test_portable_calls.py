"""Tests the fallbacks for Linux-only system calls. tests/compat/test_without_linux.py runs whole clusters
with them.
"""

import errno
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftlog.util import portable_calls


@pytest.fixture
def fd(tmp_path: Path) -> Iterator[int]:
    with (tmp_path / "file").open("w+b") as file:
        yield file.fileno()


@pytest.mark.parametrize("number", [errno.ENOTSUP, errno.ENOTTY, errno.EINVAL, errno.EIO, errno.ENOSPC])
def test_fsync_replaces_an_unsupported_full_sync_but_does_not_hide_a_failed_one(
    number: int, fd: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: int) -> None:
        raise OSError(number, os.strerror(number))

    synced: list[int] = []
    monkeypatch.delattr(os, "fdatasync", raising=False)
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", refuse)
    monkeypatch.setattr(os, "fsync", synced.append)
    if number in (errno.EIO, errno.ENOSPC):
        with pytest.raises(OSError, match=os.strerror(number)):
            portable_calls.sync_data(fd)
        assert synced == []
    else:
        portable_calls.sync_data(fd)
        assert synced == [fd]


def test_a_file_is_lengthened_only_if_there_is_room(fd: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "posix_fallocate", raising=False)
    os.write(fd, b"kept")
    portable_calls.allocate(fd, 8)
    device = os.fstatvfs(fd)
    with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        portable_calls.allocate(fd, 2 * device.f_blocks * device.f_frsize)
    assert os.pread(fd, 100, 0) == b"kept\0\0\0\0"
