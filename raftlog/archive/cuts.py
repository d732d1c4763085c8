"""Reads and writes *cuts*: snapshots of a whole cluster, from which another cluster can be restored.

::

    cuts/0000000000000007    the list of tails that make up the snapshot
    tails/…                  archived log files: entries and snapshots of many Raft groups
    volumes/…                the records that precede those snapshots

For each Raft group, a cut has a chain of *pieces*: the group's newest snapshot and all log entries after it.
The pieces may be spread over several tails::

    tail 1   snapshot 40, entries 41 … 60
    tail 2                entries 61 … 75
    tail 3   snapshot 70, entries 76 … 90        from now on, this group does not need tail 1
    tail 4                entries 91 … 93
    tail 5                entries 91 … 98        merges everything since tail 3, so tail 4 is not needed

All clusters that ever use the folder share one sequence of cut numbers, and a cut is created only if its
number is still free. If two clusters try to continue from the same cut, only one of them succeeds.
"""

import asyncio
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from secrets import token_hex
from typing import Final, NamedTuple, TypeAlias

import msgspec

from raftlog.archive.bucket import Bucket, ListedObject, missing_object_error
from raftlog.errors import ArchiveUnavailable, CorruptFrame, DamagedData
from raftlog.raft.types import Entry
from raftlog.record.frame import Buffer
from raftlog.storage.checked_file import CHECKED_HEADER_BYTES, decode_checked_as, encode_checked
from raftlog.storage.snapshot_file import LogSnapshot, parse_snapshot
from raftlog.util.times import format_time

CUTS: Final = "cuts"
TAILS: Final = "tails"
RUNNING: Final = 0
CLEAN_STOP: Final = 1
TAKEOVER: Final = 2
FIRST_CUT_S: Final = 90
"""A cluster creates its first archive cut (cluster snapshot) within this many seconds of starting."""
_CUT_MAGIC: Final = b"RLOGCUTS"
_INDEX_MAGIC: Final = b"RLOGTAIL"
_VERSION: Final = 1
_ENTRIES_VERSION: Final = 2
"""The format version of archived log files (tails) that contain log entries, and not only snapshots."""
_CONCURRENT_READS: Final = 32
_ENTRIES_PER_YIELD: Final = 1000
_CUT_NAME: Final = re.compile(f"{CUTS}/[0-9a-f]{{16}}")
_LIST_ATTEMPTS_MAX: Final = 3

Group: TypeAlias = tuple[bytes, int]
"""Identifies a Raft group by its topic id and partition number."""


class Piece(msgspec.Struct, frozen=True, array_like=True):
    """Describes the part of an archived log file (tail) that belongs to one Raft group."""

    topic_id: bytes
    partition: int
    index: int
    """The index of the last log entry that the snapshot covers, or 0 if the piece has no snapshot."""
    position: int
    """The byte position of the encoded snapshot in the archived log file. The log entries follow the
    snapshot.
    """
    length: int
    """The length of the encoded snapshot in bytes."""
    first_index: int = 0
    """The index of the first log entry in this piece, or 0 if it has no entries."""
    last_index: int = 0
    last_crc: int = 0
    """The checksum of the last log entry that this piece or its snapshot covers, or 0 if unknown."""
    entries_length: int = 0

    @property
    def group(self) -> Group:
        return self.topic_id, self.partition

    @property
    def end(self) -> int:
        """The index of the last log entry that this piece covers."""
        return self.last_index or self.index

    @property
    def is_self_contained(self) -> bool:
        """True if the group's log can be restored from this piece without any earlier one."""
        return self.first_index <= self.index + 1

    def replaces(self, earlier: Piece) -> bool:
        """Return whether this part of a Raft group's archived log makes the part ``earlier`` unnecessary.

        That is the case if this part repeats the earlier part's entries, or has a snapshot that covers them.
        """
        return self.is_self_contained or earlier.end <= self.index or earlier.first_index >= self.first_index


class Tail(msgspec.Struct, frozen=True, array_like=True):
    """A reference to an archived log file (tail), as stored in a cut (cluster snapshot)."""

    name: str
    index_position: int
    """The byte position of the log file's index, which lists its pieces and extends to the end of the
    object.
    """


