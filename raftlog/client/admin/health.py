"""Checks whether a cluster is healthy and, if it is not, reports what is wrong and what to do.

:func:`judge` works from descriptions alone, so that the command line and the Python API give the same result.
:func:`check` first fetches these descriptions from a cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from typing import Final, Literal, NamedTuple, TypeAlias

from raftlog.client.admin.broker_problems import (
    blocked_repairs,
    failing_reads,
    overdue_scrubs,
    unreachable_brokers,
)
from raftlog.client.admin.client_mistakes import mixed_partitioners, unprotected_queues
from raftlog.client.admin.dead_letter_counts import count_dead_letters
from raftlog.client.admin.deployment_problems import find_deployment_problems
from raftlog.client.admin.descriptions import (
    QUEUE_PROTOCOL,
    ClusterDescription,
    DeadLetterCount,
    GroupDescription,
    PartitionDescription,
    TopicDescription,
)
from raftlog.client.admin.display import Description
from raftlog.client.admin.event_time import has_many_late_records
from raftlog.client.admin.former_data import former_data_problems, removed_folder_problem
from raftlog.client.admin.group_status import with_all_statuses
from raftlog.client.admin.groups import GroupAdmin
from raftlog.client.admin.incomplete_topics import incomplete_topics
from raftlog.client.admin.overdue_transactions import overdue_transactions
from raftlog.client.admin.queues import WORKERS, QueueAdmin, QueueDescription
from raftlog.client.admin.stages import backlogs, scattered_keys
from raftlog.client.admin.topics import Admin
from raftlog.client.admin.volume_lists import long_volume_lists
from raftlog.client.admin.wrong_results import find_wrong_results
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.leaderless import (
    POWER_LOSS_CAUSE,
    RECOVER_ADVICE,
    lost_power,
    unclean_election_command,
)
from raftlog.client.cluster.process_client import HasProcessClient
from raftlog.errors import RaftlogError
from raftlog.record.task_records import DEAD_LETTER_GROUP_SUFFIX, DEAD_LETTER_SUFFIX
from raftlog.record.worker_status import (
    FAILED,
    FINISHED,
    LOST,
    PASS_BAD_RECORDS,
    RUNNING,
    STOPPED,
    STUCK,
    WAITING,
)
from raftlog.util.names import name_with_suffix
from raftlog.util.units import format_rounded_duration, format_rounded_size
from raftlog.util.visible import shell_command, visible

LAG_MAX: Final = 100_000
"""A consumer group is reported as a problem if its lag, summed over all partitions, exceeds this many
records.
"""
ROOM_MIN_BYTES: Final = 256 * 1024 * 1024
"""A broker is reported as a problem if its disk has less free space than this."""
DISK_FULL_MIN_S: Final = 4 * 3_600
"""A broker is reported as a problem if its disk will be full within this time."""
TROUBLE_MAX_S: Final = 60
"""A processor is reported as a problem if it has been waiting out failures or stuck for this time."""
LOST_STALL_MAX_S: Final = 60
"""A group whose readers were killed or have failed is reported if records have waited for this time."""
RUNNING_STALL_MAX_S: Final = 600
"""A group that has readers is reported if it has made no progress in a partition for this time."""
STOPPED_STALL_MAX_S: Final = 25 * 3_600
"""A group whose readers have left is reported if records have waited for this time. A daily job stays below
it.
"""
CERTIFICATE_MIN_MS: Final = 14 * 86_400_000
"""The certificate of a broker or a client is reported as a problem if it expires within this time."""
IDLE_S_MAX: Final = 600
"""The health check reports a task queue that has waiting tasks but has had no worker for this many
seconds.
"""
UNSAVED_MAX_S: Final = 60
"""The archive is reported as a problem if it lags behind the acknowledged writes by more than this time."""
UNSAVED_FAILING_S: Final = 600
CONTROLLER_SILENT_MAX_S: Final = 30
"""The controller is reported as a problem if it has not contacted any broker for this time. It normally polls
the brokers every two seconds, and Ray restarts its actor within a few seconds.
"""
_LISTED_NAMES_MAX: Final = 3
"""The maximum number of partitions or brokers that a message lists by name. The rest are only counted."""
_CONCURRENT_GROUPS_MAX: Final = 16
_ERROR_CHARS_MAX: Final = 200
_STALL_MAX_S: Final[dict[str | None, int]] = {
    LOST: LOST_STALL_MAX_S,
    RUNNING: RUNNING_STALL_MAX_S,
    STOPPED: STOPPED_STALL_MAX_S,
}
"""The limit for each value of ``GroupDescription.presence``. A processor that has finished has none."""

Severity: TypeAlias = Literal["failing", "attention"]


class Problem(Description, frozen=True):
    """A problem found by the health check, with its suggested remedy."""

    kind: str
    """The category of the problem, such as "disk" or "skipped". docs/reference/metrics.md lists them all."""
    severity: Severity
    """The severity is "failing" if something cannot be written or changed. It is "attention" if everything
    still works, but may stop working soon.
    """
    what: str
    do: str
    """The suggested remedy."""

    def __str__(self) -> str:
        return f"{self.what}: {self.do}"


class Health(Description, frozen=True):
    """The result of a cluster health check."""

    problems: list[Problem]
    """The problems that were found, the most severe first."""
    summary: str = "all is well"
    """One sentence that gives the cause of the most severe problem, how much is affected, and what to do."""

    @property
    def state(self) -> Literal["well", "attention", "failing"]:
        """The severity of the most severe problem, or "well" if there are no problems."""
        return self.problems[0].severity if self.problems else "well"

    def __str__(self) -> str:
        return self.summary


def judge(
    cluster: ClusterDescription,
    topics: Sequence[TopicDescription],
    groups: Iterable[GroupDescription] = (),
    lag_max: int = LAG_MAX,
    queues: Iterable[QueueDescription] = (),
    dead_letters: Iterable[DeadLetterCount] | None = None,
    deployments: Iterable[Problem] = (),
) -> Health:
    """Evaluate the health of a cluster from its descriptions.

    Args:
        cluster: The result of ``log.describe_cluster()``.
        topics: The result of ``log.describe_topic(name)`` for each topic.
        groups: The result of ``log.describe_group(name)`` for each group.
        lag_max: The largest lag of a group, in records, that is not reported as a problem.
        queues: The result of ``log.describe_queues()``.
        dead_letters: The dead letters of all groups. The default is those that ``groups`` list.
        deployments: The result of :func:`check_deployments`.
    """
    all_topics, groups, queues = [*topics, *cluster.internal], list(groups), list(queues)
    if dead_letters is None:
        dead_letters = [each for group in groups for each in group.dead_letters or ()]
    found = [
        *_metadata(cluster),
        *_power_loss_problems(topics, cluster.name),
        *_damaged_partition_problems(cluster, all_topics),
        *_leaderless_problems(cluster, all_topics),
        *_disks(cluster, all_topics),
        *(Problem("unreachable", "failing", *each) for each in unreachable_brokers(cluster)),
        *(Problem("reads", "attention", *each) for each in failing_reads(cluster)),
        *(Problem("scrub", "attention", *each) for each in overdue_scrubs(cluster)),
        *(Problem("repair", "attention", *each) for each in blocked_repairs(all_topics)),
        *_missing_record_problems(all_topics, cluster.name),
        *(Problem("former_data", "attention", *each) for each in former_data_problems(cluster.former_data)),
        *_controller(cluster),
        *_lost_broker_problems(cluster),
        *_drains(cluster, topics),
        *_lagging_replica_problems(all_topics, cluster),
        *certificates(cluster),
        *_client_certificates(cluster),
        *archive_problems(cluster),
        *(Problem("restore", "attention", *each) for each in incomplete_topics(topics)),
        *(Problem("volumes", "attention", *each) for each in long_volume_lists(topics)),
        *(
            Problem("transaction", "attention", *each)
            for each in overdue_transactions(topics, _cluster_option(cluster.name))
        ),
        *(
            Problem(kind, "attention", what, do)
            for kind, what, do in find_wrong_results(cluster, topics, groups, queues)
        ),
        *deployments,
        *_processors(groups, cluster.name),
        *_stalled_watermarks(groups, cluster.name),
        *_late_records(groups, cluster.name),
        *(Problem("keys", "attention", *each) for each in scattered_keys(groups, cluster.name)),
        *(Problem("backlog", "attention", *each) for each in backlogs(groups, cluster.name)),
        *_lags(groups, lag_max, cluster.name),
        *_queues(queues, cluster.name, groups),
        *(Problem("queue", "attention", *each) for each in unprotected_queues(queues, topics)),
        *(Problem("partitioner", "attention", *each) for each in mixed_partitioners(cluster)),
        *_dead_letters(dead_letters, queues, cluster.name),
        *_removed_folders(cluster, all_topics),
        # A small cluster has this problem for good, so it must not displace any other from the summary.
        *_single_node_risks(cluster, all_topics),
    ]
    found.sort(key=lambda problem: problem.severity != "failing")
    return Health(found, _summary(found, cluster, all_topics)) if found else Health(found)


# -- one sentence --------------------------------------------------------------------------------------------


def _summary(
    problems: Sequence[Problem], cluster: ClusterDescription, topics: Sequence[TopicDescription]
) -> str:
    """Summarise the problems in one sentence.

    The sentence names the cause of the most severe problem and how much it affects. Problems with other
    causes are only counted.
    """
    kind = problems[0].kind
    if kind in _UNRESPONSIVE_BROKER_KINDS:
        same = [each for each in problems if each.kind in _UNRESPONSIVE_BROKER_KINDS]
        text = str(same[0]) if len(same) == 1 else _missing_brokers(same, cluster, topics)
    elif kind in ("disk", "room"):
        same = [each for each in problems if each.kind == kind]
        text = str(same[0]) if len(same) == 1 else _several_disks(same, cluster, topics)
    else:
        same = [problems[0]]
        text = str(same[0])
    others = len(problems) - len(same)
    return f"{text}; {_count(others, 'more problem')}" if others else text


_UNRESPONSIVE_BROKER_KINDS: Final = ("metadata", "unwritable", "lost", "behind")
"""The values of ``Problem.kind`` that can be caused by brokers that do not respond."""


def _missing_brokers(
    problems: Sequence[Problem], cluster: ClusterDescription, topics: Sequence[TopicDescription]
) -> str:
    lost = _lost_brokers(cluster)
    cause = f"{_unresponsive_phrase(lost)}, so " if lost else ""
    if problems[0].severity == "failing":
        leaderless, count = _count_partitions(cluster, topics, lambda each: each.leader is None)
        stuck = [leaderless] if count else []
        stuck += ["the metadata"] if problems[0].kind == "metadata" else []
        do = (
            f"start {_nodes_phrase(lost)}, then `raftlog start`, {_recovery_advice(cluster)}"
            if lost
            else problems[0].do
        )
        return f"{cause}{' and '.join(stuck)} cannot be written: {do}"
    behind, count = _count_partitions(cluster, topics, lambda each: bool(each.lagging))
    return f"{cause}{behind} {_is_or_are(count)} under-replicated: {problems[0].do}"


def _count_partitions(
    cluster: ClusterDescription,
    topics: Sequence[TopicDescription],
    matches: Callable[[PartitionDescription], bool],
) -> tuple[str, int]:
    """Count the partitions for which ``matches`` returns True, and return (a phrase for a message, the
    count).

    The phrase counts the partitions of internal topics separately, because they do not appear in topic
    listings.
    """
    total = sum(matches(each) for topic in topics for each in topic.partitions)
    internal = sum(matches(each) for topic in cluster.internal for each in topic.partitions)
    if 0 < internal == total:
        return _count(internal, "internal partition"), total
    more = f" (and {_count(internal, 'internal partition')})" if internal else ""
    return _count(total - internal, "partition") + more, total - internal


def _several_disks(
    problems: Sequence[Problem], cluster: ClusterDescription, topics: Sequence[TopicDescription]
) -> str:
    if problems[0].kind == "room":
        low = [each.id for each in cluster.brokers if not each.storage_fault and _is_low(each.free_bytes)]
        return f"the disks of {_brokers(low)} are nearly full: {_FREE_SPACE_ADVICE}"
    faulty = {each.id: each.storage_fault for each in cluster.brokers if each.storage_fault}
    are_full = all(fault.startswith("StorageFull") for fault in faulty.values())
    stuck = sum(each.leader in faulty for topic in topics for each in topic.partitions)
    what = f"the disks of {_brokers(list(faulty))} {'are full' if are_full else 'cannot be written'}"
    if stuck:
        what += f", and {_count(stuck, 'partition')} cannot be written"
    return f"{what}: {problems[0].do if are_full else 'check these disks'}"


# -- what may be wrong ---------------------------------------------------------------------------------------


def _metadata(cluster: ClusterDescription) -> Iterator[Problem]:
    group = cluster.metadata
    if group is not None and group.leader is None:
        yield Problem(
            "metadata",
            "failing",
            "the metadata has no leader, so topics and brokers cannot be changed",
            _restore_brokers_advice(cluster, group.replicas),
        )


def _needs_unclean_election(partition: PartitionDescription) -> bool:
    return partition.leader is None and lost_power(partition.replicas, partition.faults)


def _power_loss_problems(topics: Sequence[TopicDescription], cluster: str) -> Iterator[Problem]:
    """Report partitions that stay leaderless after a power failure until an operator accepts possible data
    loss.
    """
    stuck = {
        f"{topic.name}[{each.index}]": topic
        for topic in topics
        for each in topic.partitions
        if _needs_unclean_election(each)
    }
    if not stuck:
        return
    asked = sorted(
        {topic.name for topic in stuck.values() if not topic.config.get("unclean_leader_election")}
    )
    yield Problem(
        "power",
        "failing",
        f"{_format_names(stuck)} cannot be written or read: {POWER_LOSS_CAUSE}",
        f"{unclean_election_command(asked[0], _cluster_option(cluster))} lets "
        f"{'it' if len(stuck) == 1 else 'them'} continue with "
        "the remaining records" + (f"; do the same for {_format_names(asked[1:])}" if asked[1:] else "")
        if asked
        else "wait half a minute; the topic settings let these partitions continue with the remaining "
        "records",
    )


def _is_damaged(partition: PartitionDescription, cluster: ClusterDescription) -> bool:
    """Return whether the partition is leaderless because all of its replicas report a fault.

    If one of the replicas is on a failed disk, the partition does not count as damaged, because that disk may
    recover.
    """
    failed = {broker.id for broker in cluster.brokers if broker.storage_fault}
    faults, replicas = partition.faults, set(partition.replicas)
    return partition.leader is None and bool(faults) and faults.keys() >= replicas and not failed & replicas


def _damaged_partition_problems(
    cluster: ClusterDescription, topics: Sequence[TopicDescription]
) -> Iterator[Problem]:
    """Report partitions in which no replica can run. Their data is kept on disk."""
    for topic in topics:
        for each in topic.partitions:
            if _is_damaged(each, cluster) and not _needs_unclean_election(each):
                broker, fault = next(iter(each.faults.items()))
                yield Problem(
                    "damaged",
                    "failing",
                    f"{topic.name}[{each.index}] cannot be written or read, because its replica on broker "
                    f"{broker} is not running ({fault})",
                    "keep its data, and see docs/runbooks/damaged-data.md for how to recover",
                )


def _missing_record_problems(topics: Sequence[TopicDescription], cluster: str) -> Iterator[Problem]:
    """Report records that all replicas have lost. Topics whose settings accept data loss are skipped."""
    for topic in topics:
        for each in topic.partitions:
            if each.missing and not topic.config.get("unclean_leader_election"):
                ranges = [
                    f"{first} to {end - 1}" if end - first > 1 else f"{first}" for first, end in each.missing
                ]
                skip = shell_command(
                    "raftlog consume", topic.name, skip_unreadable=True, cluster=_cluster_option(cluster)
                )
                yield Problem(
                    "missing",
                    "attention",
                    f"{topic.name}[{each.index}] has lost the records at offset {_format_names(ranges)}, and "
                    "no other replica has them",
                    f"{skip} reads the remaining records, and "
                    f"{unclean_election_command(topic.name, _cluster_option(cluster))} lets "
                    "all consumers skip the lost ones",
                )


def _leaderless_problems(
    cluster: ClusterDescription, topics: Sequence[TopicDescription]
) -> Iterator[Problem]:
    """Report partitions that are leaderless for a reason other than a power failure or damage.

    Partitions whose leader has a full disk are reported by :func:`_disks` instead.
    """
    unreachable = {broker.id for broker in cluster.brokers if broker.is_unreachable}
    leaderless = {
        f"{topic.name}[{each.index}]": each
        for topic in topics
        for each in topic.partitions
        if each.leader is None
        and not _needs_unclean_election(each)
        and not _is_damaged(each, cluster)
        and not unreachable.issuperset(each.replicas)
    }
    if leaderless:
        holders = sorted({broker for each in leaderless.values() for broker in each.replicas})
        yield Problem(
            "unwritable",
            "failing",
            f"{_listed_partitions(leaderless, cluster)} cannot be written or read, because there is no "
            "leader",
            _restore_brokers_advice(cluster, holders),
        )


def _disks(cluster: ClusterDescription, topics: Sequence[TopicDescription]) -> Iterator[Problem]:
    led: dict[int | None, list[str]] = {}
    for topic in topics:
        for each in topic.partitions:
            led.setdefault(each.leader, []).append(f"{topic.name}[{each.index}]")
    for broker in cluster.brokers:
        room = "" if broker.free_bytes is None else f", {format_rounded_size(broker.free_bytes)} free"
        if not broker.storage_fault:
            if _is_low(broker.free_bytes):
                what = f"the disk of broker {broker.id} is nearly full{room}"
                yield Problem("room", "attention", what, _FREE_SPACE_ADVICE)
            elif broker.disk_full_in_s is not None and broker.disk_full_in_s < DISK_FULL_MIN_S:
                left = format_rounded_duration(broker.disk_full_in_s)
                what = f"the disk of broker {broker.id} will be full in {left} at the current rate{room}"
                yield Problem("filling", "attention", what, f"shorten a retention, {_FREE_SPACE_ADVICE}")
            continue
        stuck = led.get(broker.id, [])
        severity: Severity = "failing" if stuck else "attention"
        cannot = f", and {_format_names(stuck)} cannot be written" if stuck else ""
        if broker.storage_fault.startswith("StorageFull"):
            # The broker periodically retries a failed write, so space may have been freed since the fault was
            # recorded.
            has_space_again = (broker.free_bytes or 0) >= ROOM_MIN_BYTES
            do = (
                "space is available again, and the broker will resume writing within seconds"
                if has_space_again
                else _FREE_SPACE_ADVICE
            )
            yield Problem("disk", severity, f"the disk of broker {broker.id} is full{room}{cannot}", do)
        else:
            what = f"the disk of broker {broker.id} cannot be written ({broker.storage_fault}){cannot}"
            yield Problem(
                "disk", severity, what, f"check the disk, and restart the node {broker.node_id[:12]}"
            )


_FREE_SPACE_ADVICE: Final = "free some space, add a node, or delete unused topics"


def _is_low(free_bytes: int | None) -> bool:
    return free_bytes is not None and free_bytes < ROOM_MIN_BYTES


def certificates(cluster: ClusterDescription) -> Iterator[Problem]:
    """Report broker TLS certificates that have expired or will expire soon."""
    by_expiry: dict[int, list[int]] = {}
    for broker in cluster.brokers:
        if broker.certificate_expires_ms is not None:
            by_expiry.setdefault(broker.certificate_expires_ms, []).append(broker.id)
    now_ms = time.time() * 1000 if by_expiry else 0.0
    for expires_ms, brokers in sorted(by_expiry.items()):
        if expires_ms - now_ms > CERTIFICATE_MIN_MS:
            continue
        at = f"{datetime.fromtimestamp(expires_ms / 1000, UTC):%Y-%m-%d %H:%M} UTC"
        which = f"the certificate of {_brokers(brokers)}"
        do = "put a new certificate and key into tls_cert_file and tls_key_file; brokers reload these files"
        if expires_ms <= now_ms:
            what = f"{which} has expired ({at}), and clients reject it"
            yield Problem("certificate", "failing", what, do)
        else:
            yield Problem("certificate", "attention", f"{which} expires soon ({at})", do)


def _client_certificates(cluster: ClusterDescription) -> Iterator[Problem]:
    """Report the certificates of Kafka clients that have expired or will expire soon."""
    now_ms = time.time() * 1000 if cluster.client_certificates else 0.0
    for each in cluster.client_certificates:
        if each.expires_ms - now_ms <= CERTIFICATE_MIN_MS:
            at = f"{datetime.fromtimestamp(each.expires_ms / 1000, UTC):%Y-%m-%d %H:%M} UTC"
            state = "has expired" if each.expires_ms <= now_ms else "expires soon"
            yield Problem(
                "client_certificate",
                "attention",
                f"the client certificate of user {visible(each.user)} {state} ({at})",
                "issue a new one, with `raftlog ca --user` or your own authority, and restart the user's "
                "Kafka clients with it",
            )


def unsaved_s(cluster: ClusterDescription) -> int | None:
    """Return how many seconds the archive lags behind the acknowledged writes, or None if there is no
    archive.

    Writes acknowledged in that period would be lost if all disks failed now. If no broker knows when the last
    cluster snapshot was archived (see :func:`knows_cut`), the real lag may be larger than the result.
    """
    ages = [(each.unsaved_s, each.knows_no_cut) for each in cluster.brokers if each.unsaved_s is not None]
    if knows_cut(cluster):
        return min(age_s for age_s, is_since_start in ages if not is_since_start)
    return max((age_s for age_s, _ in ages), default=None)


def knows_cut(cluster: ClusterDescription) -> bool:
    """Return whether any broker knows when the last cut (a snapshot of the cluster) was saved to the archive.

    After all brokers have restarted, this is False until the next cut completes.
    """
    return any(each.unsaved_s is not None and not each.knows_no_cut for each in cluster.brokers)


def archive_problems(cluster: ClusterDescription) -> Iterator[Problem]:
    """Report problems with the archive: a takeover by another cluster, lag, lost objects and write errors."""
    taken_by = next((each.archive_taken_by for each in cluster.brokers if each.archive_taken_by), "")
    if taken_by:
        what = f"cluster {taken_by} has taken over the archive, so this cluster no longer accepts records"
        yield Problem(
            "archive",
            "failing",
            what,
            "`raftlog archive status` lists the records that only this cluster has, and `raftlog shutdown "
            "--force` stops it",
        )
        return
    lacking_s = unsaved_s(cluster)
    if lacking_s is not None and lacking_s > UNSAVED_MAX_S:
        what = (
            f"the archive lacks the records acknowledged in the last {format_rounded_duration(lacking_s)}"
            f"{_takeover_warning(cluster)}"
        )
        severity: Severity = "failing" if lacking_s > UNSAVED_FAILING_S else "attention"
        yield Problem(
            "archive",
            severity,
            what,
            "these records would be lost if all disks failed; see the brokers' logs for the cause",
        )
    left_out = max((each.left_out for each in cluster.brokers), default=0)
    if left_out:
        what = f"the archive lacks the newest records of {_count(left_out, 'partition')} with no leader or"
        what += " with a damaged log"
        yield Problem("archive", "attention", what, "bring back their brokers")
    yield from _archive_losses(cluster)
    faulty = {each.id: each.archive_fault for each in cluster.brokers if each.archive_fault}
    if faulty:
        what = f"{_brokers(list(faulty))} cannot write to the archive ({next(iter(faulty.values()))})"
        do = (
            "older records stay on disk in the meantime; run `raftlog archive check URL` on that node "
            "for details"
        )
        yield Problem("archive", "attention", what, do)


def _takeover_warning(cluster: ClusterDescription) -> str:
    """Return a clause for a message, which warns that another cluster may have taken over the archive.

    If nothing new appears in the archive, a cluster that starts elsewhere assumes that this cluster has
    stopped, and becomes the archive's owner. This cluster finds out only when it can reach the object store
    again.
    """
    known = [each.archive_claimed_s for each in cluster.brokers if each.archive_claimed_s is not None]
    if not known:
        return ", and another cluster may have taken over the archive, possibly before this cluster started"
    since = datetime.fromtimestamp(time.time() - min(known), UTC)
    return f", and another cluster may have taken over the archive since {since:%Y-%m-%d %H:%M:%S} UTC"


def _archive_losses(cluster: ClusterDescription) -> Iterator[Problem]:
    """Report objects that have disappeared from the archive, and obsolete objects that brokers cannot
    delete.
    """
    missing = sorted({what for each in cluster.brokers for what in each.archive_missing})
    if missing:
        do = (
            "brokers re-upload the data that is still on disk; find out what deletes or changes objects "
            "in the archive"
        )
        yield Problem("archive", "attention", f"the archive has lost {_format_names(missing)}", do)
    rewritten = sorted({what for each in cluster.brokers for what in each.archive_rewritten})
    if rewritten:
        what = f"the archive had lost {_format_names(rewritten)}, which brokers have uploaded again"
        do = "find out what deletes or changes objects in the archive, such as a lifecycle rule"
        yield Problem("archive", "attention", what, do)
    why = next((each.archive_unremoved for each in cluster.brokers if each.archive_unremoved), "")
    if why:
        what = f"obsolete objects cannot be deleted from the archive ({why})"
        do = "allow the brokers to delete objects in the archive; run `raftlog archive check URL` for details"
        yield Problem("archive", "attention", what, do)


def _controller(cluster: ClusterDescription) -> Iterator[Problem]:
    """Report a controller that has stopped polling the brokers.

    Nothing is reported while the metadata has no leader: the controller cannot work then, and that problem is
    reported separately.
    """
    silent_s, metadata = cluster.controller_silent_s or 0, cluster.metadata
    if silent_s > CONTROLLER_SILENT_MAX_S and metadata is not None and metadata.leader is not None:
        start = shell_command("raftlog start", cluster=_cluster_option(cluster.name))
        yield Problem(
            "controller",
            "attention",
            f"the metadata actor has been silent for {format_rounded_duration(silent_s)}, so brokers that "
            "fail are "
            "neither restarted nor replaced",
            f"check Ray's head node; {start} starts the actor if it is gone",
        )


def _lost_broker_problems(cluster: ClusterDescription) -> Iterator[Problem]:
    lost = _lost_brokers(cluster)
    if lost:
        do = (
            f"check that Ray is running on {_nodes_phrase(lost)}; a permanently lost broker is replaced "
            "automatically"
        )
        # Ray may be running on the node, while its disk or another release keeps the broker down.
        causes = (
            "same raftlog version",
            "is not accessible",
            *(f"broker {each} cannot start" for each in lost),
        )
        do = next((why for why in cluster.nodes_without_brokers if any(one in why for one in causes)), do)
        yield Problem("lost", "attention", _unresponsive_phrase(lost), do)


def _lost_brokers(cluster: ClusterDescription) -> list[int]:
    """Return the ids of the unresponsive brokers that may still hold replicas.

    A broker that was drained before it stopped is not included. If the metadata group was not described, the
    replica counts are incomplete, so all unresponsive brokers are included.
    """
    lost = [broker for broker in cluster.brokers if broker.state == "lost" and not broker.is_unreachable]
    return [broker.id for broker in lost if broker.replicas or cluster.metadata is None]


def _drains(cluster: ClusterDescription, topics: Sequence[TopicDescription]) -> Iterator[Problem]:
    """Report draining brokers that hold replicas which no other broker can take."""
    draining = {broker.id for broker in cluster.brokers if broker.state == "draining"}
    staying = {broker.id for broker in cluster.brokers if broker.state == "alive"}
    stuck = {
        broker
        for topic in topics
        for each in topic.partitions
        for broker in draining.intersection(each.replicas)
        if staying <= set(each.replicas)
    }
    if stuck:
        undo = shell_command(
            "raftlog drain", *sorted(stuck), undo=True, cluster=_cluster_option(cluster.name)
        )
        yield Problem(
            "drain",
            "attention",
            f"{_brokers(sorted(stuck))} cannot be drained, because no other broker can take the replicas",
            f"add a node, or cancel the drain with {undo}; do nothing if the node is only restarting",
        )


def _removed_folders(cluster: ClusterDescription, topics: Sequence[TopicDescription]) -> Iterator[Problem]:
    if not cluster.removed_folders:
        return
    partitions = [cluster.metadata, *(each for topic in topics for each in topic.partitions)]
    is_whole = all(each is not None and each.leader is not None and not each.lagging for each in partitions)
    is_whole = is_whole and not any(_missing_record_problems(topics, cluster.name))
    yield Problem("removed_folder", "attention", *removed_folder_problem(cluster.removed_folders, is_whole))


def _single_node_risks(cluster: ClusterDescription, topics: Sequence[TopicDescription]) -> Iterator[Problem]:
    """Report Raft groups that would lose their majority if a single node failed.

    Partitions with fewer than three replicas are left out, as they are not meant to survive a failure.
    A Ray cluster of one node is not reported either, because that is how people develop and test.
    """
    node_of = {broker.id: broker.node_id for broker in cluster.brokers}
    if len(set(node_of.values())) < 2 and not cluster.nodes_without_brokers:
        return
    groups = {} if cluster.metadata is None else {"the metadata": cluster.metadata.replicas}
    for topic in topics:
        replicated = (each for each in topic.partitions if len(each.replicas) >= 3)
        groups |= {f"{topic.name}[{each.index}]": each.replicas for each in replicated}
    at_risk: dict[str, None] = {}
    nodes: set[str] = set()
    for name, voters in groups.items():
        for node, votes in Counter(node_of[each] for each in voters if each in node_of).items():
            if 2 * votes >= len(voters):
                at_risk[name] = None
                nodes.add(node)
    if at_risk:
        brokers = _brokers([each for each in node_of if node_of[each] in nodes])
        which = f"the node of {brokers}" if len(nodes) == 1 else f"any one of the nodes of {brokers}"
        yield Problem(
            "placement",
            "attention",
            f"losing {which} would leave {_format_names(at_risk)} without a majority",
            "run brokers on at least three nodes; raftlog then spreads the replicas by itself",
        )


def _lagging_replica_problems(
    topics: Sequence[TopicDescription], cluster: ClusterDescription
) -> Iterator[Problem]:
    behind = {
        f"{topic.name}[{each.index}]": each
        for topic in topics
        for each in topic.partitions
        if each.leader is not None and each.lagging
    }
    if behind:
        brokers = sorted({broker for each in behind.values() for broker in each.lagging})
        status = shell_command("raftlog status", cluster=_cluster_option(cluster.name))
        yield Problem(
            "behind",
            "attention",
            f"{_listed_partitions(behind, cluster)} {_is_or_are(len(behind))} under-replicated",
            f"the replicas on {_brokers(brokers)} will catch up automatically as soon as they can; "
            f"{status} shows why they lag",
        )


def _processors(groups: Iterable[GroupDescription], cluster: str) -> Iterator[Problem]:
    """Report processors that are waiting or stuck, and groups that make no progress for another reason."""
    for group in groups:
        name, processor = visible(group.name), group.processor
        inspect = shell_command("raftlog groups describe", group.name, cluster=_cluster_option(cluster))
        if processor is not None and processor.state in (WAITING, STUCK) and processor.for_s >= TROUBLE_MAX_S:
            since = format_rounded_duration(processor.for_s)
            if processor.state == WAITING:
                what = f"has been waiting out failures for {since}{_in_brackets(processor.error)}"
                do = f"fix the cause, and the processor resumes by itself; see {inspect}"
                if processor.has_tried_all:
                    what += (
                        ", and has tried every record that it can reach, so the records themselves may be bad"
                    )
                    do = (
                        "if a service is down or the function is broken, fix that; if the records are bad, "
                        f"{PASS_BAD_RECORDS}; see {inspect}"
                    )
            else:
                what = f"has been stuck in a call for {since}{_in_brackets(processor.record)}"
                do = f"find out what the call is waiting for, or set time_limit; see {inspect}"
            yield Problem("processor", "attention", f"the processor of group {name} {what}", do)
        elif group.stalled_s >= _STALL_MAX_S.get(group.presence, math.inf):
            cause, do = _cause_of_stall(group, cluster)
            what = f"group {name} has left records unread for {format_rounded_duration(group.stalled_s)}"
            yield Problem("stalled", "attention", f"{what}, {cause}", f"{do}; see {inspect}")


def _stalled_watermarks(groups: Iterable[GroupDescription], cluster: str) -> Iterator[Problem]:
    for group in groups:
        time = None if group.processor is None else group.processor.event_time
        if time is None or group.presence != RUNNING:
            continue
        holders = sorted(
            {each.waiting_for for each in time.watermarks if each.is_held_back and each.waiting_for}
        )
        if holders:
            names = ", ".join(map(visible, holders[:_LISTED_NAMES_MAX]))
            if len(holders) > _LISTED_NAMES_MAX:
                names += f" and {len(holders) - _LISTED_NAMES_MAX} more"
            inspect = shell_command("raftlog groups describe", group.name, cluster=_cluster_option(cluster))
            yield Problem(
                "watermark",
                "attention",
                f"group {visible(group.name)} receives records, but its watermark has been waiting for "
                f"{names} for over a minute, so its windows and timers produce no results",
                "if a partition is quiet, set EventTime(idle=...); if an earlier stage reads it, check that "
                "the stage is working, and has EventTime(forward=True) if you have built it by hand; "
                f"{inspect} shows the watermarks",
            )


def _late_records(groups: Iterable[GroupDescription], cluster: str) -> Iterator[Problem]:
    for group in groups:
        time = None if group.processor is None else group.processor.event_time
        if time is not None and has_many_late_records(time):
            inspect = shell_command("raftlog groups describe", group.name, cluster=_cluster_option(cluster))
            yield Problem(
                "late",
                "attention",
                f"{time.recent_late:,} of the last {time.recent_records:,} records of group "
                f"{visible(group.name)} were late",
                "raise the pipeline's lateness, or look for a producer whose clock is wrong; "
                f"{inspect} shows the watermarks",
            )


def _cause_of_stall(group: GroupDescription, cluster: str) -> tuple[str, str]:
    """Return a clause that says why a group is stalled, and the remedy."""
    processor, option = group.processor, _cluster_option(cluster)
    if group.presence == RUNNING:
        return "although it is running", "check whether its consumers hang, or do not commit their offsets"
    if group.protocol == QUEUE_PROTOCOL and group.offsets:
        delete = shell_command(
            "raftlog queues delete", group.offsets[0].topic, group=group.name, cluster=option
        )
    else:
        delete = shell_command("raftlog groups delete", group.name, cluster=option)
    do = f"start it again, or run {delete} if it is no longer needed"
    if processor is not None and processor.state == FAILED:
        return f"because its processor has failed{_in_brackets(processor.error)}", do
    if group.presence == LOST:
        return f"because its {'consumers' if processor is None else 'workers'} were killed or cut off", do
    return "and is not running", do


def _in_brackets(text: str | None) -> str:
    """Format a user's text as a remark within one line, or return an empty string if there is none."""
    if not text:
        return ""
    return f" ({visible(text[:_ERROR_CHARS_MAX])}{'…' if len(text) > _ERROR_CHARS_MAX else ''})"


