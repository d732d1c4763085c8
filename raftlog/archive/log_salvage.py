"""Recovers what is left of a Raft group's log when archived log files (tails) are damaged or missing.

Earlier cuts (cluster snapshots) may have the same entries in other files, or an older snapshot of the
group. The cluster metadata is needed to interpret everything else, so the archive keeps a second copy of it,
the *spare*.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Final

import msgspec

from raftlog.archive.bucket import Bucket
from raftlog.archive.cuts import TAKEOVER, Cut, Group, GroupContents, Piece, Tail, read_indexes, read_piece
from raftlog.errors import CorruptFrame, DamagedData
from raftlog.raft.types import Entry
from raftlog.record.frame import FRAME_HEADER_BYTES, frame_length
from raftlog.storage.checked_file import decode_checked_as, encode_checked
from raftlog.storage.snapshot_file import LogSnapshot, parse_snapshot

SPARE: Final = "spare/metadata"
_SPARE_MAGIC: Final = b"RLOGSPAR"
_VERSION: Final = 1
_CRC_AT: Final = 4
_PREV_CRC_AT: Final = 8


class SpareMetadata(msgspec.Struct, frozen=True, array_like=True):
    """A second copy of the cluster metadata, used if the archived metadata log is damaged."""

    cut: int
    """The number of the first cut (cluster snapshot) that contains this version of the metadata."""
    snapshot: LogSnapshot


async def write_spare(bucket: Bucket, spare: SpareMetadata) -> None:
    """Write the spare copy of the metadata, replacing the previous one.

    Raises:
        ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
    """
    await bucket.put(SPARE, encode_checked(_SPARE_MAGIC, _VERSION, msgspec.msgpack.encode(spare)))


async def read_spare(bucket: Bucket) -> SpareMetadata | None:
    """Return the spare copy of the metadata, or None if it is missing or damaged.

    Raises:
        ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
    """
    try:
        return decode_checked_as(SpareMetadata, _SPARE_MAGIC, _VERSION, await bucket.read(SPARE), SPARE)
    except FileNotFoundError, DamagedData:
        return None


def cut_lineage(cut: Cut, cuts: Mapping[int, Cut | None]) -> list[Cut]:
    """Return the given cut (cluster snapshot), followed by the earlier cuts that it descends from, newest
    first.

    The list stops at any restore that rolled the cluster back to an older cut. The cuts just before such a
    restore hold data that the restore discarded.
    """
    lineage = [cut]
    for number, earlier in reversed(list(cuts.items())):
        if earlier is None or number >= cut.number:
            continue
        if lineage[-1].kind == TAKEOVER and lineage[-1].tails != earlier.tails:
            break
        lineage.append(earlier)
    return lineage


class LogSalvager:
    """Salvages Raft logs from all log pieces that a series of cuts (cluster snapshots) references.

    Args:
        pieces: The pieces of each Raft group, newest first.
    """

    def __init__(self, bucket: Bucket, pieces: Mapping[Group, list[tuple[Tail, Piece]]]) -> None:
        self._bucket = bucket
        self._pieces = pieces

    @classmethod
    async def read(cls, bucket: Bucket, cuts: list[Cut]) -> LogSalvager:
        """Read the log file indexes of these cuts (cluster snapshots), given in the order that
        :func:`cut_lineage` returns.

        Raises:
            ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
        """
        tails = dict.fromkeys(tail for cut in cuts for tail in reversed(cut.tails))
        pieces: dict[Group, list[tuple[Tail, Piece]]] = defaultdict(list)
        for tail, tail_pieces in (await read_indexes(bucket, tails)).items():
            for piece in reversed(tail_pieces or ()):
                pieces[piece.group].append((tail, piece))
        return cls(bucket, pieces)

    async def contents(self, group: Group) -> GroupContents:
        """Return the group's newest valid snapshot and all valid entries after it. The entries may have
        holes.

        Raises:
            ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
        """
        pieces = self._pieces.get(group, [])
        snapshot = await self._newest_snapshot(pieces)
        snapshot_index = 0 if snapshot is None else snapshot.index
        term = 0 if snapshot is None else snapshot.term

        # Several archived files may have the same entries. Read them newest first, and only if they can fill
        # a hole.
        by_index: dict[int, Entry] = {}
        for tail, piece in pieces:
            needed_indexes = range(max(piece.first_index, snapshot_index + 1), piece.last_index + 1)
            if any(index not in by_index for index in needed_indexes):
                with suppress(DamagedData):
                    data = await read_piece(self._bucket, tail, piece)
                    for entry in _valid_entries(bytes(data), piece.length):
                        if entry.index in needed_indexes:
                            by_index.setdefault(entry.index, entry)

        entries = []
        for _, entry in sorted(by_index.items()):
            if entry.term >= term:  # An entry with a lower term was superseded by a later timeline.
                entries.append(entry)
                term = entry.term
        return GroupContents(snapshot, entries)

    async def _newest_snapshot(self, pieces: list[tuple[Tail, Piece]]) -> LogSnapshot | None:
        for tail, piece in pieces:
            if piece.length:
                with suppress(DamagedData):
                    data = await read_piece(self._bucket, tail, piece)
                    return parse_snapshot(data[: piece.length], piece.index, tail.name)
        return None


def _valid_entries(data: bytes, position: int) -> Iterator[Entry]:
    while 0 <= position <= len(data) - FRAME_HEADER_BYTES:
        entry = _entry_at(data, position)
        following = position + max(frame_length(data, position), FRAME_HEADER_BYTES)
        if entry is not None:
            yield entry
        # The length field of the damaged entry may be wrong too. Each entry's header repeats the CRC of the
        # previous entry, so search for the damaged entry's CRC to find the next header.
        elif _entry_at(data, following) is None:
            damaged_crc = data[position + _CRC_AT : position + _PREV_CRC_AT]
            # If the CRC is not found, ``following`` is negative, which ends the loop.
            following = data.find(damaged_crc, position + FRAME_HEADER_BYTES) - _PREV_CRC_AT
        position = following


def _entry_at(data: bytes, position: int) -> Entry | None:
    if position + FRAME_HEADER_BYTES <= len(data):
        with suppress(CorruptFrame):
            return Entry.parse(data, position)
    return None
