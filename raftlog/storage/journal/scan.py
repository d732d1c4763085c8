"""Reads the journal (WAL) files and determines how far they can be trusted. It never writes, so ``verify``
uses it too.

A crash can corrupt only bytes that no sync had covered. Every write starts with a SYNC_MARK record, which
states how far the journal was synced before that write::

    … | SYNC_MARK s1 | records … | SYNC_MARK s2 | records … ### invalid bytes
                                   ^s2                      ^p

Let p be the position of the first invalid record, and S the highest synced position that any SYNC_MARK or
file header proves, including those after p.

If p < S, the bytes were synced and have since become invalid. This is *damage*. Truncating would drop
acknowledged entries, so the damage is reported and nothing is truncated.

If p >= S, nothing proves that p was ever synced, and the journal is truncated at p. However, only a write
that was never confirmed may be dropped silently, and the last write may have been confirmed::

    … | SYNC_MARK s | records ### records | end |        ### is torn, or was synced and corrupted later
                   ^s         ^p

A synced write ends with a mark of its own. If that mark is missing, the write was incomplete, which is called
a *torn tail*. If the mark is present, there are two explanations. Either the power failed while the device
was writing the blocks out of order (rare, and impossible if only the process was killed), or the write was
confirmed and has been damaged since. The bytes alone cannot tell these apart (Alagappan et al.,
*Protocol-Aware Recovery for Consensus-Based Storage*, FAST 2018). The journal is then *in doubt*
(``is_doubtful``). It continues at p, but its replicas may lack entries that they acknowledged
(:mod:`raftlog.raft.amnesia`). Their terms and votes are preserved: a write contains each new one twice, so a
single damaged spot leaves one copy, and recovery also reads the copies after p.

If only the previous process was killed, and not its machine, a note in shared memory records what was synced
(:mod:`raftlog.storage.journal.confirmed`). A torn tail is then recognised with certainty.

A page that the device cannot read may hide whole writes, with their marks and votes. If the valid records end
at such a page, that is damage too, unless the note proves that nothing after them was synced.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise

from raftlog.errors import DamagedData, ForeignDataDir
from raftlog.raft.types import HardState
from raftlog.storage.disk import Disk
from raftlog.storage.journal.confirmed import Confirmed
from raftlog.storage.journal.format import (
    FILE_HEADER_BYTES,
    JOURNAL_FOLDER,
    RECORD_HEADER_BYTES,
    SYNC_MARK_BYTES,
    WRITE_END,
    Record,
    RecordKind,
    decode_file_header,
    decode_hard_state,
    decode_sync_mark,
    find_records,
    journal_path,
    parse_journal_name,
    record_begins,
    scan_records,
)
from raftlog.storage.unreadable import unreadable_error, unreadable_ranges
from raftlog.util.ensure import ensure


@dataclass(slots=True)
class ScannedFile:
    """A journal (WAL) file and the extent of its valid records. ``base`` and ``end`` are positions in the
    journal as a whole, not in this file.
    """

    sequence: int
    data: bytes
    base: int
    end: int
    header_valid: bool

    @property
    def path(self) -> str:
        return journal_path(self.sequence)

    @property
    def size(self) -> int:
        """The size of the file's valid part in bytes, including its header."""
        return FILE_HEADER_BYTES + self.end - self.base

    @property
    def ends_at_unreadable_page(self) -> bool:
        """Whether the file's valid records may end only because the disk could not read the next page."""
        if not self.header_valid:
            return bool(unreadable_ranges(self.data))
        has_begun = record_begins(self.data, self.size, self.end)
        return any(
            gap.stop > self.size and (has_begun or gap.start < self.size + RECORD_HEADER_BYTES)
            for gap in unreadable_ranges(self.data)
        )

    def records(self, *, end: int | None = None) -> Iterator[Record]:
        """Yield the valid records. Their CRCs were already verified by the scan."""
        stop = self.end if end is None else min(end, self.end)
        return scan_records(memoryview(self.data), self.base, end=stop, check=False)


