"""Makes unreadable disk pages look like corrupted data, so that checksums detect them and the usual repair
applies.

A failing device often returns an error instead of wrong bytes. A read then returns filler in place of each
unreadable page. Everything that raftlog stores has a checksum, so the filler is detected and repaired like
any other wrong bytes, and the data around it stays usable.

These functions take the system calls as arguments, so that the simulated disk runs the same code.
"""

from __future__ import annotations

import errno
import mmap
from collections.abc import Callable
from typing import Final, TypeAlias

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


class _PartlyUnreadable(bytes):
    ranges: list[range]


def is_unreadable(error: OSError) -> bool:
    """Return whether the error means that the device could not read some data."""
    return error.errno in _ERRNOS


def unreadable_ranges(data: bytes) -> list[range]:
    """Return the byte ranges in ``data`` that were unreadable, and were therefore replaced with filler."""
    return data.ranges if isinstance(data, _PartlyUnreadable) else []


def read_with_filler(read: ReadAt, position: int, size: int) -> bytes:
    """Read a range of a file, with filler in place of the pages that cannot be read.

    Raises:
        OSError: The read has failed for another reason.
    """
    data = _try_read(read, position, size)
    if data is not None:
        return data
    parts, ranges, end = [], [], position + size
    while position < end:
        wanted = min(end - position, PAGE_BYTES - position % PAGE_BYTES)
        part = _try_read(read, position, wanted)
        if part is None:
            part = _FILLER[:wanted]
            ranges.append(range(position, position + wanted))
        parts.append(part)
        if len(part) < wanted:
            break
        position += wanted
    found = _PartlyUnreadable(b"".join(parts))
    found.ranges = ranges
    return found


def overwrite_unreadable(
    path: str, read: ReadAt, write: Callable[[int, bytes], object], start: int, end: int
) -> None:
    """Overwrite a segment's unreadable pages between ``start`` and ``end`` with filler.

    The kernel has to read a page before it can change a part of it. Without this step, a repair or an append
    that begins or ends in an unreadable page would therefore fail forever. Writing the whole page needs no
    read, and makes the device replace the bad sector.

    Files other than segments are not changed. In the journal (WAL), recovery could later mistake stored
    filler for a write that a crash has interrupted.
    """
    if path.endswith(".seg"):
        for page in range(start - start % PAGE_BYTES, end, PAGE_BYTES):
            if _try_read(read, page, PAGE_BYTES) is None:
                write(page, _FILLER)


def _try_read(read: ReadAt, position: int, size: int) -> bytes | None:
    try:
        return read(position, size)
    except OSError as error:
        if is_unreadable(error):
            return None
        raise
