"""Makes the broker process keep freed memory that it will need again.

By default, glibc returns free memory at the end of the heap to the operating system. That happens after each
burst of records and whenever a topic is deleted. For the next records, the kernel then has to allocate and
zero every page again, which takes seven times as long as copying the records.
"""

import ctypes
from typing import Final

_KEPT_BYTES: Final = 64 << 20
"""The amount of freed heap memory that glibc keeps for reuse. It equals the size of the broker's cache of
recent log entries. Memory is returned to the operating system only once twice this amount is free.
"""
_HEAP_BYTES: Final = 32 << 20
"""Buffers up to this size, the maximum that glibc allows, are allocated on the heap. Larger ones use mmap."""
_M_TRIM_THRESHOLD: Final = -1
_M_TOP_PAD: Final = -2
_M_MMAP_THRESHOLD: Final = -3
"""Parameters of mallopt(3)."""


def keep_freed_memory() -> None:
    """Configure glibc to trim the heap only when twice ``_KEPT_BYTES`` is free, and to keep ``_KEPT_BYTES``
    even then. Does nothing without glibc.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        mallopt(_M_MMAP_THRESHOLD, _HEAP_BYTES)
        mallopt(_M_TOP_PAD, _KEPT_BYTES)
        mallopt(_M_TRIM_THRESHOLD, 2 * _KEPT_BYTES)
