"""Counts a topic's dead letters: the records in ``<topic>.dead`` that have not been retried or removed.

The count cannot be derived from offsets, because dead letters are written in transactions, whose markers and
aborted records take up offsets too. The leader therefore reads each dead letter once, when a count is first
requested, and remembers its offset.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Final

from raftlog.broker.metadata.internal_topics import GROUPS_TOPIC, internal_topic, partition_of
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.queues.task_finder import TaskFinder
from raftlog.broker.replication.leader_router import LeaderRouter
from raftlog.errors import RaftlogError
from raftlog.net.rpc import OffsetFetchRequest
from raftlog.record.gap import offsets_between
from raftlog.record.runs import Runs
from raftlog.record.task_records import DEAD_LETTER_SUFFIX, dead_letter_admin_group
from raftlog.state.image import Topic
from raftlog.state.metadata import MetadataState
from raftlog.state.queues import QueueState
from raftlog.util.names import name_with_suffix

_READS_MAX: Final = 16
_RANGES_MAX: Final = 100_000
_TIMEOUT_S: Final = 0.5
"""How long a request to count dead letters waits for the log to be read. The count is estimated for the part
that is still unread.

The two constants above likewise limit the number of log reads, and the number of offset ranges to remember.
"""


def dead_letter_topic_of(image: MetadataState, topic: Topic) -> Topic | None:
    """Return the default dead-letter topic of ``topic``, or None if it does not exist."""
    return image.topics.get(name_with_suffix(topic.name, DEAD_LETTER_SUFFIX))


class _DeadLetterOffsets:
    """Tracks the offsets of the dead letters in one partition, from the offset ``start`` on."""

    def __init__(self, replica: PartitionReplica, start: int) -> None:
        self.replica: Final = replica
        self.start = start
        self._finder = TaskFinder(replica, QueueState(start, keeps=False))
        self._found_offsets = Runs()

    async def read_from(self, start: int) -> None:
        """Forget the dead letters below ``start``, and scan the log for new ones."""
        self.start = start
        self._found_offsets.remove(0, start)
        self._finder.unread.remove(0, start)
        for _ in range(_READS_MAX):
            end = self.replica.machine.last_stable_offset
            first = self._finder.first(start, end)
            if first is None or len(self._found_offsets) >= _RANGES_MAX:
                return
            found = self._finder.classify(await self._finder.read(first), first, end)
            if found is None:
                return
            self._found_offsets.update(found.tasks)

    def count(self, finished: Runs) -> int:
        """Return the number of dead letters in the partition, excluding those at the offsets in ``finished``.

        For offsets that have not been read yet, the count is an estimate. It assumes that transaction markers
        are as frequent there as in the whole log.
        """
        replica = self.replica
        unread = Runs(self._finder.unread.within(0, replica.machine.last_stable_offset)).without(finished)
        offsets = offsets_between(replica.first_offset, replica.committed_offset)
        share = max(offsets - replica.markers, 0) / max(offsets, 1)
        guessed = math.ceil(offsets_between(0, unread.size) * share)
        return self._found_offsets.size - self._found_offsets.common(finished).size + guessed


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
        led: dict[bytes, list[PartitionReplica]] = {}
        for each in replicas:
            if isinstance(each, PartitionReplica) and each.staged is not None:
                spec = each.log.spec
                if spec.topic.endswith(DEAD_LETTER_SUFFIX):
                    led.setdefault(spec.topic_id, []).append(each)
        self._dead_letters_by_replica = {
            key: each
            for key, each in self._dead_letters_by_replica.items()
            if each.replica.staged is not None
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

    async def count(self, image: MetadataState, topic: Topic, replica: PartitionReplica) -> int | None:
        """Return how many of the topic's dead letters this partition holds, or None if that cannot be
        determined now.
        """
        group = dead_letter_admin_group(topic.name)
        queue = replica.machine.queues.by_group.get(group)
        try:
            start = await self._legacy_retried_offset(image, group, replica) if queue is None else queue.start
        except RaftlogError:
            return None
        start = max(start, replica.first_offset)
        letters = self._dead_letters_by_replica.get(replica.replica_id)
        if letters is None or letters.replica is not replica or start < letters.start:
            letters = self._dead_letters_by_replica[replica.replica_id] = _DeadLetterOffsets(replica, start)
        # The records may be damaged, or in a slow archive. The unread part is then estimated.
        with suppress(RaftlogError, TimeoutError):
            async with asyncio.timeout(_TIMEOUT_S):
                await letters.read_from(start)
        return letters.count(Runs() if queue is None else queue.done)

    async def _legacy_retried_offset(
        self, image: MetadataState, group: str, replica: PartitionReplica
    ) -> int:
        """Return the offset below which an older raftlog release has already retried the dead letters.

        Older releases retried dead letters with an ordinary consumer group named ``group``, so the result is
        that consumer group's committed offset.
        """
        groups, spec = internal_topic(image, GROUPS_TOPIC), replica.log.spec
        if groups is None or replica.first_offset == replica.committed_offset:
            return 0
        log = groups.topic_id, partition_of(group, len(groups.partitions))
        request = OffsetFetchRequest(*log, group, [(spec.topic_id, spec.partition)])
        answer = await self._router.send_to_leader(log, request, retry_for_s=_TIMEOUT_S)
        return max((each.offset for each in answer.offsets), default=0)
