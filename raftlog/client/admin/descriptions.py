"""What ``describe_topic``, ``describe_group`` and ``describe_cluster`` return, made from the brokers'
answers."""

# ruff: noqa: RUF012  (these are structs, and msgspec copies an empty default for each instance)

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

import msgspec

from raftlog.client.admin.replicas import ReplicaDescription, describe_replicas
from raftlog.client.admin.shown import Description
from raftlog.client.cluster.leaderless import METADATA
from raftlog.net.rpc import BrokerRow, BrokerStatusResponse, GroupOffset, GroupRow, ReplicaRow, TopicRow
from raftlog.record.gap import GAP_OFFSETS, offsets_between
from raftlog.record.types import TopicPartition

LEADER = "leader"


class PartitionDescription(Description, frozen=True):
    """One partition of a topic. Offsets and term are the leader's. Without a leader, they are those of the
    replica with the most committed records."""

    index: int
    leader: int | None
    """The leader's broker id; None if there is no leader."""
    replicas: list[int]
    """Broker ids, the preferred leader first."""
    term: int
    start_offset: int
    end_offset: int
    """The offset after the last record in the log, committed or not."""
    committed: int
    """The offset after the last committed record."""
    lagging: list[int]
    """Ids of the brokers whose replica is behind or out of service, or that do not answer."""
    records: int = 0
    """The number of committed records. Transaction markers and records that compaction has removed have
    offsets too, but are not counted."""
    clean_bytes: int = 0
    """Of a compacted topic: bytes of the records that the last compaction has left."""
    dirty_bytes: int = 0
    """Of a compacted topic: bytes that were written since."""
    size_bytes: int = 0
    """Bytes of one replica's log on disk."""
    faults: dict[int, str] = {}
    """Broker id -> why its replica is out of service, or does not vote."""
    missing: list[tuple[int, int]] = []
    """(first offset, the one after the last) of records that are damaged or lost and that no replica has."""
    replica_states: list[ReplicaDescription] = []
    """How each of ``replicas`` is, how far behind, and why; after them those that join or leave and lag."""

    _first_fields = 14


class TopicDescription(Description, frozen=True):
    """One topic."""

    name: str
    topic_id: str
    config: dict[str, Any]
    """The settings with which it was created."""
    partitions: list[PartitionDescription]


class BrokerDescription(Description, frozen=True):
    """One broker."""

    id: int
    node_id: str
    address: str
    """host:port"""
    state: str
    """"alive", "draining" or "lost"."""
    pid: int
    replicas: int
    """How many replicas of topics it holds, as the metadata say if it does not answer. Every broker also has
    one of the metadata, which counts only while it votes and the broker drains or is lost: at 0 the broker
    may be stopped."""
    leaders: int
    """How many of these replicas are leaders."""
    totals: dict[str, int]
    """Counters since the broker was started: records_in, bytes_in, bytes_out, elections_won."""
    storage_fault: str = ""
    """Why the broker cannot write to its disk; empty if it can."""
    free_bytes: int | None = None
    """Free space on its device; None: unknown."""
    kafka: str = ""
    """host:port for Kafka clients; empty: they cannot connect."""
    certificate_expires_ms: int | None = None
    """When the certificate that its setting ``tls_cert_file`` names expires; None: it has none."""
    archive_fault: str = ""
    """Why the broker could not write to the archive; empty: it could, or there is none."""
    unsaved_s: int | None = None
    """For how many seconds the archive lacks what was acknowledged, as far as the broker knows; None: there
    is no archive."""
    left_out: int = 0
    """How many partitions lack their newest records there, because they have no leader."""
    archive_taken_by: str = ""
    """Id of the cluster that has gone on from the archive; empty: none has."""
    archive_missing: list[str] = []
    """What the broker knows to be missing in the archive."""
    archive_rewritten: list[str] = []
    """What was missing there, and was written again within the last hour."""
    archive_unremoved: str = ""
    """Why the archive's store does not remove what nobody needs any more; empty: it does."""
    archive: str = ""
    """URL of the cluster's folder in the archive; empty: the broker has none."""
    archive_claimed_s: int | None = None
    """So many seconds ago the cluster last said there that it runs. Another one may have taken over since."""
    knows_no_cut: bool = False
    """It has had part in no cut since its start, from which ``unsaved_s`` counts then: more may be
    missing."""
    settings: dict[str, Any] | None = None
    """Those of BrokerConfig that were set explicitly; None: the broker does not answer, is too old to say, or
    the user may not describe the cluster's configs."""

    _first_fields = 16