def _lags(groups: Iterable[GroupDescription], lag_max: int, cluster: str) -> Iterator[Problem]:
    far = [group for group in groups if group.lag > lag_max and group.protocol != QUEUE_PROTOCOL]
    if not far:
        return
    worst = max(far, key=lambda group: group.lag)
    name = visible(worst.name)
    inspect_command = shell_command("raftlog groups describe", worst.name, cluster=_cluster_option(cluster))
    what = f"group {name} is {worst.lag:,} records behind"
    if len(far) > 1:
        what = f"{len(far)} groups are more than {lag_max:,} records behind, {name} by {worst.lag:,}"
    elif not worst.members:
        what += " and has no members"
    do = f"start more consumers, or see {inspect_command}"
    if worst.uncommitted:
        what += f" ({worst.doubt})"
        do = (
            "make its consumers commit their offsets, or the next consumers will start at the first "
            f"record; see {inspect_command}"
        )
    yield Problem("lag", "attention", what, do)


def _queues(
    queues: Iterable[QueueDescription], cluster: str = "default", groups: Iterable[GroupDescription] = ()
) -> Iterator[Problem]:
    """Report queues that have waiting tasks but no workers, and queues that hold back new tasks.

    A queue holds back new tasks when too many old, unfinished tasks are scattered among the finished ones.
    """
    # If a processor is known to have finished or died, the rules for groups say whether that is a problem.
    explained = {
        (group.offsets[0].topic, group.name)
        for group in groups
        if group.protocol == QUEUE_PROTOCOL and group.offsets and group.presence in (FINISHED, LOST)
    }
    for each in queues:
        if each.group.endswith(DEAD_LETTER_GROUP_SUFFIX):
            # This group only tracks which dead letters an operator has retried or removed, so it needs no
            # workers.
            continue
        name = f"{visible(each.topic)} of group {visible(each.group)}"
        inspect_command = shell_command(
            "raftlog queues describe", each.topic, group=each.group, cluster=_cluster_option(cluster)
        )
        if each.is_full:
            yield Problem(
                "queue",
                "attention",
                f"queue {name} has too many gaps between finished tasks, so new tasks have to wait",
                f"check why the oldest tasks do not finish: {inspect_command}",
            )
        elif (
            each.waiting
            and not each.workers
            and each.idle_s >= IDLE_S_MAX
            and (each.topic, each.group) not in explained
        ):
            delete = shell_command(
                "raftlog queues delete", each.topic, group=each.group, cluster=_cluster_option(cluster)
            )
            yield Problem(
                "queue",
                "attention",
                f"queue {name} has {_count(each.waiting, 'task')} and no workers"
                + (", and retention does not delete unfinished tasks" if each.keeps else ""),
                f"start workers, or run {delete} if the tasks are not needed",
            )