class Cut(msgspec.Struct, frozen=True, array_like=True):
    """A snapshot of the whole cluster in the archive, stored as a list of archived log files (tails)."""

    number: int
    token: bytes
    """16 random bytes that identify the attempt to write this cut (cluster snapshot). If the store's response
    is lost, the writer reads the object back and compares the token to learn whether it succeeded.
    """
    cluster_id: str
    level: int
    """The cluster's feature level."""
    kind: int
    """Why the cut was created. RUNNING is a periodic snapshot of a running cluster, and CLEAN_STOP is the
    final one of a shutdown. TAKEOVER records that a cluster has started from the previous cut, and lists the
    same archived log files (tails).
    """
    wall_ms: int
    """Everything acknowledged before this wall-clock time is in the snapshot. For a takeover, this is the
    time of the takeover.
    """
    tails: tuple[Tail, ...]
    next_s: int = 0
    """If the cluster is still running, it creates its next cut (snapshot) within this many seconds. The value
    0 means that it makes no such promise.
    """
    left_out: tuple[Group, ...] = ()
    """The partitions that had no leader when this cluster snapshot was taken. The snapshot lacks their newest
    records, and has only what was archived earlier.
    """
    follows_stop: bool = False
    """True if this cut (cluster snapshot) records that a cluster took over the archive after a clean stop, so
    that no records were lost.
    """
    gaps: int = 0
    """Prevents the reuse of offsets when a cluster is restored from an older or damaged cut (snapshot).

    A partition that loses records skips a large range of offsets, which is called a gap. The data that such a
    restore discards may already contain gaps, and this field is the most that any partition can have had.
    Each restored partition skips that many, and then the gaps of the restore itself. Its new offsets are
    therefore above all discarded ones. The field is 0 for any other restore.
    """
    missing: tuple[str, ...] = ()
    """Descriptions, for users, of the data that the archive had lost when a cluster took it over. Set only in
    the cut (cluster snapshot) that records the takeover.
    """
    ends: tuple[tuple[bytes, int, int], ...] | None = None
    """The (topic id, partition, end offset) of each partition at the moment when a new cluster took over the
    archive.

    These offsets show which of the previous cluster's records the new cluster lacks. They are set only in the
    cut (cluster snapshot) that records the takeover. The value is None if the cluster started from its own
    disks, or did not record the offsets.
    """
    moved_to: str = ""
    """If not empty, the cluster has stopped using this folder. The value is its new archive URL, or
    ``NO_ARCHIVE``.
    """
    era: int = 0
    """The number of the first cluster snapshot in the current *era*.

    An era is a series of consecutive snapshots. A new era begins when a topic is deleted, and when the
    cluster stops or starts. Releases before 1.3 leave the value at 0.
    """
    contents_ms: int = 0
    """The time at which the data was captured, if this cluster snapshot only refers to older data. That is
    the case for the snapshot that a cluster writes when it takes ownership of the archive. For all other
    snapshots, the value is 0.
    """
    abandoned: tuple[tuple[int, int], ...] = ()
    """The ranges of cluster snapshots that are no longer part of the cluster's history, as (first, last)
    numbers. Restoring the cluster to an older snapshot abandons the snapshots that came after that one.
    """
    abandons_stop: bool = False
    """True if this cluster snapshot records that a cleanly stopped cluster was restored to an older
    snapshot.
    """
    precedes: tuple[str, ...] = ()
    """The destructive requests, such as "deleting topic orders", for which this cluster snapshot was taken as
    a restore point.
    """
    closed: tuple[bytes, ...] = ()
    """The ids of the topics that were about to be deleted, and were already rejecting writes when this
    cluster snapshot was taken. The snapshot therefore has all records of these topics.
    """
    origins: tuple[int, ...] = ()
    """The numbers of the earlier cluster snapshots from which topics have been restored. A restored topic has
    new offsets, and the snapshot that it came from is needed to translate the old offsets.
    """

    def has_abandoned(self, number: int) -> bool:
        """Return whether the cluster snapshot with this number is no longer part of the cluster's history,
        because the cluster was restored to an older snapshot.
        """
        return any(first <= number <= last for first, last in self.abandoned)

    @property
    def time(self) -> str:
        """``wall_ms`` formatted for messages."""
        return format_time(self.wall_ms)


def cut_name(number: int) -> str:
    """Return the object name of the cut (cluster snapshot) with this number."""
    return f"{CUTS}/{number:016x}"


