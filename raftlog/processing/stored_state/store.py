"""The entries and timers of one partition, with an undo log."""

from bisect import bisect_left, insort
from collections.abc import Callable, Collection, Iterable, KeysView, Sequence
from heapq import heappop, heappush
from itertools import compress, repeat
from typing import Any, Final, TypeAlias, TypeVar

from raftlog.processing.stored_state.layout import split_address, timer_of

T = TypeVar("T")
EarlyResult: TypeAlias = tuple[bytes, Any, int, Any]
"""The value, the key, the timestamp and the headers of an output."""

_STALE_TIMERS_MIN: Final = 10_000
_TIMER_BYTES: Final = 14
"""The length of a timer before the year 2286, with the space that follows it."""
_SPACE: Final = ord(" ")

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

    def _heap_at(self, at: int) -> list[bytes]:
        addresses = self._addresses.get(at, [])
        return addresses if isinstance(addresses, list) else [addresses]


def _growth(address: bytes, old: bytes | None, new: bytes | None) -> int:
    """Return by how many bytes the state grows when an entry is added, replaced or deleted."""
    return (0 if new is None else len(address) + len(new)) - (0 if old is None else len(address) + len(old))


def _size_of(addresses: Iterable[bytes], entries: Collection[bytes | None]) -> int:
    """Return the total size of these state entries and their addresses, skipping entries that are None."""
    return sum(map(len, compress(addresses, entries))) + sum(map(len, filter(None, entries)))


