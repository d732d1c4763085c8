"""Looks up topics and their end offsets in a series of cuts (cluster snapshots)."""

import asyncio
from typing import Final

from raftlog.archive.bucket import Bucket
from raftlog.archive.cuts import Cut, CutIndex, Piece, Tail, parse_piece, read_indexes, read_piece
from raftlog.errors import DamagedData, IncompatibleVersion
from raftlog.record.batch import BatchHeader
from raftlog.record.frame import BATCH, FRAME_HEADER_BYTES
from raftlog.state.image import Topic
from raftlog.state.metadata import FEATURE_LEVEL_MAX, METADATA_TOPIC_ID, MetadataState
from raftlog.state.partition import PartitionState
from raftlog.state.restored import restored_state

_CONCURRENT_READS: Final = 8


class CutSurvey:
    """Reads the metadata of a series of cuts (cluster snapshots). Objects that neighbouring cuts share are
    read only once.

    All methods raise DamagedData, ArchiveUnavailable or ArchiveRefused if the archive cannot be read.

    Attributes:
        metadata: The cluster's metadata as of the current cut.
    """

    def __init__(self, bucket: Bucket) -> None:
        self.metadata = MetadataState()
        self._bucket = bucket
        self._index = CutIndex(bucket)
        self._pieces_by_tail: dict[Tail, list[Piece] | None] = {}
        self._ends: dict[tuple[Tail, Piece], int | None] = {}

    async def visit(self, cut: Cut) -> None:
        """Load a cluster snapshot's metadata. Later lookups refer to this snapshot."""
        if cut.level > FEATURE_LEVEL_MAX:
            raise IncompatibleVersion(
                f"{self._bucket.url} was written at feature level {cut.level}, but this release supports "
                f"only up to {FEATURE_LEVEL_MAX}"
            )

        # A cut lists archived log files (tails), each with an index of its pieces, one for each Raft group in
        # it. Neighbouring cuts share most files, so read only the new indexes, and drop what this cut does
        # not need.
        unread = [tail for tail in cut.tails if tail not in self._pieces_by_tail]
        pieces_by_tail = self._pieces_by_tail | await read_indexes(self._bucket, unread)
        self._pieces_by_tail = {tail: pieces_by_tail[tail] for tail in cut.tails}
        self._ends = {
            (tail, piece): end for (tail, piece), end in self._ends.items() if tail in self._pieces_by_tail
        }

        index = CutIndex(self._bucket)
        for tail, pieces in self._pieces_by_tail.items():
            if pieces is None:
                raise DamagedData(
                    f"restore point {cut.number} needs {self._bucket.url}/{tail.name}, which is missing "
                    "or damaged",
                    path=tail.name,
                    position=0,
                )
            index.add(tail, pieces)

        # Read the metadata again only if its newest piece differs from that in the previous cut.
        if index.chain((METADATA_TOPIC_ID, 0))[-1:] != self._index.chain((METADATA_TOPIC_ID, 0))[-1:]:
            self.metadata = restored_state(MetadataState, *await index.contents(METADATA_TOPIC_ID, 0))
        self._index = index

    async def end_offsets(self, topic: Topic) -> tuple[int, ...]:
        """Return the end offset of each partition of a topic, in the cluster snapshot that was visited
        last.
        """
        ends: list[int] = []
        partitions = range(len(topic.partitions))
        for start in partitions[::_CONCURRENT_READS]:
            batch = partitions[start : start + _CONCURRENT_READS]
            ends += await asyncio.gather(
                *(self._end_offset(topic.topic_id, partition) for partition in batch)
            )
        return tuple(ends)

    async def _end_offset(self, topic_id: bytes, partition: int) -> int:
        ends = [0]
        for tail, piece in reversed(self._index.chain((topic_id, partition))):
            if (tail, piece) not in self._ends:
                self._ends[tail, piece] = await self._end_of_piece(tail, piece)
            if (end := self._ends[tail, piece]) is not None:
                ends.append(end)
                # The loop reads the archived pieces of the log, newest first. Stop at a piece that has no
                # Raft snapshot (``index`` is 0), because no older piece can end later. After a piece with a
                # snapshot, keep reading, because an older piece may have entries that come after the
                # snapshot.
                if not piece.index:
                    break
        return max(ends)

    async def _end_of_piece(self, tail: Tail, piece: Piece) -> int | None:
        snapshot, entries = parse_piece(await read_piece(self._bucket, tail, piece), tail, piece)
        for entry in reversed(entries):
            if entry.kind == BATCH:
                return BatchHeader.parse(entry.frame, FRAME_HEADER_BYTES).next_offset
        return None if snapshot is None else restored_state(PartitionState, snapshot, []).next_offset
