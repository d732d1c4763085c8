"""Framing: splits a byte stream into messages, regardless of their content.

A frame is a big-endian prefix of 16 bytes, followed by the header and the payload::

    0        4      5     6         7       8             12              16
    | length | kind | api | version | flags | correlation | header length | header … | payload …

``length`` counts everything after it. The header is an RPC struct in msgpack. The payload is raw bytes that
are not decoded in transit. ``correlation`` matches a response to its request, and is 0 in one-way frames.

Ownership: a parsed frame consists of read-only views of a buffer that no longer changes. If the frame arrived
in one chunk, that buffer is the chunk itself: nothing is copied, and the frame keeps the whole chunk in
memory. Otherwise the frame has a buffer of its own, into which its parts were copied or, if the frame is
long, received directly.
"""

import struct
import threading
from enum import IntEnum
from typing import Final, TypeAlias

import msgspec

from raftlog.errors import ProtocolError
from raftlog.util.buffers import uninitialized_buffer

Buffer: TypeAlias = bytes | bytearray | memoryview

PREFIX: Final = struct.Struct(">IBBBBII")
PREFIX_BYTES: Final = PREFIX.size  # 16 bytes
LENGTH_BYTES: Final = 4
UNDECODABLE: Final = (msgspec.DecodeError, ValueError, RecursionError)
"""The exceptions that decoders raise for invalid bytes. RecursionError comes from deeply nested arrays."""
FRAME_BYTES_MAX: Final = 64 * 1024 * 1024 + 64 * 1024
"""The maximum size of a network frame: the largest log entry (64 MiB) plus room for its RPC header."""
HANDSHAKE_BYTES_MAX: Final = 4 * 1024
"""The maximum number of bytes that are read from a peer before it has authenticated."""
LOGIN_BYTES_MAX: Final = 64 * 1024
"""The number of bytes that a client may send during a user login, in addition to ``HANDSHAKE_BYTES_MAX``.

Login tokens can be long.
"""


class Kind(IntEnum):
    """The type of a frame. The first six types belong to the handshake."""

    HELLO = 1
    CHALLENGE = 2
    PROOF = 3
    WELCOME = 4
    REFUSED = 5
    LOGIN = 6
    """One step of a user's login, in either direction."""
    REQUEST = 16
    RESPONSE = 17
    ERROR = 18
    """The response to a request that failed. Its header is a WireError."""
    ONE_WAY = 19
    PART = 20
    """A partial response to a request. The final RESPONSE follows later."""


INBOX_BYTES: Final = 64 * 1024
"""The size of the shared receive buffer. If more than this many bytes of a frame are still to come, they are
received directly into a separate buffer for that frame.
"""
GROWTH_BYTES: Final = 1024 * 1024
"""The minimum number of bytes by which the buffer of a partially received frame grows.

A buffer that is already larger than this doubles in size instead.
"""

_KINDS: Final = frozenset(int(kind) for kind in Kind)

Frame: TypeAlias = tuple[int, int, int, int, memoryview, memoryview]
"""A parsed frame: (kind, api, version, correlation, header, payload). This is a plain tuple for speed,
because one is created for every message.
"""

_encode = msgspec.msgpack.Encoder().encode


def encode_head(
    kind: int, api: int, version: int, correlation: int, header: object, payload_bytes: int = 0
) -> bytes:
    """Encode a frame's prefix and header. The caller must write the payload directly after them.

    Raises:
        TypeError: ``header`` contains values that msgpack cannot encode.
    """
    encoded = _encode(header)
    size = len(encoded)
    length = PREFIX_BYTES - LENGTH_BYTES + size + payload_bytes
    return PREFIX.pack(length, kind, api, version, 0, correlation, size) + encoded


class _ThreadReceiveBuffer(threading.local):
    """Holds the receive buffer that all parsers of one thread share.

    Sharing is safe because an event loop fills one buffer at a time, and the parser copies the data
    immediately.
    """

    def __init__(self) -> None:
        self.inbox = memoryview(bytearray(INBOX_BYTES))


_thread = _ThreadReceiveBuffer()


def thread_inbox() -> memoryview:
    """Return this thread's shared receive buffer of INBOX_BYTES. Data received into it must be copied out
    immediately.
    """
    return _thread.inbox


