"""Health rules for partitions that lack a leader, replicas or records."""

from collections.abc import Collection, Iterator, Sequence

from raftlog.client.admin.descriptions import ClusterDescription, PartitionDescription, TopicDescription
from raftlog.client.admin.health.archive import unsaved_s
from raftlog.client.admin.health.phrases import brokers_phrase, counted, format_names, is_or_are, nodes_phrase
from raftlog.client.admin.health.report import Problem
from raftlog.client.admin.health.survey import Survey
from raftlog.client.admin.pending_losses import ABSENT, ARCHIVE, CORRUPT, DRAINED, UNPROVEN, UNREADABLE
from raftlog.client.cluster.leaderless import (
    POWER_LOSS_CAUSE,
    RECOVER_ADVICE,
    accept_loss_command,
    lost_power,
)
from raftlog.model.consents import name_ranges
from raftlog.model.replica_faults import WAITS_FOR_ARCHIVE, WAITS_FOR_BROKERS, WAITS_FOR_DISK
from raftlog.util.commands import shell_command
from raftlog.util.visible import visible


def leaderless_metadata(survey: Survey) -> Iterator[Problem]:
    """Report that the metadata group has no leader."""
    group = survey.cluster.metadata
    if group is not None and group.leader is None:
        yield Problem(
            "metadata",
            "failing",
            "the metadata has no leader, so topics and brokers cannot be changed",
            _restore_brokers_advice(survey.cluster, group.replicas),
        )


def power_losses(survey: Survey) -> Iterator[Problem]:
    """Report partitions that stay leaderless after a power failure until an operator accepts possible data
    loss.
    """
    stuck = {
        f"{topic.name}[{partition.index}]": topic
        for topic in survey.topics
        for partition in topic.partitions
        if _needs_unclean_election(partition)
    }
    if not stuck:
        return

    yield Problem(
        "power",
        "failing",
        f"{format_names(stuck)} cannot be written or read: {POWER_LOSS_CAUSE}",
        _power_loss_advice(survey, stuck),
    )


def _power_loss_advice(survey: Survey, stuck: dict[str, TopicDescription]) -> str:
    """Return what to do about partitions that have no leader after a power failure.

    ``stuck`` maps the names of these partitions to their topics.
    """
    # A topic with ``unclean_leader_election`` accepts the loss by itself. Any other needs a user's consent.
    need_consent = sorted(
        {topic.name for topic in stuck.values() if not topic.config.get("unclean_leader_election")}
    )
    if not need_consent:
        return (
            "wait half a minute; the topic settings let these partitions continue with the remaining records"
        )

    only_topic = need_consent[0] if len(need_consent) == 1 else None
    accept = accept_loss_command(only_topic, survey.cluster.name)
    do = f"{accept} lets {'it' if len(stuck) == 1 else 'them'} continue with the remaining records"

    # A broker that is down may still have the records that the others have lost, so the loss can be accepted
    # only once that broker is back or drained.
    lost = {broker.id for broker in survey.cluster.brokers if broker.state == "lost"}
    topics = {topic.name: topic for topic in stuck.values()}
    holders = {
        broker
        for topic in topics.values()
        for partition in topic.partitions
        if _needs_unclean_election(partition)
        for broker in partition.replicas
    }
    if down := sorted(lost & holders):
        drain = survey.command("raftlog drain", *down)
        do = (
            f"bring back {brokers_phrase(down)}, which may have those records, or else run {drain}; then {do}"
        )
    return do


def damaged_partitions(survey: Survey) -> Iterator[Problem]:
    """Report partitions in which no replica can run. Their data is kept on disk."""
    for topic in survey.all_topics:
        for partition in topic.partitions:
            if not _is_damaged(partition, survey.cluster):
                continue
            if _needs_unclean_election(partition) or _is_repair_blocked(partition):
                continue  # ``power_losses`` and ``blocked_repairs`` have more specific advice.

            broker, fault = next(iter(partition.faults.items()))
            if _is_internal(survey, topic):
                do = f"keep its data; {_restore_advice(survey)}"
            else:
                do = "keep its data, and see docs/operate/repair.md for how to recover"
            yield Problem(
                "damaged",
                "failing",
                f"{topic.name}[{partition.index}] cannot be written or read, because its replica on broker "
                f"{broker} is not running ({fault})",
                do,
            )


