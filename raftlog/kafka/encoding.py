"""Helpers for encoding responses by hand. ``kio`` takes about 100 microseconds per response, and copies the
records.

Newer versions of each message are *flexible* (KIP-482). Their lengths are unsigned varints, increased by one
so that 0 means null, and each structure ends with a count of tagged fields, which is 0 if there are none.
"""

import struct
from functools import lru_cache
from typing import Final
from uuid import UUID

I16: Final = struct.Struct(">h")
I32: Final = struct.Struct(">i")
NO_TAGS: Final = b"\0"
_ONE_BYTE_VARINTS: Final = tuple(bytes((size,)) for size in range(0x80))


def length(size: int, is_flexible: bool) -> bytes:
    """Encode the length of an array or a byte string."""
    if not is_flexible:
        return I32.pack(size)
    size += 1
    if size < 0x80:
        return _ONE_BYTE_VARINTS[size]
    encoded = bytearray()
    while size > 0x7F:
        encoded.append(size & 0x7F | 0x80)
        size >>= 7
    encoded.append(size)
    return bytes(encoded)


def text(value: str | None, is_flexible: bool) -> bytes:
    """Encode a string, or null if ``value`` is None."""
    if value is None:
        return b"\0" if is_flexible else b"\xff\xff"
    encoded = value.encode()
    return (length(len(encoded), True) if is_flexible else I16.pack(len(encoded))) + encoded


@lru_cache(maxsize=4096)
def topic_key(name: str | None, topic_id: UUID | None, is_flexible: bool) -> bytes:
    """Encode the field that identifies a topic in a response: its name, or its id in newer versions."""
    if name is not None:
        return text(name, is_flexible)
    return bytes(16) if topic_id is None else topic_id.bytes
