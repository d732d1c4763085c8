"""Stores the open windows of a key. A *block* is an entry with some of them, in the order of their ends.

A block in a slot has the windows whose ends are close together, which is one window unless they hop. Its
value is ``start,end,start,end;`` followed by the list of aggregates. In format 1, the main entry is the key's
only block, and holds a list of [start, end, aggregate]. It is spread over slots when the key is next used.

Lists are encoded by ``values`` if the window has the default serde. Otherwise they are MessagePack, and each
aggregate in them is the output of the window's serde.

Only this module knows a block's layout. The shortcuts for tumbling windows with a function get a prefix from
here, and replace the encoded aggregate behind it. :class:`BlockCodec` works for any window.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache, partial
from operator import itemgetter
from typing import Any, Final, TypeAlias

import msgspec

from raftlog import serde as serdes
from raftlog.processing.private_copies import FreshValues, fixed_bytes
from raftlog.processing.stored_state import values

Bounds: TypeAlias = tuple[int, int]
"""The start and the end of a window."""
Rows: TypeAlias = list[list[Any]]
"""Windows as [start, end, stored aggregate], sorted by :func:`by_end`."""

_split: Final = msgspec.json.Decoder(list[msgspec.Raw]).decode
_format_bounds: Final = b"%d,%d".__mod__
_bounds_of_row: Final = itemgetter(0, 1)
_BRACKET: Final = ord("[")


def by_end(row: Sequence[Any]) -> tuple[int, int]:
    """Return the key by which the windows of a block are sorted."""
    return row[1], row[0]


def _header_of(bounds: Iterable[Bounds]) -> bytes:
    return b",".join(map(_format_bounds, bounds)) + b";"


def entry_start_of(bounds: Sequence[Bounds]) -> bytes:
    """Return the timer and the header, which precede the aggregates of an entry with these windows."""
    return b"%d %s" % (bounds[0][1] - 1, _header_of(bounds))


def bounds_in(entry: bytes) -> list[Bounds]:
    """Return the start and the end of each window in an entry."""
    times = map(int, entry.partition(b";")[0].partition(b" ")[2].split(b","))
    return list(zip(times, times, strict=True))


def empty_block(entry_start: bytes, initial: bytes, count: int) -> bytes:
    """Return an entry with this many windows, each of which has the JSON value ``initial``."""
    return b"%s[%s]" % (entry_start, b",".join([initial] * count))


def rows_in(entry: bytes) -> list[Any]:
    """Return the start, the end and the aggregate of each window in an entry that is plain JSON."""
    aggregates = msgspec.json.decode(entry.partition(b";")[2])
    return [(*bounds, each) for bounds, each in zip(bounds_in(entry), aggregates, strict=True)]


# -- closing a window without decoding it --------------------------------------------------------------------


@lru_cache(maxsize=1024)
def _first_in(head: bytes) -> tuple[Bounds, bytes | None] | None:
    """Return the first window of an entry that begins with ``head``, and how the entry begins without it.

    Return None if the second window ends at the same time, as it can after a daylight saving change.
    """
    first, *others = bounds_in(head)
    if not others:
        return first, None
    if others[0][1] == first[1]:
        return None
    return first, entry_start_of(others)


def split_json(entry: bytes) -> tuple[Bounds, bytes, bytes | None] | None:
    """Return an entry's first window, its aggregate as JSON, and the remaining entry if there is one.

    Return None if the aggregates are not plain JSON, or if several windows end first.
    """
    head, _, data = entry.partition(b";")
    split = _first_in(head)
    if split is None or data[0] != _BRACKET:
        return None

    bounds, rest_start = split
    if rest_start is None:
        return bounds, data[1:-1], None
    end = len(_split(data)[0]) + 1
    return bounds, data[1:end], b"%s[%s" % (rest_start, data[end + 1 :])


def json_of_all(entries: Sequence[bytes]) -> tuple[Bounds, list[bytes]] | None:
    """Return the only window of these entries, and the aggregate of each as JSON.

    Return None unless all entries have just that window, as plain JSON.
    """
    # The entry of a stale timer is empty, and has no header.
    if not all(entries):
        return None

    bounds = bounds_in(entries[0])[0]
    start = entry_start_of([bounds]) + b"["
    skipped = len(start)
    aggregates = [entry[skipped:-1] for entry in entries if entry[:skipped] == start]
    if len(aggregates) < len(entries):
        return None
    return bounds, aggregates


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

    def encode_list(self, items: list[Any]) -> bytes:
        """Encode rows or stored aggregates."""
        return values.encode(items) if self.is_default else msgspec.msgpack.encode(items)

    def decode_list(self, data: bytes) -> list[Any]:
        """Decode rows or stored aggregates."""
        items: list[Any] = values.decode(data) if self.is_default else msgspec.msgpack.decode(data)
        return items

    def encode(self, rows: Rows) -> bytes:
        """Encode a block."""
        return _header_of(map(_bounds_of_row, rows)) + self.encode_list([row[2] for row in rows])

    def decode(self, slot: bytes, data: bytes | None) -> Rows:
        """Decode a block, which is empty if ``data`` is None."""
        if data is None:
            return []
        if not slot:
            return self.decode_list(data)
        header, _, aggregates = data.partition(b";")
        times = map(int, header.split(b","))
        return list(map(list, zip(times, times, self.decode_list(aggregates), strict=True)))

    def split_first(self, entry: bytes) -> tuple[Bounds, Any, bytes | None] | None:
        """Do the same as :func:`split_json` for any encoding, and return the stored aggregate decoded."""
        head, _, data = entry.partition(b";")
        split = _first_in(head)
        if split is None:
            return None
        bounds, rest_start = split
        first, *others = self.decode_list(data)
        if rest_start is None:
            return bounds, first, None
        return bounds, first, rest_start + self.encode_list(others)


def open_windows(blocks: Mapping[bytes, bytes], serde: serdes.Serde[Any]) -> list[tuple[int, int, Any]]:
    """Return the start, end and aggregate of a key's open windows, given the value in each of its slots."""
    codec = BlockCodec(serde)
    rows = sorted((row for slot, data in blocks.items() for row in codec.decode(slot, data)), key=by_end)
    return [(start, end, codec.load(stored)) for start, end, stored in rows]
