"""Assembles the records of one journal (WAL) write."""

from raftlog.raft.types import Append, Entry, HardState
from raftlog.record.frame import Buffer
from raftlog.storage.disk import Write
from raftlog.storage.journal.format import (
    ENTRY,
    RECORD_HEADER_BYTES,
    WRITE_END,
    RecordKind,
    encode_checkpoint,
    encode_entry_ref,
    encode_hard_state,
    encode_sync_mark,
    record_head,
)
from raftlog.storage.journal.replay import UnrecoveredReplica
from raftlog.storage.journal.unsynced_writes import must_sync
from raftlog.storage.replica_log import ReplicaLog
from raftlog.storage.segments.segment import Segment


class JournalWrite:
    """The records of one journal (WAL) write, in order.

    Args:
        position: The journal position at which the write starts.

    Attributes:
        position: The journal position at which the write ends so far.
        buffers: The bytes to write.
        direct_entries: (log, segment, position, frame) of each large entry that goes to its segment instead.
        resets: The logs that were replaced by a snapshot and are now empty.
        term_or_vote_changes: The logs whose term or vote changes, by replica id.
        entries: (replica id, first index, last index) of each run of entries in the write.
        checkpoints: (log, flushed index) of each checkpoint in the write.
        sync: True if the write must be synced before its callbacks are called.
        interval_ms: If ``sync`` is False, a sync must follow within this time.
    """

    __slots__ = (
        "buffers",
        "checkpoints",
        "direct_entries",
        "entries",
        "interval_ms",
        "position",
        "resets",
        "sync",
        "term_or_vote_changes",
    )

    def __init__(self, position: int) -> None:
        self.position = position
        self.buffers: list[Buffer] = []
        self.direct_entries: list[tuple[ReplicaLog, Segment, int, Buffer]] = []
        self.resets: list[ReplicaLog] = []
        self.term_or_vote_changes: dict[int, ReplicaLog] = {}
        self.entries: list[tuple[int, int, int]] = []
        self.checkpoints: list[tuple[ReplicaLog, int]] = []
        self.sync = False
        self.interval_ms = 0

    def add(self, record: bytes) -> None:
        """Add a complete record, which must have been encoded for the current ``position``."""
        self.buffers.append(record)
        self.position += len(record)

    def add_append(self, log: ReplicaLog, append: Append, direct: dict[int, Segment] | None) -> None:
        """Add an append's hard state, followed by its entries. Large entries listed in ``direct`` are added
        as references to their segments.
        """
        if log.removed:
            return

        replica_id = log.spec.replica_id
        # A replica with a flush interval allows its sync to be deferred, except for data such as a new term
        # or vote.
        interval_ms = log.spec.flush_interval_ms
        if not interval_ms or must_sync(log, append):
            self.sync = True
        else:
            self.interval_ms = min(self.interval_ms or interval_ms, interval_ms)

        entries = append.entries
        state = append.hard_state
        if state is not None:
            if (state.term, state.vote) != (log.hard_state.term, log.hard_state.vote):
                self.term_or_vote_changes[replica_id] = log
            log.hard_state = state
            if entries and state.commit >= entries[0].index:
                # Limit the stored commit index to the entries before this append. A crash may keep this
                # record but lose the new entries. The old entries that they were to replace must not then
                # appear committed.
                state = HardState(state.term, state.vote, entries[0].index - 1)
            self.add(encode_hard_state(self.position, replica_id, state))

        if not entries:
            return
        self.entries.append((replica_id, entries[0].index, entries[-1].index))
        # This loop runs for every entry, so it uses local variables instead of calling ``add_frame``.
        buffers = self.buffers
        position = self.position
        for entry in entries:
            frame = entry.frame
            if direct is not None and entry.index in direct:
                location = log.direct_location(entry.index)
                # A later append in the same write may have replaced this entry. In that case, do not write it
                # to the segment, because its position there now belongs to another entry.
                if location is not None and log.tail.at(entry.index) is entry:
                    self.direct_entries.append((log, direct[entry.index], location.position, frame))
                    record = encode_entry_ref(position, replica_id, entry, location)
                    buffers.append(record)
                    position += len(record)
                    continue
            buffers.append(record_head(position, ENTRY, replica_id, frame))
            buffers.append(frame)
            position += RECORD_HEADER_BYTES + len(frame)
        self.position = position

    def add_copy(self, log: ReplicaLog, index: int) -> None:
        """Add copies of the log's entries from ``index`` on, so that an older journal file can be removed.

        Call this after adding all appends, because only then does the in-memory log match the journal.
        """
        index = max(index, log.flushed_index + 1)
        if log.removed or index > log.last_index:
            return
        replica_id = log.spec.replica_id
        self.entries.append((replica_id, index, log.last_index))
        for entry in log.tail.entries[index - log.tail.first_index :]:
            place = log.direct_location(entry.index)
            if place is not None:
                synced = entry.index <= log.durable_index
                self.add(encode_entry_ref(self.position, replica_id, entry, place, synced=synced))
            else:
                self.add_frame(replica_id, entry.frame)

    def add_checkpoint(self, log: ReplicaLog, kind: RecordKind = RecordKind.CHECKPOINT) -> None:
        """Add a CHECKPOINT record, or a RESET record if the log was replaced by a snapshot."""
        if not log.removed:
            self.add(encode_checkpoint(self.position, log.spec.replica_id, log.checkpoint(), kind))
            self.checkpoints.append((log, log.flushed_index))

    def add_unrecovered(self, damaged: UnrecoveredReplica) -> None:
        """Add copies of all journal records of a damaged replica, so that no older file has to be kept for
        it.
        """
        replica_id = damaged.spec.replica_id
        entries = damaged.entries
        self.add(encode_checkpoint(self.position, replica_id, damaged.checkpoint))
        if entries:
            self.entries.append((replica_id, entries[0].header.index, entries[-1].header.index))
        for entry in entries:
            header = entry.header
            if entry.location is not None:
                head = Entry.of(header, header.encode())
                self.add(encode_entry_ref(self.position, replica_id, head, entry.location, synced=True))
            else:
                assert entry.frame is not None
                self.add_frame(replica_id, entry.frame)

    def finish(self, synced: int) -> None:
        """Finish a write that will be synced, by adding a SYNC_MARK record that shows recovery where the
        write ends.

        New terms and votes are written a second time before that record, because no peer could restore them
        if the first copy were damaged.
        """
        for replica_id, log in self.term_or_vote_changes.items():
            if not log.removed:
                self.add(encode_hard_state(self.position, replica_id, log.hard_state))
        self.add(encode_sync_mark(self.position, synced, WRITE_END))

    @property
    def segments_are_open(self) -> bool:
        """True if all segments that :meth:`direct_writes` writes to are already open."""
        return all(segment.file is not None for _, segment, _, _ in self.direct_entries)

    def direct_writes(self) -> list[Write]:
        """Return the writes that put the large entries into their segments, which must be open."""
        writes: list[Write] = []
        for _, segment, position, frame in self.direct_entries:
            assert segment.file is not None
            if not segment.header_written:
                writes.append(Write(segment.file, 0, (segment.header.encode(),)))
            writes.append(Write(segment.file, position, (frame,)))
        return writes

    def store_direct_entries(self, synced: int) -> None:
        """Add the large entries to the journal itself, because a segment cannot be written. On replay, these
        copies replace the references before them.
        """
        for log, _, _, frame in self.direct_entries:
            log.stop_direct_writes()
            self.add_frame(log.spec.replica_id, frame)
        self.direct_entries = []
        if self.sync:
            self.finish(synced)

    def add_frame(self, replica_id: int, frame: Buffer) -> None:
        """Add an ENTRY record that contains the whole encoded entry."""
        self.add(record_head(self.position, ENTRY, replica_id, frame))
        self.buffers.append(frame)
        self.position += len(frame)