def cut_number(name: str) -> int:
    """Return the number in the object name of a cut (cluster snapshot)."""
    return int(name.rpartition("/")[2], 16)


async def list_cuts(bucket: Bucket, first: int = 0) -> list[ListedObject]:
    """List all cuts (cluster snapshots) in ascending order, ignoring any other objects in their folder.

    Args:
        first: Skip the cuts before this number.

    Raises:
        ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
    """
    pages = bucket.list(CUTS, cut_name(first - 1)) if first else bucket.list(CUTS)
    found = [item async for part in pages for item in part if _CUT_NAME.fullmatch(item.name)]
    return sorted(found)


async def newest_cut(bucket: Bucket) -> Cut | None:
    """Return the newest cut (cluster snapshot), or None if there is none.

    Raises:
        DamagedData: The newest cut is corrupt.
        ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
    """
    name = ""
    for _ in range(_LIST_ATTEMPTS_MAX):
        listed = await list_cuts(bucket)
        if not listed:
            return None
        name = listed[-1].name
        with suppress(FileNotFoundError):  # The object has just been removed, or the listing was stale.
            return await read_cut(bucket, name)
    raise ArchiveUnavailable(
        f"cannot read the newest restore point: {bucket.url}/{name} appears in the store's listing, but "
        "does not exist"
    )


async def newest_readable_cut(bucket: Bucket, cluster_id: str, seen_cut_number: int = 0) -> Cut | None:
    """Return the newest undamaged cut (cluster snapshot), or None if there are no cuts.

    If the newest cut is damaged, the result has the contents of an earlier cut and the number of the damaged
    one. The caller can then still derive the next free number from the result. If all cuts are damaged, the
    result is an empty cut that belongs to ``cluster_id``.

    Args:
        seen_cut_number: The number of a cut that the caller has already seen. If it is given, the function
            avoids listing all older cuts.
    """
    if seen_cut_number and (newer := await list_cuts(bucket, seen_cut_number)):
        with suppress(DamagedData, FileNotFoundError):
            return await read_cut(bucket, newer[-1].name)

    names = [item.name for item in await list_cuts(bucket)]
    for name in reversed(names):
        try:
            cut = await read_cut(bucket, name)
        except DamagedData, FileNotFoundError:
            continue
        if name == names[-1]:
            return cut
        # The newest cut is damaged, so what happened after this one is unknown. Do not report a clean stop,
        # and allow the cluster time for its next cut, because it may still be running.
        return msgspec.structs.replace(
            cut,
            number=cut_number(names[-1]),
            kind=RUNNING if cut.kind == CLEAN_STOP else cut.kind,
            next_s=max(cut.next_s, FIRST_CUT_S),
            follows_stop=False,
            missing=(*cut.missing, f"{names[-1]} is damaged: what came after {cut.time} is lost"),
        )

    if not names:
        return None
    return Cut(
        number=cut_number(names[-1]),
        token=b"",
        cluster_id=cluster_id,
        level=1,
        kind=RUNNING,
        wall_ms=0,
        tails=(),
        missing=("all restore points are damaged",),
    )


async def read_cuts(bucket: Bucket, *, with_tails: bool = True) -> dict[int, Cut | None]:
    """Return all cuts (cluster snapshots) by number, in ascending order. A damaged cut maps to None.

    Args:
        with_tails: If False, drop each cut's list of tails (archived log files) to save memory. There may be
            thousands of cuts.

    Raises:
        ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
    """
    cuts: dict[int, Cut | None] = {}

    async def read(name: str) -> None:
        try:
            cut = await read_cut(bucket, name)
            cuts[cut_number(name)] = cut if with_tails else msgspec.structs.replace(cut, tails=())
        except DamagedData:
            cuts[cut_number(name)] = None
        except FileNotFoundError:
            pass  # The object was removed after it was listed.

    listed = iter(await list_cuts(bucket))
    while batch := tuple(islice(listed, _CONCURRENT_READS)):
        await asyncio.gather(*(read(item.name) for item in batch))
    return dict(sorted(cuts.items()))