@dataclass(slots=True)
class JournalScan:
    """The result of :func:`scan_journal`."""

    files: list[ScannedFile] = field(default_factory=list)
    synced_position: int = 0
    """Everything below this position had been synced."""
    write_end: int = 0
    """The journal position at which the last synced write ends, according to its closing SYNC_MARK record. It
    is set even if records before that mark are corrupt.
    """
    confirmed: Confirmed | None = None
    """How far the previous broker process had written and synced the journal, or None if that is unknown."""
    salvaged_hard_states: dict[int, HardState] = field(default_factory=dict)
    """The terms and votes, by replica id, that were found only after the journal's first invalid record.
    Recovery keeps them although it discards that part of the journal.
    """
    damage: list[DamagedData] = field(default_factory=list)

    @property
    def end(self) -> int:
        """The journal position after the last valid record."""
        return self.files[-1].end if self.files else 0

    @property
    def sequence(self) -> int:
        """The sequence number of the newest file, or 0 if there is none."""
        return self.files[-1].sequence if self.files else 0

    @property
    def is_doubtful(self) -> bool:
        """True if the journal (WAL) ends with a corrupt write that may have been acknowledged. Discarding
        that write may then lose acknowledged entries.
        """
        return self.write_end > self.end and (self.confirmed is None or self.confirmed.synced > self.end)

    @property
    def dropped_end(self) -> int:
        """The position up to which the journal (WAL) had been synced, if startup is about to discard a
        corrupt write that may have been acknowledged (:attr:`is_doubtful`).

        The manifest stores this value in case the startup is interrupted. The value is 0 if there is no such
        write, or if the synced position is unknown.
        """
        return self.confirmed.synced if self.is_doubtful and self.confirmed is not None else 0

    def hard_states_after_end(self) -> Iterator[tuple[int, HardState]]:
        """Yield (replica id, hard state) for each valid HARD_STATE record after the journal's valid ``end``.
        Keeping these terms and votes is safe, whether or not they were ever sent to a peer.
        """
        for file in self.files[-1:]:
            for at, record in find_records(file.data, file.size, RecordKind.HARD_STATE):
                if record.position == file.base + at - FILE_HEADER_BYTES:
                    yield record.replica_id, decode_hard_state(record.body)

    def truncate(self, position: int) -> None:
        """Make ``position`` the end of the journal, because the record there refers to a large entry that was
        never written.
        """
        ensure(self.synced_position <= position <= self.end)
        while len(self.files) > 1 and self.files[-1].base > position:
            self.files.pop()
        self.files[-1].end = position

    def records(self) -> Iterator[tuple[int, Record]]:
        """Yield (file sequence number, record) for all valid records, in order."""
        for file in self.files:
            for record in file.records():
                yield file.sequence, record


async def scan_journal(
    disk: Disk, disk_id: bytes | None, sequence_min: int = 0, confirmed: Confirmed | None = None
) -> JournalScan:
    """Read and validate all journal files.

    Args:
        disk_id: The disk to which the files must belong, or None to accept any.
        sequence_min: The sequence number of a file that was durable according to the manifest.
        confirmed: The positions that the previous process had confirmed, if known.

    Raises:
        ForeignDataDir: A file belongs to another disk.
    """
    names = await disk.list(JOURNAL_FOLDER)
    sequences = sorted(sequence for sequence in map(parse_journal_name, names) if sequence is not None)
    scan = JournalScan(confirmed=confirmed)
    for sequence in sequences:
        data = await disk.read_file(journal_path(sequence))
        _add_file(scan, sequence, data, disk_id)

    _check_files(scan, sequence_min)
    # The advice for corrupt bytes is to give up the directory, which would be wrong for a fault that passes.
    unreadable = {file.path for file in scan.files if file.ends_at_unreadable_page}
    scan.damage = [
        unreadable_error(damage.path, damage.position) if damage.path in unreadable else damage
        for damage in scan.damage
    ]
    return scan


async def check_journal_file(disk: Disk, sequence: int, positions: range, read_bytes: int) -> None:
    """Verify a file of the journal (WAL) while the broker is running, reading ``read_bytes`` at a time.

    Args:
        positions: The journal positions of the file's synced records.

    Raises:
        DamagedData: The header or a record is invalid.
    """
    file = await disk.open(journal_path(sequence))
    try:
        head = await file.read(0, FILE_HEADER_BYTES)
        header = decode_file_header(head)
        if header is None or header.sequence != sequence:
            raise DamagedData(f"{file.path}: the header is corrupt", path=file.path, position=0)

        position = positions.start
        read_size = read_bytes
        while position < positions.stop:
            start = position
            file_position = FILE_HEADER_BYTES + position - positions.start
            data = await file.read(file_position, min(read_size, positions.stop - start))
            # ``scan_records`` expects a whole file, so put the header before the chunk.
            for record in scan_records(memoryview(head + data), start):
                position = record.position + RECORD_HEADER_BYTES + len(record.body)
            # A read shorter than ``read_size`` has reached the end of the synced records. If it still has no
            # valid record, reading more cannot help.
            if position == start and len(data) < read_size:
                raise DamagedData(
                    f"{file.path}: the record at byte {file_position} is corrupt",
                    path=file.path,
                    position=file_position,
                )
            # If this read did not yield a single complete record, the next record may be larger than the read
            # size. In that case, read twice as many bytes next time.
            read_size = read_bytes if position > start else 2 * read_size
    finally:
        file.close()


