"""Replays the journal (WAL) to reconstruct each replica's state, independently of what its segments hold."""

from collections.abc import Iterator
from dataclasses import dataclass, field, replace

import msgspec

from raftlog.errors import CorruptFrame, DamagedData, IncompatibleVersion
from raftlog.raft.types import Entry, HardState
from raftlog.record.frame import FrameHeader
from raftlog.storage.config import ReplicaSpec
from raftlog.storage.disk import Disk
from raftlog.storage.journal.format import (
    Record,
    RecordKind,
    decode_checkpoint,
    decode_entry_ref,
    decode_hard_state,
)
from raftlog.storage.journal.scan import JournalScan
from raftlog.storage.segments.segment import Checkpoint, FrameLocation, segment_path
from raftlog.storage.unreadable import unreadable_error, unreadable_ranges

_KNOWN_KINDS = frozenset(RecordKind)


@dataclass(frozen=True, slots=True)
class JournaledEntry:
    """A log entry found in the journal (WAL), with either its bytes or their location in a segment."""

    position: int
    """The journal position of the entry's record."""
    sequence: int
    """The sequence number of the journal file that holds the record."""
    header: FrameHeader
    frame: memoryview | None
    location: FrameLocation | None
    synced: bool = False
    """True if the entry at ``location`` was already synced when this record was written."""


@dataclass(slots=True)
class ReplayedReplica:
    """A replica's state according to the journal (WAL) alone."""

    hard_state: HardState = field(default_factory=HardState)
    checkpoint: Checkpoint | None = None
    entries: list[JournaledEntry] = field(default_factory=list)
    """The entries above the checkpoint. They are consecutive unless the replica is damaged."""

    @property
    def last_index(self) -> int:
        """The index of the last entry in the replica's log."""
        flushed_index = 0 if self.checkpoint is None else self.checkpoint.index
        return self.entries[-1].header.index if self.entries else flushed_index


def replay(scan: JournalScan) -> dict[int, ReplayedReplica]:
    """Replay the valid journal records, and return the state of each replica by id.

    Raises:
        IncompatibleVersion: The journal has a kind of record that this release does not know.
    """
    replicas: dict[int, ReplicaReplay] = {}
    for sequence, record in scan.records():
        kind = record.kind
        if kind == RecordKind.SYNC_MARK:
            continue
        if kind not in _KNOWN_KINDS:
            raise IncompatibleVersion(
                f"cannot replay the journal: it has a record of kind {kind}, which this release does not "
                "know; start the broker with the release that wrote it"
            )

        replica = replicas.get(record.replica_id)
        if replica is None:
            replica = replicas[record.replica_id] = ReplicaReplay()
        replica.add(sequence, record)
    return {replica_id: replica.result() for replica_id, replica in replicas.items()}