def leaderless_partitions(survey: Survey) -> Iterator[Problem]:
    """Report partitions that are leaderless for a reason other than a power failure or damage.

    Partitions whose leader has a full disk are reported by ``disks.full_or_failed_disks`` instead.
    """
    cluster = survey.cluster
    # These brokers are running, but this client cannot reach them, which another rule reports. A partition
    # whose replicas are all on them may well have a leader.
    unreachable = {broker.id for broker in cluster.brokers if broker.is_unreachable}
    leaderless = {
        f"{topic.name}[{partition.index}]": partition
        for topic in survey.all_topics
        for partition in topic.partitions
        if partition.leader is None
        and not _needs_unclean_election(partition)
        and not _is_damaged(partition, cluster)
        and not unreachable.issuperset(partition.replicas)
    }
    if leaderless:
        holders = sorted({broker for partition in leaderless.values() for broker in partition.replicas})
        yield Problem(
            "unwritable",
            "failing",
            f"{_listed_partitions(leaderless, cluster)} cannot be written or read, because there is no "
            "leader",
            _restore_brokers_advice(cluster, holders),
        )


def blocked_repairs(survey: Survey) -> Iterator[Problem]:
    """Report damaged replicas whose repair is waiting for a broker that is down, for a disk's read errors to
    end, for the archive, or for a user's consent.
    """
    for topic in survey.all_topics:
        for partition in topic.partitions:
            yield from _blocked_repairs_of(survey, topic, partition)


def _blocked_repairs_of(
    survey: Survey, topic: TopicDescription, partition: PartitionDescription
) -> Iterator[Problem]:
    """Yield a problem for each thing that keeps the damaged records of one partition from being repaired.

    There are two sources. ``_fault_of`` returns the faults of replicas whose repair waits for brokers that
    are down, for a disk, or for the archive. ``_describe_lost_offsets`` names the offsets that a user could
    give up for a given cause. Both give an empty string if there is nothing to report.
    """
    if _fault_of(partition, WAITS_FOR_BROKERS):
        yield _awaited_brokers(survey, topic, partition)
    # UNREADABLE means that no disk can read the records.
    if _fault_of(partition, WAITS_FOR_DISK) or _describe_lost_offsets(survey, topic, partition, UNREADABLE):
        yield _unreadable_records(survey, topic, partition)
    # UNPROVEN records lie amid damage. They may be intact, but cannot be verified.
    if lost_offsets := _describe_lost_offsets(survey, topic, partition, UNPROVEN):
        yield _unproven_records(survey, topic, partition.index, lost_offsets)
    if lost_offsets := _describe_lost_offsets(survey, topic, partition, ABSENT):
        yield _absent_records(survey, topic, partition.index, lost_offsets)

    # A replica's repair waits for the archive, which may only be unreachable.
    if archive_fault := _fault_of(partition, WAITS_FOR_ARCHIVE):
        disks = brokers_phrase(sorted(partition.faults))
        yield Problem(
            "repair",
            "failing" if partition.leader is None else "attention",
            f"a replica of {visible(topic.name)}[{partition.index}] {visible(archive_fault)}",
            f"make the archive reachable, and check the disk of {disks}",
        )
    # The archive has the only copy of some records, and that copy is itself missing or damaged.
    if lost_offsets := _describe_lost_offsets(survey, topic, partition, ARCHIVE):
        accept = accept_loss_command(topic.name, survey.cluster.name)
        yield Problem(
            "repair",
            "attention",
            f"the records of {visible(topic.name)}[{partition.index}] at {lost_offsets} are missing or "
            "damaged in the archive, which has the only copy",
            f"put the object back; if it is gone for good, {accept} gives up these records",
        )


def _awaited_brokers(survey: Survey, topic: TopicDescription, partition: PartitionDescription) -> Problem:
    accept = f"{accept_loss_command(topic.name, survey.cluster.name)} gives up their copies of those records"
    if _is_internal(survey, topic):
        otherwise = _restore_advice(survey)
    elif _describe_lost_offsets(survey, topic, partition, DRAINED):
        otherwise = f"if their disks are lost for good, {accept}"
    else:
        drain = survey.command("raftlog drain", *partition.awaited_brokers)
        otherwise = f"if their disks are lost for good, run {drain}, and then {accept}"
    fault = _fault_of(partition, WAITS_FOR_BROKERS)
    return Problem(
        "repair",
        "failing" if partition.leader is None else "attention",
        f"a replica of {visible(topic.name)}[{partition.index}] {visible(fault)}",
        f"bring those brokers back; {otherwise}",
    )