def _dead_letters(
    counts: Iterable[DeadLetterCount], queues: Iterable[QueueDescription], cluster: str
) -> Iterator[Problem]:
    """Report dead letters, once for each pair of a source topic and a dead-letter topic."""
    found: dict[tuple[str, str], Counter[str]] = {}
    for each in counts:
        found.setdefault((each.topic, each.dead_letter_topic), Counter())[each.group] += each.count
    of_queues = {each.topic: each.dead for each in queues}
    counted = {topic for topic, _ in found}
    # Brokers of release 1.1 count only the dead letters of queues, and not by group.
    for topic, count in of_queues.items():
        if count and topic not in counted:
            found[topic, name_with_suffix(topic, DEAD_LETTER_SUFFIX)] = Counter({"": count})
    for (topic, letters), by_group in found.items():
        inspect = list_dead_letters_command(topic, letters, cluster)
        what = f"{'queue' if topic in of_queues else 'topic'} {visible(topic)} has "
        what += _count(by_group.total(), "dead letter")
        named = [visible(group) for group in by_group if group]
        if named and "" not in by_group and named != [WORKERS]:
            what += f" from group{'s' if len(named) > 1 else ''} {_format_names(named)}"
        yield Problem(
            "dead", "attention", what, f"{inspect} shows why they failed; fix the cause, and retry them"
        )


