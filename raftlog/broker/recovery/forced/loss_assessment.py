"""Assesses what is left of a cluster after a Raft group has permanently lost its majority, and how the
cluster can continue. This module does no I/O.

::

    replica 1 (here)   ……… 118 119 120 | 121 122            ← most recent log: the group continues from here
    replica 2 (lost)   ……… 118 119 120   121 122 123 124    ← possibly acknowledged: there is no way to know
    replica 3 (lost)   ……… 118 119 120   121 122 123

The group continues with one more entry in the most recent log: a configuration in which that replica is the
only voter. The entry's term is far above any that the lost replicas can have reached, and starts a new
*timeline* (compare etcd's ``--force-new-cluster``). The other survivors become learners. They keep their
logs, and become voters again as they catch up. Until they have the first entry of the new timeline, they
neither vote nor campaign (``timelines.lacks_timeline_start``), because they still use the old
configuration, in which they may form a majority.

The most recent surviving log has every entry that any survivor knows to be committed. The entries of its last
term came from the leader of that term, which had all entries committed before (Raft section 5.4.3). Raft
overwrites any conflicting entries on the other survivors.

Groups that still have a majority lose nothing. If they have lost members, they start a new timeline anyway,
so that no lost broker remains a member of any group. If such a broker's disk turns up later, it is not
admitted.

An old copy of a broker's directory, such as a disk snapshot, has forgotten entries and votes. Its logs can
still be the most recent ones, but it counts towards no majority, and all of its groups start a new timeline.

A transaction coordinator learns of a recovery from the term of its own log, and then aborts its open
transactions. If any group has lost data, all partitions of ``__transactions`` therefore start a new timeline,
even those that have lost no member.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum

from raftlog.broker.metadata.internal_topics import METADATA_TOPIC, TRANSACTIONS_TOPIC
from raftlog.broker.replication.timelines import TERMS_PER_TIMELINE, lacks_timeline_start
from raftlog.errors import DamagedData, RecoveryRefused
from raftlog.raft.confchange import leave
from raftlog.raft.confstack import ConfStack
from raftlog.raft.quorum import majority
from raftlog.raft.types import TERM_MAX, ConfState
from raftlog.record.frame import FrameKind
from raftlog.state.image import Partition
from raftlog.state.metadata import MetadataState
from raftlog.storage.offline import OfflineStore
from raftlog.storage.recovery.replicas import RecoveredReplica
from raftlog.storage.segments.segment import batch_fields


class DataLoss(Enum):
    """How much of a Raft group's data has been lost."""

    KEPT = "nothing is lost"
    CUT = "what was acknowledged beyond this is lost"
    DAMAGED = "all remaining copies are damaged: the next start skips the damage"
    LOST = "everything is lost"


@dataclass(frozen=True, slots=True)
class SurvivingReplica:
    """Summarises the log of a replica on a surviving broker.

    Args:
        broker_id: The broker that hosts the replica.
        replica_id: The replica's id.
        term: The term of its last entry.
        index: The index of its last entry.
        committed: The highest index that it knows to be committed.
        committed_offset: The record offset after the committed entries.
        end_offset: The record offset after its last entry.
        newest_term: The highest term that it has seen.
        amnesiac: True if it may have lost the end of its log.
    """

    broker_id: int
    replica_id: int
    term: int
    index: int
    committed: int
    committed_offset: int
    end_offset: int
    newest_term: int
    amnesiac: bool


@dataclass(frozen=True, slots=True)
class GroupAssessment:
    """Describes what is left of a Raft group, and how the group continues after the recovery.

    Args:
        topic: The topic's name.
        topic_id: The topic's id.
        partition: The number of the partition that the group replicates.
        data_loss: How much of the group's data has been lost.
        copies: The surviving replicas, at most one per broker, with the most recent log first.
        missing: The ids of the members that are lost or unusable.
        conf: The configuration with which the group continues.
        term: The first term of the new timeline.
    """

    topic: str
    topic_id: bytes
    partition: int
    data_loss: DataLoss
    copies: tuple[SurvivingReplica, ...]
    missing: tuple[int, ...]
    conf: ConfState
    term: int
    damaged: tuple[tuple[int, int], ...] = ()
    """(broker id, replica id) of each damaged replica. Filled in only if no usable replica is left."""

    @property
    def name(self) -> str:
        return self.topic if self.topic == METADATA_TOPIC else f"{self.topic}/{self.partition}"