class FrameParser:
    """Splits a byte stream into frames.

    Receive bytes into ``buffer()``, and pass their count to ``filled``. Then call ``next`` until it returns
    None.

    The parser holds at most the chunk and one frame. It allocates memory as bytes arrive, not according to
    what a length field claims. A frame's buffer has at most twice the bytes received so far, or GROWTH_BYTES
    more than them. A parser may only be used in the thread that created it.

    Attributes:
        frame_bytes_max: The largest accepted frame, including its length field. It may be changed between
            frames.
    """

    __slots__ = (
        "_bytes_needed",
        "_bytes_received",
        "_chunk",
        "_inbox",
        "_is_direct",
        "_partial_frame",
        "_position",
        "frame_bytes_max",
    )

    def __init__(self, frame_bytes_max: int = FRAME_BYTES_MAX) -> None:
        self.frame_bytes_max = frame_bytes_max
        self._chunk = b""
        self._position = 0
        self._inbox = thread_inbox()
        self._is_direct = False  # Whether bytes are being received directly into the frame's own buffer.
        self._partial_frame: bytearray | None = None  # The start of an incomplete frame.
        self._bytes_received = 0  # How many bytes of the incomplete frame have arrived.
        self._bytes_needed = 0  # The length of the incomplete frame, or PREFIX_BYTES while that is unknown.

    @property
    def is_between_frames(self) -> bool:
        """Whether all bytes received so far have been returned as frames, so that the stream may end cleanly
        here.
        """
        return self._partial_frame is None and self._position == len(self._chunk)

    def buffer(self) -> memoryview:
        """Return the buffer into which the next bytes of the stream must be received.

        The buffer is valid until anything else is received in this thread, and must be released before the
        next call.
        """
        partial = self._partial_frame
        have = self._bytes_received
        self._is_direct = partial is not None and self._bytes_needed - have > INBOX_BYTES
        if partial is None or not self._is_direct:
            return self._inbox

        if have == len(partial):
            capacity = min(self._bytes_needed, have + max(have, GROWTH_BYTES))
            self._partial_frame = uninitialized_buffer(capacity)
            self._partial_frame[:have] = partial
            partial = self._partial_frame
        return memoryview(partial)[have:]

    def filled(self, count: int) -> None:
        """Record that ``count`` bytes were received into the buffer. ``next`` must have returned None before
        this call.
        """
        if self._is_direct:
            self._bytes_received += count
        elif self._position == len(self._chunk):
            self._chunk = self._inbox[:count].tobytes()
            self._position = 0
        else:
            raise AssertionError("the frames of the previous chunk were not consumed")

    def next(self) -> Frame | None:
        """Return the next complete frame, or None if more bytes are needed.

        Raises:
            ProtocolError: The bytes are not a valid frame. The parser cannot be used afterwards.
        """
        # ``_partial_frame`` holds the beginning of a frame that an earlier chunk of received bytes did not
        # complete.
        if self._partial_frame is not None:
            return self._next_partial(self._partial_frame)
        chunk = self._chunk
        position = self._position
        available = len(chunk) - position
        if available < PREFIX_BYTES:
            if available:
                self._start_partial_frame(PREFIX_BYTES)
            return None

        length, kind, api, version, flags, correlation, header_size = PREFIX.unpack_from(chunk, position)
        # ``length`` counts the bytes after the length field. The fixed prefix is followed by the header and
        # the payload.
        end = position + LENGTH_BYTES + length
        header_end = position + PREFIX_BYTES + header_size
        # This repeats the conditions of ``_check``, to save a call for each frame.
        if (
            end - position > self.frame_bytes_max
            or header_end > end
            or kind not in _KINDS
            or flags  # No flags are defined in this version.
        ):
            raise self._invalid_frame(length, kind, flags, header_size)

        if end > len(chunk):
            self._start_partial_frame(LENGTH_BYTES + length)
            return None
        self._position = end
        view = memoryview(chunk)
        return (
            kind,
            api,
            version,
            correlation,
            view[position + PREFIX_BYTES : header_end],
            view[header_end:end],
        )

    def _start_partial_frame(self, needed: int) -> None:
        """Start buffering an incomplete frame, beginning with the rest of the chunk."""
        self._partial_frame = bytearray(memoryview(self._chunk)[self._position :])
        self._bytes_received = len(self._partial_frame)
        self._bytes_needed = needed
        self._release_chunk()

    def _release_chunk(self) -> None:
        self._chunk = b""
        self._position = 0

    def _next_partial(self, partial: bytearray) -> Frame | None:
        if not self._fill_partial_frame(partial):
            return None
        # Only the prefix was awaited so far. It says how long the whole frame is.
        if self._bytes_needed == PREFIX_BYTES:
            length, kind, _, _, flags, _, header_size = PREFIX.unpack_from(partial)
            self._check(length, kind, flags, header_size)
            self._bytes_needed = LENGTH_BYTES + length
            if not self._fill_partial_frame(partial):
                return None

        self._partial_frame = None
        _, kind, api, version, _, correlation, header_size = PREFIX.unpack_from(partial)
        view = memoryview(partial).toreadonly()
        header_end = PREFIX_BYTES + header_size
        return kind, api, version, correlation, view[PREFIX_BYTES:header_end], view[header_end:]

    def _fill_partial_frame(self, partial: bytearray) -> bool:
        """Copy bytes from the chunk into ``partial``, and return whether it now has all the bytes it needs.

        The buffer grows in proportion to its size, so a frame is copied about once, however small the chunks
        are.
        """
        missing = self._bytes_needed - self._bytes_received
        available = len(self._chunk) - self._position
        taken = min(missing, available)
        if taken:
            end = self._position + taken
            received = self._bytes_received
            partial[received : received + taken] = memoryview(self._chunk)[self._position : end]
            self._bytes_received += taken
            self._position = end
        if taken == available:
            self._release_chunk()
        return taken == missing

    def _check(self, length: int, kind: int, flags: int, header_size: int) -> None:
        size = LENGTH_BYTES + length
        if size > self.frame_bytes_max or PREFIX_BYTES + header_size > size or kind not in _KINDS or flags:
            raise self._invalid_frame(length, kind, flags, header_size)

    def _invalid_frame(self, length: int, kind: int, flags: int, header_size: int) -> ProtocolError:
        if LENGTH_BYTES + length > self.frame_bytes_max:
            what = f"a frame of {LENGTH_BYTES + length} bytes, above the limit of {self.frame_bytes_max}"
        else:
            what = (
                f"an invalid frame (length {length}, kind {kind}, flags {flags}, header length {header_size})"
            )
        return ProtocolError(f"received {what}")
