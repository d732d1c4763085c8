"""Describes the topics in an archive, for readers that access it directly and not through brokers."""

from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftlog.archive.bucket import Bucket
from raftlog.archive.coordinators import ArchivedCoordinators
from raftlog.archive.cuts import Cut, CutIndex, ObjectRange, newest_cut
from raftlog.archive.volumes import unbundle_all
from raftlog.errors import CorruptFrame, DamagedData, DataNotFound, IncompatibleVersion, UnknownTopic
from raftlog.model.consents import ACCEPTED, ranges_of
from raftlog.model.restores import Restore
from raftlog.model.runs import Runs
from raftlog.model.volume import Volume
from raftlog.raft.types import Entry
from raftlog.record.batch import iter_batches
from raftlog.record.frame import (
    FRAME_BYTES_MAX,
    FRAME_HEADER_BYTES,
    Buffer,
    frame_length,
    iter_frames,
    parse_frame,
)
from raftlog.state.image import Topic
from raftlog.state.metadata import FEATURE_LEVEL_MAX, METADATA_TOPIC_ID, MetadataState
from raftlog.state.partition import PartitionState
from raftlog.state.restored import restored_state
from raftlog.storage.snapshot_file import parse_snapshot
from raftlog.util.commands import UNKNOWN_CLUSTER, shell_command

PART_BYTES: Final = 2 << 20
"""How much of a partition is read from the archive at once."""
DAMAGE_HINT: Final = (
    f"choose another point; {shell_command('raftlog archive verify POINT', cluster=UNKNOWN_CLUSTER)} says "
    "whether one is intact"
)
_SORTED_PAGE_MIN: Final = 20
_LISTED_NAMES_MAX: Final = 20


class NewestRecords(NamedTuple):
    """Locates a partition's newest records, which are still in archived log files and not yet in volume
    files.
    """

    places: tuple[ObjectRange, ...]
    """The byte ranges that hold the log entries, in order."""
    aborted: tuple[tuple[int, int, int], ...]
    """(producer id, first offset, offset of the abort marker) of each aborted transaction. Readers skip the
    producer's batches in that range.
    """


@dataclass(frozen=True, slots=True, eq=False)
class ArchivedPartition:
    """A partition as of one cut (cluster snapshot)."""

    topic: str
    topic_id: bytes
    index: int
    start: int
    """The lowest offset that can be read."""
    end: int
    """The offset after the last record."""
    volumes: tuple[Volume, ...]
    """The volume files that hold all records from ``start`` up to the records in ``newest``."""
    newest: NewestRecords | None = None
    """The records after the last volume file, or None if there are none, as after a clean shutdown."""
    queues: Mapping[str, Sequence[tuple[int, int]]] = field(default_factory=dict)
    """Maps each group that reads the partition as a task queue to the offset ranges of its finished tasks."""
    removed_tombstones_end: int = 0
    """The offset after the newest tombstone that compaction has removed."""
    discards_results: bool = False
    """Whether any task queue on this partition discards the results of its tasks (``results="none"``)."""
    schedules: tuple[str, ...] = ()
    """The names of the schedules (repeating tasks) that are stored in the partition."""
    held_back: range = range(0)
    """The offsets from ``end`` to the newest committed record, if an open transaction holds back any."""

    @property
    def size(self) -> int:
        """The approximate size of the records in bytes."""
        places = () if self.newest is None else self.newest.places
        return sum(volume.length for volume in self.volumes) + sum(place.size for place in places)

    @property
    def undecided_from(self) -> int:
        """The first offset of the oldest transaction that was still undecided in the cut (cluster snapshot),
        or ``end`` if there is none. Records from this offset on may have been committed after the cut.
        """
        aborted = () if self.newest is None else self.newest.aborted
        return min((first for _, first, marker in aborted if marker == self.end), default=self.end)

    def __repr__(self) -> str:
        return f"{self.topic}[{self.index}]"


