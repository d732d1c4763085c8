"""Keeps the blocks of a partition's tumbling or hopping windows in its state, and adds them up.

Adding a block to a pane only stores its bytes. A pane's blocks are merged once the later ones outweigh an
earlier one, so each row is rewritten only a logarithmic number of times. A large pane is divided into *parts*
by the hash of its keys, and is merged and closed one part at a time.

One timer stands for all windows. Its entry, the *cursor*, names the window that closes next, and the hash
from which that window's keys have no result yet.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator, Sequence
from struct import Struct
from typing import Any, Final, NamedTuple
from zlib import crc32

from raftlog.processing.aggregates.aggregate_set import AggregateSet
from raftlog.processing.aggregates.blocks import Block, decode_block
from raftlog.processing.aggregates.totals import Totals
from raftlog.processing.stored_state.layout import BLOCK_PREFIX, CURSOR, value_of
from raftlog.processing.stored_state.store import Store
from raftlog.processing.windows.grid import Grid, Pane, Span
from raftlog.util.lazy_numpy import np

BLOCKS_MAX: Final = 32
"""The number of blocks at which a part is merged, however small they are."""
PART_BYTES: Final = 1 << 20
"""The size above which a part is merged. It is divided if it then still has more than half of that."""
CURRENT_ROWS_MAX: Final = 1_000_000
"""How many rows the totals for early results may have received, before those of old windows are dropped."""
_ADDRESS: Final = Struct(">qqqqIII")
"""A pane, the lowest hash of its part, the number of a block, and the number of one of its pieces."""
_CURSOR: Final = Struct(">qqI")
_ALL_HASHES: Final = range(1 << 32)
_PIECE_OVERHEAD_BYTES: Final = len(BLOCK_PREFIX) + _ADDRESS.size + 1


class _Stored(NamedTuple):
    """A block in the state, which has several pieces if it is too large for one entry."""

    number: int
    addresses: list[bytes]
    size: int


class _Closing(NamedTuple):
    """The results that a window still has to write for a range of hashes, in descending order of hash."""

    stop: int
    rows: list[tuple[int, bytes, bytes]]


def pane_of(address: bytes) -> Pane:
    """Return the pane of the block at this address."""
    times = _ADDRESS.unpack_from(address, len(BLOCK_PREFIX))
    return Pane(times[0:2], times[2:4])


def _hashes_of(keys: Sequence[bytes]) -> Any:
    return np.fromiter(map(crc32, keys), np.int64, len(keys))


class PaneStore:
    """The panes in a store. This index is built again after a rollback."""

    def __init__(self, store: Store, grid: Grid, aggregates: AggregateSet) -> None:
        self._store = store
        self._grid = grid
        self._aggregates = aggregates
        self._parts: dict[Pane, dict[int, list[_Stored]]] = {}
        """The blocks of each pane, oldest first, by the lowest hash of their part."""
        self._groups: dict[tuple[int, int], dict[range, tuple[Pane, Block]]] = {}
        """For hopping windows, the merged panes of 1, 2, 4 or more steps. See :meth:`_group`."""
        self._current: dict[Span, Totals] = {}
        """The totals for early results, with the most recently used ones last."""
        self._closing: _Closing | None = None

        for address in sorted(address for address in store.entries if address.startswith(BLOCK_PREFIX)):
            *_, low, number, piece = _ADDRESS.unpack_from(address, len(BLOCK_PREFIX))
            blocks = self._parts.setdefault(pane_of(address), {}).setdefault(low, [])
            is_continued = piece and blocks and blocks[-1].number == number
            _, addresses, size = blocks.pop() if is_continued else _Stored(number, [], 0)
            blocks.append(_Stored(number, [*addresses, address], size + len(store.entries[address])))
        self._panes = sorted(self._parts)
        self._divided = {pane for pane, parts in self._parts.items() if len(parts) > 1}

    # -- adding ----------------------------------------------------------------------------------------------

    def add(self, pane: Pane, block: Block, bytes_max: int, encoded: bytes | None = None) -> None:
        """Store a block in a pane. The caller passes ``encoded`` if it has the block in that form too."""
        if pane not in self._parts:
            self._parts[pane] = {0: []}
            insort(self._panes, pane)
            if CURSOR not in self._store.entries or pane.first < self._cursor()[0]:
                self._move_cursor(pane.first)
        self._forget_groups(pane)

        bytes_max -= _PIECE_OVERHEAD_BYTES
        lows = sorted(self._parts[pane])
        cut = self._cut(block, lows)
        # Parts fill up at the same rate, so limit how many of them one call merges.
        budget = PART_BYTES
        for low, own in cut.items():
            is_ready = own is block and encoded is not None and len(encoded) <= bytes_max
            budget += 2 * self._append(pane, low, [encoded or b""] if is_ready else own.pieces(bytes_max))
        for low in cut:
            if budget > 0:
                budget -= self._merge_if_due(pane, low, bytes_max)

    @staticmethod
    def _cut(block: Block, lows: Sequence[int]) -> dict[int, Block]:
        """Divide a block among the parts that begin at these hashes. The first also takes any lower hash."""
        if len(lows) == 1:
            return {lows[0]: block}
        labels = np.searchsorted(lows[1:], _hashes_of(block.keys), "right")
        return {lows[label]: own for label, own in block.cut(labels).items()}

    def _append(self, pane: Pane, low: int, pieces: list[bytes]) -> int:
        blocks = self._parts[pane].setdefault(low, [])
        number = blocks[-1].number + 1 if blocks else 0
        addresses = []
        for index, piece in enumerate(pieces):
            addresses.append(BLOCK_PREFIX + _ADDRESS.pack(*pane.last, *pane.first, low, number, index))
            self._store.put(addresses[-1], b" " + piece)
        blocks.append(_Stored(number, addresses, sum(map(len, pieces))))
        return blocks[-1].size

    def _merge_if_due(self, pane: Pane, low: int, bytes_max: int) -> int:
        """Merge a part's newest blocks, or all of them, if that is worthwhile. Return the bytes merged."""
        parts = self._parts[pane]
        blocks = parts[low]
        size = sum([block.size for block in blocks])
        first = 0
        while len(blocks) >= BLOCKS_MAX and first < len(blocks) - 2 and size < 2 * blocks[first].size:
            size -= blocks[first].size
            first += 1
        if len(blocks) < BLOCKS_MAX and (size <= PART_BYTES or size < 2 * blocks[0].size):
            return 0

        totals = self._aggregates.totals(has_start=first == 0)
        for block in self._decoded(blocks[first:]):
            totals.add(block)
        merged = totals.block()
        pieces = {low: merged.pieces(bytes_max)}
        merged_bytes = sum(map(len, pieces[low]))
        if first == 0 and merged_bytes > PART_BYTES // 2:
            # Dividing by a power of two gives the panes of a hopping window the same boundaries.
            hashes = self._hashes_of_part(pane, low)
            count = 1 << (merged_bytes // (PART_BYTES // 2)).bit_length()
            lows = hashes[:: max(len(hashes) // count, 1)]
            pieces = {start: own.pieces(bytes_max) for start, own in self._cut(merged, lows).items()}
        # A large sketch is a single row, for which the user may have set too low a limit.
        if any(len(piece) > bytes_max for some in pieces.values() for piece in some):
            return size

        self._delete(blocks[first:])
        del blocks[first:]
        if not blocks:
            del parts[low]
        for start, some in pieces.items():
            self._append(pane, start, some)
        if len(parts) > 1:
            self._divided.add(pane)
        return size

    def _delete(self, blocks: list[_Stored]) -> None:
        for block in blocks:
            for address in block.addresses:
                self._store.put(address, None)

    # -- adding up -------------------------------------------------------------------------------------------

    def _decoded(self, blocks: list[_Stored]) -> Iterator[Block]:
        entries = self._store.entries
        return (decode_block(memoryview(entries[at])[1:]) for block in blocks for at in block.addresses)

    def _hashes_of_part(self, pane: Pane, hashed: int) -> range:
        """Return the range of the pane's part that has the keys with this hash."""
        bounds = [0, *sorted(self._parts[pane])[1:], _ALL_HASHES.stop]
        index = bisect_right(bounds, hashed)
        return range(bounds[index - 1], bounds[index])

    def _totals_of_pane(self, pane: Pane, hashes: range) -> Totals:
        totals = self._aggregates.totals()
        for low, blocks in self._parts.get(pane, {}).items():
            own = self._hashes_of_part(pane, low) if pane in self._divided else _ALL_HASHES
            if own.stop <= hashes.start or hashes.stop <= own.start:
                continue
            for block in self._decoded(blocks):
                if hashes.start <= own.start and own.stop <= hashes.stop:
                    totals.add(block)
                elif wanted := self._cut(block, [-1, hashes.start, hashes.stop]).get(hashes.start):
                    totals.add(wanted)
        return totals

    def totals(self, window: Span, hashes: range = _ALL_HASHES) -> Totals:
        """Return the totals of a window's keys that have these hashes."""
        if self._grid.is_tumbling:
            return self._totals_of_pane(Pane(window, window), hashes)

        # Cover the steps in which the window's panes expire with the largest aligned groups.
        totals = self._aggregates.totals()
        step = window[0] // self._grid.step_ms
        stop = self._grid.pane_at(window[0] - 1).last[0] // self._grid.step_ms + 1
        while step < stop:
            length = min(step & -step or 1, 1 << (stop - step).bit_length() - 1)
            if (block := self._group(step, length, window, hashes)) is not None:
                totals.add(block)
            step += length
        return totals

    def _group(self, step: int, length: int, window: Span, hashes: range) -> Block | None:
        """Merge the window's panes whose last windows end in ``length`` steps from this one on.

        The result is cached for the windows that contain all those panes. A hopping window therefore costs
        only a logarithmic number of merges.
        """
        cached = self._groups.get((step, length), {}).get(hashes)
        if cached is not None and cached[0].includes(window):
            return cached[1]

        bounds = (bisect_left(self._panes, ((at * self._grid.step_ms,),)) for at in (step, step + length))
        panes = self._panes[slice(*bounds)]
        if not panes:
            return None
        if length == 1:
            blocks = [self._totals_of_pane(pane, hashes).block() for pane in panes if pane.includes(window)]
        else:
            halves = (self._group(at, length // 2, window, hashes) for at in (step, step + length // 2))
            blocks = list(filter(None, halves))
        if not blocks:
            return None

        merged = blocks[0]
        if len(blocks) > 1:
            totals = self._aggregates.totals()
            for block in blocks:
                totals.add(block)
            merged = totals.block()
        common = Pane(panes[0].last, max([pane.first for pane in panes]))
        if common.includes(window):
            self._groups.setdefault((step, length), {})[hashes] = common, merged
        return merged

    def _forget_groups(self, pane: Pane) -> None:
        if self._groups:
            step = pane.last[0] // self._grid.step_ms
            for level in range((2 * self._grid.size_ms // self._grid.step_ms + 120).bit_length()):
                self._groups.pop((step >> level << level, 1 << level), None)

    # -- early results ---------------------------------------------------------------------------------------

    def current(self, window: Span) -> Totals:
        """Return a window's cached totals, to which the caller must add each block that it stores."""
        totals = self._current.pop(window) if window in self._current else self.totals(window)
        self._current[window] = totals
        return totals

    def forget_current(self, *, keeping: int | None = None) -> None:
        """Drop the cached totals. With ``keeping``, drop only as many as needed, and not that many newest."""
        excess = sum(totals.row_count for totals in self._current.values()) - CURRENT_ROWS_MAX
        while self._current and (keeping is None or (excess > 0 and len(self._current) > keeping)):
            excess -= self._current.pop(next(iter(self._current))).row_count

    # -- closing ---------------------------------------------------------------------------------------------

    def _cursor(self) -> tuple[Span, int]:
        end, start, hashed = _CURSOR.unpack(value_of(self._store.entries[CURSOR]) or b"")
        return (end, start), hashed

    def _move_cursor(self, window: Span | None, hashed: int = 0) -> None:
        self._store.put(CURSOR, window and b"%d %s" % (window[0] - 1, _CURSOR.pack(*window, hashed)))

    def _window_after(self, window: Span) -> Span | None:
        """Return the next window that may have records, or None if no pane outlasts this one."""
        index = bisect_right(self._panes, window, key=lambda pane: pane.last)
        if index == len(self._panes):
            return None
        _, last_start = self._panes[index].last
        return max(self._grid.after(window), self._grid.pane_at(last_start).first)

    def open_windows(self) -> Iterator[Span]:
        """Yield the windows that have not closed, and may have records."""
        if not self._panes:
            return
        window: Span | None = self._cursor()[0]
        while window is not None:
            yield window
            window = self._window_after(window)

    def close(self, count_max: int) -> tuple[Span, Sequence[bytes], Sequence[bytes]]:
        """Close the next window for about this many keys. Return it, the keys, and their values as JSON."""
        window, start = self._cursor()
        keys: Sequence[bytes]
        values: Sequence[bytes]
        if self._closing is None:
            parts = (self._hashes_of_part(pane, start) for pane in self._divided if pane.includes(window))
            stop = min((hashes.stop for hashes in parts), default=_ALL_HASHES.stop)
            totals = self.totals(window, range(start, stop))
            keys = list(totals.numbers)
            values = self._aggregates.encoded(totals.results())
            if len(keys) > count_max:
                rows = list(zip(map(crc32, keys), keys, values, strict=True))
                self._closing = _Closing(stop, sorted(rows, key=lambda row: -row[0]))

        if self._closing is not None:
            stop, rows = self._closing
            # Keys with the same hash must close together, because the cursor cannot tell them apart.
            highest, _, _ = rows[-min(count_max, len(rows))]
            first = bisect_left(rows, -highest, key=lambda row: -row[0])
            _, keys, values = zip(*reversed(rows[first:]), strict=True)
            del rows[first:]
            if rows:
                stop = highest + 1
            else:
                self._closing = None

        if stop < _ALL_HASHES.stop:
            self._move_cursor(window, stop)
        else:
            self._expire(window)
        return window, keys, values

    def _expire(self, window: Span) -> None:
        """Move the cursor past a window that has closed, and delete the panes that no later window needs."""
        self._move_cursor(self._window_after(window))
        self._current.pop(window, None)
        while self._panes and self._panes[0].last <= window:
            pane = self._panes.pop(0)
            self._forget_groups(pane)
            self._divided.discard(pane)
            for blocks in self._parts.pop(pane).values():
                self._delete(blocks)