async def read_cut(bucket: Bucket, name: str) -> Cut:
    """Read the cut (cluster snapshot) with this object name.

    Raises:
        FileNotFoundError: There is no such cut.
        DamagedData, ArchiveUnavailable, ArchiveRefused: The cut is corrupt, or a request to the store failed.
    """
    return decode_checked_as(Cut, _CUT_MAGIC, _VERSION, await bucket.read(name), name)


async def create_cut(bucket: Bucket, cut: Cut) -> None:
    """Write a new cut (cluster snapshot) to the archive.

    Raises:
        FileExistsError: Another cluster has already created a cut with this number.
        ArchiveUnavailable: The request failed, but the cut may have been created anyway.
    """
    await bucket.create(cut_name(cut.number), encode_cut(cut))


def encode_cut(cut: Cut) -> bytes:
    """Encode a cut (cluster snapshot) as the content of its archive object."""
    return encode_checked(_CUT_MAGIC, _VERSION, msgspec.msgpack.encode(cut))


class GroupToArchive(NamedTuple):
    """The snapshot and entries of one Raft group that are to be written to an archived log file (tail)."""

    topic_id: bytes
    partition: int
    snapshot: LogSnapshot | None
    entries: Sequence[Entry] = ()

    @property
    def size(self) -> int:
        """The size in bytes, excluding the snapshot's header."""
        snapshot = 0 if self.snapshot is None else len(self.snapshot.data)
        return snapshot + sum(entry.size for entry in self.entries)


async def write_tail(bucket: Bucket, parts: Sequence[GroupToArchive]) -> tuple[Tail, list[Piece]]:
    """Write an archived log file (tail). Return a reference to it, and the pieces that its index lists.

    Each piece is one Raft group's snapshot followed by its entries. The index comes last in the file.
    """
    pieces = []
    position = 0
    content: list[Buffer] = []
    for part in parts:
        snapshot = part.snapshot
        entries = part.entries
        snapshot_data = b"" if snapshot is None else snapshot.encode()
        piece = _describe_piece(part, position, snapshot_length=len(snapshot_data))
        pieces.append(piece)
        position += piece.length + piece.entries_length
        content += [snapshot_data, *(entry.frame for entry in entries)]

    version = _ENTRIES_VERSION if any(part.entries for part in parts) else _VERSION
    content.append(encode_checked(_INDEX_MAGIC, version, msgspec.msgpack.encode(pieces)))
    name = f"{TAILS}/{token_hex(16)}"
    await bucket.put(name, *content)
    return Tail(name, position), pieces


def _describe_piece(part: GroupToArchive, position: int, *, snapshot_length: int) -> Piece:
    """Return the index item for one Raft group's snapshot and entries, which begin at ``position``."""
    snapshot = part.snapshot
    entries = part.entries
    last = entries[-1] if entries else snapshot
    return Piece(
        topic_id=part.topic_id,
        partition=part.partition,
        index=0 if snapshot is None else snapshot.index,
        position=position,
        length=snapshot_length,
        first_index=entries[0].index if entries else 0,
        last_index=entries[-1].index if entries else 0,
        last_crc=0 if last is None else last.crc,
        entries_length=sum(len(entry.frame) for entry in entries),
    )


async def read_pieces(bucket: Bucket, tail: Tail) -> list[Piece]:
    """Read the index of an archived log file (tail), and return the pieces that it lists.

    Raises:
        DamagedData: The file is corrupt or missing.
    """
    return _parse_index(await _read(bucket, tail, tail.index_position, None), tail)


def _parse_index(data: Buffer, tail: Tail) -> list[Piece]:
    return decode_checked_as(list[Piece], _INDEX_MAGIC, _ENTRIES_VERSION, data, tail.name)


async def read_indexes(bucket: Bucket, tails: Iterable[Tail]) -> dict[Tail, list[Piece] | None]:
    """Read the indexes of these archived log files (tails). Map each file, in the given order, to its
    pieces, or to None if it is damaged or missing.

    Raises:
        ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
    """

    async def read(tail: Tail) -> list[Piece] | None:
        try:
            return await read_pieces(bucket, tail)
        except DamagedData:
            return None

    indexes: dict[Tail, list[Piece] | None] = {}
    left = iter(tails)
    while batch := tuple(islice(left, _CONCURRENT_READS)):
        indexes.update(zip(batch, await asyncio.gather(*map(read, batch)), strict=True))
    return indexes


