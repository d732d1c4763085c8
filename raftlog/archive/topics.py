"""Describes the topics in an archive, for readers that access it directly and not through brokers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple

from raftlog.archive.bucket import Bucket
from raftlog.archive.cuts import CutIndex, ObjectRange, newest_cut
from raftlog.archive.volumes import unbundle_all
from raftlog.errors import DataNotFound, IncompatibleVersion, UnknownTopic
from raftlog.record.volume import Volume
from raftlog.state.image import Topic
from raftlog.state.metadata import FEATURE_LEVEL_MAX, METADATA_TOPIC_ID, MetadataState
from raftlog.state.partition import PartitionState
from raftlog.state.restored import restored_state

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
    """A partition as of the archive's newest cut (cluster snapshot)."""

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

    def __repr__(self) -> str:
        return f"{self.topic}[{self.index}]"


class ArchivedTopics:
    """Gives access to the topics in a cluster's newest archive cut (cluster snapshot).

    Args:
        pieces: An index that says where each partition's log entries are in the archive.
        metadata: The cluster's metadata as of the cut.
        at: When the cut was created, formatted for messages.
    """

    def __init__(self, bucket: Bucket, pieces: CutIndex, metadata: MetadataState, at: str) -> None:
        self._bucket = bucket
        self._pieces = pieces
        self._metadata = metadata
        self._at = at

    @classmethod
    async def read(cls, bucket: Bucket) -> ArchivedTopics:
        """Read the newest cut (cluster snapshot) from the archive.

        Args:
            bucket: The cluster's folder in the archive.

        Raises:
            DataNotFound: There is no cut, or the newest one has no data yet.
            IncompatibleVersion: The cut was written by a newer release.
            DamagedData, ArchiveUnavailable, ArchiveRefused: The archive could not be read.
        """
        cut = await newest_cut(bucket)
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
        pieces = await CutIndex.read(bucket, cut)
        metadata = restored_state(MetadataState, *await pieces.contents(METADATA_TOPIC_ID, 0))
        return cls(bucket, pieces, metadata, cut.time)

    def topic(self, name: str) -> Topic:
        """Return the topic with this name.

        Raises:
            UnknownTopic: There is no such topic. The error lists the topics that exist.
        """
        found = self._metadata.topics.get(name)
        if found is not None:
            return found
        names = sorted(topic.name for topic in self._metadata.topics.values() if not topic.internal)
        there = ", ".join(names[:_LISTED_NAMES_MAX]) + ", …" * (len(names) > _LISTED_NAMES_MAX)
        raise UnknownTopic(
            f"the archive {self._bucket.url} has no topic {name!r} (as of {self._at})",
            topic=name,
            hint=f"it has {there}" if names else "it has none",
        )

    def size(self, topic: Topic, index: int) -> int:
        """Return how many bytes :meth:`partition` has to read for this partition."""
        return self._pieces.size(topic.topic_id, index)

    async def partition(self, topic: Topic, index: int, isolation: str) -> ArchivedPartition:
        """Read a partition's state, and return its offset range and where its records are stored.

        Args:
            isolation: With "read_committed", the partition ends where its first open transaction begins.
                Otherwise it also includes aborted records that have not yet been moved to a volume file.

        Raises:
            DamagedData, ArchiveUnavailable, ArchiveRefused: The archive could not be read.
        """
        topic_id = topic.topic_id
        if not self._pieces.has(topic_id, index):  # The partition had only just been created.
            return ArchivedPartition(topic.name, topic_id, index, 0, 0, ())
        snapshot, entries = await self._pieces.contents(topic_id, index)
        state = restored_state(PartitionState, snapshot, entries)
        start, end = state.log_start, state.volumes[-1].end_offset if state.volumes else state.log_start
        newest = None
        is_committed = isolation == "read_committed"
        last = state.last_stable_offset if is_committed else state.next_offset
        if last > end:
            aborted = tuple(state.aborted_in(end, last)) if is_committed else ()
            newest = NewestRecords(self._pieces.entry_places(topic_id, index), aborted)
            end = last
        volumes = await unbundle_all(self._bucket, topic_id, index, state.volumes, start)
        return ArchivedPartition(topic.name, topic_id, index, start, end, volumes, newest)


async def list_clusters(bucket: Bucket) -> list[str]:
    """Return the names of the clusters in an archive, up to ``_LISTED_NAMES_MAX`` of them.

    Raises:
        ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
    """
    found: set[str] = set()
    after: str | None = ""
    while after is not None and len(found) < _LISTED_NAMES_MAX:
        pages, after = bucket.list("", after), None
        async for page in pages:
            names = [each.name for each in page]
            found.update(name.partition("/")[0] for name in names)
            # A long page is not sorted by chance. If the store sorts, skip the rest of the last folder, which
            # may have millions of objects. "0" is the character after "/".
            if len(names) >= _SORTED_PAGE_MIN and names == sorted(names):
                after = f"{names[-1].partition('/')[0]}0"
                break
    return sorted(found)[:_LISTED_NAMES_MAX]
