"""Computes the lag of the consumer groups that a broker coordinates.

The committed offsets are in the coordinator's state. A partition's end offset is known locally if this broker
leads it. The other end offsets are requested from their leaders, with one request per broker, because a
follower cannot tell how far behind it is. No leadership is confirmed with a quorum and no quiesced Raft group
is woken, so the values may be slightly stale.

If a group has no committed offset for a partition, all its records count as lag, because a consumer would
start at the beginning.

There may be thousands of groups, so they are visited in turns (``util/turns.py``). Groups and topics can
change between two visits.
"""

import asyncio
from array import array
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from raftlog.broker.coordinators.cluster_host import ClusterHost
from raftlog.broker.coordinators.consumer_protocol import subscribed_topics
from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.broker.hosting.replica_table import ReplicaTable
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.errors import RaftlogError
from raftlog.model.mirror_notes import Note, decode_note, mirrored_topic
from raftlog.net.rpc_status import BrokerStatusRequest, BrokerStatusResponse
from raftlog.record.gap import offsets_between
from raftlog.state.groups import GroupsState
from raftlog.state.image import Topic
from raftlog.state.metadata import MetadataState
from raftlog.telemetry import catalogue as c
from raftlog.telemetry.catalogue import Sample
from raftlog.telemetry.series_limit import SeriesLimiter
from raftlog.util.turns import TurnBudget

_ASK_TIMEOUT_S: Final = 2.0
_NO_OFFSET: Final = -1
_GROUP_COST: Final = 10
"""The cost of visiting a group, in the unit of ``util/turns.py``. Each of its partitions adds one."""
_ROW_COST: Final = 3
"""The cost of finding the offsets of one partition."""

Span = tuple[int, int]
"""A partition's first offset, and the offset after its last committed record."""


class _ConsumedTopic(NamedTuple):
    """A topic that a group reads."""

    group: str
    topic: str
    committed: array[int]
    """The group's committed offset (the next record to read) in each partition, or ``_NO_OFFSET``."""
    notes: list[Note | None] | None
    """Set only for the group of a mirror, which copies a topic from an external Kafka cluster. The mirror
    commits a note together with each offset, and the note includes its lag behind Kafka.
    """