@dataclass(frozen=True, slots=True)
class LossAssessment:
    """Describes the state of a cluster that has lost brokers.

    Args:
        survivors: The brokers whose directories the user provided.
        lost: All other brokers of the cluster.
        image: The metadata state according to the most recent metadata log.
        metadata: The assessment of the metadata group.
        groups: The assessments of the partitions that start a new timeline.
        unaffected: The number of other partitions.
        unusable: One message for each replica that is on a surviving broker but whose data cannot be used.
        old_copies: The survivors whose directories are old copies, such as disk snapshots.
    """

    survivors: tuple[int, ...]
    lost: tuple[int, ...]
    image: MetadataState
    metadata: GroupAssessment
    groups: tuple[GroupAssessment, ...]
    unaffected: int
    unusable: tuple[str, ...]
    old_copies: tuple[int, ...] = ()

    @property
    def needs_recovery(self) -> bool:
        """True if at least one Raft group cannot continue without a forced recovery."""
        fine = DataLoss.KEPT, DataLoss.DAMAGED
        return any(group.data_loss not in fine for group in (self.metadata, *self.groups))


def metadata_source(stores: Mapping[int, OfflineStore]) -> int:
    """Return the id of the broker that has the most recent metadata log.

    Raises:
        DamagedData: No broker has a usable metadata log.
    """
    replicas = {
        broker_id: store.replicas[store.identity.metadata_replica]
        for broker_id, store in stores.items()
        if store.identity.metadata_replica in store.replicas
    }
    if not replicas:
        reasons = "; ".join(
            replica.problem for store in stores.values() for replica in store.unusable.values()
        )
        raise DamagedData(
            "cannot recover the cluster, because no directory has usable metadata: "
            f"{reasons or 'the brokers never ran'}"
        )
    return max(replicas, key=lambda broker_id: _last_term_and_index(replicas[broker_id]))


def assess(stores: Mapping[int, OfflineStore], image: MetadataState) -> LossAssessment:
    """Assess what is left of the cluster on the surviving brokers.

    Args:
        stores: The contents of each broker's directory, by broker id.
        image: The metadata state after applying all log entries of the broker that :func:`metadata_source`
            returns.

    Raises:
        RecoveryRefused: According to the metadata, one of the directories does not belong to the cluster.
    """
    _check_listed(stores, image)
    metadata = _assess_metadata_group(stores)

    current_brokers = {broker_id for broker_id, store in stores.items() if not store.is_old_copy}
    affected_groups = []
    intact_coordinators = []
    unaffected = 0
    for topic in image.topics.values():
        for index, partition in enumerate(topic.partitions):
            initial_members = ConfState(voters=partition.initial_members)
            survivors = surviving_members(partition, stores)
            group = _assess_group(
                topic.name,
                topic.topic_id,
                index,
                members=survivors,
                stores=stores,
                initial_members=initial_members,
            )
            has_all_members = all(broker_id in current_brokers for _, broker_id in partition.members)
            # A group that has lost data or a member starts a new timeline, which means that it continues at a
            # much higher term with the survivors only.
            if group.data_loss is not DataLoss.KEPT or group.missing or not has_all_members:
                affected_groups.append(group)
            elif topic.name == TRANSACTIONS_TOPIC:
                intact_coordinators.append(group)
            else:
                unaffected += 1

    # After any loss of data, the transaction coordinators start a new timeline too, and so abort their open
    # transactions.
    if any(group.data_loss is not DataLoss.KEPT for group in (metadata, *affected_groups)):
        affected_groups += intact_coordinators
    else:
        unaffected += len(intact_coordinators)

    lost = tuple(sorted(image.brokers.keys() - stores.keys()))
    return LossAssessment(
        survivors=tuple(sorted(stores)),
        lost=lost,
        image=image,
        metadata=metadata,
        groups=tuple(affected_groups),
        unaffected=unaffected,
        unusable=_describe_unusable_replicas(stores),
        old_copies=tuple(sorted(stores.keys() - current_brokers)),
    )


