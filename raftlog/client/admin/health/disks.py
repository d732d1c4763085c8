"""Health rules for the brokers' disks, and for what earlier clusters and removed brokers have left there."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from raftlog.client.admin.descriptions import BrokerDescription, PartitionDescription, TopicDescription
from raftlog.client.admin.health.partitions import missing_records
from raftlog.client.admin.health.phrases import brokers_phrase, counted, format_names
from raftlog.client.admin.health.report import Problem, Severity
from raftlog.client.admin.health.survey import Survey
from raftlog.util.units import format_rounded_duration, format_rounded_size
from raftlog.util.visible import visible

ROOM_MIN_BYTES: Final = 256 * 1024 * 1024
"""A broker is reported as a problem if its disk has less free space than this."""
DISK_FULL_MIN_S: Final = 4 * 3_600
"""A broker is reported as a problem if its disk will be full within this time."""
SCRUB_AGE_MAX_S: Final = 7 * 86_400
"""The health check reports a broker that has not completed a scrub (a check of its disk for damage) for this
many seconds.
"""
FREE_SPACE_ADVICE: Final = "free some space, add a node, or delete unused topics"


def full_or_failed_disks(survey: Survey) -> Iterator[Problem]:
    """Report disks that have failed, are full, or will soon be full."""
    partitions_by_leader: dict[int | None, list[str]] = {}
    for topic in survey.all_topics:
        for partition in topic.partitions:
            partitions_by_leader.setdefault(partition.leader, []).append(f"{topic.name}[{partition.index}]")

    for broker in survey.cluster.brokers:
        if broker.storage_fault:
            yield _unwritable_disk(broker, led_partitions=partitions_by_leader.get(broker.id, []))
        elif is_nearly_full(broker.free_bytes):
            what = f"the disk of broker {broker.id} is nearly full{_free_space_remark(broker)}"
            yield Problem("room", "attention", what, FREE_SPACE_ADVICE)
        elif broker.disk_full_in_s is not None and broker.disk_full_in_s < DISK_FULL_MIN_S:
            left = format_rounded_duration(broker.disk_full_in_s)
            room = _free_space_remark(broker)
            what = f"the disk of broker {broker.id} will be full in {left} at the current rate{room}"
            yield Problem("filling", "attention", what, f"shorten a retention, {FREE_SPACE_ADVICE}")


def full_majorities(survey: Survey) -> Iterator[Problem]:
    """Report partitions whose leader has room, but rejects records because its followers are full."""
    # Internal topics are left out, because their followers accept entries on a full disk.
    unwritable = find_full_majorities(survey.cluster.brokers, survey.topics)
    if unwritable:
        causes = sorted(set().union(*unwritable.values()))
        what = (
            f"{format_names(unwritable)} cannot be written, because no majority of the replicas has room "
            f"(the disk is full on {brokers_phrase(causes)})"
        )
        yield Problem("disk", "failing", what, FREE_SPACE_ADVICE)


def find_full_majorities(
    brokers: Sequence[BrokerDescription], topics: Sequence[TopicDescription]
) -> dict[str, set[int]]:
    """Return the name of each partition that full followers make unwritable, with those followers."""
    full = {broker.id for broker in brokers if broker.is_disk_full}
    running = {broker.id for broker in brokers if broker.state != "lost" or broker.is_unreachable}

    unwritable = {}
    for topic in topics if full else ():
        for partition in topic.partitions:
            replicas = set(partition.replicas)
            lacks_majority = 2 * len(replicas & running - full) <= len(replicas)
            # Other rules name the partitions that have no leader, or whose leader is full.
            if partition.leader not in (None, *full) and replicas & full and lacks_majority:
                unwritable[f"{topic.name}[{partition.index}]"] = replicas & full
    return unwritable


def copies_awaiting_room(survey: Survey) -> Iterator[Problem]:
    """Report the repairs and drains that cannot continue, because no broker has room for the replicas."""
    states = {broker.id: broker.state for broker in survey.cluster.brokers}
    sizes_by_purpose: dict[str, dict[str, int]] = {}
    for topic in survey.all_topics:
        for partition in topic.partitions:
            if partition.bytes_awaiting_room:
                sizes = sizes_by_purpose.setdefault(_purpose_of_copy(partition, states), {})
                sizes[f"{topic.name}[{partition.index}]"] = partition.bytes_awaiting_room

    for purpose, sizes in sizes_by_purpose.items():
        what = (
            f"{purpose} is waiting for disk space: no suitable broker has room for the "
            f"{format_rounded_size(sum(sizes.values()))} of {format_names(sizes)}"
        )
        do = "add a node, enlarge a disk, or shorten a retention; the copying then continues by itself"
        yield Problem("awaiting_room", "attention", what, do)


def _purpose_of_copy(partition: PartitionDescription, states: Mapping[int, str]) -> str:
    """Return a phrase for the reason why the partition needs a new replica, given the brokers' states."""
    for state, purpose in (("lost", "the replacement"), ("draining", "the drain")):
        leaving = sorted(broker for broker in partition.replicas if states.get(broker) == state)
        if leaving:
            return f"{purpose} of {brokers_phrase(leaving)}"
    return "a higher replication factor"