class ReplicaReplay:
    """Replays the journal (WAL) records of one replica.

    A new entry truncates the log at its own index. Some records, however, only repeat an entry, either to
    free an older file or because a sync failed. Once the older file is gone, the order of the records does
    not distinguish the two cases::

        older file    5 6 7 8         removed, because the segments have the entries up to 7
        newer file    9 10, 6 8       6 and 8 are repeated: 9 and 10 still follow 8

    The checksum chain does distinguish them. Records that continue one another are collected into *runs*,
    oldest first. The log is the chain that follows the last checkpoint. If two entries follow the same
    predecessor, the later record wins, because it truncated the other.
    """

    __slots__ = ("_checkpoint", "_entry_chains", "_hard_state")

    def __init__(self) -> None:
        self._hard_state = HardState()
        self._checkpoint: Checkpoint | None = None
        self._entry_chains: list[list[JournaledEntry]] = [[]]
        """The entries replayed so far, as lists of entries that continue one another, oldest list first. Only
        the newest list can be empty, for example after a checkpoint has covered all of its entries.
        """

    def add(self, sequence: int, record: Record) -> None:
        """Replay the next record, which comes from the journal file with number ``sequence``."""
        kind = record.kind
        if kind == RecordKind.HARD_STATE:
            self._hard_state = decode_hard_state(record.body)
        elif kind == RecordKind.CHECKPOINT:
            checkpoint = self._checkpoint = decode_checkpoint(record.body)
            self._hard_state = checkpoint.hard_state
            self._drop_entries_up_to(checkpoint.index)
        elif kind == RecordKind.RESET:
            # The log was replaced by a snapshot, so none of its earlier entries is valid.
            checkpoint = self._checkpoint = decode_checkpoint(record.body)
            self._hard_state = checkpoint.hard_state
            self._entry_chains = [[]]
        elif kind == RecordKind.ENTRY:
            header = FrameHeader(record.body)
            self._add_entry(
                JournaledEntry(record.position, sequence, header=header, frame=record.body, location=None)
            )
        else:
            # The record only refers to a large entry in a segment. ENTRY_REF_AGAIN repeats the reference to
            # one that was already synced.
            header, location = decode_entry_ref(record.body)
            synced = kind == RecordKind.ENTRY_REF_AGAIN
            self._add_entry(
                JournaledEntry(
                    record.position, sequence, header=header, frame=None, location=location, synced=synced
                )
            )

    def _add_entry(self, entry: JournaledEntry) -> None:
        """Add an entry to the newest run, which is a series of entries that continue one another by index and
        CRC.

        An entry that does not continue that run starts a new one. Which runs belong to the log is decided at
        the end of the replay.
        """
        header = entry.header
        if self._checkpoint is not None and header.index <= self._checkpoint.index:
            # This record is a copy of an entry that the checkpoint already covers. Such entries are committed
            # and never replaced.
            return

        run = self._entry_chains[-1]
        if run:
            last = run[-1].header
            if header.index == last.index + 1 and header.prev_crc == last.crc:
                run.append(entry)
                return
            slot = header.index - run[0].header.index
            if 0 <= slot < len(run) and run[slot].header.crc == header.crc:
                # This record is a copy of an entry that was already replayed, so it does not truncate the
                # later entries.
                run[slot] = entry
                return
            run = []
            self._entry_chains.append(run)
        run.append(entry)

    def _drop_entries_up_to(self, index: int) -> None:
        """Discard the replayed entries up to ``index``, which the journal no longer has to provide."""
        for run in self._entry_chains:
            covered = index + 1 - run[0].header.index if run else 0
            if covered > 0:
                del run[:covered]
        *older, newest = self._entry_chains
        if older:
            self._entry_chains = [run for run in older if run] + [newest]

    def result(self) -> ReplayedReplica:
        """Return the replica's state after all records have been replayed."""
        return ReplayedReplica(self._hard_state, self._checkpoint, self._entries_in_log())

    def _entries_in_log(self) -> list[JournaledEntry]:
        """Return the entries above the checkpoint that belong to the log, without those that were
        truncated.
        """
        # A run is a series of entries that continue one another by index and CRC. With a single run, nothing
        # was truncated.
        runs = self._entry_chains
        checkpoint = self._checkpoint
        if checkpoint is None or len(runs) < 2:
            return runs[-1]

        chain = self._follow_crc_chain(checkpoint)
        if not runs[-1]:
            return chain

        newest = runs[-1][0]
        slot = newest.header.index - checkpoint.index - 1
        if slot >= len(chain) or chain[slot] is not newest:
            # The newest records always belong to the log, but the CRC chain from the checkpoint does not
            # lead to them. Some entries in between must be missing. Keep all entries that were found.
            del chain[slot:]
            by_index = {entry.header.index: entry for run in runs for entry in run}
            chain += [by_index[index] for index in sorted(by_index) if index > checkpoint.index + len(chain)]
        return chain

    def _follow_crc_chain(self, checkpoint: Checkpoint) -> list[JournaledEntry]:
        """Return the entries that continue from the checkpoint by index and CRC.

        Of two entries with the same predecessor, the later one wins.
        """
        runs = self._entry_chains
        entry_by_predecessor = {
            (entry.header.index, entry.header.prev_crc): entry for run in runs for entry in run
        }
        chain: list[JournaledEntry] = []
        successor = entry_by_predecessor.get((checkpoint.index + 1, checkpoint.crc))
        while successor is not None:
            chain.append(successor)
            successor = entry_by_predecessor.get((successor.header.index + 1, successor.header.crc))
        return chain