class GroupLag:
    """The lag of the groups that one broker coordinates.

    Args:
        host: The coordinating broker.
        replicas: The replicas that run on that broker.
        has_processor: Returns whether a processor reads for a group.
        turns: Limits the work in each iteration of the event loop.
    """

    def __init__(
        self,
        host: ClusterHost,
        replicas: ReplicaTable,
        has_processor: Callable[[str], bool],
        turns: TurnBudget,
    ) -> None:
        self._host = host
        self._replicas = replicas
        self._has_processor = has_processor
        self._turns = turns
        self._consumed: dict[tuple[str, str], tuple[int, array[int]]] = {}
        """For each (group, topic), the total growth of the committed offsets since this broker began to
        coordinate the group, and those offsets at the last refresh.
        """

    async def refresh(self, samples: SeriesLimiter) -> None:
        """Add the lag and the consumed records of all groups to ``samples``.

        The lag is the number of offsets from the committed offset, or from the first offset if there is none,
        to the end of the partition. Partitions without a leader are left out.
        """
        reads = await self._find_consumed_topics()
        spans = await self._find_spans({read.topic for read in reads})

        # Decide this before the first sample. The limiter would also merge a 0 that hides an unknown lag.
        is_merged = not samples.has_room_for(sum(len(read.committed) for read in reads))
        consumed = {}
        async for read in self._turns.paced(reads, lambda read: _GROUP_COST + len(read.committed)):
            _add_lag(samples, read, spans[read.topic], is_merged=is_merged)
            if max(read.committed) != _NO_OFFSET:
                total = self._count_consumed_records(read)
                consumed[read.group, read.topic] = total, read.committed
                samples.add(Sample(c.CONSUMED_RECORDS, (total,), (read.group, read.topic)))
        self._consumed = consumed

    async def _find_consumed_topics(self) -> list[_ConsumedTopic]:
        """Return every topic that a group subscribes to or has committed offsets for."""
        reads = []
        coordinators = [replica for replica in self._replicas if isinstance(replica, GroupReplica)]
        for replica in coordinators:
            async for group in self._turns.paced(replica.groups_with_metrics(), _GROUP_COST):
                # Only the leader of a partition of ``__groups`` reports its groups.
                if not replica.is_serving:
                    break
                for read in self._topics_of_group(replica.machine, group, self._host.image):
                    reads.append(read)
                    self._turns.charge(len(read.committed))
        return reads

    def _topics_of_group(
        self, machine: GroupsState, group: str, image: MetadataState
    ) -> Iterator[_ConsumedTopic]:
        offsets = machine.offsets.get(group, {})
        topic_ids = _subscribed_topic_ids(machine, group, image)
        # Also include the topics for which the group has committed offsets but no subscription. Do
        # not do so for a running ``log.process`` call, because such offsets are then just leftovers
        # from an earlier version of the program.
        if not (machine.members(group) and self._has_processor(group)):
            topic_ids |= {topic_id for topic_id, _ in offsets}

        for topic_id in topic_ids:
            topic = image.topic_by_id(topic_id)
            if topic is None:
                continue

            commits = [offsets.get((topic_id, index)) for index in range(len(topic.partitions))]
            committed = array("q", [_NO_OFFSET if commit is None else commit.offset for commit in commits])
            notes = None
            if mirrored_topic(group) == topic.name:
                notes = [decode_note(commit.metadata, topic_id) if commit else None for commit in commits]
            yield _ConsumedTopic(group, topic.name, committed, notes)

    async def _find_spans(self, topics: set[str]) -> dict[str, dict[int, Span]]:
        """Return the offsets of these topics' partitions, as far as they can be found, by topic and index."""
        spans: dict[str, dict[int, Span]] = {name: {} for name in topics}
        topics_by_broker: dict[int, set[str]] = {}
        async for name in self._turns.paced(sorted(topics), _ROW_COST):
            topic = self._host.image.topics.get(name)
            if topic is None:
                continue
            async for index, partition in self._turns.paced(enumerate(topic.partitions), _ROW_COST):
                span = self._local_span(topic, index)
                if span is not None:
                    spans[name][index] = span
                    continue
                for _, broker_id in partition.replicas:
                    topics_by_broker.setdefault(broker_id, set()).add(name)

        await self._ask_leaders(topics_by_broker, spans)
        return spans

    def _local_span(self, topic: Topic, index: int) -> Span | None:
        """Return the offsets of a partition that this broker leads, or else None."""
        replica = self._replicas.by_partition.get((topic.topic_id, index))
        if isinstance(replica, PartitionReplica) and replica.fault is None and replica.is_serving:
            return replica.first_offset, replica.committed_offset
        return None

    async def _ask_leaders(
        self, topics_by_broker: dict[int, set[str]], spans: dict[str, dict[int, Span]]
    ) -> None:
        """Request the offsets of topics from their brokers, and add them to ``spans``."""
        responses = await asyncio.gather(
            *(
                self._request_broker_status(broker_id, sorted(topics_by_broker[broker_id]))
                for broker_id in sorted(topics_by_broker)
            )
        )

        for response in filter(None, responses):
            async for row in self._turns.paced(response.replicas, _ROW_COST):
                # A follower may lag far behind, and a replica that is out of service reports no offsets.
                if row.role != "leader":
                    continue
                # A deposed leader may not know of its successor yet, so use the highest offsets.
                known = spans[row.topic]
                start, end = known.get(row.partition, (0, 0))
                known[row.partition] = max(row.start_offset, start), max(row.committed_offset, end)

    async def _request_broker_status(self, broker_id: int, topics: list[str]) -> BrokerStatusResponse | None:
        try:
            return await self._host.router.send_to_broker(
                broker_id, BrokerStatusRequest(topics), timeout=_ASK_TIMEOUT_S
            )
        except RaftlogError:
            return None

    def _count_consumed_records(self, read: _ConsumedTopic) -> int:
        """Return how many records of a topic a group has consumed, including those since the last refresh."""
        total, former = self._consumed.get((read.group, read.topic), (0, ()))
        # Ignore what was committed in a partition before the first refresh that found an offset there.
        for before, offset in zip(former, read.committed, strict=False):
            if before != offset and _NO_OFFSET not in (before, offset):
                total += offsets_between(before, offset)
        return total


def _add_lag(
    samples: SeriesLimiter, read: _ConsumedTopic, spans: dict[int, Span], *, is_merged: bool
) -> None:
    """Add a group's lag in the partitions of one topic to ``samples``."""
    lags = {}
    if read.notes is not None:
        # Export the lag that the mirror has reported. Leave out a lag of 0 while the mirror is waiting for
        # Kafka to respond, because the real lag is then unknown.
        for index, note in enumerate(read.notes):
            if note is not None and (note.lag or not note.is_waiting):
                lags[index] = note.lag
    else:
        for index, committed in enumerate(read.committed):
            if index in spans:
                start, end = spans[index]
                lags[index] = offsets_between(max(committed, start), end)

    # If there are too many series for each partition to have its own, one sample for the topic is cheaper.
    if lags and is_merged:
        total = sum(lags.values())
        if total or len(lags) == len(read.committed):  # A total of 0 must not hide an unknown lag.
            samples.add(Sample(c.GROUP_LAG, (total,), (read.group, read.topic, c.AGGREGATED_TAG)))
        return
    for index, lag in lags.items():
        samples.add(Sample(c.GROUP_LAG, (lag,), (read.group, read.topic, str(index))))


def _subscribed_topic_ids(machine: GroupsState, group: str, image: MetadataState) -> set[bytes]:
    """Return the ids of the topics that a group's members subscribe to."""
    state = machine.groups.get(group)
    topic_ids = set() if state is None else {topic_id for topic_id, _ in state.topics.values()}

    classic = machine.classic.get(group)
    if classic is not None:
        for member in classic.members.values():
            for name in subscribed_topics(member.subscription) or ():
                if name in image.topics:
                    topic_ids.add(image.topics[name].topic_id)
    return topic_ids