async def read_piece(bucket: Bucket, tail: Tail, piece: Piece) -> Buffer:
    """Return the bytes of one piece of an archived log file (tail), without verifying them.

    Raises:
        DamagedData: The file is missing.
    """
    size = piece.length + piece.entries_length
    return await _read(bucket, tail, piece.position, size) if size else b""


async def _read(bucket: Bucket, tail: Tail, start: int, size: int | None) -> Buffer:
    try:
        return await bucket.read(tail.name, start, size)
    except FileNotFoundError as error:
        raise missing_object_error(error, tail.name) from error


class ObjectRange(NamedTuple):
    """A byte range in an archive object."""

    name: str
    position: int
    size: int


class GroupContents(NamedTuple):
    """The snapshot and log entries that the archive has for one Raft group."""

    snapshot: LogSnapshot | None
    """The group's snapshot, or None if the log starts at its first entry."""
    entries: list[Entry]
    """All log entries after the snapshot."""


class CutIndex:
    """Indexes a cut (cluster snapshot): tracks which pieces of archived log files each Raft group needs.

    Args:
        bucket: The archive folder that holds the files.
    """

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._chains: dict[Group, list[tuple[Tail, Piece]]] = {}
        self._tails: dict[Tail, int] = {}
        """The size of each needed archived log file (tail), in the order in which the files were written."""
        self._tail_use_counts: Counter[Tail] = Counter()

    @classmethod
    async def read(cls, bucket: Bucket, cut: Cut, lost: set[Tail] | None = None) -> CutIndex:
        """Build the index of a cut (cluster snapshot) by reading the index of each of its archived log files.

        Args:
            lost: If given, damaged or missing files are added to this set instead of raising an error. A lost
                file may have had entries of any Raft group, so each group's log then ends before that file.
                The exception is a group whose log can be restored from later files alone.

        Raises:
            DamagedData: A file is damaged or missing, and ``lost`` is None.
            ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
        """
        return cls.of_indexes(bucket, await read_indexes(bucket, cut.tails), lost)

    @classmethod
    def of_indexes(
        cls, bucket: Bucket, indexes: dict[Tail, list[Piece] | None], lost: set[Tail] | None = None
    ) -> CutIndex:
        """Build the index like :meth:`read`, from the result of :func:`read_indexes`."""
        index = cls(bucket)
        has_gap = False
        continued: set[Group] = set()  # The groups whose logs have begun again since the last lost file.
        for tail, pieces in indexes.items():
            if pieces is None:
                if lost is None:
                    raise DamagedData(
                        f"{bucket.url}/{tail.name} is missing or damaged", path=tail.name, position=0
                    )
                lost.add(tail)
                has_gap = True
                continued = set()
                continue

            # After a lost file, a piece is usable only if it needs no earlier piece, or follows one that does
            # not.
            usable = [
                piece
                for piece in pieces
                if not has_gap or piece.is_self_contained or piece.group in continued
            ]
            continued.update(piece.group for piece in usable)
            index.add(tail, pieces, usable)
        return index

    # -- what there is ---------------------------------------------------------------------------------------

    @property
    def topics(self) -> set[bytes]:
        """The ids of the topics that have archived data."""
        return {topic_id for topic_id, _ in self._chains}

    @property
    def tails(self) -> tuple[Tail, ...]:
        """The archived log files (tails) that are still needed, in the order in which they were
        written.
        """
        return tuple(self._tails)

    @property
    def sizes(self) -> dict[Tail, int]:
        """The size in bytes of each archived log file (tail) that is still needed."""
        return self._tails.copy()

    @property
    def groups(self) -> set[Group]:
        """The Raft groups that have archived data."""
        return set(self._chains)

    def has(self, topic_id: bytes, partition: int) -> bool:
        """Return whether this Raft group has archived data."""
        return (topic_id, partition) in self._chains

    def chain(self, group: Group) -> Sequence[tuple[Tail, Piece]]:
        """Return the archived pieces of a Raft group's log, in the order in which they were written."""
        return self._chains.get(group, ())

    def end(self, topic_id: bytes, partition: int) -> tuple[int, int]:
        """Return (index, crc) of the group's last archived log entry, or (0, 0) if it is unknown."""
        chain = self._chains.get((topic_id, partition))
        if not chain:
            return 0, 0
        _, last_piece = chain[-1]
        if not last_piece.last_crc:
            return 0, 0
        return last_piece.end, last_piece.last_crc

    def snapshot_index(self, topic_id: bytes, partition: int) -> int:
        """Return the index of the group's newest archived snapshot, or 0 if there is none."""
        return max((piece.index for _, piece in self._chains.get((topic_id, partition), ())), default=0)

    def without(self, tails: Collection[Tail]) -> CutIndex:
        """Return an index of the archive as it was before the given archived log files (tails) were written.

        The given files must be the newest ones. A Raft group that would lose the beginning of its log is
        left out entirely.
        """
        older = type(self)(self._bucket)
        for group, chain in self._chains.items():
            kept = [(tail, piece) for tail, piece in chain if tail not in tails]
            if not kept:
                continue
            _, first_piece = kept[0]
            if first_piece.is_self_contained:
                older._chains[group] = kept
        return older

    def size(self, topic_id: bytes, partition: int) -> int:
        """Return the total size in bytes of the group's archived pieces, or 0 if it has none."""
        chain = self._chains.get((topic_id, partition), ())
        return sum(piece.length + piece.entries_length for _, piece in chain)

    def groups_in(self, tails: Collection[Tail]) -> Iterator[Group]:
        """Yield the Raft groups that need at least one of these archived log files (tails)."""
        for group, chain in self._chains.items():
            if any(tail in tails for tail, _ in chain):
                yield group

    def entry_places(self, topic_id: bytes, partition: int) -> tuple[ObjectRange, ...]:
        """Return the byte ranges that hold the group's archived log entries, in order. Some of the entries
        may precede the group's newest snapshot.
        """
        return tuple(
            ObjectRange(tail.name, piece.position + piece.length, piece.entries_length)
            for tail, piece in self._chains.get((topic_id, partition), ())
            if piece.entries_length
        )

    async def contents(self, topic_id: bytes, partition: int) -> GroupContents:
        """Read the group's newest snapshot and all log entries after it.

        Raises:
            DamagedData: The group has no archived data, or the data is corrupt.
            ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
        """
        # The chain is the group's part of each archived log file (tail) that it needs, oldest first.
        chain = self._chains.get((topic_id, partition))
        if chain is None:
            what = f"{self._bucket.url} has no data for partition {partition} of topic {topic_id.hex()}"
            raise DamagedData(what, path="", position=0)

        reads = [read_piece(self._bucket, tail, piece) for tail, piece in chain]
        snapshot: LogSnapshot | None = None
        entries: list[Entry] = []
        for (tail, piece), data in zip(chain, await asyncio.gather(*reads), strict=True):
            parsed = parse_piece(data, tail, piece)
            snapshot = parsed.snapshot or snapshot
            entries += parsed.entries

        if snapshot is not None:
            entries = [entry for entry in entries if entry.index > snapshot.index]
        last_tail, _ = chain[-1]
        _check_chain(snapshot, entries, last_tail)
        return GroupContents(snapshot, entries)

    async def is_tail_intact(self, tail: Tail) -> bool:
        """Read an archived log file (tail), and return whether all pieces that are still needed are
        intact.

        Raises:
            ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
        """
        try:
            data = memoryview(await _read(self._bucket, tail, 0, None))
            for piece in _parse_index(data[tail.index_position :], tail):
                if (tail, piece) in self.chain(piece.group):
                    end = piece.position + piece.length + piece.entries_length
                    await _check_piece(data[piece.position : end], tail, piece)
        except DamagedData:
            return False
        return True

    async def snapshot(self, topic_id: bytes, partition: int) -> LogSnapshot:
        """Read the snapshot of a Raft group that has no log entries after it, as is the case after a clean
        stop.

        Raises:
            DamagedData: The snapshot is missing or corrupt, or log entries follow it.
        """
        snapshot, entries = await self.contents(topic_id, partition)
        if snapshot is None or entries:
            what = (
                f"expected a snapshot without later entries for partition {partition} of topic "
                f"{topic_id.hex()} in {self._bucket.url}"
            )
            raise DamagedData(what, path="", position=0)
        return snapshot

    # -- changes ---------------------------------------------------------------------------------------------

    def copy(self) -> CutIndex:
        """Return a copy that can be modified independently."""
        other = type(self)(self._bucket)
        other._chains = {group: chain.copy() for group, chain in self._chains.items()}
        other._tails = self._tails.copy()
        other._tail_use_counts = self._tail_use_counts.copy()
        return other

    def add(self, tail: Tail, pieces: Sequence[Piece], known: Sequence[Piece] | None = None) -> None:
        """Add a newly archived log file to the index, and drop the older data that it replaces.

        Args:
            pieces: All pieces in the file. A piece is the part of the file that belongs to one Raft group.
            known: The subset of ``pieces`` to add, or None for all. The caller leaves out pieces that do not
                continue their group's log in this index.
        """
        size = tail.index_position + CHECKED_HEADER_BYTES + len(msgspec.msgpack.encode(pieces))
        for piece in pieces if known is None else known:
            before = self._chains.get(piece.group, [])
            kept = [(old_tail, old_piece) for old_tail, old_piece in before if not piece.replaces(old_piece)]
            self._chains[piece.group] = [*kept, (tail, piece)]
            self._tails[tail] = size
            self._tail_use_counts[tail] += 1
            self._release(link for link in before if link not in kept)

    def forget(self, is_needed: Callable[[Group], bool]) -> None:
        """Drop all Raft groups for which ``is_needed`` returns False."""
        for group in [group for group in self._chains if not is_needed(group)]:
            self._release(self._chains.pop(group))

    def lose(self, tails: Collection[Tail]) -> set[Group]:
        """Record that these archived log files (tails) are damaged or missing, and return the affected Raft
        groups.

        Each affected group keeps only the pieces that were written before the first lost one.
        """
        affected = set(self.groups_in(tails))
        for group in affected:
            chain = self._chains.pop(group)
            first_lost = next(position for position, (tail, _) in enumerate(chain) if tail in tails)
            kept = chain[:first_lost]
            if kept:
                self._chains[group] = kept
            self._release(chain[len(kept) :])
        return affected

    def _release(self, chain: Iterator[tuple[Tail, Piece]] | list[tuple[Tail, Piece]]) -> None:
        for tail, _ in chain:
            self._tail_use_counts[tail] -= 1
            if not self._tail_use_counts[tail]:
                del self._tail_use_counts[tail], self._tails[tail]