class ReferencedFrames:
    """Reads and caches the large entries that the journal (WAL) refers to but that are stored in segments.

    Attributes:
        unreadable: The error for each entry that the disk could not read, by replica id and log index.
    """

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self.unreadable: dict[tuple[int, int], DamagedData] = {}
        self._frame_cache: dict[tuple[int, FrameLocation, int], bytes | None] = {}

    async def read(self, replica_id: int, entry: JournaledEntry) -> bytes | None:
        """Return the entry's bytes from its segment, or None if its location does not hold that entry."""
        assert entry.location is not None
        header = entry.header
        key = (replica_id, entry.location, header.crc)
        if key not in self._frame_cache:
            self._frame_cache[key] = await self._read(replica_id, entry.location, header)
        return self._frame_cache[key]

    async def _read(self, replica_id: int, place: FrameLocation, header: FrameHeader) -> bytes | None:
        """Read a large entry from its place in a segment. Return None unless the bytes there are the entry
        that ``header`` describes.
        """
        path = segment_path(replica_id, place.base_index, place.base_offset)
        try:
            file = await self._disk.open(path)
        except FileNotFoundError:
            return None
        try:
            data = await file.read(place.position, header.length)
        finally:
            file.close()

        # Remember an unreadable page, because the entry may then be intact, and must not be taken for a torn
        # write.
        if ranges := unreadable_ranges(data):
            self.unreadable[replica_id, header.index] = unreadable_error(path, ranges[0].start)
        try:
            entry = Entry.parse(data)
        except CorruptFrame:
            return None
        return data if (entry.crc, entry.index) == (header.crc, header.index) else None


async def replay_consistent(scan: JournalScan, source: ReferencedFrames) -> dict[int, ReplayedReplica]:
    """Replay the journal, and detect a torn write of a large entry.

    The journal holds only a reference to each large entry, whose bytes go to a segment. If those bytes are
    missing and the reference is not known to have been synced, the write was torn. The scanned journal is
    then treated as ending before the reference, and is replayed again.

    Raises:
        DamagedData: The disk cannot read such an entry, so it is unknown whether the write was torn.
    """
    while True:
        replicas = replay(scan)
        torn_position = await _find_torn_reference(scan, replicas, source)
        if torn_position is None:
            return replicas
        scan.truncate(torn_position)


async def _find_torn_reference(
    scan: JournalScan, replicas: dict[int, ReplayedReplica], source: ReferencedFrames
) -> int | None:
    """Return the journal position of the earliest unsynced reference whose entry is missing, or None."""
    torn: int | None = None
    for replica_id, replica in replicas.items():
        for entry in replica.entries:
            may_be_torn = (
                entry.location is not None and not entry.synced and entry.position >= scan.synced_position
            )
            is_earliest = torn is None or entry.position < torn
            if may_be_torn and is_earliest and await source.read(replica_id, entry) is None:
                if error := source.unreadable.get((replica_id, entry.header.index)):
                    raise error
                torn = entry.position
    return torn


@dataclass(slots=True)
class UnrecoveredReplica:
    """A damaged replica that could not be recovered, together with everything that the journal (WAL) holds
    for it.
    """

    spec: ReplicaSpec
    checkpoint: Checkpoint
    """The replica's last checkpoint in the journal, updated with its latest term and vote."""
    entries: list[JournaledEntry]
    """The entries above the checkpoint."""
    error: DamagedData
    """The damage that prevented recovery."""

    @classmethod
    def of(cls, spec: ReplicaSpec, replayed: ReplayedReplica, error: DamagedData) -> UnrecoveredReplica:
        """Create an instance from the replayed journal state of a replica that could not be recovered."""
        assert replayed.checkpoint is not None
        checkpoint = msgspec.structs.replace(replayed.checkpoint, hard_state=replayed.hard_state)
        # Copy the frames, or they would keep whole journal files in memory.
        entries = [
            entry if entry.frame is None else replace(entry, frame=memoryview(bytes(entry.frame)))
            for entry in replayed.entries
        ]
        return cls(spec, checkpoint, entries, error)

    @property
    def replayed(self) -> ReplayedReplica:
        """The replica's replayed journal state, for another recovery attempt."""
        return ReplayedReplica(self.checkpoint.hard_state, self.checkpoint, list(self.entries))

    def journaled(self) -> Iterator[Entry]:
        """Yield the entries whose bytes are stored in the journal itself, and not in a segment."""
        return (Entry.of(entry.header, entry.frame) for entry in self.entries if entry.frame is not None)