# -- words ---------------------------------------------------------------------------------------------------


def list_dead_letters_command(topic: str, dead_letter_topic: str, cluster: str) -> str:
    """Return the command that lists a topic's dead letters, for a user to copy."""
    source = None if dead_letter_topic == name_with_suffix(topic, DEAD_LETTER_SUFFIX) else dead_letter_topic
    return shell_command("raftlog dead-letters list", topic, from_=source, cluster=_cluster_option(cluster))


def _cluster_option(cluster: str) -> str | None:
    """Return the value of ``--cluster`` for a suggested command, or None for the default cluster.

    Without this option, the suggested command would act on the wrong cluster.
    """
    return None if cluster == "default" else cluster


def _restore_brokers_advice(cluster: ClusterDescription, holders: Sequence[int]) -> str:
    known = {broker.id: broker for broker in cluster.brokers}
    away = [
        each
        for each in holders
        if each not in known or (known[each].state == "lost" and not known[each].is_unreachable)
    ]
    if not away:
        return "wait a few seconds for an election; if no leader is elected, check the brokers' logs"
    return (
        f"bring back {_brokers(away)} (start {_nodes_phrase(away)}, then `raftlog start`), "
        f"{_recovery_advice(cluster)}"
    )


def _recovery_advice(cluster: ClusterDescription) -> str:
    if unsaved_s(cluster) is None or (cluster.metadata is not None and cluster.metadata.leader is not None):
        return RECOVER_ADVICE
    restore = shell_command("raftlog archive restore", cluster=_cluster_option(cluster.name))
    return f"{RECOVER_ADVICE}; {restore} shows what the archive contains"


