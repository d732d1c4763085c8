"""Stores the records that a join buffers, as a log of *chunks* with an index in memory.

A chunk is one entry with the records that a side has received in one run. It never changes, and its timer
frees it once none of its records can have another match. Some left records are also joined when they are
*due*, in order of time, key and arrival. The *cursor* is the entry that says how far that has got, and has
the timer of the next one.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Sequence
from copy import copy
from heapq import heappop, heappush
from itertools import count, repeat
from operator import attrgetter
from typing import Any, Final, NamedTuple

import msgspec

from raftlog.processing.stored_state.layout import CHUNK_PREFIX, CURSOR, value_of
from raftlog.processing.stored_state.store import Store
from raftlog.record.types import Headers, Record, TopicPartition

LEFT: Final = 0
RIGHT: Final = 1
OVERHEAD_BYTES: Final = 100
"""An upper bound on what a chunk with one record adds to that record's key, value and headers."""
_SHARED_BYTES_MIN: Final = 500
"""The size from which a record's value in the index is a view of its chunk, which itself takes 200 bytes."""
_TIME: Final = attrgetter("timestamp_ms")
_KEY: Final = attrgetter("key")
_FIELDS: Final = attrgetter("offset"), _TIME, _KEY, attrgetter("value"), attrgetter("headers")


class Chunk[ValueT](NamedTuple):
    """The value of a chunk's entry, which is stored as MessagePack. Each list has an element for each
    record.
    """

    offsets: list[int]
    times: list[int]
    keys: list[bytes]
    values: list[ValueT | None]
    headers: list[Headers]
    will_be_due: list[bool]


encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(Chunk[bytes]).decode
_decode_with_views: Final = msgspec.msgpack.Decoder(Chunk[memoryview]).decode


def chunk_in(entry: bytes, *, shares_memory: bool = False) -> Chunk[Any]:
    """Decode a chunk's entry."""
    data = memoryview(entry)[entry.index(b" ") + 1 :]
    return _decode_with_views(data) if shares_memory else _decode(data)


def whole(record: Record) -> Record:
    """Return a buffered record for the user's function, with its value as bytes."""
    value: Any = record.value
    is_shared = type(value) is memoryview or len(value or b"") >= _SHARED_BYTES_MIN
    return msgspec.structs.replace(record, value=bytes(value)) if is_shared else record