class MemberDescription(Description, frozen=True):
    """One member of a group."""

    member_id: str
    client_id: str
    """Names the member's process: host:pid:random."""
    host: str
    """The host from which it is connected."""
    epoch: int
    state: str
    """"stable", "unrevoked" (has partitions to give up) or "unreleased" (waits for partitions)."""
    topics: list[str]
    partitions: list[TopicPartition]
    """The partitions that are assigned to it now."""


class GroupOffsetDescription(Description, frozen=True):
    """A partition of a topic that a group reads, or has read."""

    topic: str
    partition: int
    committed: int | None
    """The offset of the next record to read; None: nothing was committed."""
    end: int
    lag: int
    """How many offsets the group is behind the end. Where nothing was committed, or what was committed no
    longer exists, it counts from the first record: a consumer begins there, unless it sets
    ``auto_offset_reset``."""
    metadata: str
    member_id: str | None
    """The member to which the partition is assigned now."""


class GroupDescription(Description, frozen=True):
    """One consumer group."""

    name: str
    state: str
    """"empty", "reconciling" or "stable"."""
    epoch: int
    assignor: str
    members: list[MemberDescription]
    offsets: list[GroupOffsetDescription]
    protocol: str = "consumer"
    """"consumer": the coordinator assigns the partitions (KIP-848). "classic": these are Kafka clients that
    assign them among themselves."""

    @property
    def lag(self) -> int:
        """How many offsets the group is behind, in all of its partitions together."""
        return sum(each.lag for each in self.offsets)

    @property
    def uncommitted(self) -> int:
        """In how many partitions there are records, and it has committed nothing."""
        return sum(each.committed is None and each.lag > 0 for each in self.offsets)

    @property
    def doubt(self) -> str:
        """ "not committed" or "partly committed" if ``lag`` counts from the first record, everywhere or in
        some partitions; else empty."""
        return _doubt(self.offsets)


class Reader(msgspec.Struct, frozen=True):
    """A group that reads a topic."""

    group: str
    lag: int
    """How many offsets it is behind there."""
    doubt: str
    """As :attr:`GroupDescription.doubt`."""


class ClusterDescription(Description, frozen=True):
    """A cluster."""

    name: str
    cluster_id: str
    brokers: list[BrokerDescription]
    metadata: PartitionDescription | None = None
    """The Raft group that holds the cluster's metadata; None: no broker has described it."""
    internal: list[TopicDescription] = []
    """The internal topics, of groups and transactions, if they exist."""
    controller_silent_s: int | None = None
    """Seconds since the controller, which runs in the metadata actor, last asked a broker anything. It does
    so every few seconds. None: no broker can say."""

    _first_fields = 5


def describe_partitions(
    topic: TopicRow, statuses: Sequence[BrokerStatusResponse]
) -> list[PartitionDescription]:
    """Describe a topic's partitions from the answers of the brokers that host them."""
    return describe_topics([topic], statuses)[0].partitions


def describe_topics(
    topics: Iterable[TopicRow], statuses: Sequence[BrokerStatusResponse]
) -> list[TopicDescription]:
    """Describe topics, in the order given, from the answers of all brokers."""
    seen: dict[tuple[str, int], dict[int, ReplicaRow]] = {}
    for status in statuses:
        for row in status.replicas:
            seen.setdefault((row.topic, row.partition), {})[status.broker.id] = row
    answers = {status.broker.id: status for status in statuses}
    return [
        TopicDescription(
            topic.name, topic.topic_id.hex(), topic.config, _describe_partitions(topic, seen, answers)
        )
        for topic in topics
    ]


