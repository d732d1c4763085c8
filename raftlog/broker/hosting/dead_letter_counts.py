"""Counts the dead letters that have not been retried or removed, by source topic and group.

The count cannot be derived from offsets, because dead letters are written in transactions, whose markers and
aborted records take up offsets too, and because several groups and topics may share a dead-letter topic. The
leader therefore reads each dead letter once, when a count is first requested, and remembers its offset under
the topic and group that its headers name.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import Final, TypeAlias

from raftlog.broker.hosting.dead_letter_topics import dead_letter_topic_of, is_registered
from raftlog.broker.hosting.replica_table import ReplicaTable
from raftlog.broker.metadata.internal_topics import GROUPS_TOPIC, internal_topic, partition_of
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.queues.task_finder import TaskFinder, batches_of
from raftlog.broker.replication.leader_router import LeaderRouter
from raftlog.errors import CorruptBatch, RaftlogError
from raftlog.model.runs import Runs
from raftlog.model.task_records import DEAD_LETTER_GROUP_SUFFIX, DEAD_LETTER_SUFFIX, dead_letter_admin_group
from raftlog.net.rpc_groups import OffsetFetchRequest
from raftlog.record.batch import BatchHeader
from raftlog.record.codec import decode_batch
from raftlog.record.frame import FRAME_HEADER_BYTES, Buffer, frame_length
from raftlog.record.gap import offsets_between
from raftlog.record.types import Record
from raftlog.state.image import Topic
from raftlog.state.metadata import MetadataState
from raftlog.state.queues import QueueState
from raftlog.util.names import ID_LENGTH_MAX

_READS_MAX: Final = 16
_RANGES_MAX: Final = 100_000
_TIMEOUT_S: Final = 0.5
"""How long a request to count dead letters waits for the log to be read. The count is estimated for the part
that is still unread.

