"""Buffers a request that has only partly arrived."""

from typing import Final

from raftlog.net.frames import GROWTH_BYTES, INBOX_BYTES, Buffer
from raftlog.util.buffers import uninitialized_buffer

_DIRECT_BYTES: Final = INBOX_BYTES // 2
"""Once this many bytes of a large request have arrived, the rest is received directly into the request's
buffer.
"""


class PartialFrame:
    """Collects the bytes of one frame, copying them from the read buffer or receiving them directly in place.

    The buffer grows with the bytes that have arrived, regardless of the length that the frame claims. It
    doubles in size, and from _DIRECT_BYTES on it grows by at least GROWTH_BYTES.

    Attributes:
        received_bytes: the number of bytes that have arrived.
        size: the total size of the frame, or 0 while that is unknown.
    """

    __slots__ = ("_data", "received_bytes", "size")

    def __init__(self) -> None:
        self._data = bytearray()
        self.received_bytes = 0
        self.size = 0

    @property
    def held_bytes(self) -> int:
        """The size of the allocated buffer."""
        return len(self._data)

    def fill(self, size: int, data: Buffer, position: int) -> int:
        """Copy from ``data``, starting at ``position``, until the frame has ``size`` bytes or ``data`` ends.

        Returns the position in ``data`` after the copied bytes.
        """
        count = min(max(size - self.received_bytes, 0), len(data) - position)
        end = self.received_bytes + count
        if end > len(self._data):
            self._grow(size, end)
        self._data[self.received_bytes : end] = memoryview(data)[position : position + count]
        self.received_bytes = end
        return position + count

    def room(self) -> memoryview | None:
        """Return the buffer into which the next bytes can be received directly, or None to use the shared
        read buffer.

        After a direct read, the caller must add the number of bytes received to ``received_bytes``.
        """
        if self.received_bytes < _DIRECT_BYTES or self.size - self.received_bytes <= INBOX_BYTES:
            return None
        if self.received_bytes == len(self._data):
            self._grow(self.size, self.received_bytes)
        return memoryview(self._data)[self.received_bytes :]

    def _grow(self, size: int, end: int) -> None:
        more = max(end, GROWTH_BYTES) if end >= _DIRECT_BYTES else end
        grown = uninitialized_buffer(min(size, end + more))
        grown[: self.received_bytes] = memoryview(self._data)[: self.received_bytes]
        self._data = grown

    def view(self) -> memoryview:
        """Return a read-only view of the frame, which must be complete."""
        return memoryview(self._data).toreadonly()