def _describe_partitions(
    topic: TopicRow,
    seen: Mapping[tuple[str, int], dict[int, ReplicaRow]],
    answers: Mapping[int, BrokerStatusResponse],
) -> list[PartitionDescription]:
    return [
        _describe_partition(index, each.replicas, seen.get((topic.name, index), {}), answers)
        for index, each in enumerate(topic.partitions)
    ]


def describe_metadata(statuses: Sequence[BrokerStatusResponse]) -> PartitionDescription | None:
    """Describe the metadata group from the answers of the brokers."""
    rows = {status.broker.id: row for status in statuses for row in status.replicas if row.topic == METADATA}
    best = max(
        rows.values(), key=lambda row: (row.role == LEADER, row.term, row.committed_offset), default=None
    )
    answers = {status.broker.id: status for status in statuses}
    return None if best is None else _describe_partition(0, sorted(best.voters), rows, answers)


def controller_silent_s(statuses: Sequence[BrokerStatusResponse]) -> int | None:
    """See :attr:`ClusterDescription.controller_silent_s`."""
    return min((each.controller_silent_s for each in statuses if each.controller_silent_s >= 0), default=None)


def _describe_partition(
    index: int, replicas: list[int], rows: dict[int, ReplicaRow], answers: Mapping[int, BrokerStatusResponse]
) -> PartitionDescription:
    leader = max(
        (broker for broker, row in rows.items() if row.role == LEADER),
        key=lambda broker: rows[broker].term,
        default=None,
    )
    best = rows[leader] if leader is not None else max(rows.values(), key=_progress, default=None)
    unwell = {broker for broker in replicas if broker not in rows or rows[broker].fault}
    if leader is not None:
        unwell |= set(rows[leader].lagging)
    return PartitionDescription(
        index=index,
        leader=leader,
        replicas=list(replicas),
        term=0 if best is None else best.term,
        start_offset=0 if best is None else best.start_offset,
        end_offset=0 if best is None else best.end_offset,
        committed=0 if best is None else best.committed_offset,
        lagging=sorted(unwell),
        records=0 if best is None else _count_records(best),
        clean_bytes=0 if best is None else best.clean_bytes,
        dirty_bytes=0 if best is None else best.dirty_bytes,
        size_bytes=0 if best is None else best.size_bytes,
        faults={broker: rows[broker].fault for broker in replicas if broker in rows and rows[broker].fault},
        missing=[] if best is None else best.missing,
        replica_states=describe_replicas(replicas, leader, rows, answers),
    )


def _count_records(row: ReplicaRow) -> int:
    missing = sum(end - first for first, end in row.missing)
    records = (row.committed_offset - row.start_offset - row.markers - missing) % GAP_OFFSETS
    return (
        records if records < GAP_OFFSETS // 2 else 0
    )  # just below a gap: a few markers too many were counted


def _progress(row: ReplicaRow) -> tuple[int, int]:
    return row.committed_offset, row.term


def describe_brokers(
    known: Iterable[BrokerRow], topics: Iterable[TopicRow], statuses: Sequence[BrokerStatusResponse]
) -> list[BrokerDescription]:
    """Describe all brokers that the metadata names, from what these say of all topics, and from the brokers'
    answers. A broker that did not answer is lost."""
    answers = {status.broker.id: status for status in statuses}
    metadata = describe_metadata(statuses)
    voters = () if metadata is None else metadata.replicas
    assigned = Counter(
        broker
        for topic in topics
        for partition in topic.partitions
        for broker in (*partition.replicas, *partition.leaving)
    )
    described = []
    for row in sorted(known, key=lambda each: each.id):
        status = answers.get(row.id)
        shown = row if status is None else status.broker
        held = [] if status is None else [each for each in status.replicas if each.topic != METADATA]
        state = "lost" if status is None else shown.state
        replicas = assigned[row.id] if status is None else len(held)
        described.append(
            BrokerDescription(
                id=row.id,
                node_id=shown.node_id or row.node_id,
                address=f"{shown.host or row.host}:{shown.port or row.port}",
                state=state,
                pid=shown.pid,
                replicas=replicas + (state != "alive" and row.id in voters),
                leaders=sum(each.role == LEADER for each in held),
                totals={} if status is None else status.totals,
                storage_fault="" if status is None else status.storage_fault,
                free_bytes=None if status is None or status.free_bytes < 0 else status.free_bytes,
                kafka=shown.kafka or row.kafka,
                certificate_expires_ms=None if status is None else status.certificate_expires_ms or None,
                archive_fault="" if status is None else status.archive_fault,
                unsaved_s=None if status is None or status.unsaved_s < 0 else status.unsaved_s,
                left_out=0 if status is None else status.left_out,
                archive_taken_by="" if status is None else status.archive_taken_by,
                archive_missing=[] if status is None else status.archive_missing,
                archive_rewritten=[] if status is None else status.archive_rewritten,
                archive_unremoved="" if status is None else status.archive_unremoved,
                archive="" if status is None else status.archive,
                archive_claimed_s=None
                if status is None or status.archive_claimed_s < 0
                else status.archive_claimed_s,
                knows_no_cut=status is not None and status.knows_no_cut,
                settings=None if status is None else status.settings,
            )
        )
    return described