def parse_piece(data: Buffer, tail: Tail, piece: Piece) -> GroupContents:
    """Decode the bytes of a piece into a snapshot and log entries.

    Raises:
        DamagedData: The bytes are corrupt.
    """
    if len(data) != piece.length + piece.entries_length:
        raise DamagedData(
            f"the archived log file {tail.name} is truncated: read {len(data)} bytes, expected "
            f"{piece.length + piece.entries_length}",
            path=tail.name,
            position=piece.position,
        )
    snapshot = parse_snapshot(data[: piece.length], piece.index, tail.name) if piece.length else None
    return GroupContents(snapshot, list(_parse_entries(data, piece.length, tail)))


async def _check_piece(data: Buffer, tail: Tail, piece: Piece) -> None:
    """Verify a piece like :func:`parse_piece` does, but yield to the event loop periodically."""
    if piece.length:
        parse_snapshot(data[: piece.length], piece.index, tail.name)
    for number, _ in enumerate(_parse_entries(data, piece.length, tail)):
        if number % _ENTRIES_PER_YIELD == 0:
            await asyncio.sleep(0)


def _parse_entries(data: Buffer, position: int, tail: Tail) -> Iterator[Entry]:
    while position < len(data):
        try:
            entry = Entry.parse(data, position)
        except CorruptFrame as error:
            raise DamagedData(
                f"the archived log file {tail.name} is damaged: {error}", path=tail.name, position=position
            ) from error
        yield entry
        position += len(entry.frame)


def _check_chain(snapshot: LogSnapshot | None, entries: Sequence[Entry], last: Tail) -> None:
    """Raise DamagedData unless each entry follows its predecessor, by index and by checksum chain."""
    index = 0 if snapshot is None else snapshot.index
    crc = None if snapshot is None else snapshot.crc
    for entry in entries:
        if entry.index != index + 1 or crc not in (None, entry.prev_crc):
            raise DamagedData(
                f"the archived log is incomplete: entries are missing before index {entry.index}",
                path=last.name,
                position=0,
            )
        index = entry.index
        crc = entry.crc
