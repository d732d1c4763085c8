"""Caches the decoded values of large ``agg.distinct`` aggregates while a batch is being processed.

Without the cache, every record would decode and encode all distinct values of its window. While a set is
cached (*held*), its state entry has only a short *reference* in place of the values: the type tag, ``true``,
the set's index, its length, its result and its encoded size. A real list of values never contains ``true``,
so the two cannot be confused. The values are written back before any other code reads the state.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from itertools import islice
from typing import Any, Final

import msgspec

from raftlog.client.work.runner import Raised
from raftlog.errors import RecordTooLarge
from raftlog.processing.engine.operator import Effect
from raftlog.processing.stored_state.store import Store
from raftlog.processing.stored_state.window_blocks import forms_in, with_forms

DISTINCT: Final = "agg.distinct"
HELD: Final = "agg.held"
_ENTRY_BYTES_MIN: Final = 2048
"""The size from which a state entry's distinct values are cached. A smaller entry is cheap enough to decode
for each record.
"""
_LARGE_ENTRY_BYTES: Final = 128 << 10
_LARGE_FOLDS_MAX: Final = 16
"""How many runs of records may be folded into a partition's large sets in one batch.

Each fold decodes the whole set. Beyond this number, it is cheaper to cache the decoded set and add the
records one at a time.
"""
_REFERENCE: Final = re.compile(rb'(\["agg\.held",true,\d+,\d+,\d+,(\d+)\])')
_encode: Final = msgspec.json.Encoder().encode
_decode: Final = msgspec.json.Decoder().decode

current: Final[ContextVar[HeldSets]] = ContextVar("raftlog_held_sets")
"""The cache of ``agg.distinct`` sets for the batch that this thread is processing.

A call that has timed out may still be running on its old thread. Using a context variable prevents that call
from changing the cache of a later batch.
"""


def count(mark: bool, number: int, length: int, result: int, size: int) -> int:
    """Return the result of a cached set, given the elements of its reference that follow the tag."""
    return result


def may_be_held(entry: bytes) -> bool:
    """Return whether a state entry's distinct values are already cached, or are large enough to be cached."""
    return len(entry) >= _ENTRY_BYTES_MIN or b'["agg.held",' in entry


def _size_written_back(entry: bytes) -> int:
    return len(entry) + sum(int(size) - len(reference) for reference, size in _REFERENCE.findall(entry))


class HeldSets:
    """The decoded ``agg.distinct`` sets of the current batch. State entries hold short references to them
    until :meth:`write_back`. This is the :class:`~.operator.EntryCache` of a window with ``agg.distinct``.

    Args:
        addresses_at: returns the addresses that a record with some key and event time may read.
    """

    def __init__(self, addresses_at: Callable[[Store, bytes, int], list[bytes]]) -> None:
        self._addresses_at = addresses_at
        self._sets: list[tuple[dict[Any, None], dict[str, None]]] = []
        """For each cached set, its values and their string forms, both in order of first arrival."""
        self._stores_with_references: set[Store] = set()
        """The state stores whose entries currently refer to cached sets."""
        self._large_folds = Counter[Store]()

    def note_folded(self, store: Store, entries: Iterable[bytes | None]) -> None:
        """Note that a run of records has been folded into these entries."""
        if max(map(len, filter(None, entries)), default=0) > _LARGE_ENTRY_BYTES:
            self._large_folds[store] += 1

    def is_cheaper_than_folding(self, store: Store) -> bool:
        """Return whether the rest of the batch should be added to cached sets, one record at a time."""
        return self._large_folds[store] > _LARGE_FOLDS_MAX

    def hold(self, store: Store, key: bytes, at: int) -> None:
        """Move the distinct values of a record's large entries into this cache, and leave references."""
        for address in self._addresses_at(store, key, at):
            entry = store.entries.get(address, b"")
            if len(entry) >= _ENTRY_BYTES_MIN and b'["agg.distinct",[' in entry:
                store.put(address, with_forms(entry, list(map(self._held, forms_in(entry)))))
                self._stores_with_references.add(store)

    def _held(self, stored: Any) -> Any:
        if type(stored) is dict:
            return {name: self._held(member) for name, member in stored.items()}
        if type(stored) is not list or stored[0] != DISTINCT:
            return stored

        values = dict.fromkeys(stored[1])
        texts = dict.fromkeys(map(str, stored[1]))
        self._sets.append((values, texts))
        return [HELD, True, len(self._sets) - 1, len(values), len(texts), len(_encode(stored))]

    def add(self, reference: list[Any], value: str | int) -> list[Any]:
        """Add a value to a cached set, and return the updated reference."""
        _, _, number, length, result, size = reference
        values, texts = self._sets[number]
        # The previous call may have added a value to the cached set and then failed, so that its state change
        # was discarded. The set is then longer than ``reference`` says. Remove the extra value.
        if len(values) > length:
            values.popitem()
        if len(texts) > result:
            texts.popitem()

        if value in values:
            return reference
        values[value] = texts[str(value)] = None
        return [HELD, True, number, len(values), len(texts), size + len(_encode(value)) + 1]

    def values_of(self, reference: list[Any]) -> list[Any]:
        """Return the values of the cached set that ``reference`` points to."""
        _, _, number, length, _, _ = reference
        values, _ = self._sets[number]
        return list(islice(values, length))

    def size_error(self, effect: Effect | Raised, bytes_max: int) -> RecordTooLarge | None:
        """Return an error if a call has made a state entry too large, and otherwise None.

        ``effect`` holds the entries that the call has changed, or the exception that it has raised. A cached
        set counts with the size that it will have once it is written back into its entry.
        """
        if isinstance(effect, Raised):
            # If the call's own size check has failed, replace its general error with the one below, which
            # names ``agg.distinct`` and the remedy.
            is_too_large = isinstance(effect.error, RecordTooLarge)
        else:
            # ``_stores_with_references`` is empty while no set is cached, and the call's own size check is
            # then enough.
            is_too_large = bool(self._stores_with_references) and any(
                len(address) + _size_written_back(entry) > bytes_max
                for address, entry in (effect.changes or {}).items()
                if entry
            )

        if not is_too_large:
            return None
        return RecordTooLarge(
            f"agg.distinct stores every value, and the open windows of this key would exceed {bytes_max} "
            "bytes",
            hint="use agg.approx_distinct, which needs at most 16 KiB for each window",
        )

    def write_back(self) -> None:
        """Write the cached sets back into the state entries that refer to them, and empty the cache."""
        while self._stores_with_references:
            store = self._stores_with_references.pop()
            # Search all entries that have changed since the last commit for references to cached sets.
            # Remembering the original addresses would not be enough, because a session window's entry moves
            # to a new address when the session grows.
            for address in store.undo:
                if (entry := store.entries.get(address)) is not None:
                    whole = _REFERENCE.sub(self._stored_form, entry)
                    store.put(address, whole)
                    store.changed_bytes += len(whole) - len(entry)
        self._sets.clear()

    def _stored_form(self, reference: re.Match[bytes]) -> bytes:
        return _encode([DISTINCT, self.values_of(_decode(reference[0]))])