class Store:
    """Maps addresses to entries.

    Args:
        is_ordered: whether to keep each key's slots in order, for :meth:`slots_of`.
    """

    def __init__(self, *, is_ordered: bool = False) -> None:
        self.entries: Final[dict[bytes, bytes]] = {}
        self.undo: Final[dict[bytes, bytes | None]] = {}
        """The committed entry of each address that has changed since the last commit."""
        self.early_results: Final[dict[tuple[bytes, bytes], EarlyResult]] = {}
        """With ``early="batch"``, the latest result of each window that has changed since the last commit."""
        self.changed_bytes = 0
        """An estimate of what the next commit writes. Each entry counts as it was after its first change."""
        self.committed_bytes = 0
        """The size of the state in bytes, including its keys, as of the last commit."""
        self._timers = TimerQueue()
        """The pending timers. When an entry's timer changes, the old one stays in the queue as *stale*, and
        is skipped later.
        """
        self._slots: Final[dict[bytes, list[bytes]] | None] = {} if is_ordered else None

    def put(self, address: bytes, entry: bytes | None) -> None:
        """Replace or delete an entry, so that :meth:`roll_back` can undo the change."""
        old = self.entries.get(address)
        if entry != old:
            if address not in self.undo:
                self.undo[address] = old
                self.changed_bytes += len(address) + len(entry or b"")
            # Entries that begin with the same timer need no change to the timer queue. This runs for every
            # record, so it compares bytes instead of parsing the timers.
            if (
                old
                and entry
                and (start := old[:_TIMER_BYTES])[-1] == _SPACE
                and entry[:_TIMER_BYTES] == start
            ):
                self.entries[address] = entry  # only the value has changed
            else:
                self._replace(address, old, entry)

    def update(self, address: bytes, entry: bytes) -> None:
        """Write an entry like :meth:`put`, but faster. If the entry exists, its timer must stay the same."""
        if address in self.undo and address in self.entries:
            self.entries[address] = entry
        else:
            self.put(address, entry)

    def delete_first_timers(
        self, count_max: int, close: Callable[[list[bytes], list[bytes]], T | None]
    ) -> T | None:
        """Delete in bulk up to ``count_max`` of the state entries that have the earliest timer.

        Call :meth:`first_timer` just before. Do not use this method if the store was created with
        ``is_ordered=True``, because it does not update the index of each key's entries.

        Args:
            close: receives the sorted addresses and their entries, and returns the result of this method. If
                it returns None, nothing is deleted. It must return None if an entry is empty or has a
                different timer.
        """
        at = self._timers.times[0]
        entries = self.entries
        undo = self.undo
        # Remove duplicates, because a rollback can put the same timer into the queue twice.
        addresses = list(dict.fromkeys(self._timers.pop_many(count_max)))
        result = close(addresses, list(map(entries.get, addresses, repeat(b""))))
        if result is None:
            self._timers.push_all(at, addresses)
            return None

        size = 0
        for address in addresses:
            old = entries.pop(address)
            # Record the entry in the undo log, unless the log already has its value from the last commit.
            if undo.setdefault(address, old) is None:
                # The entry was created after the last commit, so the state topic does not have it, and needs
                # no tombstone.
                del undo[address]
                size -= len(address) + len(old)
            else:
                size += len(address)
        self.changed_bytes = max(self.changed_bytes + size, 0)
        return result

    def load(self, address: bytes, entry: bytes | None) -> None:
        """Apply a committed record of the state topic."""
        if entry != (old := self.entries.get(address)):
            self.committed_bytes += _growth(address, old, entry)
            self._replace(address, old, entry)

    def roll_back(self) -> None:
        """Return to the entries and timers of the last commit."""
        for address, entry in self.undo.items():
            if entry != (old := self.entries.get(address)):
                self._replace(address, old, entry)
        self.clear_undo()

    def clear_undo(self) -> None:
        """Make the current entries those to which :meth:`roll_back` returns."""
        # Update the state's size once for each commit, because doing so in ``put`` would slow down every
        # record.
        current = list(map(self.entries.get, self.undo))
        self.committed_bytes += _size_of(self.undo, current) - _size_of(self.undo, self.undo.values())
        self.undo.clear()
        self.early_results.clear()
        self.changed_bytes = 0

    def _replace(self, address: bytes, old: bytes | None, entry: bytes | None) -> None:
        if self._slots is not None and (old is None or entry is None):
            self._index_slot(self._slots, address, is_added=old is None)
        if entry is None:
            del self.entries[address]
            return

        self.entries[address] = entry
        if entry[0] != _SPACE:  # The entry has a timer.
            digits = entry[: entry.find(b" ") + 1] or entry + b" "  # with the space that ends them
            if old is None or not old.startswith(digits):
                self._timers.push(int(digits), address)
                if self._timers.count > 2 * len(self.entries) + _STALE_TIMERS_MIN:
                    self._drop_stale_timers()

    # -- slots -----------------------------------------------------------------------------------------------

    @staticmethod
    def _index_slot(index: dict[bytes, list[bytes]], address: bytes, *, is_added: bool) -> None:
        key, slot = split_address(address)
        if not slot:
            return
        if is_added:
            insort(index.setdefault(key, []), slot)
        elif len(slots := index[key]) == 1:
            del index[key]
        else:
            del slots[bisect_left(slots, slot)]

    @property
    def keys_with_slots(self) -> KeysView[bytes]:
        """The record keys that have additional state entries (slots), such as windows or a join's rows."""
        assert self._slots is not None, "an operator that lists slots must set is_ordered"
        return self._slots.keys()

    def slots_of(self, key: bytes) -> Sequence[bytes]:
        """Return a key's slots in order, without the main slot."""
        assert self._slots is not None, "an operator that lists slots must set is_ordered"
        return self._slots.get(key, ())

    # -- timers ----------------------------------------------------------------------------------------------

    def _drop_stale_timers(self) -> None:
        self._timers = TimerQueue()
        for address, entry in self.entries.items():
            if (at := timer_of(entry)) is not None:
                self._timers.push(at, address)

    def first_timer(self, before: int) -> tuple[int, bytes] | None:
        """Return the time and address of the earliest timer, if it is earlier than ``before``."""
        times = self._timers.times
        while times and (at := times[0]) < before:
            address = self._timers.first_address()
            entry = self.entries.get(address, b"")
            # The queue may hold stale timers, whose state entry has since been deleted or given another
            # timer. Return a timer only if its entry still has it. ``startswith`` is just a fast path for the
            # ``timer_of`` test.
            if entry.startswith(b"%d " % at) or timer_of(entry) == at:
                return at, address
            self._timers.pop()
        return None
