"""Models one file in the Linux page cache and on the device, including the state after a failed write-back.

After a failed write-back the pages stay in memory, marked clean. They can be read as if nothing had happened
until they are evicted, and no later sync writes them. A new write to the *same place* may not reach the
device either, although its sync succeeds: ext4 remembers with the page where to write it, but not that the
blocks there still count as unwritten. Only truncating the file or using another file helps. Each error is
reported once to every file descriptor that was open before it.
"""

import errno
import os
from typing import Final

PAGE_BYTES: Final = 4096


class FilePages:
    """The pages of a file.

    Attributes:
        live: what a read returns.
        durable: the data on the device.
        pending: (position, bytes) of writes that were not synced, oldest first.
        reserved: bytes that are allocated for the file.
        lost: numbers of pages that are still in memory, but whose write-back failed.
        unreadable: numbers of pages that the device cannot read, until they are overwritten as a whole.
        passing: those of the unreadable pages that become readable again when the fault ends.
        errors: how many write-backs have failed.
        is_error_seen: whether the last error has been reported. Until then, it is also reported to writers
            that open the file after the error.
    """

    __slots__ = (
        "durable",
        "errors",
        "is_error_seen",
        "live",
        "lost",
        "passing",
        "pending",
        "reserved",
        "unreadable",
    )

    def __init__(self, content: bytes | bytearray = b"") -> None:
        self.live = bytearray(content)
        self.durable = bytearray(content)
        self.pending: list[tuple[int, bytes]] = []
        self.reserved = 0
        self.lost: set[int] = set()
        self.unreadable: set[int] = set()
        self.passing: set[int] = set()
        self.errors = 0
        self.is_error_seen = True

    def copy(self) -> FilePages:
        other = FilePages()
        other.live, other.durable = bytearray(self.live), bytearray(self.durable)
        other.pending, other.reserved = list(self.pending), self.reserved
        other.lost, other.errors, other.is_error_seen = set(self.lost), self.errors, self.is_error_seen
        other.inherit_faults(self)
        return other

    def inherit_faults(self, other: FilePages) -> None:
        """Make the same pages unreadable as in ``other``."""
        self.unreadable, self.passing = set(other.unreadable), set(other.passing)

    def is_readable(self, position: int, size: int) -> bool:
        """Return whether the device can read all pages of this range."""
        end = min(position + size, len(self.live))
        return not any(position // PAGE_BYTES <= page <= (end - 1) // PAGE_BYTES for page in self.unreadable)

    def read(self, position: int, size: int, *, is_cached: bool = True) -> bytes:
        """Read from memory, or from the device after writing the pending pages to it."""
        if not self.is_readable(position, size):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        layer = self.live if is_cached or self.pending or self.lost else self.durable
        return bytes(layer[position : position + size])

    def write(self, position: int, data: bytes) -> None:
        """Write into memory. Changing only a part of a page fails if the rest cannot be read."""
        if self.unreadable:
            end = position + len(data)
            if any(edge % PAGE_BYTES and edge // PAGE_BYTES in self.unreadable for edge in (position, end)):
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            self.unreadable -= set(range(position // PAGE_BYTES, end // PAGE_BYTES))
        put(self.live, position, data)
        self.pending.append((position, data))

    @property
    def needs_room(self) -> bool:
        """Whether any pending write needs new blocks. A full thin-provisioned device still accepts writes to
        allocated blocks, such as those of a reused file."""
        allocated = -(-len(self.durable) // PAGE_BYTES) * PAGE_BYTES
        return any(position + len(data) > allocated for position, data in self.pending)

    def write_back(self) -> None:
        """Write all pending pages to the device."""
        for position, data in self.pending:
            if self.lost:
                self._write_except_lost(position, data)
            else:
                put(self.durable, position, data)
        self.pending.clear()

    def _write_except_lost(self, position: int, data: bytes) -> None:
        end = position + len(data)
        put(self.durable, end, b"")
        for page in range(position // PAGE_BYTES, (end - 1) // PAGE_BYTES + 1):
            if page not in self.lost:
                start, stop = max(position, page * PAGE_BYTES), min(end, (page + 1) * PAGE_BYTES)
                put(self.durable, start, data[start - position : stop - position])

    def fail_write_back(self) -> None:
        """Fail to write the pending pages to the device."""
        for position, data in self.pending:
            self.lost.update(range(position // PAGE_BYTES, (position + len(data) - 1) // PAGE_BYTES + 1))
        self.pending.clear()
        self.errors += 1
        self.is_error_seen = False

    def evict(self) -> None:
        """Evict clean pages from memory, so that reads return the data on the device."""
        size = len(self.live)
        self.live = bytearray(self.durable)
        put(self.live, size, b"")
        for position, data in self.pending:
            put(self.live, position, data)
        self.lost.clear()

    def truncate(self, size: int) -> None:
        """Truncate the file in memory. :meth:`cut` truncates it on the device."""
        if size % PAGE_BYTES and size // PAGE_BYTES in self.unreadable:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        del self.live[size:]
        self.unreadable = {page for page in self.unreadable if page * PAGE_BYTES < size}
        self.pending = [(at, data[: size - at]) for at, data in self.pending if at < size]
        self.lost = {page for page in self.lost if page < size // PAGE_BYTES}
        self.reserved = 0

    def cut(self, size: int) -> None:
        """Truncate the file on the device."""
        del self.durable[size:]


def put(content: bytearray, position: int, data: bytes) -> None:
    """Write ``data`` at ``position``. A gap before it is filled with zeros."""
    if len(content) < position:
        content.extend(bytes(position - len(content)))
    content[position : position + len(data)] = data
