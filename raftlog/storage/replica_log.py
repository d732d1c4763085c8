"""One replica's log, with the newest entries in memory and the rest in segments. For a compacted or archived
topic, the records before the log's start are in volume files.

::

    index:   first_index …… flushed_index …… committed …… durable_index …… last_index
             |--- segments ---|
                    |-------------- tail (in memory) -------------------------------|
                              |------------- only the journal has these ------------|

The invariant is ``flushed_index`` <= min(``committed``, ``durable_index``): only entries that can no longer
be truncated are written to segments. Segments are therefore never truncated, and recovery trusts them up to
the flushed index of the last checkpoint.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import TYPE_CHECKING, Final, TypeAlias

import msgspec

from raftlog.errors import DamagedData, OffsetOutOfRange, RaftlogError
from raftlog.model.runs import Runs
from raftlog.raft.types import ConfState, Entry, HardState, Snapshot
from raftlog.record.frame import CONF, SEGMENT_END, Buffer
from raftlog.storage.config import ReplicaSpec, StorageConfig
from raftlog.storage.log_tail import LogTail, TailMemory
from raftlog.storage.read_turns import ANY_ENTRIES, BYTES_PER_COST, READ_COST, ReadTicket
from raftlog.storage.segments.index import NO_TIMESTAMP
from raftlog.storage.segments.missing import MissingRecords
from raftlog.storage.segments.ranges import count_before_timestamp, sum_bytes
from raftlog.storage.segments.reader import SegmentReader
from raftlog.storage.segments.segment import (
    SEGMENT_HEADER_BYTES,
    Checkpoint,
    FrameLocation,
    Segment,
    batch_base_offset,
    decode_conf,
)
from raftlog.storage.snapshot_file import LogSnapshot
from raftlog.storage.volumes.replica_volumes import ReplicaVolumes
from raftlog.util.ensure import ensure

if TYPE_CHECKING:
    from raftlog.storage.store import BrokerStore

_NO_DIRECT_WRITES: Final = 1 << 62
"""Entries above a size threshold are written directly to their segment file instead of to the journal (WAL).
This threshold is so high that it turns direct writes off.
"""
_base_index = attrgetter("base_index")
_base_offset = attrgetter("base_offset")


@dataclass(frozen=True, slots=True)
class RecoveredLogState:
    """The log state that recovery found, in the form and with the field names that the Raft core uses."""

    hard_state: HardState
    confs: tuple[tuple[int, ConfState], ...]
    first_index: int
    prev_term: int
    prev_crc: int
    terms: tuple[tuple[int, int], ...]
    last_index: int
    tail: tuple[Entry, ...]
    """The recovered entries that have not been flushed to segments yet."""
    last_crc: int
    last_leader_time_ms: int
    """The timestamp that the leader gave to the last entry. If the log is empty after a snapshot, it is that
    of the snapshot's last entry.
    """


ConfirmInstall: TypeAlias = Callable[[], bool]
"""A callback that makes the final decision whether to replace a log with a snapshot from the leader. It is
called once all earlier appends are durable, and returns False to cancel.
"""


class ReplicaLog:
    """The log of one replica. The store creates it for a new replica or during recovery."""

    __slots__ = (
        "__weakref__",
        "_allows_direct_writes",
        "_appends_until_truncation_is_durable",
        "_direct_write_locations",
        "_memory",
        "_missing",
        "_owner",
        "_pending_appends",
        "_reader",
        "_truncated_segments",
        "amnesiac",
        "bytes_since_snapshot",
        "committed",
        "config",
        "confs",
        "durable_index",
        "flushed",
        "hard_state",
        "is_doubtful",
        "on_evicted",
        "pending_snapshots",
        "pruned_snapshot_index",
        "recovered",
        "removed",
        "segments",
        "snapshot",
        "snapshots",
        "spec",
        "tail",
        "unreadable_offsets",
        "volumes",
        "wants_segment_end",
    )

    def __init__(
        self,
        spec: ReplicaSpec,
        config: StorageConfig,
        reader: SegmentReader,
        recovered: RecoveredLogState,
        segments: list[Segment],
        flushed: Checkpoint,
        volumes: ReplicaVolumes,
        memory: TailMemory,
        owner: BrokerStore,
    ) -> None:
        ensure(segments)
        self.spec = spec
        self.config = config
        self.recovered = replace(recovered, tail=())
        """The log's state at the time of recovery. Its entries are left out and kept only in ``self.tail``,
        so that they can be evicted from memory.
        """
        self.snapshot: LogSnapshot | None = None
        """The newest snapshot that recovery could read."""
        self.snapshots: list[int] = []
        """The indexes of the durable snapshots, in ascending order."""
        self.pruned_snapshot_index = 0
        """Superseded snapshots below this log index have already been removed, so the next cleanup need not
        examine the snapshots below it.
        """
        self.bytes_since_snapshot = 0
        """The total size of the entries applied since the newest snapshot."""
        # The snapshots that are written once the log has been flushed up to their index, by that index.
        self.pending_snapshots: dict[int, LogSnapshot] = {}
        self.segments = segments
        self.flushed = flushed
        """The last entry that is durable in the segments. Its ``hard_state`` field is not kept up to date."""
        self.hard_state = recovered.hard_state
        """The term, vote and commit index as last written to the journal (WAL)."""
        self.confs = list(recovered.confs)
        """(index, configuration) of each Raft configuration, oldest first, including uncommitted ones."""
        self.committed = flushed.index
        self.durable_index = recovered.last_index
        self.volumes = volumes
        self.removed = False
        self.amnesiac = False
        """True if acknowledged entries may be missing from the end of the log. Cleared by
        :meth:`clear_amnesia`.
        """
        self.is_doubtful = False
        """True if the replica is only suspected of having lost acknowledged entries (see ``amnesiac``). It
        lost them only if its data was corrupted after it had been synced.
        """
        self.wants_segment_end = False
        """True if this replica may end a segment where the other replicas do not. A SEGMENT_END entry makes
        all replicas begin their next segment at the same entry again.
        """
        self.unreadable_offsets = Runs()
        """The offsets of the records that no disk has been able to read for a long time."""

        last = segments[-1]
        base_time = max(segment.max_timestamp for segment in segments)
        self.tail = LogTail(memory, flushed.index + 1, last.end_offset, base_time)
        self.on_evicted: Callable[[int], None] = _ignore
        """Called with an index when the entries up to it have been evicted from memory, so that other holders
        of these entries can release them too.
        """

        self._reader = reader
        self._memory = memory
        self._owner = owner
        self._missing: list[MissingRecords] = []
        self._pending_appends: deque[tuple[int, int]] = deque()
        """(first index, last index) of each append that is not durable yet, or (0, 0) for an append without
        entries.
        """
        # A large entry is written *directly* to its segment when it is appended, and the journal (WAL) holds
        # only a reference to it. These are the places of such entries, by index.
        self._direct_write_locations: dict[int, FrameLocation] = {}
        self._allows_direct_writes = True
        self._appends_until_truncation_is_durable = 0
        """After Raft truncates the log, the number of pending appends that must complete before the
        truncation is durable.

        Until then, large entries are written to the journal (WAL). Writing them directly to their segments
        could overwrite entries that a crash would bring back.
        """
        self._truncated_segments: list[Segment] = []
        """Segments that Raft has truncated away. Their files stay open until that truncation is durable,
        because earlier appends may still be writing to them.
        """
        self._append_entries(recovered.tail, _NO_DIRECT_WRITES)

    # -- what recovery found, under the Raft core's names ----------------------------------------------------

    @property
    def prev_term(self) -> int:
        """The term of the entry before ``first_index``."""
        return self.segments[0].prev_term

    @property
    def prev_crc(self) -> int:
        """The CRC of the entry before ``first_index``."""
        return self.segments[0].prev_crc

    @property
    def last_crc(self) -> int:
        """The CRC of the log's last entry at the time of recovery."""
        return self.recovered.last_crc

    @property
    def last_leader_time_ms(self) -> int:
        """The timestamp that the leader gave to the last entry that recovery found."""
        return self.recovered.last_leader_time_ms

    def conf_at(self, index: int) -> ConfState:
        """Return the configuration in effect at ``index``, which must not be below the newest snapshot that
        recovery found.
        """
        return next(conf for start, conf in reversed(self.confs) if start <= index)

    # -- numbers ---------------------------------------------------------------------------------------------

    @property
    def first_index(self) -> int:
        """The index of the first entry in the log, or of the next entry if the log is empty."""
        return self.segments[0].base_index

    @property
    def last_index(self) -> int:
        return self.tail.last_index

    @property
    def start_offset(self) -> int:
        """The offset of the first record in the log."""
        return self.segments[0].base_offset

    @property
    def end_offset(self) -> int:
        """The offset that the next record will get, counting uncommitted records."""
        return self.tail.end_offset

    @property
    def size_bytes(self) -> int:
        """The log's size on disk once it is fully flushed, including its volume files."""
        segments = self.segments
        return self.volumes.size_bytes + sum_bytes(segments) + SEGMENT_HEADER_BYTES * len(segments)

    @property
    def flushed_index(self) -> int:
        return self.flushed.index

    @property
    def flushable_index(self) -> int:
        """The background flush may write entries up to this index."""
        return min(self.committed, self.durable_index)

    @property
    def recovery_read_bytes(self) -> int:
        """The number of bytes of this log that a restart would have to read.

        The count covers the entries that are only in the journal (WAL), and the part of the active segment
        that its index file does not describe yet.
        """
        first_unflushed = max(self.flushed_index + 1 - self.tail.first_index, 0)
        unflushed_bytes = sum(len(entry.frame) for entry in self.tail.entries[first_unflushed:])
        if not self.segments:
            return unflushed_bytes

        active = self.segments[-1]
        return unflushed_bytes + active.end_position - active.index_saved_position

    def set_committed(self, index: int) -> None:
        """Mark the entries up to ``index`` as committed. From now on they may be flushed, and are never
        truncated.
        """
        if index > self.committed:
            if index > self.tail.last_index:
                raise AssertionError(index, self.last_index)
            self.committed = index

    # -- append (called by the store) ------------------------------------------------------------------------

    def append(self, entries: tuple[Entry, ...]) -> tuple[int, dict[int, Segment] | None]:
        """Append entries in memory, and assign each a position in a segment.

        Returns:
            The number of bytes removed by truncation, and a mapping from the index of each large entry to the
            segment to which the journal must write it directly. The mapping is None if there are no large
            entries.
        """
        if not entries:
            self._pending_appends.append((0, 0))
            return 0, None

        first_index = entries[0].index
        next_index = self.tail.first_index + len(self.tail.entries)
        dropped_bytes = 0
        # The entries replace a conflicting end of the log.
        if first_index < next_index:
            dropped_bytes = self._truncate(first_index)
            # This append truncates the log. Until it is durable, write large entries to the journal too. A
            # crash would undo the truncation, so the truncated entries must not be overwritten in their
            # segment yet.
            self._appends_until_truncation_is_durable = len(self._pending_appends) + 1
            next_index = self.tail.last_index + 1
        if first_index != next_index:
            raise AssertionError("an append leaves a gap", first_index, self.last_index)

        may_write_directly = self._allows_direct_writes and not self._appends_until_truncation_is_durable
        direct_bytes = self.config.direct_bytes if may_write_directly else _NO_DIRECT_WRITES
        direct_segments = self._append_entries(entries, direct_bytes)
        self._pending_appends.append((first_index, entries[-1].index))
        return dropped_bytes, direct_segments

    def direct_location(self, index: int) -> FrameLocation | None:
        """Return the segment and file position of a large entry, which is written directly to its segment
        when it is appended. Return None for any other entry.
        """
        return self._direct_write_locations.get(index)

    @property
    def directly_written(self) -> Container[int]:
        """The log indexes of the large entries that are written directly to their segment files. See
        :meth:`direct_location`.
        """
        return self._direct_write_locations

    def set_direct_location(self, index: int, place: FrameLocation) -> None:
        """Record that recovery found this large entry already written to its segment."""
        self._direct_write_locations[index] = place

    def stop_direct_writes(self) -> None:
        """Treat large entries like small ones until the next flush, including those already appended."""
        self._allows_direct_writes = False
        self._direct_write_locations.clear()

    def end_segment_early(self) -> list[Segment]:
        """End the segment that is being flushed after its last flushed entry, and move the later entries to
        new segments. Direct writes must have been stopped.

        Returns:
            The unflushed segments that the log no longer uses.
        """
        ensure(not self._allows_direct_writes)
        first = self.flushed_index + 1
        segment = self.segment_of(first)

        kept = self.segments.index(segment) + 1
        unused = self.segments[kept:]
        entries = self.tail.entries[first - self.tail.first_index :]
        del self.segments[kept:]
        for unused_segment in unused:
            self._reader.close_segment(unused_segment)

        segment.full_at_position = segment.append_position = segment.end_position
        self.tail.truncate(first)
        self._append_entries(entries, _NO_DIRECT_WRITES)
        return unused

    def _append_entries(self, entries: Sequence[Entry], direct_bytes: int) -> dict[int, Segment] | None:
        """Append entries to the log in memory.

        Entries of at least ``direct_bytes`` bytes are to be written directly to their segment files. The
        result maps the index of each such entry to its segment, and is None if there are no such entries.
        """
        direct: dict[int, Segment] | None = None
        segment = self.segments[-1]
        tail = self.tail
        for entry in entries:
            if segment.append_position >= segment.full_at_position:
                segment = self._begin_segment(entry.index)
            position = segment.append_position
            size = len(entry.frame)
            segment.append_position = position + size
            tail.append(entry, position)

            # The configuration may already be listed, if recovery has found this entry.
            if entry.kind == CONF and entry.index > self.confs[-1][0]:
                self.confs.append((entry.index, decode_conf(entry.payload)))
            elif entry.kind == SEGMENT_END:
                # This entry ends the segment early, so the next one begins a new segment.
                segment.full_at_position = segment.append_position
                self.wants_segment_end = False

            if size >= direct_bytes:
                if direct is None:
                    direct = {}
                direct[entry.index] = segment
                self._direct_write_locations[entry.index] = FrameLocation(
                    segment.base_index, segment.base_offset, position
                )
        return direct

    def _begin_segment(self, index: int) -> Segment:
        """Start a new segment whose first entry will be ``index``. It records the term and CRC of the entry
        before that.
        """
        if self.tail.entries:
            previous = self.tail.entries[-1]
            prev_term = previous.term
            prev_crc = previous.crc
        else:
            prev_term = self.segments[-1].last_term
            prev_crc = self.segments[-1].last_crc

        segment = Segment(
            self.spec,
            base_index=index,
            base_offset=self.tail.end_offset,
            prev_term=prev_term,
            prev_crc=prev_crc,
            interval=self.config.index_interval_bytes,
        )
        self.segments.append(segment)
        return segment

    def _truncate(self, index: int) -> int:
        ensure(index > self.committed, "a committed entry cannot be replaced", index, self.committed)
        while self.segments[-1].base_index > index:
            # The segment's file, if any, stays until the next recovery, or until a file of the same name
            # overwrites it.
            self._truncated_segments.append(self.segments.pop())
        self.segments[-1].append_position = self.tail.position_of(index)
        self.segments[-1].full_at_position = self.spec.segment_bytes

        for large_index in [i for i in self._direct_write_locations if i >= index]:
            del self._direct_write_locations[large_index]
        while self.confs[-1][0] >= index:
            self.confs.pop()
        self.durable_index = min(self.durable_index, index - 1)
        return self.tail.truncate(index)

    def on_durable(self, count: int) -> None:
        """Record that the oldest ``count`` pending appends have become durable."""
        reached = 0
        pending = self._pending_appends
        for _ in range(count):
            # Each item is (first index, last index). An append without entries has zeros, and reaches nothing
            # new.
            reached = pending.popleft()[1] or reached

        if pending:
            # Entries that a later append has truncated do not count as durable, because other entries are
            # about to replace them.
            reached = min([reached, *(first - 1 for first, _ in pending if first)])

        if reached > self.durable_index:
            self.durable_index = reached

        if self._appends_until_truncation_is_durable:
            self._appends_until_truncation_is_durable = max(
                0, self._appends_until_truncation_is_durable - count
            )
            while self._truncated_segments and not self._appends_until_truncation_is_durable:
                self._reader.close_segment(self._truncated_segments.pop())

    def close(self) -> None:
        """Close the log's files. Nothing may be written to them afterwards."""
        for segment in (*self._truncated_segments, *self.segments):
            self._reader.close_segment(segment)
        self.volumes.close()

    def release_entries(self) -> None:
        """Release the entries of a removed replica by turning this into an empty log.

        A replica's objects form reference cycles, so they stay alive until the cyclic garbage collector runs,
        which is rare in a broker. This frees the entries immediately.
        """
        index = self.last_index
        offset = self.end_offset
        last = self.segments[-1]

        self.segments = [
            Segment(
                self.spec,
                base_index=index + 1,
                base_offset=offset,
                prev_term=last.last_term,
                prev_crc=last.last_crc,
                interval=self.config.index_interval_bytes,
            )
        ]
        self.tail = LogTail(self._memory, index + 1, offset)
        self.on_evicted(index)

    def checkpoint(self) -> Checkpoint:
        """Return the content of a CHECKPOINT journal record for this replica.

        The record's commit index must not include entries that have yet to reach the journal (WAL). The
        journal may still hold older, replaced entries at those indexes.
        """
        state = self.hard_state
        commit = max(state.commit, min(self.committed, self.durable_index))
        return msgspec.structs.replace(
            self.flushed,
            hard_state=HardState(state.term, state.vote, commit),
            first_index=self.first_index,
        )

    def segment_of(self, index: int) -> Segment:
        """Return the segment to which the entry at ``index`` belongs."""
        return self.segments[bisect_right(self.segments, index, key=_base_index) - 1]

    def last_index_in_segment_of(self, index: int) -> int:
        """Find the segment that contains log index ``index``, and return the index of that segment's last
        entry. Entries that are not flushed yet count too.
        """
        following = bisect_right(self.segments, index, key=_base_index)
        if following < len(self.segments):
            return self.segments[following].base_index - 1
        return self.last_index

    def on_flushed(self, segment: Segment) -> None:
        """Advance the flushed index, after the background flush has synced everything that ``segment``
        describes.
        """
        ensure(segment.last_index <= self.flushable_index)
        self.flushed = Checkpoint(
            self.hard_state,
            index=segment.last_index,
            term=segment.last_term,
            crc=segment.last_crc,
            offset=segment.end_offset,
            leader_time_ms=segment.last_leader_time_ms,
            first_index=self.first_index,
        )
        for large_index in [i for i in self._direct_write_locations if i <= segment.last_index]:
            del self._direct_write_locations[large_index]
        self._allows_direct_writes = True

    def on_segment_sealed(self, segment: Segment) -> None:
        """Mark the segment as sealed. From now on, its in-memory index and its open file are subject to the
        broker's cache limits.
        """
        segment.sealed = True
        self._reader.cache_sealed(segment)

    # -- reads -----------------------------------------------------------------------------------------------

    async def entries(self, lo: int, hi: int, bytes_max: int) -> list[Entry]:
        """Return the entries [lo, hi), limited to ``bytes_max`` bytes. The first entry is returned even if it
        is larger.

        Raises:
            DamagedData: An entry in a segment is corrupt.
        """
        ensure(self.first_index <= lo < hi <= self.last_index + 1, self.first_index, lo, hi, self.last_index)
        if lo >= self.tail.first_index:
            return self.tail.slice(lo, hi, bytes_max)
        return await self._reader.entries(self.segment_of(lo), lo, hi, bytes_max)

    def read_cost(self, offset: int, bytes_max: int, entries_max: int) -> int:
        """Estimate the cost of :meth:`try_read`, as ``read_turns`` defines it."""
        if offset >= self.tail.base_offset:
            return self.tail.read_cost(offset, bytes_max, entries_max)
        if self._is_in_volumes(offset) or not self._in_segments():
            # A volume file has checksums for whole blocks, so a read does not visit its entries.
            return READ_COST + bytes_max // BYTES_PER_COST
        return self._reader.read_cost(self._segment_by_offset(offset), offset, bytes_max, entries_max)

    def try_read(
        self, offset: int, limit_index: int, bytes_max: int, entries_max: int = ANY_ENTRIES
    ) -> list[Buffer] | None:
        """Read consecutive encoded entries (frames) without blocking, from the batch that contains ``offset``
        up to ``limit_index``.

        If ``offset`` is below the log's start, the frames come from volume files and are returned as
        VolumeFrames. If there are no volumes, they start with the log's first batch.

        Args:
            offset: The record offset to start at.
            limit_index: The log index of the last committed entry that may be returned.
            bytes_max: A soft limit. At least one batch is returned if there is one.
            entries_max: A soft limit, which does not apply to volume files. If this limit ends the read, the
                frames are returned as PartialFrames.

        Returns:
            Consecutive buffers, an empty list if there is no batch to return, or None if reading would block.
        """
        if self._is_in_volumes(offset):
            self.volumes.check_not_lost(offset)
            return self.volumes.try_read(offset, bytes_max)
        if offset >= self.tail.base_offset or not self._in_segments():
            return self.tail.frames(offset, limit_index, bytes_max, entries_max)
        segment = self._segment_by_offset(offset)
        if segment.base_index > limit_index:
            return []
        start = max(offset, segment.base_offset)
        return self._reader.try_read(segment, start, limit_index, bytes_max, entries_max)

    async def read(
        self, offset: int, limit_index: int, bytes_max: int, ticket: ReadTicket | None = None
    ) -> list[Buffer]:
        """Read like :meth:`try_read`, but wait for the disk if necessary.

        Args:
            ticket: Limits the number of entries. The caller must have spent :meth:`read_cost` on it. A read
                that has waited for the disk waits for a further turn.

        Raises:
            DamagedData: An entry in a segment is corrupt.
            OffsetOutOfRange: The segment was removed during the read.
        """
        entries_max = ANY_ENTRIES if ticket is None else ticket.entries_max
        frames = self.try_read(offset, limit_index, bytes_max, entries_max)
        if frames is not None:
            return frames
        if self._is_in_volumes(offset):
            return await self.volumes.read(offset, bytes_max)

        segment = self._segment_by_offset(offset)
        start = max(offset, segment.base_offset)
        try:
            return await self._reader.read(segment, start, limit_index, bytes_max, ticket)
        except RaftlogError as error:
            # The error is real if the segment is still in the log. Otherwise the segment was removed during
            # the read, and its records may have moved to a volume.
            if segment.base_index >= self.first_index:
                raise
            if self._is_in_volumes(offset):
                self.volumes.check_not_lost(offset)
                return await self.volumes.read(offset, bytes_max)
            raise OffsetOutOfRange(
                f"cannot read offset {offset} of {self.spec.topic}/{self.spec.partition}: it was removed "
                "from the log during the read",
                start=self.start_offset,
                end=self.end_offset,
            ) from error

    def missing_ranges(self, start: int = 0) -> list[tuple[int, int]]:
        """Return the offset ranges [first, end) of the permanently lost records at or above offset
        ``start``.
        """
        # Collect the ranges that are lost from volume files, and then those that are lost from segments. A
        # segment's records do not count as lost if a volume file also covers their offsets, because reads
        # then use that file.
        lost = [
            (volume.base_offset, volume.end_offset)
            for volume in self.volumes.listed
            if volume.is_lost and self._is_in_volumes(volume.base_offset)
        ]
        lost += [(max(part.start_offset, self.volumes.end_offset), part.end_offset) for part in self.missing]
        return [(max(first, start), end) for first, end in lost if end > max(first, start)]

    @property
    def missing(self) -> list[MissingRecords]:
        """The ranges of entries in the segments that no replica has any more, in order."""
        return [part for part in self._missing if part.base_index >= self.first_index]

    def collect_missing(self) -> None:
        """Rebuild the log's list of lost ranges (:attr:`missing`) from its segments. Call this whenever the
        ``missing`` attribute of a segment has changed.
        """
        self._missing = [part for segment in self.segments for part in segment.missing]

    async def mark_unreadable(self, ranges: Iterable[tuple[int, int]]) -> None:
        """Set :attr:`unreadable_offsets` to these (start, end) ranges, each of which lies within one segment.

        A range is extended to the next item of the sparse index, because reads can begin only there.
        """
        marked = Runs()
        for start, end in ranges:
            if self.start_offset <= start < min(end, self.flushed.offset):
                segment = self._segment_by_offset(start)
                stop = segment.end_offset
                with suppress(DamagedData):  # If the index is unreadable too, the rest of the segment is.
                    offsets = (await self._reader.load_index(segment)).offsets
                    following = bisect_left(offsets, end)
                    if following < len(offsets):
                        stop = offsets[following]
                marked.add(start, stop)
        self.unreadable_offsets = marked

    def term_before(self, offset: int) -> int | None:
        """Return the term of the last record below ``offset``, or None if finding it requires reading the
        log. ``offset`` must be above ``start_offset`` and at most ``end_offset``.
        """
        if offset > self.tail.base_offset:
            return self.tail.term_before(offset)
        terms = self._segment_by_offset(offset - 1).terms
        if len(terms) != 1:
            return None
        _, term = terms[0]
        return term

    async def find_time(self, timestamp_ms: int, limit_index: int, log_start: int = 0) -> int | None:
        """Return the base offset of the first batch that has a timestamp of at least ``timestamp_ms``, or
        None if there is no such batch.

        Only the entries up to the log index ``limit_index`` are searched. Volume files that end at or below
        the offset ``log_start`` are skipped, because retention may have deleted them.
        """
        # A search for NO_TIMESTAMP itself would match every segment, even one without batches.
        timestamp_ms = max(timestamp_ms, NO_TIMESTAMP + 1)

        # Search from the oldest records to the newest: volume files, then segments, then the entries in
        # memory (the tail).
        if self.volumes.listed:
            offset = await self.volumes.find_time(timestamp_ms, self.start_offset, log_start)
            if offset is not None:
                return offset
        # ``max_evicted_timestamp`` is the greatest timestamp of all entries that are no longer in memory.
        if timestamp_ms > self.tail.max_evicted_timestamp:
            return self._find_time_in_tail(timestamp_ms, limit_index)

        for slot in range(count_before_timestamp(self.segments, timestamp_ms), len(self.segments)):
            segment = self.segments[slot]
            if segment.base_index > limit_index:
                return None
            if segment.max_timestamp >= timestamp_ms:
                try:
                    return await self._reader.find_time(segment, timestamp_ms, limit_index)
                except RaftlogError:
                    if segment.base_index >= self.first_index:
                        raise
                    # The segment was removed during the read, so search again.
                    return await self.find_time(timestamp_ms, limit_index, log_start)
        # No segment has a matching batch. The newest entries, which are in memory, may still have one.
        return self._find_time_in_tail(timestamp_ms, limit_index)

    def _find_time_in_tail(self, timestamp_ms: int, limit_index: int) -> int | None:
        entry = self.tail.find_time(timestamp_ms)
        if entry is None or entry.index > limit_index:
            return None
        return batch_base_offset(entry.frame)

    def newest_segment_times(self) -> tuple[int, int]:
        """Return the leader's timestamps for the first and last batch in the newest segment, which must
        contain a batch.
        """
        newest = self.segments[-1]
        tail = self.tail
        first_ms = newest.first_batch_ms
        last_ms = newest.last_batch_ms
        if newest.end_offset == newest.base_offset:
            first_ms = tail.batch_at(newest.base_offset).leader_time_ms
        if tail.end_offset > tail.base_offset:
            last_ms = tail.batch_at(tail.end_offset - 1).leader_time_ms
        return first_ms, last_ms

    def greatest_time(self, limit_index: int) -> int:
        """Return the greatest record timestamp in the log up to index ``limit_index``. The result may come
        from a record that has since been removed.
        """
        tail = self.tail
        if limit_index < tail.first_index:
            return tail.max_evicted_timestamp
        return tail.max_timestamps[limit_index - tail.first_index]

    def has_segment(self, segment: Segment) -> bool:
        """Return whether the segment is still a part of this log."""
        is_kept = not self.removed and segment.base_index >= self.first_index
        return is_kept and self.segment_of(segment.base_index) is segment

    def _is_in_volumes(self, offset: int) -> bool:
        # A volume may still have the records that a segment has lost.
        if self._missing and self.start_offset <= offset < self.volumes.end_offset:
            return any(part.start_offset <= offset < part.end_offset for part in self._missing)
        return offset < self.start_offset and (bool(self.volumes.listed) or self.volumes.is_incomplete)

    def _in_segments(self) -> bool:
        return self.tail.first_index > self.first_index

    def _segment_by_offset(self, offset: int) -> Segment:
        """Return the segment that contains the record at ``offset``, which must be older than the in-memory
        entries.
        """
        slot = bisect_right(self.segments, offset, key=_base_offset) - 1
        slot = max(slot, 0)
        # Skip the segments that hold no record at or after the offset, such as those with only Raft's own
        # entries.
        while self.segments[slot].end_offset <= max(offset, self.segments[slot].base_offset):
            slot += 1
        return self.segments[slot]

    # -- snapshots and prefix --------------------------------------------------------------------------------

    def snapshot_due(self, applied: Entry) -> bool:
        """Return whether :meth:`save_snapshot` should be called now. Call this once for each entry that the
        state machine applies.
        """
        self.bytes_since_snapshot += len(applied.frame)
        if self.bytes_since_snapshot >= self.config.snapshot_bytes:
            return True
        active = self.segments[-1]
        if applied.index >= active.base_index and active.append_position < active.full_at_position:
            # This is a shortcut for the ``is_segment_end`` check below. The entry is in the newest segment,
            # which is not full yet, so the entry cannot be the end of a segment.
            return False
        return self.is_segment_end(applied.index)

    def is_segment_end(self, index: int) -> bool:
        """Return whether the entry at ``index`` is the last one of a segment."""
        tail = self.tail
        tail_slot = index - tail.first_index
        if tail_slot >= 0:
            entries = tail.entries
            if tail_slot >= len(entries):
                return False
            entry = entries[tail_slot]
            return (
                entry.kind == SEGMENT_END
                or tail.positions[tail_slot] + len(entry.frame) >= self.spec.segment_bytes
            )

        # The entry is no longer in memory. It ends a segment if the next one begins right after it, or if it
        # has filled the newest segment.
        slot = bisect_right(self.segments, index + 1, key=_base_index) - 1
        if slot > 0 and self.segments[slot].base_index == index + 1:
            return True
        return self.segments[-1].last_index == index and self.segments[-1].is_full

    def entry_or_checkpoint_at(self, index: int) -> Entry | Checkpoint | None:
        """Return an object that describes the entry at ``index``, without reading the disk.

        The result is the entry itself if it is in memory, or else its checkpoint if it is the last flushed
        entry. In all other cases it is None.
        """
        if self.tail.first_index <= index <= self.tail.last_index:
            return self.tail.at(index)
        return self.flushed if self.flushed.index == index else None

    def has_snapshot(self, index: int) -> bool:
        """Return whether there is a durable snapshot at ``index``."""
        slot = bisect_left(self.snapshots, index)
        return self.snapshots[slot : slot + 1] == [index]

    def save_snapshot(self, snapshot: Snapshot) -> None:
        """Schedule a snapshot of the state machine to be written once the log is synced up to its index.

        Older snapshots are then removed. Those at the end of a segment are kept, because the log may later
        start there.
        """
        self.set_committed(snapshot.index)  # state machines apply only committed entries
        self.bytes_since_snapshot = 0
        if not self.has_snapshot(snapshot.index):
            offset, leader_time_ms = self._position_after(snapshot.index)
            self.pending_snapshots[snapshot.index] = LogSnapshot(
                index=snapshot.index,
                term=snapshot.term,
                crc=snapshot.crc,
                conf=snapshot.conf,
                data=snapshot.data,
                next_offset=offset,
                leader_time_ms=leader_time_ms,
            )
            self._owner.request_flush(self)

    def _position_after(self, index: int) -> tuple[int, int]:
        """Return the record offset after the entry at ``index``, and the timestamp that the leader gave to
        that entry.
        """
        tail = self.tail
        if index >= tail.first_index:
            return tail.ends[index - tail.first_index], tail.at(index).leader_time_ms
        if index == self.flushed.index:
            return self.flushed.offset, self.flushed.leader_time_ms
        segment = self.segment_of(index)
        ensure(
            segment.last_index == index,
            "a snapshot at an evicted entry must be at the end of a segment",
            index,
        )
        return segment.end_offset, segment.last_leader_time_ms

    async def read_snapshot_chunk(self, index: int, position: int, size: int) -> tuple[bytes, int]:
        """Read part of the durable snapshot at ``index``, for a follower that is too far behind.

        Returns:
            Up to ``size`` bytes starting at ``position``, and the size of the whole snapshot.

        Raises:
            StorageFailed: The snapshot no longer exists, or cannot be read.
        """
        return await self._owner.read_snapshot_chunk(self, index, position, size)

    async def save_received_snapshot(self, index: int, data: Buffer) -> LogSnapshot:
        """Durably save a snapshot from the leader, in preparation for :meth:`install_snapshot`. The log does
        not change.

        Args:
            index: The snapshot's index, which must be above this replica's commit index.
            data: The content of the leader's snapshot file.

        Raises:
            DamagedData: The data is corrupt. Nothing has been changed.
            StorageFull, StorageFailed: The disk is full or has failed.
        """
        return await self._owner.save_received_snapshot(self, index, data)

    async def install_snapshot(self, snapshot: LogSnapshot, confirm: ConfirmInstall) -> bool:
        """Replace the log with a snapshot from :meth:`save_received_snapshot`.

        If ``confirm`` returns True, the log is reset in the same synchronous step, and this method returns
        once the reset is durable. A crash leaves either the old log or the new one.

        Args:
            confirm: Called once all earlier appends are durable. Nothing may be appended to this log until
                this method returns.

        Returns:
            The value that ``confirm`` returned.

        Raises:
            StorageFailed: The disk has failed. If ``confirm`` had returned True, the replica cannot continue.
        """
        return await self._owner.install_snapshot(self, snapshot, confirm)

    def reset_to_snapshot(self, snapshot: LogSnapshot) -> list[Segment]:
        """Reset this to an empty log that follows ``snapshot``, and return the old segments. Only the store
        calls this.
        """
        index = snapshot.index
        ensure(index > self.committed, "the snapshot must be above the commit index", index, self.committed)
        ensure(not self._pending_appends, "an append is in flight")

        old_segments = self.segments
        segment = Segment(
            self.spec,
            base_index=index + 1,
            base_offset=snapshot.next_offset,
            prev_term=snapshot.term,
            prev_crc=snapshot.crc,
            interval=self.config.index_interval_bytes,
        )
        segment.last_leader_time_ms = snapshot.leader_time_ms

        self.segments = [segment]
        self.tail = LogTail(self._memory, index + 1, snapshot.next_offset)
        self.flushed = Checkpoint(
            self.hard_state,
            index,
            term=snapshot.term,
            crc=snapshot.crc,
            offset=snapshot.next_offset,
            leader_time_ms=snapshot.leader_time_ms,
            first_index=index + 1,
        )

        self.confs = [(index, snapshot.conf)]
        self.committed = self.durable_index = index
        self.pending_snapshots.clear()
        self._missing = []
        self._direct_write_locations.clear()
        self._appends_until_truncation_is_durable = 0
        return old_segments

    async def clear_amnesia(self) -> None:
        """Durably clear the ``amnesiac`` flag, which says that this replica may have lost acknowledged
        entries. Call this once the replica has caught up with a leader.

        Raises:
            StorageFull, StorageFailed: The disk is full or has failed. The flag is then set again after a
                restart, which is harmless.
        """
        await self._owner.clear_amnesia(self)

    async def drop_prefix(self, index: int) -> None:
        """Remove the log's oldest segments, up to log index ``index`` at most.

        The removed part must end with a segment that has a valid, durable snapshot at its end, because a
        follower that needs removed entries is sent that snapshot. The newest segment is never removed.
        """
        await self._owner.drop_prefix(self, index)

    def evict(self, index: int) -> None:
        """Evict the entries up to ``index``, which must be flushed, from memory. Large entries that arrived
        together are views of one buffer, so they are evicted together.
        """
        tail = self.tail
        if index < tail.first_index:
            return
        frame = tail.at(index).frame
        if type(frame) is memoryview:
            while index < self.flushed_index and _is_view_of(tail.at(index + 1).frame, frame.obj):
                index += 1
        tail.evict(index)
        self.on_evicted(index)

    def evict_below(self, index: int) -> None:
        """Evict the entries below ``index`` from memory, because their segments were removed."""
        self.evict(index - 1)


def _is_view_of(frame: Buffer, buffer: object) -> bool:
    return type(frame) is memoryview and frame.obj is buffer


def _ignore(_index: int) -> None:
    """Do nothing. This is the default ``on_evicted`` callback."""