def _unwritable_disk(broker: BrokerDescription, led_partitions: list[str]) -> Problem:
    """Describe a broker's storage fault. ``led_partitions`` names the partitions that the broker leads."""
    severity: Severity = "failing" if led_partitions else "attention"
    cannot = f", and {format_names(led_partitions)} cannot be written" if led_partitions else ""
    if not broker.is_disk_full:
        what = f"the disk of broker {broker.id} cannot be written ({broker.storage_fault}){cannot}"
        return Problem("disk", severity, what, f"check the disk, and restart the node {broker.node_id[:12]}")

    # The broker periodically retries a failed write, so space may have been freed since the fault was
    # recorded.
    has_space_again = (broker.free_bytes or 0) >= ROOM_MIN_BYTES
    if has_space_again:
        do = "space is available again, and the broker will resume writing within seconds"
    else:
        do = FREE_SPACE_ADVICE
    what = f"the disk of broker {broker.id} is full{_free_space_remark(broker)}{cannot}"
    return Problem("disk", severity, what, do)


def _free_space_remark(broker: BrokerDescription) -> str:
    return "" if broker.free_bytes is None else f", {format_rounded_size(broker.free_bytes)} free"


def is_nearly_full(free_bytes: int | None) -> bool:
    """Return whether a disk with this much free space is nearly full."""
    return free_bytes is not None and free_bytes < ROOM_MIN_BYTES


def failing_reads(survey: Survey) -> Iterator[Problem]:
    """Report brokers whose reads hang or keep failing."""
    for broker in survey.cluster.brokers:
        if broker.read_fault:
            yield Problem(
                "reads",
                "attention",
                f"broker {broker.id} cannot serve older records, because {visible(broker.read_fault)}",
                "other replicas lead where they can; check the disk, the memory and the limit on open files "
                f"on node {broker.node_id[:12]}",
            )


def overdue_scrubs(survey: Survey) -> Iterator[Problem]:
    """Report brokers that have not checked their data for damage in a week."""
    for broker in survey.cluster.brokers:
        if broker.scrub_age_s is not None and broker.scrub_age_s > SCRUB_AGE_MAX_S:
            yield Problem(
                "scrub",
                "attention",
                f"broker {broker.id} has not finished checking its disk for damage in "
                f"{format_rounded_duration(broker.scrub_age_s)}",
                "if the broker was stopped, wait for it to catch up; otherwise its disk is too slow for its "
                "data, so add brokers or shorten a retention",
            )


def former_data(survey: Survey) -> Iterator[Problem]:
    """Report disks of an earlier cluster that have records which this cluster lacks."""
    for former in survey.cluster.former_data:
        ranges = [f"{topic}[{index}] from offset {start}" for topic, index, start, _ in former.ranges]
        # If the user is not allowed to see any of the affected topics, ``ranges`` is empty, so show only the
        # number of partitions.
        listed = (
            format_names(ranges, former.partitions) if ranges else counted(former.partitions, "partition")
        )
        # ``doubt`` is set if the records could not be compared, and says why.
        which = former.doubt or listed
        yield Problem(
            "former_data",
            "attention",
            visible(
                f"the disks of an earlier cluster {'may have' if former.doubt else 'have'} records that this "
                f"cluster lacks ({which}), in {format_names(former.folders)}"
            ),
            'follow "Get records back from old disks" in docs/operate/repair.md, and then '
            "move these folders out of the data directory",
        )


def removed_folders(survey: Survey) -> Iterator[Problem]:
    """Report the folders that removed brokers have left, and say whether they are safe to delete."""
    removed = survey.cluster.removed_folders
    if not removed:
        return

    folders = format_names(
        f"{folder.folder} ({format_rounded_size(folder.size_bytes)})" for folder in removed
    )
    who = "a removed broker has" if len(removed) == 1 else "removed brokers have"
    them = "this folder" if len(removed) == 1 else "these folders"
    what = visible(f"{who} left {folders}, where neither retention nor erasure applies")

    if _is_everything_in_sync(survey):
        do = f"all replicas have been rebuilt and are in sync, so it is safe to delete {them}"
    else:
        do = f"keep {them} until all replicas are in sync and lack no records"
    yield Problem("removed_folder", "attention", what, do)


def _is_everything_in_sync(survey: Survey) -> bool:
    """Return whether all Raft groups have a leader, no lagging replica and no lost records."""
    partitions = [
        survey.cluster.metadata,
        *(partition for topic in survey.all_topics for partition in topic.partitions),
    ]
    is_in_sync = all(
        partition is not None and partition.leader is not None and not partition.lagging
        for partition in partitions
    )
    return is_in_sync and not any(missing_records(survey))