def _describe_unusable_replicas(stores: Mapping[int, OfflineStore]) -> tuple[str, ...]:
    return tuple(
        f"replica {replica_id} of {spec.topic}/{spec.partition} on broker {broker_id}: {problem}"
        for broker_id, store in stores.items()
        for replica_id, (spec, problem, _) in store.unusable.items()
    )


def _check_listed(stores: Mapping[int, OfflineStore], image: MetadataState) -> None:
    """Raise RecoveryRefused unless the metadata lists the broker of each directory, with the same disk."""
    for broker_id, store in stores.items():
        broker = image.brokers.get(broker_id)
        if broker is None or broker.disk_id != store.identity.disk_id:
            raise RecoveryRefused(
                f"cannot recover with the directory of broker {broker_id}: the newest cluster metadata "
                "does not list it, because the broker was removed, or had only just joined. Leave the "
                "directory out and move it away; the broker can rejoin with an empty one"
            )


def _assess_metadata_group(stores: Mapping[int, OfflineStore]) -> GroupAssessment:
    members = {store.identity.metadata_replica: broker_id for broker_id, store in stores.items()}
    spec = next(
        store.replicas[store.identity.metadata_replica].spec
        for store in stores.values()
        if store.identity.metadata_replica in store.replicas
    )
    return _assess_group(
        spec.topic, spec.topic_id, spec.partition, members=members, stores=stores, initial_members=spec.conf
    )


def surviving_members(partition: Partition, stores: Mapping[int, OfflineStore]) -> dict[int, int]:
    """Map replica id to broker id for the partition's members that are on surviving brokers."""
    return {member: broker_id for member, broker_id in partition.members if broker_id in stores}


def _assess_group(
    topic: str,
    topic_id: bytes,
    partition: int,
    members: Mapping[int, int],
    stores: Mapping[int, OfflineStore],
    initial_members: ConfState,
) -> GroupAssessment:
    """Assess what is left of one Raft group.

    Args:
        members: Maps replica id to broker id for the members on surviving brokers.
        initial_members: The group's initial configuration.
    """
    replicas = {
        replica_id: stores[broker_id].replicas[replica_id]
        for replica_id, broker_id in members.items()
        if replica_id in stores[broker_id].replicas
    }

    def newest_log_first(replica_id: int) -> tuple[int, int, int]:
        term, index = _last_term_and_index(replicas[replica_id])
        return -term, -index, replica_id

    ranked = sorted(replicas, key=newest_log_first)
    copies: dict[int, SurvivingReplica] = {}
    for replica_id in ranked:
        broker_id = members[replica_id]
        replica = replicas[replica_id]
        # A replica is amnesiac if it may lack entries that it has acknowledged. The same goes for one that
        # has yet to catch up with an earlier forced recovery, and for one in an old copy of a directory.
        store = stores[broker_id]
        amnesiac = (
            replica_id in store.amnesiac or lacks_timeline_start(replica.recovered) or store.is_old_copy
        )
        # If a broker has several replicas of the group, only the one with the newest log continues.
        copies.setdefault(broker_id, describe_replica(broker_id, replica, amnesiac))

    if not copies:
        return _assess_group_without_copies(topic, topic_id, partition, members, stores, initial_members)

    best_id = ranked[0]
    best = replicas[best_id].recovered
    confs = ConfStack(best.confs)
    commit = min(best.hard_state.commit, best.last_index)
    # Nothing is lost if the reliable survivors are a majority in every configuration that may be in effect,
    # because one of them then has each committed entry.
    reliable = {copy.replica_id for copy in copies.values() if not copy.amnesiac}
    has_majority = _has_majority(reliable, _possible_confs(confs, commit))

    # The recovery appends its entries only to the most recent log, so that replica becomes the only voter.
    # The other replicas are learners until they have received those entries.
    usable = {copy.replica_id for copy in copies.values()}
    conf = ConfState(voters=(best_id,), learners=tuple(sorted(usable - {best_id})))
    missing = tuple(sorted(confs.current.members - usable))
    term = _next_timeline_term(copies.values())
    # CUT means that the log may be truncated: entries that were acknowledged after its end are lost.
    data_loss = DataLoss.KEPT if has_majority else DataLoss.CUT
    return GroupAssessment(
        topic=topic,
        topic_id=topic_id,
        partition=partition,
        data_loss=data_loss,
        copies=tuple(copies.values()),
        missing=missing,
        conf=conf,
        term=term,
    )