class Chunks:
    """The chunks in a store. This index is built again after a rollback.

    Args:
        places: the partition of each side.
        keep_ms: for each side, how long after its time a record may have a match, or None if the side's
            records are never looked up by key.
        delay_ms: how long after its time a left record is due.
    """

    def __init__(
        self, store: Store, places: Sequence[TopicPartition], keep_ms: Sequence[int | None], delay_ms: int
    ) -> None:
        self._store = store
        self._keep_ms = keep_ms
        self._delay_ms = delay_ms
        self._by_key: tuple[dict[Any, list[Record]], ...] = {}, {}
        self._unstored: tuple[list[Record], ...] = [], []
        self._unstored_will_be_due: tuple[list[bool], ...] = [], []
        self._records: dict[bytes, list[Record]] = {}
        """The records of each chunk, by address."""
        self._left_chunk_count = 0
        self._number = 0
        """The highest number that a chunk has."""
        self._arrivals = count()
        self.due: Final[list[tuple[int, Any, int, Record]]] = []
        """A heap of the left records that will be due, after their time, their key and their arrival."""
        self._done: tuple[int, Any, int] = -1, b"", 0
        """The time and the key of the last record that has been due, and how many with those have been."""

        addresses = sorted(address for address in store.entries if address.startswith(CHUNK_PREFIX))
        for address in addresses:
            self._load(address, places)
        if (cursor := value_of(store.entries.get(CURSOR))) is not None:
            done = tuple(msgspec.msgpack.decode(cursor))
            while self.due and (*self.due[0][:2], self._count_with_next()) <= done:
                self.pop_due()
            self._done = done

    def _load(self, address: bytes, places: Sequence[TopicPartition]) -> None:
        side = address[len(CHUNK_PREFIX)]
        entry = self._store.entries[address]
        columns: list[Any]
        *columns, will_be_due = chunk_in(entry)
        if len(entry) >= _SHARED_BYTES_MIN * len(will_be_due):
            *columns, _ = chunk_in(entry, shares_memory=True)
        records: list[Record] = list(map(Record, *map(repeat, places[side]), *columns, strict=False))
        for record, is_due in zip(records, will_be_due, strict=True):
            self._index(side, record, is_due)
        self._note_stored(address, records)

    def _note_stored(self, address: bytes, records: list[Record]) -> None:
        self._records[address] = records
        self._number = max(self._number, int.from_bytes(address[-8:]))
        self._left_chunk_count += address[len(CHUNK_PREFIX)] == LEFT

    def _index(self, side: int, record: Record, will_be_due: bool) -> None:
        if will_be_due:
            heappush(self.due, (record.timestamp_ms, record.key, next(self._arrivals), record))
        if self._keep_ms[side] is not None:
            records = self._by_key[side].get(record.key)
            if records is None:
                self._by_key[side][record.key] = [record]
            else:
                insort(records, record, key=_TIME)

    def add(self, side: int, record: Record, will_be_due: bool) -> None:
        """Buffer a record whose timestamp is its event time. It enters the state with :meth:`store`."""
        if len(record.value or b"") >= _SHARED_BYTES_MIN:
            record = copy(record)  # The user's function may have kept the record, and ours will change.
        self._unstored[side].append(record)
        self._unstored_will_be_due[side].append(will_be_due)
        self._index(side, record, will_be_due)

    def between(self, side: int, key: bytes | None, earliest: int, latest: int) -> Sequence[Record]:
        """Return a side's records with this key and a time in this range, which includes both ends."""
        records = self._by_key[side].get(key)
        if records is None:
            return ()
        if earliest <= records[0].timestamp_ms and records[-1].timestamp_ms <= latest:
            return records
        return records[bisect_left(records, earliest, key=_TIME) : bisect_right(records, latest, key=_TIME)]

    def _count_with_next(self) -> int:
        at, key, done_count = self._done
        return done_count + 1 if self.due[0][0] == at and self.due[0][1] == key else 1

    def pop_due(self) -> None:
        """Move the cursor past the first record of :attr:`due`."""
        done_count = self._count_with_next()
        at, key, _, _ = heappop(self.due)
        self._done = at, key, done_count

    def store(self, bytes_max: int) -> None:
        """Put the added records, and the cursor, into the state."""
        for side, (records, will_be_due) in enumerate(
            zip(self._unstored, self._unstored_will_be_due, strict=True)
        ):
            if records:
                self._store_chunks(side, records.copy(), will_be_due, bytes_max)
                records.clear()
                will_be_due.clear()

        timer = b"%d" % (self.due[0][0] + self._delay_ms) if self.due else b""
        is_needed = self._left_chunk_count and (self.due or self._done[2])
        self._store.put(CURSOR, b"%s %s" % (timer, encode(self._done)) if is_needed else None)

    def _store_chunks(
        self, side: int, records: list[Record], will_be_due: list[bool], bytes_max: int
    ) -> None:
        chunk = Chunk[Any](*(list(map(field, records)) for field in _FIELDS), will_be_due)  # type: ignore[call-arg]
        entry = b"%d %s" % (max(chunk.times) + (self._keep_ms[side] or 0), encode(chunk))
        if len(entry) + OVERHEAD_BYTES > bytes_max and len(records) > 1:
            for half in slice(len(records) // 2), slice(len(records) // 2, None):
                self._store_chunks(side, records[half], will_be_due[half], bytes_max)
            return

        address = b"%s%c%s" % (CHUNK_PREFIX, side, (self._number + 1).to_bytes(8))
        self._store.put(address, entry)
        self._note_stored(address, records)
        if len(entry) >= _SHARED_BYTES_MIN * len(records):
            for record, view in zip(records, chunk_in(entry, shares_memory=True).values, strict=True):
                if view is not None and len(view) >= _SHARED_BYTES_MIN:
                    msgspec.structs.force_setattr(record, "value", view)

    def free(self, address: bytes) -> tuple[int, int]:
        """Delete a chunk whose timer is due, and return its side and its number of records."""
        side = address[len(CHUNK_PREFIX)]
        expired = self._records.pop(address)
        self._store.put(address, None)
        self._left_chunk_count -= side == LEFT

        # Any record up to the chunk's newest time has expired, whichever chunk it is in.
        newest = max(map(_TIME, expired))
        by_key = self._by_key[side]
        for key in map(_KEY, expired if by_key else ()):
            records = by_key.pop(key, None)
            if records is not None and records[-1].timestamp_ms > newest:
                del records[: bisect_right(records, newest, key=_TIME)]
                by_key[key] = records
        return side, len(expired)
