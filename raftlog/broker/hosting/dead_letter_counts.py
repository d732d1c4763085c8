"""Counts the dead letters of a topic: the records in ``<topic>.dead`` that nobody has retried or removed.

Offsets do not tell, because letters are written in transactions, whose markers and aborted records have
offsets too. So the leader reads each letter once, when somebody first asks, and remembers where it is.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Final

from raftlog.broker.metadata.internal_topics import GROUPS_TOPIC, internal_topic, partition_of
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.partitions.task_finder import TaskFinder
from raftlog.broker.replication.leader_router import LeaderRouter
from raftlog.errors import RaftlogError
from raftlog.names import name_with_ending
from raftlog.net.rpc import OffsetFetchRequest
from raftlog.record.gap import offsets_between
from raftlog.record.runs import Runs
from raftlog.record.task_records import DEAD_ENDING, revive_group
from raftlog.state.image import Topic
from raftlog.state.metadata import MetadataState
from raftlog.state.queues import QueueState

_READS_MAX: Final = 16
_RANGES_MAX: Final = 100_000
_PATIENCE_S: Final = 0.5
"""One count reads so often, remembers so many ranges and waits so long at most. The rest is estimated."""


def letters_of(image: MetadataState, topic: Topic) -> Topic | None:
    """The usual topic of a topic's dead letters, if it exists."""
    return image.topics.get(name_with_ending(topic.name, DEAD_ENDING))


class _Letters:
    """Where the letters of one partition are, from the offset ``start`` on."""

    def __init__(self, replica: PartitionReplica, start: int) -> None:
        self.replica: Final = replica
        self.start = start
        self._finder = TaskFinder(replica, QueueState(start, keeps=False))
        self._found = Runs()

    async def read_from(self, start: int) -> None:
        """Forget the letters below this offset, and look for new ones."""
        self.start = start
        self._found.remove(0, start)
        self._finder.unread.remove(0, start)
        for _ in range(_READS_MAX):
            end = self.replica.machine.last_stable_offset
            first = self._finder.first(start, end)
            if first is None or len(self._found) >= _RANGES_MAX:
                return
            found = self._finder.sort(await self._finder.read(first), first, end)
            if found is None:
                return
            self._found.update(found.tasks)

    def count(self, finished: Runs) -> int:
        """How many are not finished. What is not read is taken to have as many markers as the whole log."""
        replica = self.replica
        unread = Runs(self._finder.unread.within(0, replica.machine.last_stable_offset)).without(finished)
        offsets = offsets_between(replica.first_offset, replica.committed_offset)
        share = max(offsets - replica.markers, 0) / max(offsets, 1)
        guessed = math.ceil(offsets_between(0, unread.size) * share)
        return self._found.size - self._found.common(finished).size + guessed


class DeadLetterCounts:
    """The dead letters in the partitions that one broker leads.

    Args:
        router: the broker's way to the coordinators of groups.
    """

    def __init__(self, router: LeaderRouter) -> None:
        self._router = router
        self._letters: dict[int, _Letters] = {}

    def find(
        self, image: MetadataState, replicas: Iterable[object], topic_ids: Collection[bytes] | None = None
    ) -> list[tuple[Topic, PartitionReplica]]:
        """(topic, a partition of its dead letters that this broker leads), of these topics or of all."""
        led: dict[bytes, list[PartitionReplica]] = {}
        for each in replicas:
            if isinstance(each, PartitionReplica) and each.staged is not None:
                spec = each.log.spec
                if spec.topic.endswith(DEAD_ENDING):
                    led.setdefault(spec.topic_id, []).append(each)
        self._letters = {key: each for key, each in self._letters.items() if each.replica.staged is not None}
        if not led:
            return []
        topics = image.topics.values() if topic_ids is None else map(image.topic_by_id, sorted({*topic_ids}))
        return [
            (topic, replica)
            for topic in topics
            if topic is not None and (letters := letters_of(image, topic)) is not None
            for replica in led.get(letters.topic_id, ())
        ]

    async def count(self, image: MetadataState, topic: Topic, replica: PartitionReplica) -> int | None:
        """How many dead letters of the topic this partition has; None: that cannot be said now."""
        group = revive_group(topic.name)
        queue = replica.machine.queues.by_group.get(group)
        try:
            start = await self._revived_below(image, group, replica) if queue is None else queue.start
        except RaftlogError:
            return None
        start = max(start, replica.first_offset)
        letters = self._letters.get(replica.replica_id)
        if letters is None or letters.replica is not replica or start < letters.start:
            letters = self._letters[replica.replica_id] = _Letters(replica, start)
        with suppress(RaftlogError, TimeoutError):  # the letters are damaged, or in an archive that is slow
            async with asyncio.timeout(_PATIENCE_S):
                await letters.read_from(start)
        return letters.count(Runs() if queue is None else queue.done)

    async def _revived_below(self, image: MetadataState, group: str, replica: PartitionReplica) -> int:
        """Before letters were a queue, a consumer group of the same name has revived them."""
        groups, spec = internal_topic(image, GROUPS_TOPIC), replica.log.spec
        if groups is None or replica.first_offset == replica.committed_offset:
            return 0
        log = groups.topic_id, partition_of(group, len(groups.partitions))
        request = OffsetFetchRequest(*log, group, [(spec.topic_id, spec.partition)])
        answer = await self._router.ask(log, request, within=_PATIENCE_S)
        return max((each.offset for each in answer.offsets), default=0)