class ArchivedTopics:
    """Gives access to the topics in one cut (cluster snapshot) of an archive.

    Args:
        pieces: An index that says where each partition's log entries are in the archive.
        metadata: The cluster's metadata as of the cut.
        is_final: True if no later read will continue from this cut. Transactions that are open in the cut are
            then treated as committed or aborted, instead of being left for the later read.
    """

    def __init__(
        self, bucket: Bucket, pieces: CutIndex, metadata: MetadataState, cut: Cut, *, is_final: bool
    ) -> None:
        self._bucket = bucket
        self._pieces = pieces
        self._metadata = metadata
        self._is_chosen_cut = is_final
        self.cut: Final = cut
        self.coordinators: Final = ArchivedCoordinators(cut, pieces, metadata)

    @classmethod
    async def read(cls, bucket: Bucket, cut: Cut | None = None) -> ArchivedTopics:
        """Read a cut (cluster snapshot) from the archive.

        Args:
            bucket: The cluster's folder in the archive.
            cut: The cut to read. The default is the newest.

        Raises:
            DataNotFound: There is no cut, or the newest one has no data yet.
            IncompatibleVersion: The cut was written by a newer release.
            DamagedData, ArchiveUnavailable, ArchiveRefused: The archive could not be read.
        """
        # If the caller has chosen a cut, no later read continues from it, so its open transactions must be
        # decided now.
        is_final = cut is not None
        cut = cut or await newest_cut(bucket)
        if cut is None:
            raise DataNotFound(f"there is no cluster in the archive {bucket.url}", path=bucket.url, hint="")
        if not cut.tails:
            raise DataNotFound(
                f"cluster {cut.cluster_id} has been using the archive {bucket.url} since {cut.time}, but "
                "has not saved anything there yet",
                path=bucket.url,
                hint="try again in a few seconds",
            )
        if cut.level > FEATURE_LEVEL_MAX:
            raise IncompatibleVersion(
                f"{bucket.url} was written at feature level {cut.level}, but this release supports only "
                f"up to {FEATURE_LEVEL_MAX}"
            )

        try:
            pieces = await CutIndex.read(bucket, cut)
        except DamagedData as error:
            raise DamagedData(error.message, **error.details | {"hint": DAMAGE_HINT}) from error
        metadata = restored_state(MetadataState, *await pieces.contents(METADATA_TOPIC_ID, 0))
        return cls(bucket, pieces, metadata, cut, is_final=is_final)

    @property
    def topics(self) -> Mapping[str, Topic]:
        """All topics by name, including internal topics and topics that were still being restored."""
        return self._metadata.topics

    def origin_of(self, topic_id: bytes) -> Restore | None:
        """Return where a topic was restored from, or None if the topic was not created by a restore."""
        return self._metadata.restores.get(topic_id)

    def accepted_losses(self, partition: ArchivedPartition) -> Runs:
        """Return the offsets of a partition whose loss a user had accepted at the time of the cut."""
        return ranges_of(self._metadata.known_losses_of(partition.topic_id, partition.index), ACCEPTED)

    def topic(self, name: str) -> Topic:
        """Return the topic with this name.

        Raises:
            UnknownTopic: There is no such topic. The error lists the topics that exist.
            DataNotFound: The topic was still being restored.
        """
        topic = self._metadata.topics.get(name)
        if topic is not None:
            if self._metadata.is_restoring(topic.topic_id):
                raise DataNotFound(
                    f"topic {name!r} is incomplete in restore point {self.cut.number}, because it was "
                    "being restored",
                    hint="choose another point from "
                    f"{shell_command('raftlog archive points', cluster=UNKNOWN_CLUSTER)}",
                )
            return topic

        names = sorted(topic.name for topic in self._metadata.topics.values() if not topic.internal)
        listed_names = ", ".join(names[:_LISTED_NAMES_MAX])
        if len(names) > _LISTED_NAMES_MAX:
            listed_names += ", …"
        raise UnknownTopic(
            f"the archive {self._bucket.url} has no topic {name!r} (as of {self.cut.time})",
            topic=name,
            hint=f"it has {listed_names}" if names else "it has none",
        )

    def size(self, topic: Topic, index: int) -> int:
        """Return how many bytes :meth:`partition` has to read for this partition."""
        return self._pieces.size(topic.topic_id, index)

    async def partition(self, topic: Topic, index: int, isolation: str) -> ArchivedPartition:
        """Read a partition's state, and return its offset range and where its records are stored.

        Args:
            isolation: With "read_committed", the partition normally ends where its first open transaction
                begins. If the caller of :meth:`read` chose a particular cut (cluster snapshot), the partition
                instead has all records that were committed at that cut. With any other isolation level, the
                partition also includes aborted records that have not yet been moved to a volume file.

        Raises:
            DamagedData, ArchiveUnavailable, ArchiveRefused: The archive could not be read.
        """
        topic_id = topic.topic_id
        if not self._pieces.has(topic_id, index):  # The partition had only just been created.
            return ArchivedPartition(topic.name, topic_id, index, start=0, end=0, volumes=())

        try:
            state = await self._state_of(topic_id, index)
        except FileNotFoundError as error:
            raise DamagedData(
                f"the archive is damaged: its object {error} is missing",
                path=str(error),
                position=0,
                hint=DAMAGE_HINT,
            ) from error

        # The partition's own files (volumes) hold the records up to ``end``. Any later ones are only in
        # the archived log files.
        start = state.log_start
        end = state.volumes[-1].end_offset if state.volumes else state.log_start
        newest = None
        is_committed = isolation == "read_committed"
        # A transaction that is still open normally ends the readable records, so that a later read can
        # continue there. If the caller has chosen this cut (``_is_chosen_cut``), no read continues from it,
        # so the committed records behind such a transaction are included.
        readable_end = (
            state.last_stable_offset if is_committed and not self._is_chosen_cut else state.next_offset
        )
        if readable_end > end:
            aborted = await self._aborted_in(state, end, readable_end) if is_committed else ()
            newest = NewestRecords(self._pieces.entry_places(topic_id, index), aborted)
            end = readable_end

        volumes = await unbundle_all(self._bucket, topic_id, index, state.volumes, start)
        # For each task queue, list the offset ranges of its finished tasks.
        queues = {group: [(0, queue.start), *queue.done] for group, queue in state.queues.by_group.items()}
        removed = 0 if state.compacted is None else state.compacted.removed_tombstones_end
        held_back = range(0)
        # An open transaction has cut the partition short, and may hide committed records after it.
        if readable_end < state.next_offset:
            held_back = await self._held_back(topic_id, index, state)

        return ArchivedPartition(
            topic=topic.name,
            topic_id=topic_id,
            index=index,
            start=start,
            end=end,
            volumes=volumes,
            newest=newest,
            queues=queues,
            removed_tombstones_end=removed,
            discards_results=any(
                queue.settings and queue.settings.results == "none"
                for queue in state.queues.by_group.values()
            ),
            schedules=tuple(state.schedules.by_name),
            held_back=held_back,
        )

    async def _held_back(self, topic_id: bytes, index: int, state: PartitionState) -> range:
        start = end = state.last_stable_offset
        for place in self._pieces.entry_places(topic_id, index):
            async for frames in read_range(self._bucket, place):
                for _, header, _ in iter_batches(frames, check=False):
                    if header.next_offset > end and state.is_committed(header):
                        end = header.next_offset
        return range(start, end)

    async def _aborted_in(
        self, state: PartitionState, start: int, end: int
    ) -> tuple[tuple[int, int, int], ...]:
        aborted = state.aborted_in(start, end)
        if self._is_chosen_cut:
            for producer_id, transaction in state.open.items():
                if not await self.coordinators.is_committed(
                    producer_id, transaction.epoch, transaction.number
                ):
                    aborted.append((producer_id, transaction.first_offset, end))
        return tuple(aborted)

    async def _state_of(self, topic_id: bytes, index: int) -> PartitionState:
        """Rebuild a partition's state by replaying its archived log.

        The log is read in parts, because it may be far larger than this process's memory.
        """
        state = PartitionState()
        crc = None
        # Start from the newest snapshot. Each piece is this partition's part of one archived log file (tail),
        # and has a ``length`` only if it includes a snapshot.
        with_snapshot = [
            (tail, piece) for tail, piece in self._pieces.chain((topic_id, index)) if piece.length
        ]
        if with_snapshot:
            tail, piece = with_snapshot[-1]
            data = await self._bucket.read(tail.name, piece.position, piece.length)
            snapshot = parse_snapshot(data, piece.index, tail.name)
            state = PartitionState.restore(snapshot.data)
            crc = snapshot.crc

        snapshot_index = state.applied_index
        for place in self._pieces.entry_places(topic_id, index):
            async for frames in read_range(self._bucket, place):
                for frame, frame_start in iter_frames(frames, check=False):
                    if frame.index <= snapshot_index:
                        continue
                    # Each entry stores the checksum of its predecessor, which also reveals entries that do
                    # not belong together.
                    if frame.index != state.applied_index + 1 or crc not in (None, frame.prev_crc):
                        raise DamagedData(
                            f"the archived log is incomplete: entries are missing before index {frame.index}",
                            path=place.name,
                            position=place.position,
                        )
                    state.apply(Entry.parse(frames, frame_start))
                    crc = frame.crc
        return state


