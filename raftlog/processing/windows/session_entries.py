"""Stores the sessions of a window with named aggregates.

A session's slot is its end. Its value is ``start,end;`` and a JSON object with the form of each definition. A
value that is too large for one entry continues in further ones, whose slots also have their number.
"""

from bisect import bisect_left
from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec

from raftlog.processing.stored_state.layout import address_of, time_slot
from raftlog.processing.stored_state.store import Store
from raftlog.processing.stored_state.window_blocks import bounds_in

SLOT_BYTES: Final = 8
_START_BYTES_MAX: Final = 64
"""An upper bound on the size of an entry's timer and bounds."""
_encode: Final = msgspec.json.Encoder().encode
_decode: Final = msgspec.json.Decoder().decode


def put_session(
    store: Store, key: bytes, start: int, end: int, forms: Mapping[str, Any], bytes_max: int
) -> None:
    """Add a session to the state."""
    slot = time_slot(end)
    address = address_of(key, slot)
    entry = b"%d %d,%d;%s" % (end - 1, start, end, _encode(forms))
    room = max(bytes_max - len(address) - SLOT_BYTES, _START_BYTES_MAX)
    store.put(address, entry[:room])
    for number, at in enumerate(range(room, len(entry), room), 1):
        store.put(address_of(key, slot + number.to_bytes(4)), b" " + entry[at : at + room])


def take_session(store: Store, key: bytes, slot: bytes) -> tuple[int, int, dict[str, Any]]:
    """Remove a session from the state, and return its start, its end and its forms."""
    values: list[bytes] = []
    address = address_of(key, slot)
    while address in store.entries:
        values.append(store.entries[address].partition(b" ")[2])
        store.put(address, None)
        address = address_of(key, slot + len(values).to_bytes(4))
    bounds, _, forms = b"".join(values).partition(b";")
    start, end = bounds.split(b",")
    return int(start), int(end), _decode(forms)


def sessions_from(store: Store, key: bytes, at: int) -> Iterator[tuple[int, int]]:
    """Yield the start and the end of the key's sessions that end at or after this time, in order."""
    slots = store.slots_of(key)
    for index in range(bisect_left(slots, time_slot(at)), len(slots)):
        if len(slots[index]) == SLOT_BYTES:
            yield from bounds_in(store.entries[address_of(key, slots[index])][:_START_BYTES_MAX])