def _unresponsive_phrase(ids: Sequence[int]) -> str:
    return f"{_brokers(ids)} {'does' if len(ids) == 1 else 'do'} not answer"


def _nodes_phrase(brokers: Sequence[int]) -> str:
    return "its node" if len(brokers) == 1 else "their nodes"


def _is_or_are(count: int) -> str:
    return "is" if count == 1 else "are"


def _brokers(ids: Sequence[int]) -> str:
    return f"broker{'s' if len(ids) > 1 else ''} {_format_names(map(str, ids))}"


def _count(number: int, what: str) -> str:
    return f"{number} {what}{'' if number == 1 else 's'}"


def _listed_partitions(names: Collection[str], cluster: ClusterDescription) -> str:
    """Format a list of partition names for a message.

    As in the summary, internal partitions are only counted, unless all of the partitions are internal.
    """
    internal = {f"{topic.name}[{each.index}]" for topic in cluster.internal for each in topic.partitions}
    others = [name for name in names if name not in internal]
    if 0 < len(others) < len(names):
        return f"{_format_names(others)} (and {_count(len(names) - len(others), 'internal partition')})"
    return _format_names(names)


def _format_names(names: Iterable[str]) -> str:
    names = list(names)
    more = len(names) - _LISTED_NAMES_MAX
    return ", ".join(names[:_LISTED_NAMES_MAX]) + (f" and {more} more" if more > 0 else "")


