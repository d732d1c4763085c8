"""Computes the lag of the consumer groups that a broker coordinates.

The committed offsets are in the coordinator's state. A partition's end offset is known locally if this broker
has a replica of it. The other end offsets are requested from the brokers that have them, with one request per
broker. No leadership is confirmed with a quorum and no quiesced Raft group is woken, so the values may be
slightly stale.

If a group has no committed offset for a partition, all its records count as lag, because a consumer would
start at the beginning.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from raftlog.broker.coordinators.cluster_host import ClusterHost
from raftlog.broker.coordinators.consumer_protocol import subscribed_topics
from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.broker.hosting.replica_table import ReplicaTable
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.errors import RaftlogError
from raftlog.net.rpc import BrokerStatusRequest, BrokerStatusResponse
from raftlog.record.gap import offsets_between
from raftlog.record.mirror_notes import Note, decode_note, mirrored_topic
from raftlog.state.groups import GroupsState
from raftlog.state.metadata import MetadataState

_ASK_TIMEOUT_S: Final = 2.0

PartitionName = tuple[str, int]
"""Identifies a partition as (topic name, partition number)."""
Span = tuple[int, int]
"""A partition's first offset, and the offset after its last committed record."""


class _ConsumedPartition(NamedTuple):
    """A partition that a group reads."""

    group: str
    partition_name: PartitionName
    committed: int | None
    """The group's committed offset (the next record to read), or None if it has not committed one."""
    note: Note | None
    """Set only for the group of a mirror, which copies a topic from an external Kafka cluster. The mirror
    commits this status together with its offset, and the status includes its lag behind Kafka.
    """


class GroupLag:
    """The lag of the groups that one broker coordinates.

    Args:
        host: The coordinating broker.
        replicas: The replicas that run on that broker.
        has_processor: Returns whether a processor reads for a group.

    Attributes:
        lag: For each (group, topic, partition), the number of records from the committed offset, or from the
            first offset if there is none, to the end of the partition.
        consumed: For each (group, topic), the total growth of the committed offsets since this broker began
            to coordinate the group.
    """

    def __init__(
        self, host: ClusterHost, replicas: ReplicaTable, has_processor: Callable[[str], bool]
    ) -> None:
        self._host = host
        self._replicas = replicas
        self._has_processor = has_processor
        self._last_offsets: dict[tuple[str, PartitionName], int] = {}
        """Committed offsets at the last refresh."""
        self.lag: dict[tuple[str, str, int], int] = {}
        self.consumed: dict[tuple[str, str], int] = {}

    async def refresh(self) -> None:
        """Compute the lag of all groups. Partitions whose brokers do not respond are left out."""
        reads = list(self._consumed_partitions())
        spans = self._local_offset_ranges({read.partition_name for read in reads})
        await self._ask_leaders({read.partition_name for read in reads} - spans.keys(), spans)

        self.lag = {}
        for group, partition_name, committed, note in reads:
            topic_name, _ = partition_name
            if mirrored_topic(group) == topic_name:
                # This group belongs to a mirror, which copies a topic from an external Kafka cluster. Export
                # the lag that the mirror has reported. Leave out a lag of 0 while the mirror is waiting for
                # Kafka to respond, because the real lag is then unknown.
                if note is not None and (note.lag or not note.is_waiting):
                    self.lag[group, *partition_name] = note.lag
            elif partition_name in spans:
                start, end = spans[partition_name]
                self.lag[group, *partition_name] = offsets_between(max(committed or 0, start), end)
        self._count_consumed_records(reads)

    def _consumed_partitions(self) -> Iterator[_ConsumedPartition]:
        """Yield every partition of the topics that a group subscribes to or has committed offsets for."""
        image = self._host.image
        for replica in self._replicas:
            # Only the leader of a partition of ``__groups`` reports its groups.
            if not isinstance(replica, GroupReplica) or not replica.is_serving:
                continue
            for group in replica.groups_with_metrics():
                yield from self._partitions_of_group(replica.machine, group, image)

    def _partitions_of_group(
        self, machine: GroupsState, group: str, image: MetadataState
    ) -> Iterator[_ConsumedPartition]:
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

            # A mirror copies an external Kafka topic. It stores a note with its lag behind Kafka in
            # the metadata of its offsets.
            is_mirror = mirrored_topic(group) == topic.name
            for index in range(len(topic.partitions)):
                committed = offsets.get((topic_id, index))
                offset = None if committed is None else committed.offset
                note = decode_note(committed.metadata, topic_id) if committed and is_mirror else None
                yield _ConsumedPartition(group, (topic.name, index), offset, note)

    def _local_offset_ranges(self, wanted: set[PartitionName]) -> dict[PartitionName, Span]:
        """Return the start and end offsets of the partitions that have a local replica with a known
        leader.
        """
        return {
            partition_name: (replica.first_offset, replica.committed_offset)
            for replica in self._replicas
            if isinstance(replica, PartitionReplica)
            and replica.fault is None
            and replica.leader_broker is not None
            and (partition_name := (replica.log.spec.topic, replica.log.spec.partition)) in wanted
        }

    async def _ask_leaders(self, missing: set[PartitionName], spans: dict[PartitionName, Span]) -> None:
        """Request the offsets of the ``missing`` partitions from their brokers, and add them to ``spans``."""
        image = self._host.image
        topics_by_broker: dict[int, set[str]] = {}
        for name, partition in missing:
            for _, broker_id in image.topics[name].partitions[partition].replicas:
                topics_by_broker.setdefault(broker_id, set()).add(name)

        responses = await asyncio.gather(
            *(
                self._request_broker_status(broker_id, sorted(topics_by_broker[broker_id]))
                for broker_id in sorted(topics_by_broker)
            )
        )

        for response in responses:
            if response is None:
                continue
            for row in response.replicas:
                partition_name = row.topic, row.partition
                # Several replicas may report the same partition. Use the highest offsets, which are the
                # leader's.
                if partition_name in missing:
                    start, end = spans.get(partition_name, (0, 0))
                    spans[partition_name] = max(row.start_offset, start), max(row.committed_offset, end)

    async def _request_broker_status(self, broker_id: int, topics: list[str]) -> BrokerStatusResponse | None:
        try:
            return await self._host.router.send_to_broker(
                broker_id, BrokerStatusRequest(topics), timeout=_ASK_TIMEOUT_S
            )
        except RaftlogError:
            return None

    def _count_consumed_records(self, reads: list[_ConsumedPartition]) -> None:
        offsets = {
            (read.group, read.partition_name): read.committed for read in reads if read.committed is not None
        }
        for (group, partition_name), offset in offsets.items():
            # Ignore what was committed before the first refresh.
            before = self._last_offsets.get((group, partition_name), offset)
            topic_name, _ = partition_name
            key = group, topic_name
            self.consumed[key] = self.consumed.get(key, 0) + offsets_between(before, offset)
        self._last_offsets = offsets

        still_coordinated = {(group, topic) for group, (topic, _) in offsets}
        self.consumed = {key: total for key, total in self.consumed.items() if key in still_coordinated}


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