def _assess_group_without_copies(
    topic: str,
    topic_id: bytes,
    partition: int,
    members: Mapping[int, int],
    stores: Mapping[int, OfflineStore],
    initial_members: ConfState,
) -> GroupAssessment:
    """Assess a Raft group that has no usable replica left: it has either damaged ones, or none at all."""
    missing = tuple(sorted(initial_members.members))
    damaged = tuple(
        (broker_id, replica_id)
        for replica_id, broker_id in members.items()
        if replica_id in stores[broker_id].unusable and stores[broker_id].unusable[replica_id].has_data
    )
    data_loss = DataLoss.DAMAGED if damaged else DataLoss.LOST
    return GroupAssessment(
        topic=topic,
        topic_id=topic_id,
        partition=partition,
        data_loss=data_loss,
        copies=(),
        missing=missing,
        conf=ConfState(),
        term=TERMS_PER_TIMELINE,
        damaged=damaged,
    )


def _has_majority(replica_ids: set[int], confs: Iterable[ConfState]) -> bool:
    """Return whether the replicas are a majority in each configuration, and in both halves of a joint one."""
    return all(
        len(replica_ids.intersection(half)) >= majority(len(half))
        for conf in confs
        for half in (conf.voters, conf.outgoing)
        if half
    )


def _possible_confs(confs: ConfStack, commit: int) -> Iterator[ConfState]:
    """Yield the Raft configurations in the log that may be in effect, newest first.

    The search stops at a joint configuration if the log also has the entry that leaves it. A leader appends
    that entry only after the joint configuration is committed. The joint configuration and all earlier ones
    are therefore obsolete, even if the commit index does not show it.
    """
    later: ConfState | None = None
    for conf in confs.possible(commit):
        if later is not None and conf.is_joint and leave(conf) == later:
            return
        yield conf
        later = conf


def _next_timeline_term(copies: Iterable[SurvivingReplica]) -> int:
    newest = max(copy.newest_term for copy in copies)
    term = (newest // TERMS_PER_TIMELINE + 1) * TERMS_PER_TIMELINE
    if term + TERMS_PER_TIMELINE > TERM_MAX:
        raise RecoveryRefused(
            f"a Raft group has reached term {newest}, which leaves too few terms to start a new timeline: "
            f"a forced recovery must raise the term, and the highest possible term is {TERM_MAX}"
        )
    return term


def _last_term_and_index(replica: RecoveredReplica) -> tuple[int, int]:
    """Return (term, index) of the last entry, by which Raft compares logs (section 5.4.1)."""
    recovered = replica.recovered
    last_term = recovered.prev_term
    if recovered.terms:
        _, last_term = recovered.terms[-1]
    return last_term, recovered.last_index


def describe_replica(broker_id: int, replica: RecoveredReplica, amnesiac: bool) -> SurvivingReplica:
    """Summarise the log of a replica on a stopped broker."""
    recovered = replica.recovered
    term, index = _last_term_and_index(replica)
    committed = min(recovered.hard_state.commit, index)

    # ``flushed`` is the end of the replica's segments, which hold only committed entries. ``tail`` has the
    # entries after that.
    end_offset = committed_offset = replica.flushed.offset
    for entry in recovered.tail:
        if entry.kind == FrameKind.BATCH:
            end_offset, _ = batch_fields(entry.frame)
            if entry.index <= committed:
                committed_offset = end_offset

    return SurvivingReplica(
        broker_id=broker_id,
        replica_id=replica.spec.replica_id,
        term=term,
        index=index,
        committed=committed,
        committed_offset=committed_offset,
        end_offset=end_offset,
        newest_term=max(term, recovered.hard_state.term),
        amnesiac=amnesiac,
    )