def _unreadable_records(survey: Survey, topic: TopicDescription, partition: PartitionDescription) -> Problem:
    """Describe records that a disk fails to read, although they may be intact."""
    name = f"{visible(topic.name)}[{partition.index}]"
    unreadable = [broker for broker, cause in partition.waits_for.items() if cause == WAITS_FOR_DISK]
    brokers = sorted(unreadable or partition.faults)
    command = accept_loss_command(topic.name, survey.cluster.name)
    otherwise = f"if the fault is permanent, {command} gives up these records"
    if lost_offsets := _describe_lost_offsets(survey, topic, partition, UNREADABLE):
        what = f"no disk can read the records of {name} at {lost_offsets}"
    else:
        what = f"a replica of {name} {visible(_fault_of(partition, WAITS_FOR_DISK))}"
        # A replicated internal topic never skips entries, so it has no offsets to give up, and always takes
        # this branch. A replica that is leaving also counts as a copy, and is listed only in ``faults``.
        if _is_internal(survey, topic) and len({*partition.replicas, *partition.faults}) > 1:
            otherwise = _restore_advice(survey)

    if partition.leader is None:
        effect = "the partition cannot be written or read"
    else:
        effect = "consumers, compaction, archiving and new replicas stop there"
    return Problem(
        "repair",
        "failing" if partition.leader is None else "attention",
        f"{what}; {effect}",
        f"check the disk of {brokers_phrase(brokers)}; the files are kept, and "
        f"everything continues when they are readable again; {otherwise}",
    )


def _unproven_records(survey: Survey, topic: TopicDescription, index: int, lost_offsets: str) -> Problem:
    skip = survey.command("raftlog consume", topic.name, skip_unreadable=True)
    accept = accept_loss_command(topic.name, survey.cluster.name)
    return Problem(
        "repair",
        "attention",
        f"the damage in {visible(topic.name)}[{index}] at {lost_offsets} surrounds records that may be "
        "intact, but cannot be verified; consumers cannot read them, and compaction, archiving and new "
        "replicas stop "
        "there",
        f"{skip} reads the remaining records; to examine the others, copy the file that a broker's log "
        f'names after "continues without some records"; {accept} then gives them up',
    )


def _absent_records(survey: Survey, topic: TopicDescription, index: int, lost_offsets: str) -> Problem:
    accept = accept_loss_command(topic.name, survey.cluster.name)
    return Problem(
        "repair",
        "attention",
        f"no replica has the file with the records of {visible(topic.name)}[{index}] at {lost_offsets}; "
        "consumers, compaction, archiving and new replicas stop there",
        f"if a data directory was copied incompletely, stop its broker, put the file back and start the "
        f"broker again; if the file is gone for good, {accept} gives up these records",
    )


def _is_internal(survey: Survey, topic: TopicDescription) -> bool:
    return any(each.name == topic.name for each in survey.cluster.internal)


def _restore_advice(survey: Survey) -> str:
    return (
        "this internal topic cannot skip records, so if they are gone for good, run "
        f"{survey.command('raftlog shutdown', force=True)}, and go back to a restore point with "
        f"{survey.command('raftlog archive restore', to='POINT')}, or to a copy of the data directories"
    )


def _describe_lost_offsets(
    survey: Survey, topic: TopicDescription, partition: PartitionDescription, cause: str
) -> str:
    """Return a phrase that names the pending losses with this cause, or an empty string if there are none."""
    losses = [loss for loss in partition.pending_losses if loss.cause == cause]
    ranges = [(loss.start_offset, loss.end_offset or 0) for loss in losses]
    return name_ranges(ranges, is_internal=_is_internal(survey, topic)) if ranges else ""


def _is_repair_blocked(partition: PartitionDescription) -> bool:
    return any(
        _fault_of(partition, cause) for cause in (WAITS_FOR_BROKERS, WAITS_FOR_DISK, WAITS_FOR_ARCHIVE)
    )


