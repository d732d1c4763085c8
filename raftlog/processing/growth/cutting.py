"""Cuts blocks and chunks by key, so that each partition of a grown stage gets its own share."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

import msgspec

from raftlog.processing.aggregates.blocks import decode_block, groups_of, picker
from raftlog.processing.joins.chunks import chunk_in, encode
from raftlog.processing.stored_state.layout import BLOCK_HEADER, BLOCK_PREFIX, CURSOR, BlockHeader
from raftlog.record.types import Headers, Record
from raftlog.util.lazy_numpy import np

type Destinations = Callable[[Sequence[bytes]], list[int]]
"""Returns the new partition of each key."""


def _cut_block(data: bytes, destinations: Destinations) -> dict[int, bytes]:
    block = decode_block(data)
    return {index: share.encode() for index, share in block.cut(destinations(block.keys)).items()}


def cut_entry(
    address: bytes, entry: bytes, partitions: Iterable[int], destinations: Destinations
) -> dict[int, bytes]:
    """Return each partition's share of a shared entry, unless that is empty. All partitions need the
    cursor.
    """
    if address == CURSOR:
        return dict.fromkeys(partitions, entry)
    if address.startswith(BLOCK_PREFIX):
        return {index: b" " + share for index, share in _cut_block(entry[1:], destinations).items()}

    timer, _, _ = entry.partition(b" ")
    chunk = chunk_in(entry)
    return {
        index: b"%s %s" % (timer, encode(list(map(picker(positions), chunk))))
        for index, positions in groups_of(np.array(destinations(chunk.keys)))
    }


def cut_block_record(
    record: Record, header: BlockHeader, destinations: Destinations
) -> Iterator[tuple[int, bytes, Headers]]:
    """Yield each partition's share of a waiting block, with its headers. The first counts all records."""
    for index, share in _cut_block(record.value or b"", destinations).items():
        yield index, share, ((BLOCK_HEADER, msgspec.json.encode(header)),)
        header = msgspec.structs.replace(header, count=0)
