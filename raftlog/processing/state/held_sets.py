"""Keeps the values of large ``agg.distinct`` aggregates decoded while a step is running.

A call decodes and encodes its whole entry, so each record would otherwise cost as much as all values before
it. While a set is *held*, its entry has only a short *reference*, which is the tag, ``true``, the set's
number, its length, its result and its encoded size. No list of values contains ``true``, so none can be
mistaken for a reference. The step writes the values back before anything else sees the entries.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from contextvars import ContextVar
from itertools import islice
from typing import Any, Final

import msgspec

from raftlog.errors import RecordTooLarge
from raftlog.processing.state.store import Store

DISTINCT: Final = "agg.distinct"
HELD: Final = "agg.held"
_ENTRY_BYTES_MIN: Final = 2048
"""A smaller entry is cheap enough to decode for each record."""
_REFERENCE: Final = re.compile(rb'(\["agg\.held",true,\d+,\d+,\d+,(\d+)\])')
_encode: Final = msgspec.json.Encoder().encode
_decode: Final = msgspec.json.Decoder().decode

current: Final[ContextVar[HeldSets]] = ContextVar("raftlog_held_sets")
"""The sets of the run on this thread. A call that was abandoned thus cannot reach those of a later run."""


def too_many_values(bytes_max: int) -> RecordTooLarge:
    """Build the error for a record that does not fit into an entry with ``agg.distinct``."""
    return RecordTooLarge(
        f"agg.distinct stores every value, and the open windows of this key would exceed {bytes_max} bytes",
        hint="use agg.approx_distinct, which needs at most 16 KiB for each window",
    )


def may_be_held(entry: bytes) -> bool:
    """Return whether an entry has references, or is large enough to get some."""
    return len(entry) >= _ENTRY_BYTES_MIN or b'["agg.held",' in entry


class HeldSets:
    """The sets that one run of a step holds."""

    def __init__(self) -> None:
        self._sets: list[tuple[dict[Any, None], dict[str, None]]] = []
        """The values of each set, and their texts, in the order in which they first arrived."""
        self.stores: Final[set[Store]] = set()
        """The stores that have references."""

    def hold(self, store: Store, addresses: Iterable[bytes]) -> None:
        """Replace the lists of values with references in those of these entries that are large."""
        for address in addresses:
            entry = store.entries.get(address, b"")
            if len(entry) >= _ENTRY_BYTES_MIN and b'["agg.distinct",[' in entry:
                head, _, forms = entry.partition(b";")
                store.put(address, b"%s;%s" % (head, _encode(list(map(self._held, _decode(forms))))))
                self.stores.add(store)

    def _held(self, stored: Any) -> Any:
        if type(stored) is dict:
            return {name: self._held(each) for name, each in stored.items()}
        if type(stored) is not list or stored[0] != DISTINCT:
            return stored
        values, texts = dict.fromkeys(stored[1]), dict.fromkeys(map(str, stored[1]))
        self._sets.append((values, texts))
        return [HELD, True, len(self._sets) - 1, len(values), len(texts), len(_encode(stored))]

    def add(self, reference: list[Any], value: str | int) -> list[Any]:
        """Return the reference to a set with one more value."""
        _, _, number, length, result, size = reference
        values, texts = self._sets[number]
        # The previous call may have added its value and then failed, in which case its entry was discarded.
        if len(values) > length:
            values.popitem()
        if len(texts) > result:
            texts.popitem()
        if value in values:
            return reference
        values[value] = texts[str(value)] = None
        return [HELD, True, number, len(values), len(texts), size + len(_encode(value)) + 1]

    def values_of(self, reference: list[Any]) -> list[Any]:
        """Return the values of a set."""
        return list(islice(self._sets[reference[2]][0], reference[3]))

    def would_exceed(self, changes: Mapping[bytes, bytes | None], bytes_max: int) -> bool:
        """Return whether one of these entries would be too large once its values are written back."""
        return bool(self.stores) and any(
            sum(int(size) - len(reference) for reference, size in _REFERENCE.findall(entry))
            > bytes_max - len(address) - len(entry)
            for address, entry in changes.items()
            if entry
        )

    def write_back(self) -> None:
        """Replace all references with their values."""
        while self.stores:
            store = self.stores.pop()
            for address in store.undo:  # a session moves to another address when it grows
                if (entry := store.entries.get(address)) is not None:
                    whole = _REFERENCE.sub(self._stored_form, entry)
                    store.put(address, whole)
                    store.changed_bytes += len(whole) - len(entry)
        self._sets.clear()

    def _stored_form(self, reference: re.Match[bytes]) -> bytes:
        return _encode([DISTINCT, self.values_of(_decode(reference[0]))])
