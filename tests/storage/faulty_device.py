"""A block device whose reads really fail, with ext4 on it.

A separate process serves an image file through FUSE, and a loop device turns that file into a disk. Read
errors therefore pass through the kernel's page cache and file system, as those of real hardware do. This
needs root, ``/dev/fuse`` and loop devices.
"""

import ctypes
import errno
import fcntl
import multiprocessing
import os
import shutil
import struct
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

BLOCK_BYTES = 4096
_BLOCKS = 256 << 10
_GOOD, _FAILS_FOR_NOW, _FAILS_UNTIL_WRITTEN = range(3)
_FIBMAP = 1
# These operation codes and layouts are those of the kernel's header linux/fuse.h.
_GETATTR, _OPEN, _READ, _WRITE, _INIT, _INTERRUPT, _FORGET = 3, 14, 15, 16, 26, 36, 2
_WITHOUT_RESULT = {18, 20, 25}  # RELEASE, FSYNC and FLUSH
_REQUEST = struct.Struct("IIQ24x")
_TRANSFER = struct.Struct("8xQI20x")
_WRITE_BYTES_MAX = 128 << 10
_DIRECT_IO, _BIG_WRITES = 1, 1 << 5


def why_unavailable() -> str:
    """Return what this machine lacks for a faulty device, or an empty string."""
    if not (
        os.path.exists("/dev/fuse") and os.path.exists("/dev/loop-control") and shutil.which("mkfs.ext4")
    ):
        return "a faulty device needs FUSE, loop devices and mkfs.ext4"
    if (
        not shutil.which("unshare")
        or subprocess.run(["unshare", "-m", "true"], capture_output=True).returncode
    ):
        return "a faulty device needs the permission to mount file systems"
    return ""


class FaultyDevice:
    """Controls the faults of a mounted device.

    Attributes:
        path: The folder on which the file system is mounted.
    """

    def __init__(self, path: Path, blocks) -> None:
        self.path = path
        self._blocks = blocks

    def fail_reads(self, file: Path, pages=None, *, is_lasting: bool = False) -> None:
        """Make these pages of a file unreadable, or all of them. A lasting fault ends only when its block is
        written, like a bad sector. Any other fault ends with :meth:`recover`.
        """
        with file.open("rb") as opened:
            os.fsync(opened.fileno())
            for page in range(-(-file.stat().st_size // BLOCK_BYTES)) if pages is None else pages:
                (block,) = struct.unpack("I", fcntl.ioctl(opened, _FIBMAP, struct.pack("I", page)))
                if block:
                    self._blocks[block] = _FAILS_UNTIL_WRITTEN if is_lasting else _FAILS_FOR_NOW
            os.posix_fadvise(opened.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def recover(self) -> None:
        """End the faults that are not lasting."""
        self._blocks[:] = bytes(self._blocks).replace(bytes([_FAILS_FOR_NOW]), bytes([_GOOD]))

    @property
    def bad_sectors(self) -> int:
        """The number of lasting faults whose blocks have not been written yet."""
        return bytes(self._blocks).count(_FAILS_UNTIL_WRITTEN)


@contextmanager
def faulty_device(folder: Path) -> Iterator[FaultyDevice]:
    """Create a device of 1 GiB in ``folder``, and mount it for the duration of the block."""
    image, served, mounted = folder / "image", folder / "served", folder / "mounted"
    mounted.mkdir(parents=True)
    served.touch()
    with image.open("wb") as file:
        file.truncate(_BLOCKS * BLOCK_BYTES)
    subprocess.run(["mkfs.ext4", "-q", "-b", str(BLOCK_BYTES), "-J", "size=8", image], check=True)
    processes = multiprocessing.get_context("spawn")
    blocks, is_mounted = processes.RawArray(ctypes.c_ubyte, _BLOCKS), processes.Event()
    server = processes.Process(target=_serve, args=(image, served, blocks, is_mounted), daemon=True)
    with ExitStack() as stack:
        server.start()
        stack.callback(server.join)
        stack.callback(server.kill)
        assert is_mounted.wait(120), "the FUSE server has not started"
        stack.callback(subprocess.run, ["umount", "--lazy", served], check=True)
        subprocess.run(["mount", "-o", "loop,noinit_itable", served, mounted], check=True)
        stack.callback(subprocess.run, ["umount", "--lazy", mounted], check=True)
        yield FaultyDevice(mounted, blocks)


def _serve(image: Path, served: Path, blocks, is_mounted) -> None:
    kernel, stored = os.open("/dev/fuse", os.O_RDWR), os.open(image, os.O_RDWR)
    options = f"fd={kernel},rootmode=100000,user_id=0,group_id=0".encode()
    if ctypes.CDLL(None, use_errno=True).mount(b"faulty", bytes(served), b"fuse", 0, options):
        raise OSError(ctypes.get_errno(), "cannot mount FUSE")
    is_mounted.set()
    while True:
        try:
            request = os.read(kernel, 2 * _WRITE_BYTES_MAX)
        except OSError as error:
            if error.errno == errno.ENODEV:  # The file has been unmounted.
                return
            raise
        _, operation, number = _REQUEST.unpack_from(request)
        if operation not in (_INTERRUPT, _FORGET):
            code, result = _respond(operation, request[_REQUEST.size :], stored, blocks)
            os.write(kernel, struct.pack("IiQ", 16 + len(result), -code, number) + result)


def _respond(operation: int, body: bytes, stored: int, blocks) -> tuple[int, bytes]:
    """Return the error code and the result of one FUSE request."""
    if operation == _INIT:
        return 0, struct.pack("IIIIHHI40x", 7, 26, 0, _BIG_WRITES, 0, 0, _WRITE_BYTES_MAX)
    if operation == _GETATTR:
        return 0, struct.pack("Q8xQQ44xII20x", 3600, 1, _BLOCKS * BLOCK_BYTES, 0o100600, 1)
    if operation == _OPEN:
        return 0, struct.pack("QI4x", 0, _DIRECT_IO)
    if operation not in (_READ, _WRITE):
        return 0 if operation in _WITHOUT_RESULT else errno.ENOSYS, b""
    position, size = _TRANSFER.unpack_from(body)
    touched = slice(position // BLOCK_BYTES, -(-(position + size) // BLOCK_BYTES))
    if operation == _READ:
        return (errno.EIO, b"") if any(blocks[touched]) else (0, os.pread(stored, size, position))
    blocks[touched] = [_GOOD if each == _FAILS_UNTIL_WRITTEN else each for each in blocks[touched]]
    return 0, struct.pack("I4x", os.pwrite(stored, body[_TRANSFER.size :], position))
