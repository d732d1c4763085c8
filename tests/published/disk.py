"""A broker's disk: ext4 in a file, with the faults that disks and file systems have."""

import fcntl
import os
import struct
from pathlib import Path
from typing import Final, Literal

from tests.published.commands import run, succeeds
from tests.published.waiting import until

_EXT4_SHUTDOWN: Final = 0x8004587D
"""EXT4_IOC_SHUTDOWN (fs/ext4/ext4.h)."""
_STRUCTURES: Final = 62 << 20
_BLOCK: Final = 4096
_WITHOUT_FLUSHING: Final = struct.pack("I", 2)
"""EXT4_GOING_FLAGS_NOLOGFLUSH, which discards unsynced data."""


class Disk:
    """An ext4 file system on a loop device. The constructor creates and mounts it.

    The kernel frees it together with this process's mounts, because the image file is unlinked and the loop
    device detaches when it is last closed.

    Args:
        folder: The mount point.
        size_mb: The size of the disk. The image file is sparse.
    """

    def __init__(self, folder: Path, size_mb: int = 600) -> None:
        self.folder = folder
        folder.mkdir(parents=True)
        image = folder.with_suffix(".img")
        with image.open("wb") as file:
            file.truncate(size_mb << 20)
        run("mkfs.ext4", "-q", "-F", str(image))
        self._attach(image)
        self.mount()

    def _attach(self, image: Path) -> None:
        self.device = run("losetup", "--find", "--show", str(image)).strip()
        self._open = os.open(self.device, os.O_RDONLY)
        run("losetup", "--detach", self.device)  # This takes effect when the device is last closed.
        image.unlink()

    def mount(self) -> None:
        run("mount", self.device, str(self.folder))

    def unmount(self) -> None:
        """Unmount the disk, waiting up to 30 s for processes to release it."""
        if not until(lambda: succeeds("umount", str(self.folder)), within=30):
            run("umount", str(self.folder))

    def shut_down(self) -> None:
        """Shut down the file system, as an I/O error would. Unsynced data is lost, and nothing can be read or
        written until it is mounted again.
        """
        fd = os.open(self.folder, os.O_RDONLY)
        try:
            fcntl.ioctl(fd, _EXT4_SHUTDOWN, _WITHOUT_FLUSHING)
        finally:
            os.close(fd)

    def fill(self) -> int:
        """Fill the disk completely, as another program might, and return the bytes that are still free."""
        fd = os.open(self.folder / "other-program", os.O_CREAT | os.O_WRONLY | os.O_APPEND)
        size = 64 << 20
        while size >= 1 << 20:  # Allocate most of the space without writing, to spare the real disk.
            try:
                os.posix_fallocate(fd, os.fstat(fd).st_size, size)
            except OSError:
                size //= 2
        while size >= 512:
            try:
                os.write(fd, b"\1" * size)
            except OSError:
                size //= 2
        os.close(fd)
        state = os.statvfs(self.folder)
        return state.f_bavail * state.f_frsize

    def make_room(self) -> None:
        (self.folder / "other-program").unlink()

    def close(self) -> None:
        """Unmount the disk, and release its loop device."""
        succeeds("umount", "--lazy", str(self.folder))
        os.close(self._open)


class Folder(Disk):
    """A plain folder that stands in for a disk when mounting is not permitted. It never loses
    unsynced data.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        folder.mkdir(parents=True)

    def mount(self) -> None:
        pass

    def unmount(self) -> None:
        pass

    def shut_down(self) -> None:
        pass

    def fill(self) -> int:
        raise RuntimeError("others use the device, too")

    def close(self) -> None:
        pass


class ThinDisk(Disk):
    """A thinly provisioned disk. When its backing storage is full, writes fail long after the file system has
    accepted them.

    Args:
        folder: The mount point.
        file_system: The type of file system.
        room_mb: The size of the backing storage, which is a tmpfs.
    """

    def __init__(
        self, folder: Path, file_system: Literal["ext4", "xfs"] = "ext4", room_mb: int = 1900
    ) -> None:
        self.folder = folder
        self._room = folder.with_suffix(".room")
        for each in (folder, self._room):
            each.mkdir(parents=True)
        run("mount", "-t", "tmpfs", "-o", f"size={room_mb}m", "tmpfs", str(self._room))
        image = self._room / "image"
        with image.open("wb") as file:
            file.truncate(6 << 30)
        if file_system == "xfs":
            run("mkfs.xfs", "-q", "-K", str(image))
        else:
            self._make_ext4(image)
        self._attach(image)
        # Split writes into 4 KB device requests, so that part of a write can succeed while the rest fails.
        Path("/sys/block", Path(self.device).name, "queue", "max_sectors_kb").write_text("4")
        self.mount()
        if file_system == "ext4":
            with (folder / "begin").open("wb") as file:
                os.posix_fallocate(file.fileno(), 0, _STRUCTURES)

    @staticmethod
    def _make_ext4(image: Path) -> None:
        """Create ext4 with its metadata fully allocated, so that only data writes can fail later."""
        options = "packed_meta_blocks=1,lazy_itable_init=0,lazy_journal_init=0,nodiscard"
        run("mkfs.ext4", "-q", "-N", "2000", "-J", "size=16", "-E", options, str(image))
        with image.open("r+b") as file:
            start = file.read(_STRUCTURES)
            file.seek(0)
            file.write(start)

    def take_room(self) -> None:
        """Use up all remaining backing storage."""
        with (self._room / "others").open("ab") as file:
            while free := self._free():
                size = free
                while size >= _BLOCK:
                    try:
                        os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, size)
                        break
                    except OSError:
                        size //= 2
                else:
                    return

    def _free(self) -> int:
        state = os.statvfs(self._room)
        return state.f_bavail * state.f_frsize

    def give_room(self) -> None:
        (self._room / "others").unlink()
