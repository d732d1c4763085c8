"""Chooses which archive objects to read back and verify.

A listing reveals missing and truncated objects, but other damage shows only when an object is read. Each
periodic check of the archive therefore reads a few objects, in round-robin order.
"""

from collections.abc import Hashable, Mapping
from typing import Final, Generic, TypeVar

BYTES_MAX: Final = 32 << 20
OBJECTS_MAX: Final = 256
"""The maximum number of objects to read in one check, because each request costs money."""

T = TypeVar("T", bound=Hashable)


class Scrub(Generic[T]):
    """Picks the objects to verify next, in round-robin order."""

    def __init__(self) -> None:
        self._queue: dict[T, None] = {}

    def next(self, sizes: Mapping[T, int]) -> list[T]:
        """Return the objects that have waited longest to be verified. At least one is returned unless
        ``sizes`` is empty.

        Args:
            sizes: The size in bytes of each object.
        """
        waiting = [item for item in self._queue if item in sizes]
        waiting += [item for item in sizes if item not in self._queue]

        count = 0
        total = 0
        for item in waiting[:OBJECTS_MAX]:
            total += sizes[item]
            if count and total > BYTES_MAX:
                break
            count += 1

        self._queue = dict.fromkeys(waiting[count:] + waiting[:count])
        return waiting[:count]
