"""Buffers a request that has only partly arrived."""

from __future__ import annotations

from typing import Final

from raftlog.buffers import unwritten_buffer
from raftlog.net.frames import GROWTH_BYTES, INBOX_BYTES, Buffer

_DIRECT_BYTES: Final = INBOX_BYTES // 2
"""Once this many bytes of a large request have arrived, the rest is received directly into the request's
buffer.
"""


class PartialFrame:
    """Collects the bytes of one frame, copying them from the read buffer or receiving them directly in place.

    The buffer grows with the bytes that have arrived, regardless of the length that the frame claims. It
    doubles in size, and from _DIRECT_BYTES on it grows by at least GROWTH_BYTES.

    Attributes:
        have: the number of bytes that have arrived.
        size: the total size of the frame, or 0 while that is unknown.
    """

    __slots__ = ("_data", "have", "size")

    def __init__(self) -> None:
        self._data = bytearray()
        self.have = 0
        self.size = 0

    @property
    def held_bytes(self) -> int:
        """The size of the allocated buffer."""
        return len(self._data)

    def fill(self, size: int, data: Buffer, position: int) -> int:
        """Copy from ``data``, starting at ``position``, until the frame has ``size`` bytes or ``data`` ends.

        Returns the position in ``data`` after the copied bytes.
        """
        count = min(max(size - self.have, 0), len(data) - position)
        end = self.have + count
        if end > len(self._data):
            self._grow(size, end)
        self._data[self.have : end] = memoryview(data)[position : position + count]
        self.have = end
        return position + count

    def room(self) -> memoryview | None:
        """Return the buffer into which the next bytes can be received directly, or None to use the shared
        read buffer.

        After a direct read, the caller must add the number of bytes received to ``have``.
        """
        if self.have < _DIRECT_BYTES or self.size - self.have <= INBOX_BYTES:
            return None
        if self.have == len(self._data):
            self._grow(self.size, self.have)
        return memoryview(self._data)[self.have :]

    def _grow(self, size: int, end: int) -> None:
        more = max(end, GROWTH_BYTES) if end >= _DIRECT_BYTES else end
        grown = unwritten_buffer(min(size, end + more))
        grown[: self.have] = memoryview(self._data)[: self.have]
        self._data = grown

    def view(self) -> memoryview:
        """Return a read-only view of the frame, which must be complete."""
        return memoryview(self._data).toreadonly()