def describe_members(row: GroupRow, names: Mapping[bytes, str]) -> list[MemberDescription]:
    """Describe the members of a group; ``names`` are the topics' names by id."""
    return [
        MemberDescription(
            each.member_id,
            each.client_id,
            each.host,
            each.epoch,
            each.state,
            [*each.topics],
            sorted(
                TopicPartition(names[topic_id], index)
                for topic_id, indices in each.assigned.items()
                if topic_id in names
                for index in indices
            ),
        )
        for each in row.members
    ]


def partitions_of_group(
    committed: Iterable[TopicPartition], members: Iterable[MemberDescription], sizes: Mapping[str, int]
) -> list[TopicPartition]:
    """Every partition of the topics that a group reads: it has members that subscribe to them, or it has
    committed offsets there. It will come to the other partitions of such a topic, too.

    Args:
        committed: where the group has committed offsets.
        members: its members.
        sizes: topic -> number of partitions, of all topics that exist.
    """
    topics = {name.topic for name in committed}
    for member in members:
        topics.update(member.topics, (name.topic for name in member.partitions))
    return [TopicPartition(topic, index) for topic in sorted(topics) for index in range(sizes.get(topic, 0))]


def next_offset(committed: GroupOffset | None, start: int) -> int:
    """Where a group goes on in a partition: at what it has committed, unless that was nothing, or was removed
    since."""
    return start if committed is None else max(committed.offset, start)


def describe_offsets(
    committed: Mapping[TopicPartition, GroupOffset],
    members: Iterable[MemberDescription],
    spans: Mapping[TopicPartition, tuple[int, int]],
    read: Collection[TopicPartition] = (),
) -> list[GroupOffsetDescription]:
    """Describe a group's offsets in every partition of ``spans``, which has where the group goes on there,
    and the end. In the partitions of ``read``, no record is left to read between the two."""
    owners = {name: member.member_id for member in members for name in member.partitions}
    found = []
    for name, (begin, end) in spans.items():
        row = committed.get(name)
        offset = None if row is None else row.offset
        lag = 0 if name in read else offsets_between(begin, end)
        metadata = "" if row is None else row.metadata
        found.append(GroupOffsetDescription(*name, offset, end, lag, metadata, owners.get(name)))
    return found


def _doubt(offsets: Sequence[GroupOffsetDescription]) -> str:
    if offsets and not any(each.committed is None and each.lag for each in offsets):
        return ""
    return "not committed" if all(each.committed is None for each in offsets) else "partly committed"


def readers_by_topic(groups: Iterable[GroupDescription]) -> dict[str, list[Reader]]:
    """Topic -> the groups that read it, first those that are furthest behind."""
    found: dict[str, list[Reader]] = {}
    for group in groups:
        of_group: dict[str, list[GroupOffsetDescription]] = {}
        for each in group.offsets:
            of_group.setdefault(each.topic, []).append(each)
        for topic, offsets in of_group.items():
            lag = sum(each.lag for each in offsets)
            found.setdefault(topic, []).append(Reader(group.name, lag, _doubt(offsets)))
    for readers in found.values():
        readers.sort(key=lambda each: (-each.lag, each.group))
    return found
