"""Converts the windows with named aggregates that formats 2 to 4 have stored.

Those formats have entries for each key, whose forms are named as in the stored identity. A conversion keeps
every aggregate of that identity, so it does not depend on the program.
"""

from collections.abc import Iterator, Mapping
from itertools import batched, groupby
from operator import itemgetter
from typing import Any, Final

from raftlog.processing.aggregates.aggregate_set import AggregateSet, by_definition, definitions_in
from raftlog.processing.stored_state.layout import SLOT_PREFIX, split_address
from raftlog.processing.stored_state.store import Store
from raftlog.processing.stored_state.window_blocks import rows_in
from raftlog.processing.windows.grid import Grid, Pane
from raftlog.processing.windows.named_windows import window_in
from raftlog.processing.windows.pane_store import PaneStore
from raftlog.processing.windows.session_entries import put_session

_FIRST_PANE: Final = (1 << 63).to_bytes(8)
_HEAD: Final = b"\xff" * 8
_KEYS_AT_ONCE: Final = 10_000


def _take_keys(store: Store) -> Iterator[tuple[bytes, dict[bytes, list[Any]]]]:
    """Remove the entries from the state, and yield each key with the rows of each of its slots."""
    places = sorted((*split_address(at), at) for at in store.entries if at.startswith(SLOT_PREFIX))
    for key, own in groupby(places, itemgetter(0)):
        rows = {}
        for _, slot, address in own:
            rows[slot] = rows_in(store.entries[address])
            store.put(address, None)
        yield key, rows


def _panes_of_key(grid: Grid, rows: Mapping[bytes, list[Any]]) -> Iterator[tuple[Pane, Any]]:
    """Yield a key's forms, each with the windows in which it counts.

    Format 4 stored a hopping window step by step. The key's *head* has the end of its next window, and a time
    called the *split*. A step before the split is stored merged with the later ones up to the split, so it
    counts only in the windows that contain no earlier step.
    """
    size, step, _, _ = grid
    (_, next_end, _), (split, _, _) = rows.get(_HEAD, [(0, 0, None), (-size - step, 0, None)])
    merged_until = 0
    for slot, own in rows.items():
        if slot < _FIRST_PANE:
            yield from ((Pane((end, start), (end, start)), form) for start, end, form in own)
        elif slot != _HEAD:
            ((start, _, form),) = own
            first_end = max(next_end, start + step, merged_until + step if start < split else 0)
            merged_until = start + size
            yield Pane((start + size, start), (first_end, first_end - size)), form


def convert_fixed_windows(store: Store, identity: str, bytes_max: int) -> None:
    """Replace the entries of tumbling or hopping windows with blocks."""
    if (window := window_in(identity)) is None:
        return
    grid = Grid.parse(window)
    definitions = definitions_in(identity)
    aggregates = AggregateSet.of_identity(identity)
    panes = PaneStore(store, grid, aggregates)

    for some in batched(_take_keys(store), _KEYS_AT_ONCE, strict=False):
        by_pane: dict[Pane, list[tuple[bytes, Any]]] = {}
        for key, rows in some:
            for pane, form in _panes_of_key(grid, rows):
                by_pane.setdefault(pane, []).append((key, by_definition(definitions, form)))
        for pane, pairs in by_pane.items():
            totals = aggregates.totals()
            totals.load(*zip(*pairs, strict=True))
            panes.add(pane, totals.block(), bytes_max)


def convert_sessions(store: Store, identity: str, bytes_max: int) -> None:
    """Store the forms of each session under their definitions."""
    if window_in(identity) is not None:
        definitions = definitions_in(identity)
        for key, rows in _take_keys(store):
            for ((start, end, form),) in rows.values():
                put_session(store, key, start, end, by_definition(definitions, form), bytes_max)
