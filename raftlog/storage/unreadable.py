"""Describes the disk pages that a device cannot read.

A failing device often returns an error instead of wrong bytes. A read then returns filler in place of each
unreadable page. Everything that raftlog stores has a checksum, so the filler is detected like any other wrong
bytes, and the data around it stays usable.

The two cases differ in one way: an unreadable page may be intact, because many faults pass. Code that is
about to give up data therefore checks :func:`unreadable_ranges` first, and filler is never written to a disk.

:func:`read_with_filler` takes the system call as an argument, so that the simulated disk runs the same code.
"""

import errno
import mmap
from collections.abc import Callable
from typing import Final, TypeAlias

from raftlog.errors import DamagedData, StorageFailed
from raftlog.record.frame import FRAME_HEADER_BYTES, frame_length

PAGE_BYTES: Final = mmap.PAGESIZE
_FILLER: Final = b"unreadable page " * (PAGE_BYTES // 16)
"""The bytes that a read returns in place of an unreadable disk page. They are not zeros, because zeros would
look like unwritten space, and might even pass a checksum.
"""
_ERRNOS: Final = (errno.EIO, errno.ENODATA, errno.EILSEQ, errno.EBADMSG, getattr(errno, "EUCLEAN", errno.EIO))
"""The error codes that mean unreadable data: EIO, and Linux's codes for a medium error, a failed integrity
check and a corrupt file system.
"""

ReadAt: TypeAlias = Callable[[int, int], bytes]
"""A function that reads from a file, given a position and a size. It returns fewer bytes than requested only
at the end of the file.
"""


class UnreadablePage(StorageFailed):
    """A write or a truncation has failed, because the kernel has to read a page before it can change a part
    of it. No data is lost. The call may be repeated, and a write of the whole page needs no read.
    """


class _PartlyUnreadable(bytes):
    ranges: list[range]


def is_unreadable(error: OSError) -> bool:
    """Return whether the error means that the device could not read some data."""
    return error.errno in _ERRNOS


def unreadable_ranges(data: object) -> list[range]:
    """Return the byte ranges in ``data`` that were unreadable, and were therefore replaced with filler."""
    return data.ranges if isinstance(data, _PartlyUnreadable) else []


def unreadable_error(path: str, position: int) -> DamagedData:
    """Return the error for a file that is needed whole, but has an unreadable page at ``position``."""
    return DamagedData(
        f"{path}: the disk cannot read byte {position}, although the data may be intact: check the disk and "
        "its connection, and leave the directory in place unless the fault is permanent",
        path=path,
        position=position,
        is_unreadable=True,
    )


def describe_bad_frame(data: bytes, at: int, otherwise: str) -> str:
    """Say that the log frame at ``at`` is unreadable, or return ``otherwise`` if it was read and is invalid.

    A user who took an unreadable frame for a corrupt one might give up intact data.
    """
    length = frame_length(data, at) if len(data) - at >= FRAME_HEADER_BYTES else 0
    end = at + max(length, FRAME_HEADER_BYTES)
    if any(gap.start < end and at < gap.stop for gap in unreadable_ranges(data)):
        return "the disk cannot read the log frame, which may be intact,"
    return otherwise


def mark_unreadable(data: bytes) -> bytes:
    """Return ``data``, marked as unreadable. Use this for a peer's response that contains filler."""
    marked = _PartlyUnreadable(data)
    marked.ranges = [range(len(data))]
    return marked


def join_reads(first: bytes, second: bytes) -> bytes:
    """Concatenate the results of two reads, and keep track of their unreadable ranges."""
    shifted = [range(gap.start + len(first), gap.stop + len(first)) for gap in unreadable_ranges(second)]
    if not (ranges := unreadable_ranges(first) + shifted):
        return first + second
    joined = _PartlyUnreadable(first + second)
    joined.ranges = ranges
    return joined


def round_up_to_page(position: int) -> int:
    """Return the first page boundary at or after ``position``."""
    return position + -position % PAGE_BYTES


def read_with_filler(read: ReadAt, position: int, size: int) -> bytes:
    """Read a range of a file, with filler in place of the pages that cannot be read.

    Raises:
        OSError: The read has failed for another reason.
    """
    data = _try_read(read, position, size)
    if data is not None:
        return data

    # Some page cannot be read. Read page by page, to get all the others.
    parts: list[bytes] = []
    unreadable: list[range] = []
    end = position + size
    while position < end:
        size_in_page = min(end - position, PAGE_BYTES - position % PAGE_BYTES)
        part = _try_read(read, position, size_in_page)
        if part is None:
            part = _FILLER[:size_in_page]
            unreadable.append(range(position, position + size_in_page))
        parts.append(part)
        if len(part) < size_in_page:
            break
        position += size_in_page

    marked = _PartlyUnreadable(b"".join(parts))
    marked.ranges = unreadable
    return marked


def _try_read(read: ReadAt, position: int, size: int) -> bytes | None:
    try:
        return read(position, size)
    except OSError as error:
        if is_unreadable(error):
            return None
        raise