async def read_range(bucket: Bucket, place: ObjectRange) -> AsyncIterator[Buffer]:
    """Read a byte range of an archived log file, and yield it in chunks. Each chunk consists of complete,
    verified log entries.

    Raises:
        FileNotFoundError, DamagedData, ArchiveUnavailable, ArchiveRefused: The file could not be read.
    """
    position = place.position
    end = place.position + place.size
    while position < end:
        data = await bucket.read(place.name, position, min(PART_BYTES, end - position))
        # The first entry may be larger than one part.
        if len(data) < frame_length(data) <= FRAME_BYTES_MAX:
            data = await bucket.read(place.name, position, frame_length(data))
        # Find the end of the last complete entry. The next read starts there.
        try:
            complete_bytes = parse_frame(data).length
            while complete_bytes + max(frame_length(data, complete_bytes), FRAME_HEADER_BYTES) <= len(data):
                complete_bytes += parse_frame(data, complete_bytes).length
        except CorruptFrame as error:
            raise DamagedData(
                f"the archived log file {place.name} is damaged: {error}", path=place.name, position=position
            ) from error
        yield memoryview(data)[:complete_bytes]
        position += complete_bytes


async def list_clusters(bucket: Bucket) -> list[str]:
    """Return the names of the clusters in an archive, up to ``_LISTED_NAMES_MAX`` of them.

    Raises:
        ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
    """
    clusters: set[str] = set()
    after: str | None = ""
    while after is not None and len(clusters) < _LISTED_NAMES_MAX:
        pages = bucket.list("", after)
        after = None
        async for page in pages:
            names = [item.name for item in page]
            clusters.update(name.partition("/")[0] for name in names)
            # A long page is not sorted by chance. If the store sorts, skip the rest of the last folder, which
            # may have millions of objects. "0" is the character after "/".
            if len(names) >= _SORTED_PAGE_MIN and names == sorted(names):
                after = f"{names[-1].partition('/')[0]}0"
                break
    return sorted(clusters)[:_LISTED_NAMES_MAX]