# -- asking --------------------------------------------------------------------------------------------------


def check(log: HasProcessClient, lag_max: int = LAG_MAX, timeout: float = 10.0) -> Health:
    """Fetch the descriptions of a cluster and evaluate its health. See :func:`raftlog.health`."""
    cluster, topics = look_at(log, timeout)
    groups, queues, dead_letters = readers_of(log, cluster, timeout)
    deployments = check_deployments(log, cluster, topics, timeout)
    return judge(cluster, topics, groups, lag_max, queues, dead_letters, deployments)


def check_deployments(
    log: HasProcessClient, cluster: ClusterDescription, topics: Sequence[TopicDescription], timeout: float
) -> list[Problem]:
    """Return the problems of the cluster's deployments, given its current description."""
    if cluster.metadata is not None and cluster.metadata.leader is None:
        return []  # the supervisor would only wait for the metadata, which is reported as the cause
    found = find_deployment_problems(log._connected().cluster.bootstrap, topics, timeout)
    return [Problem("deployment", "attention", what, do) for what, do in found]


def look_at(log: HasProcessClient, timeout: float) -> tuple[ClusterDescription, list[TopicDescription]]:
    """Query all brokers, and return descriptions of the cluster and its topics.

    Brokers that do not respond in time are described as lost.

    Raises:
        ConnectionLost, RequestTimeout: No broker responds.
    """
    client = log._connected()
    return client.io.call(Admin(client.cluster).survey(timeout))


