"""A priority queue for the timers of one partition."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import heappop, heappush
from typing import Final

_BULK_SHARE: Final = 8
"""The threshold for changing a heap in bulk. If an operation affects at least ``1 / _BULK_SHARE`` of the
heap's elements, rebuilding the heap is faster than pushing or popping them one by one.
"""


class TimerQueue:
    """A priority queue of timers, each of which is a due time and the address of a state entry.

    The windows of many keys end at the same time, so the addresses are grouped by due time. Each further
    timer with the same time then costs only one reference, and many timers can be added or removed at once.
    """

    __slots__ = ("_addresses", "count", "times")

    def __init__(self) -> None:
        self.count = 0
        self.times: Final[list[int]] = []
        """A heap of the distinct due times."""
        self._addresses: dict[int, bytes | list[bytes]] = {}
        """For each due time, a heap of the addresses of its timers. A single address is stored without a
        list, to save memory.
        """

    def push(self, at: int, address: bytes) -> None:
        """Add a timer."""
        self.count += 1
        if (others := self._addresses.get(at)) is None:
            self._addresses[at] = address
            heappush(self.times, at)
        elif isinstance(others, list):
            heappush(others, address)
        else:
            self._addresses[at] = [others, address] if others < address else [address, others]

    def push_all(self, at: int, addresses: list[bytes]) -> None:
        """Add many timers with the same time."""
        if not addresses:
            return
        self.count += len(addresses)
        if at not in self._addresses:
            heappush(self.times, at)
        heap = self._addresses[at] = self._heap_at(at)
        if len(addresses) * _BULK_SHARE >= len(heap):
            heap += addresses
            heap.sort()  # A sorted list is a valid heap, and makes the next sort cheap.
        else:
            for address in addresses:
                heappush(heap, address)

    def first_address(self) -> bytes:
        """Return the address of the earliest timer."""
        addresses = self._addresses[self.times[0]]
        return addresses[0] if isinstance(addresses, list) else addresses

    def pop(self) -> bytes:
        """Remove the earliest timer, and return its address."""
        self.count -= 1
        addresses = self._addresses[self.times[0]]
        if isinstance(addresses, list):
            if len(addresses) > 1:
                return heappop(addresses)
            addresses = addresses[0]
        del self._addresses[heappop(self.times)]
        return addresses

    def pop_many(self, count_max: int) -> list[bytes]:
        """Remove up to this many of the timers with the earliest time, and return their sorted addresses."""
        heap = self._heap_at(self.times[0])
        if count_max * _BULK_SHARE >= len(heap):
            # Sorting is faster than many pops, and the rest of a sorted list is still a valid heap.
            heap.sort()
            taken = heap[:count_max]
            del heap[:count_max]
        else:
            taken = [heappop(heap) for _ in range(count_max)]
        if not heap:
            del self._addresses[heappop(self.times)]
        self.count -= len(taken)
        return taken

    def __iter__(self) -> Iterator[tuple[int, bytes]]:
        return ((at, address) for at in _in_order(self.times) for address in _in_order(self._heap_at(at)))

    def _heap_at(self, at: int) -> list[bytes]:
        addresses = self._addresses.get(at, [])
        return addresses if isinstance(addresses, list) else [addresses]


def _in_order[T: (int, bytes)](heap: list[T]) -> Iterator[T]:
    """Yield a heap's elements lazily in sorted order, without modifying or copying the heap."""
    frontier = [(heap[0], 0)] if heap else []
    while frontier:
        element, position = heappop(frontier)
        yield element
        for child in range(2 * position + 1, min(2 * position + 3, len(heap))):
            heappush(frontier, (heap[child], child))
