"""Computes the open windows of a key from stored named aggregates, for readers that do not have the
program.
"""

import json
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any, Final

from raftlog import serde as serdes
from raftlog.processing.aggregates.aggregate_set import AggregateSet
from raftlog.processing.aggregates.aggregates import aggregate_for, result_of
from raftlog.processing.aggregates.blocks import decode_block
from raftlog.processing.aggregates.totals import Totals
from raftlog.processing.stored_state.layout import (
    BLOCK_PREFIX,
    BLOCKS_FORMAT,
    CURSOR,
    address_of,
    split_address,
    value_of,
)
from raftlog.processing.stored_state.store import Store
from raftlog.processing.stored_state.window_blocks import open_windows
from raftlog.processing.windows.earlier_formats import convert_fixed_windows, convert_sessions
from raftlog.processing.windows.grid import Grid
from raftlog.processing.windows.named_windows import CLOSED_SLOT, window_in
from raftlog.processing.windows.pane_store import PaneStore, pane_of
from raftlog.processing.windows.session_entries import SLOT_BYTES, take_session

_NO_LIMIT: Final = 1 << 62
_aggregates_of: Final = lru_cache(maxsize=64)(AggregateSet.of_identity)


class NamedRow(dict[Any, bytes]):
    """A key's value in each slot, and its share of each shared entry by partition and address.

    A row has the identity and the format of its state, because copies of a table share only their rows.
    """

    __slots__ = ("identity", "version")

    def __init__(self, entries: Any = (), identity: str = "", version: int = BLOCKS_FORMAT) -> None:
        super().__init__(entries)
        self.identity: Final = identity
        self.version: Final = version


class SharedEntries:
    """Follows the shared entries of all partitions, and gives each key's row its share."""

    def __init__(self) -> None:
        self._keys: dict[int, dict[bytes, Iterable[bytes]]] = {}
        """The keys of each block, by partition and address."""
        self._cursors: dict[int, bytes] = {}

    def apply(self, rows: dict[bytes, Any], changes: Iterable[tuple[int, str, Mapping[bytes, Any]]]) -> None:
        """Apply the changed entries of some partitions, each of which comes with its index and identity."""
        changed: dict[bytes, NamedRow] = {}

        def row_of(key: bytes) -> NamedRow:
            if key not in changed:  # Change a copy, which other threads do not see yet.
                changed[key] = NamedRow(rows.get(key, ()), identity)
            return changed[key]

        for index, identity, entries in changes:
            keys_of = self._keys.setdefault(index, {})
            self._cursors[index] = entries.get(CURSOR) or self._cursors.get(index, b"")
            for address, entry in entries.items():
                for key in keys_of.pop(address, ()):
                    row_of(key).pop((index, address), None)
                if entry is not None and address != CURSOR:
                    block = decode_block(entry[1:])
                    keys_of[address] = block.keys
                    for key, share in zip(block.keys, block.by_key(), strict=True):
                        row_of(key)[index, address] = b" " + share.encode()
                        row_of(key)[CURSOR] = self._cursors[index]
            # A hopping window closes, or an earlier one opens, without a change to the blocks that remain.
            if entries.get(CURSOR) and "hopping(" in (window_in(identity) or ""):
                for key in set[bytes]().union(*keys_of.values()):
                    row_of(key)[CURSOR] = self._cursors[index]

        for key, row in changed.items():
            if row.keys() - {CURSOR}:
                rows[key] = row
            else:
                rows.pop(key, None)


def rename_aggregates(rows: dict[bytes, Any], identity: str) -> None:
    """Let the rows show the aggregates of this identity, unless their format needs the one that wrote
    them.
    """
    for key, row in list(rows.items()):
        if (
            type(row) is NamedRow
            and row.version >= BLOCKS_FORMAT
            and window_in(row.identity) == window_in(identity)
        ):
            rows[key] = NamedRow(row, identity)


def named_windows_in(row: NamedRow) -> list[tuple[int, int, Any]]:
    """Return the start, the end and the result so far of a key's open windows."""
    window = window_in(row.identity) or ""
    aggregates = _aggregates_of(row.identity)
    store = Store(is_ordered=True)
    closed = {}
    for place, value in row.items():
        if type(place) is tuple or place == CURSOR:
            store.load(place if place == CURSOR else place[1], value)
        elif len(place) == CLOSED_SLOT.size:
            closed[place] = value
        else:
            store.load(address_of(b"", place), b" " + value)
    is_session = window.startswith("session(")
    if row.version < BLOCKS_FORMAT:
        (convert_sessions if is_session else convert_fixed_windows)(store, row.identity, _NO_LIMIT)

    windows = open_windows(closed, serdes.json)
    if is_session:
        for slot in [slot for slot in store.slots_of(b"") if len(slot) == SLOT_BYTES]:
            start, end, forms = take_session(store, b"", slot)
            windows.append(
                (
                    start,
                    end,
                    aggregates.named({each: result_of(forms.get(each)) for each in aggregates.by_definition}),
                )
            )
    elif CURSOR in store.entries:
        panes = PaneStore(store, Grid.parse(window), aggregates)
        for end, start in panes.open_windows():
            if (totals := panes.totals((end, start))).numbers:
                windows.append(
                    (start, end, aggregates.named({name: each[0] for name, each in totals.results().items()}))
                )
    return windows


def windows_in_entry(address: bytes, entry: bytes) -> list[dict[str, Any]]:
    """Return what one entry adds to open windows, for display. Raise an exception if it holds no windows."""
    if address.startswith(BLOCK_PREFIX):
        block = decode_block(entry[1:])
        totals = Totals({name: each for name in block.tables if (each := aggregate_for(name)) is not None})
        totals.add(block)
        results = totals.results()
        (end, _), (_, start) = pane_of(address)
        return [
            {
                "key": key.decode(errors="replace"),
                "start": start,
                "end": end,
                "adds": dict(zip(results, own, strict=True)),
            }
            for key, *own in zip(block.keys, *results.values(), strict=True)
        ]

    _, slot = split_address(address)
    bounds, _, data = (value_of(entry) or b"").partition(b";")
    if data.startswith(b"{"):  # The entry is a session with named aggregates.
        start, end = map(int, bounds.split(b","))
        return [{"start": start, "end": end, "value": result_of(json.loads(data))}]
    if not slot:
        raise ValueError("the entry has no slot")
    windows = open_windows({slot: value_of(entry) or b""}, serdes.json)
    return [{"start": start, "end": end, "value": value} for start, end, value in windows]