The two constants above likewise limit the number of log reads, and the number of offset ranges to remember.
"""
_ORIGINS_MAX: Final = 1_000
"""The number of origins to tell apart in one partition. Further dead letters are counted without a group."""

Origin: TypeAlias = tuple[str, str]
"""The source topic and the group of a dead letter. Either is empty if the dead letter does not name it."""
_UNKNOWN: Final[Origin] = ("", "")


class _DeadLetterOffsets:
    """Tracks the offsets of the dead letters in one partition, from the offset ``start`` on."""

    def __init__(self, replica: PartitionReplica, start: int) -> None:
        self.replica: Final = replica
        self.start = start
        self._finder = TaskFinder(replica, QueueState(start, keeps=False))
        self._offsets_by_origin: dict[Origin, Runs] = {}
        self._latest_origin = _UNKNOWN

    async def read_from(self, start: int, image: MetadataState) -> None:
        """Forget the dead letters below ``start``, and scan the log for new ones."""
        self.start = start
        for offsets in self._offsets_by_origin.values():
            offsets.remove(0, start)
        self._offsets_by_origin = {
            origin: offsets for origin, offsets in self._offsets_by_origin.items() if offsets
        }
        self._finder.unscanned.remove(0, start)

        # Each iteration reads from the first unscanned offset, and ``classify`` marks what was read as
        # scanned. The finder is shared with task queues, so it calls the real records ``tasks``, as opposed
        # to markers and aborted records. The number of reads is limited, and the next call continues the
        # scan.
        for _ in range(_READS_MAX):
            end = self.replica.machine.last_stable_offset
            first = self._finder.first_unscanned(start, end)
            if first is None or sum(map(len, self._offsets_by_origin.values())) >= _RANGES_MAX:
                return
            frames = await self._finder.read(first)
            scanned = self._finder.classify(frames, first, end)
            if scanned is None:
                return
            self._sort_by_origin(frames, scanned.tasks, image)
            await asyncio.sleep(0)  # decoding takes milliseconds, and a read from memory does not yield

    def _sort_by_origin(self, frames: list[Buffer], offsets: Runs, image: MetadataState) -> None:
        """Record each of these offsets under its dead letter's origin, which is the source topic and group
        that its headers name. ``frames`` are the log entries that contain the offsets.
        """
        for buffer, position in batches_of(frames):
            batch = memoryview(buffer)[
                position + FRAME_HEADER_BYTES : position + frame_length(buffer, position)
            ]
            header = BatchHeader.parse(batch)
            if not offsets.overlaps(header.base_offset, header.next_offset):
                continue

            try:
                records = decode_batch(batch, "", 0, check=False)
            except CorruptBatch:
                self._offsets_by_origin.setdefault(_UNKNOWN, Runs()).add(
                    header.base_offset, header.next_offset
                )
                continue

            for record in records:
                if record.offset in offsets:
                    origin = _origin_of(record)
                    # Limit the number of origins that are kept in memory, by counting further ones without
                    # their group.
                    if origin not in self._offsets_by_origin and len(self._offsets_by_origin) >= _ORIGINS_MAX:
                        source, _ = origin
                        origin = (source, "") if source in image.topics else _UNKNOWN
                    self._offsets_by_origin.setdefault(origin, Runs()).add(record.offset, record.offset + 1)
                    self._latest_origin = origin

    def count(self, origin_of: Callable[[Origin], Origin | None]) -> Counter[Origin]:
        """Return the number of dead letters that are neither retried nor removed, by origin.

        For offsets that have not been read yet, the count is an estimate. It assumes that transaction markers
        are as frequent there as in the whole log, and that the origin is that of the last dead letter read.

        Args:
            origin_of: Takes the origin that dead letters name, and returns the origin to count them under, or
                None if they do not count.
        """
        replica = self.replica
        counts = Counter[Origin]()
        for named, offsets in self._offsets_by_origin.items():
            if (origin := origin_of(named)) is not None:
                counts[origin] += self._count_unfinished(offsets, origin)

        unread = Runs(self._finder.unscanned.within(0, replica.machine.last_stable_offset))
        if unread and (origin := origin_of(self._latest_origin)) is not None:
            total = offsets_between(replica.first_offset, replica.committed_offset)
            record_share = max(total - replica.markers, 0) / max(total, 1)
            counts[origin] += math.ceil(
                offsets_between(0, self._count_unfinished(unread, origin)) * record_share
            )
        return counts

    def _count_unfinished(self, offsets: Runs, origin: Origin) -> int:
        source, _ = origin
        queue = self.replica.machine.queues.by_group.get(dead_letter_admin_group(source))
        if queue is None:
            return offsets.size
        return offsets.size - offsets.count(0, queue.start) - offsets.count_common(queue.done)


def _origin_of(letter: Record) -> Origin:
    # A record that was dead-lettered twice has two sets of headers, of which the last one applies.
    headers = dict(letter.headers)
    # A character has at most four bytes in UTF-8, so no more than that needs to be decoded.
    topic, group = ((headers.get(name) or b"")[: 4 * ID_LENGTH_MAX] for name in ("dead.topic", "dead.group"))
    return topic.decode(errors="replace")[:ID_LENGTH_MAX], group.decode(errors="replace")[:ID_LENGTH_MAX]


def _led_dead_letter_partitions(replicas: Iterable[object]) -> dict[bytes, list[PartitionReplica]]:
    """Return the partitions of default dead-letter topics that this broker leads, by topic id."""
    led: dict[bytes, list[PartitionReplica]] = {}
    for replica in replicas:
        if isinstance(replica, PartitionReplica) and replica.is_serving:
            spec = replica.log.spec
            if spec.topic.endswith(DEAD_LETTER_SUFFIX):
                led.setdefault(spec.topic_id, []).append(replica)
    return led


class DeadLetterCounts:
    """Counts the dead letters in the partitions that one broker leads.

    Args:
        router: Sends requests to the group coordinators.
    """

    def __init__(self, router: LeaderRouter) -> None:
        self._router = router
        self._dead_letters_by_replica: dict[int, _DeadLetterOffsets] = {}

    def find(
        self, image: MetadataState, replicas: Iterable[object], topic_ids: Collection[bytes] | None = None
    ) -> list[tuple[Topic, PartitionReplica]]:
        """Return a (source topic, replica) pair for each dead-letter partition that this broker leads.

        If ``topic_ids`` is given, only those source topics are considered.
        """
        led = _led_dead_letter_partitions(replicas)

        # Forget the scanned offsets of partitions that this broker no longer leads.
        self._dead_letters_by_replica = {
            key: letters
            for key, letters in self._dead_letters_by_replica.items()
            if letters.replica.is_serving
        }

        if not led:
            return []
        topics = image.topics.values() if topic_ids is None else map(image.topic_by_id, sorted({*topic_ids}))
        return [
            (topic, replica)
            for topic in topics
            if topic is not None and (letters := dead_letter_topic_of(image, topic)) is not None
            for replica in led.get(letters.topic_id, ())
        ]

    def find_all(
        self, image: MetadataState, replicas: ReplicaTable
    ) -> list[tuple[str | None, PartitionReplica]]:
        """Return the partitions of default and custom dead-letter topics that this broker leads.

        Each comes with the name of the topic whose default dead-letter topic it belongs to, or with None.
        """
        sources = {replica.replica_id: topic.name for topic, replica in self.find(image, replicas)}
        return [
            (sources.get(replica.replica_id), replica)
            for replica in replicas
            if isinstance(replica, PartitionReplica)
            and replica.staged is not None
            and (replica.replica_id in sources or is_registered(replica))
        ]

    async def count(self, image: MetadataState, topic: Topic, replica: PartitionReplica) -> int | None:
        """Return how many of the topic's dead letters this partition of its default dead-letter topic holds,
        or None if that cannot be determined now.
        """
        counts = await self.count_by_group(image, topic.name, replica)
        if counts is None:
            return None
        return sum(count for (source, _), count in counts.items() if source == topic.name)

    async def count_by_group(
        self, image: MetadataState, default_source: str | None, replica: PartitionReplica
    ) -> Counter[Origin] | None:
        """Count the dead letters in a partition by origin, or return None if that cannot be done now.

        Args:
            default_source: The topic whose default dead-letter topic this is, or None. Records that name no
                existing topic count as its dead letters. In a custom dead-letter topic they do not count.
        """
        # Each source topic has a queue on this partition that records which of its dead letters were retried
        # or removed.
        queues = replica.machine.queues.by_group
        starts = {
            name: queue.start for name, queue in queues.items() if name.endswith(DEAD_LETTER_GROUP_SUFFIX)
        }

        # The source topic has no such queue yet. Older releases recorded the retries as the committed offset
        # of a consumer group with the same name, so start from there.
        if default_source is not None and (group := dead_letter_admin_group(default_source)) not in starts:
            try:
                starts[group] = await self._legacy_retried_offset(image, group, replica)
            except RaftlogError:
                return None

        # The records below this offset are finished for every source topic, and need not be read.
        start = max(min(starts.values(), default=0), replica.first_offset)
        letters = self._dead_letters_by_replica.get(replica.replica_id)
        # Scan from scratch if the replica was reopened, or if offsets are needed that the earlier scan has
        # dropped.
        if letters is None or letters.replica is not replica or start < letters.start:
            letters = self._dead_letters_by_replica[replica.replica_id] = _DeadLetterOffsets(replica, start)

        # The records may be damaged, or in a slow archive. The unread part is then estimated.
        with suppress(RaftlogError, TimeoutError):
            async with asyncio.timeout(_TIMEOUT_S):
                await letters.read_from(start, image)

        def origin_of(named: Origin) -> Origin | None:
            named_source, group = named
            source = named_source if named_source in image.topics else default_source
            return None if source is None else (source, group)

        return letters.count(origin_of)

    async def _legacy_retried_offset(
        self, image: MetadataState, group: str, replica: PartitionReplica
    ) -> int:
        """Return the offset below which an older raftlog release has already retried the dead letters.

        Older releases retried dead letters with an ordinary consumer group named ``group``, so the result is
        that consumer group's committed offset.
        """
        groups = internal_topic(image, GROUPS_TOPIC)
        spec = replica.log.spec
        if groups is None or replica.first_offset == replica.committed_offset:
            return 0
        log = groups.topic_id, partition_of(group, len(groups.partitions))
        request = OffsetFetchRequest(*log, group, [(spec.topic_id, spec.partition)])
        answer = await self._router.send_to_leader(log, request, retry_for_s=_TIMEOUT_S)
        return max((committed.offset for committed in answer.offsets), default=0)