class Readers(NamedTuple):
    """Everything that reads from a cluster, and the records that it has failed to process."""

    groups: list[GroupDescription]
    queues: list[QueueDescription]
    dead_letters: list[DeadLetterCount]


def readers_of(log: HasProcessClient, cluster: ClusterDescription, timeout: float) -> Readers:
    """Describe the groups, queues and dead letters of the cluster, given its current description.

    Whatever a broker does not report in time is omitted. The health check reports that broker separately.
    """
    client = log._connected()
    groups: list[GroupDescription] = []
    if _has_coordinators(cluster):
        groups = client.io.call(_describe_groups(GroupAdmin(client.cluster), timeout))
    return client.io.call(survey_readers(client.cluster, cluster, groups, timeout))


async def survey_readers(
    client: ClusterClient, cluster: ClusterDescription, groups: list[GroupDescription], timeout: float
) -> Readers:
    """Describe the queues and dead letters of the cluster, and add the status of each of ``groups``."""
    queues, letters = await asyncio.gather(
        QueueAdmin(client).survey(cluster, timeout), count_dead_letters(client, timeout)
    )
    if _has_coordinators(cluster):
        groups = await with_all_statuses(client, groups, queues, letters, timeout)
    return Readers(groups, queues, letters.counts)


def _has_coordinators(cluster: ClusterDescription) -> bool:
    absent = {None, *(broker.id for broker in cluster.brokers if broker.is_unreachable)}
    return all(each.leader not in absent for topic in cluster.internal for each in topic.partitions)


async def _describe_groups(groups: GroupAdmin, timeout: float) -> list[GroupDescription]:
    described: list[GroupDescription] = []
    slots = asyncio.Semaphore(_CONCURRENT_GROUPS_MAX)

    async def describe(name: str) -> None:
        async with slots:
            try:
                described.append(await groups.describe_group(name))
            except RaftlogError:
                return  # the group was just deleted, or its coordinator's partition has no leader

    with contextlib.suppress(TimeoutError, RaftlogError):
        async with asyncio.timeout(timeout):
            await asyncio.gather(*map(describe, await groups.groups()))
    return sorted(described, key=lambda group: group.name)
