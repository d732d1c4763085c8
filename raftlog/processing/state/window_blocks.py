"""Stores the open windows of a key. A *block* is an entry with some of them, in the order of their ends.

In the old format, the main entry is the key's only block, and holds a list of [start, end, aggregate]. In the
new format, a block in a slot has the windows whose ends are close together, which is one window unless they
hop. Its value is ``start,end,start,end;`` followed by the list of aggregates.

Lists are encoded by ``values`` if the window has the default serde. Otherwise they are MessagePack, and each
aggregate in them is the output of the window's serde.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, TypeAlias

import msgspec

from raftlog import serde as serdes
from raftlog.processing.private_copies import FreshValues, fixed_bytes
from raftlog.processing.state import values
from raftlog.processing.state.layout import NEW_FORMAT

Bounds: TypeAlias = tuple[int, int]
"""The start and the end of a window."""
Rows: TypeAlias = list[list[Any]]
"""Windows as [start, end, stored aggregate], sorted by :func:`by_end`."""


def by_end(row: Sequence[Any]) -> tuple[int, int]:
    """Return the key by which the windows of a block are sorted."""
    return row[1], row[0]


def header_of(bounds: Iterable[Iterable[int]]) -> bytes:
    """Return the beginning of a block in a slot that has exactly these windows."""
    return b",".join([b"%d,%d" % (start, end) for start, end, *_ in bounds]) + b";"


def entry_start_of(bounds: Sequence[Bounds]) -> bytes:
    """Encode the beginning of a state entry that holds these sorted windows: its timer and its header."""
    return b"%d %s" % (bounds[0][1] - 1, header_of(bounds))


def bounds_in(head: bytes) -> list[Bounds]:
    """Parse the windows' start and end times from a state entry's header, which is the part before the
    semicolon.
    """
    times = map(int, head.partition(b" ")[2].split(b","))
    return list(zip(times, times, strict=True))


class BlockCodec:
    """Encodes the blocks of windows that have this serde. Only ``load`` and ``dump`` run the user's serde."""

    def __init__(self, serde: serdes.Serde[Any]) -> None:
        self.is_default: Final = serde == serdes.json
        self._serde = serde
        # The user's deserializer may reuse one object for all its results. Guard against that, because
        # merging two sessions needs both aggregates at once.
        self._deserialize = FreshValues(serde.deserialize, partial(setattr, self, "_deserialize"))

    def load(self, stored: Any) -> Any:
        """Return the aggregate for a stored aggregate."""
        return stored if self.is_default or stored is None else self._deserialize(stored)

    def dump(self, aggregate: Any) -> Any:
        """Return the stored aggregate for an aggregate."""
        if self.is_default or aggregate is None:
            return aggregate
        return fixed_bytes(self._serde.serialize(aggregate))

    def encode_list(self, items: list[Any], version: int = NEW_FORMAT) -> bytes:
        """Encode rows or stored aggregates."""
        return values.encode(items, version) if self.is_default else msgspec.msgpack.encode(items)

    def decode_list(self, data: bytes) -> list[Any]:
        """Decode rows or stored aggregates."""
        items: list[Any] = values.decode(data) if self.is_default else msgspec.msgpack.decode(data)
        return items

    def encode(self, slot: bytes, rows: Rows, version: int) -> bytes:
        """Encode a block."""
        if not slot:
            return self.encode_list(rows, version)
        return header_of(rows) + self.encode_list([row[2] for row in rows])

    def decode(self, slot: bytes, data: bytes | None) -> Rows:
        """Decode a block, which is empty if ``data`` is None."""
        if data is None:
            return []
        if not slot:
            return self.decode_list(data)
        header, _, aggregates = data.partition(b";")
        times = map(int, header.split(b","))
        return list(map(list, zip(times, times, self.decode_list(aggregates), strict=True)))


def open_windows(blocks: Mapping[bytes, bytes], serde: serdes.Serde[Any]) -> list[tuple[int, int, Any]]:
    """Return the start, end and aggregate of a key's open windows, given the value in each of its slots."""
    codec = BlockCodec(serde)
    rows = sorted((row for slot, data in blocks.items() for row in codec.decode(slot, data)), key=by_end)
    return [(start, end, codec.load(stored)) for start, end, stored in rows]