def _add_file(scan: JournalScan, sequence: int, data: bytes, disk_id: bytes | None) -> None:
    """Add a journal file to ``scan``, with the end of its valid records.

    The file's SYNC_MARK records, which each say how far the journal had been synced, raise
    ``scan.synced_position``. Invalid bytes below that position are damage, and not just a torn write.
    """
    path = journal_path(sequence)
    header = decode_file_header(data)
    if header is not None and disk_id is not None and header.disk_id != disk_id:
        raise ForeignDataDir(
            f"{path} belongs to disk {header.disk_id.hex()}, but this is disk {disk_id.hex()}: give this "
            "broker its former directory, or an empty one",
            path=path,
        )

    if header is None or header.sequence != sequence:
        _add_file_without_header(scan, sequence, data)
        return

    file = ScannedFile(sequence, data, header.base, header.base, header_valid=True)
    # The header is written only after everything below its base was synced.
    scan.synced_position = max(scan.synced_position, header.base)
    for record in scan_records(memoryview(data), header.base):
        file.end = record.position + RECORD_HEADER_BYTES + len(record.body)
        if record.kind == RecordKind.SYNC_MARK:
            scan.synced_position = max(scan.synced_position, decode_sync_mark(record.body))
            _record_write_end(scan, record)

    # Marks after the first invalid record still show how far the file had been synced. The search can also
    # find marks from an earlier use of the file, so accept only those that lie at their stated position.
    for file_position, record in find_records(data, file.size, RecordKind.SYNC_MARK):
        if record.position == file.base + file_position - FILE_HEADER_BYTES:
            scan.synced_position = max(scan.synced_position, decode_sync_mark(record.body))
            _record_write_end(scan, record)
    scan.files.append(file)


def _add_file_without_header(scan: JournalScan, sequence: int, data: bytes) -> None:
    """Add a journal file that has no valid header to ``scan``.

    Either the file is new and the header was never written, or the header is corrupt. The file's SYNC_MARK
    records tell which is the case. A reused file also holds stale marks with lower positions, which are
    ignored.
    """
    base = scan.end
    for file_position, record in find_records(data, 0, RecordKind.SYNC_MARK):
        synced = decode_sync_mark(record.body)
        if record.position >= base and synced > base:
            scan.synced_position = max(scan.synced_position, synced)
        # A mark that lies where its own position says belongs to this use of the file. It may show where
        # the last synced write ended.
        if record.position == base + file_position - FILE_HEADER_BYTES:
            _record_write_end(scan, record)
    scan.files.append(ScannedFile(sequence, data, base, base, header_valid=False))


def _record_write_end(scan: JournalScan, mark: Record) -> None:
    if mark.replica_id == WRITE_END:
        scan.write_end = max(scan.write_end, mark.position + SYNC_MARK_BYTES)


def _check_files(scan: JournalScan, sequence_min: int) -> None:
    """Add to ``scan.damage`` everything that is missing or invalid below the synced position."""
    _check_file_sequence(scan, sequence_min)
    _check_journal_end(scan)


def _check_file_sequence(scan: JournalScan, sequence_min: int) -> None:
    """Check that no file is missing, and that each file begins where the previous one ends."""
    files = scan.files
    for previous, file in pairwise(files):
        if file.sequence != previous.sequence + 1:
            scan.damage.append(_damage(journal_path(previous.sequence + 1), 0, "the journal file is missing"))
        elif file.header_valid and previous.end != file.base:
            scan.damage.append(
                _damage(previous.path, previous.size, "bytes that had been synced are corrupt")
            )
        elif not file.header_valid and (file is not files[-1] or file.sequence <= sequence_min):
            scan.damage.append(_damage(file.path, 0, "the header is corrupt"))

    # Only the newest file may lack its header, and only if the manifest does not know that file yet.
    if len(files) == 1 and not files[0].header_valid and files[0].sequence <= sequence_min:
        scan.damage.append(_damage(files[0].path, 0, "the header is corrupt"))
    if scan.sequence < sequence_min:
        scan.damage.append(_damage(journal_path(sequence_min), 0, "the journal file is missing"))


def _check_journal_end(scan: JournalScan) -> None:
    """Check that the newest file reaches the position up to which the journal is known to have been
    synced.
    """
    confirmed = scan.confirmed
    problem = _problem_at_end(scan) if scan.files else None
    if problem is not None:
        last = scan.files[-1]
        scan.damage.append(_damage(last.path, last.size, problem))
    elif confirmed is not None:
        scan.synced_position = max(scan.synced_position, min(confirmed.synced, scan.end))


def _problem_at_end(scan: JournalScan) -> str | None:
    confirmed = scan.confirmed
    # Losing only the final SYNC_MARK is harmless.
    has_all_synced = confirmed is not None and scan.end >= confirmed.synced - SYNC_MARK_BYTES
    if not has_all_synced and scan.files[-1].ends_at_unreadable_page:
        return "the disk cannot read the records"
    if not scan.damage and scan.end < scan.synced_position:
        return "bytes that had been synced are corrupt"
    if confirmed is None or confirmed.is_end_dropped:
        return None
    if max(scan.end, scan.write_end) < confirmed.synced - SYNC_MARK_BYTES:
        return "synced data is missing"
    return None


def _damage(path: str, position: int, what: str) -> DamagedData:
    return DamagedData(
        f"{path}: {what} at byte {position}: keep the directory for inspection (`raftlog verify` says "
        "more) and start this broker with an empty one; its replicas are then replaced, except those of "
        "topics with one replica, which have no other copy",
        path=path,
        position=position,
    )