def _fault_of(partition: PartitionDescription, waits_for: str) -> str:
    """Return the fault of the first replica that waits for this, or an empty string if none does."""
    faults = (
        fault for broker, fault in partition.faults.items() if partition.waits_for.get(broker) == waits_for
    )
    return next(faults, "")


def missing_records(survey: Survey) -> Iterator[Problem]:
    """Report records that all replicas have lost, and at which consumers stop.

    Once consumers skip such records, ``wrong_results.stored_losses`` reports them instead.
    """
    for topic in survey.all_topics:
        for partition in topic.partitions:
            if place := _describe_lost_offsets(survey, topic, partition, CORRUPT):
                skip = survey.command("raftlog consume", topic.name, skip_unreadable=True)
                accept = accept_loss_command(topic.name, survey.cluster.name)
                yield Problem(
                    "missing",
                    "attention",
                    f"{topic.name}[{partition.index}] has lost the records at {place}, and no other "
                    "replica has them",
                    f"{skip} reads the remaining records, and {accept} lets all consumers skip the lost ones",
                )


def lagging_replicas(survey: Survey) -> Iterator[Problem]:
    """Report partitions that have a leader but are under-replicated."""
    cluster = survey.cluster
    behind = {
        f"{topic.name}[{partition.index}]": partition
        for topic in survey.all_topics
        for partition in topic.partitions
        # A replica cannot catch up past records whose repair is blocked, which ``blocked_repairs`` reports.
        if partition.leader is not None and partition.lagging and not _is_repair_blocked(partition)
    }
    if behind:
        brokers = sorted({broker for partition in behind.values() for broker in partition.lagging})
        status = survey.command("raftlog status")
        yield Problem(
            "behind",
            "attention",
            f"{_listed_partitions(behind, cluster)} {is_or_are(len(behind))} under-replicated",
            f"the replicas on {brokers_phrase(brokers)} will catch up automatically as soon as they can; "
            f"{status} shows why they lag",
        )


def recovery_advice(cluster: ClusterDescription) -> str:
    """Return the clause that says what to do if the missing brokers cannot be brought back."""
    if unsaved_s(cluster) is None or (cluster.metadata is not None and cluster.metadata.leader is not None):
        return RECOVER_ADVICE
    restore = shell_command("raftlog archive restore", cluster=cluster.name)
    return f"{RECOVER_ADVICE}; {restore} shows what the archive contains"


def _restore_brokers_advice(cluster: ClusterDescription, holders: Sequence[int]) -> str:
    known = {broker.id: broker for broker in cluster.brokers}
    away = [
        broker_id
        for broker_id in holders
        if broker_id not in known
        or (known[broker_id].state == "lost" and not known[broker_id].is_unreachable)
    ]
    if not away:
        return "wait a few seconds for an election; if no leader is elected, check the brokers' logs"
    start = shell_command("raftlog start", cluster=cluster.name)
    return (
        f"bring back {brokers_phrase(away)} (start {nodes_phrase(away)}, then {start}), "
        f"{recovery_advice(cluster)}"
    )


def _needs_unclean_election(partition: PartitionDescription) -> bool:
    return partition.leader is None and lost_power(partition.replicas, partition.waits_for)


def _is_damaged(partition: PartitionDescription, cluster: ClusterDescription) -> bool:
    """Return whether the partition is leaderless because all of its replicas report a fault.

    If one of the replicas is on a failed disk, the partition does not count as damaged, because that disk may
    recover.
    """
    failed = {broker.id for broker in cluster.brokers if broker.storage_fault}
    replicas = set(partition.replicas)
    all_have_faults = bool(partition.faults) and partition.faults.keys() >= replicas
    return partition.leader is None and all_have_faults and failed.isdisjoint(replicas)


def _listed_partitions(names: Collection[str], cluster: ClusterDescription) -> str:
    """Format a list of partition names for a message.

    As in the summary, internal partitions are only counted, unless all of the partitions are internal.
    """
    internal = {
        f"{topic.name}[{partition.index}]" for topic in cluster.internal for partition in topic.partitions
    }
    others = [name for name in names if name not in internal]
    if 0 < len(others) < len(names):
        return f"{format_names(others)} (and {counted(len(names) - len(others), 'internal partition')})"
    return format_names(names)
