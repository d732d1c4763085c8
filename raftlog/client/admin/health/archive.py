"""Health rules for the archive."""

import time
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final

from raftlog.client.admin.descriptions import ClusterDescription
from raftlog.client.admin.health.phrases import brokers_phrase, counted, format_names
from raftlog.client.admin.health.report import Problem, Severity
from raftlog.client.admin.health.survey import Survey
from raftlog.client.admin.pending_losses import ABSENT
from raftlog.model.volume import LISTED_VOLUMES_MAX, LISTED_VOLUMES_WARNING
from raftlog.util.units import format_rounded_duration
from raftlog.util.visible import visible

UNSAVED_MAX_S: Final = 60
"""The archive is reported as a problem if it lags behind the acknowledged writes by more than this time."""
UNSAVED_FAILING_S: Final = 600


def archive_faults(survey: Survey) -> Iterator[Problem]:
    """Report problems with the archive: a takeover by another cluster, lag, lost objects and write errors."""
    cluster = survey.cluster
    taken_by = next((broker.archive_taken_by for broker in cluster.brokers if broker.archive_taken_by), "")
    if taken_by:
        what = f"cluster {taken_by} has taken over the archive, so this cluster no longer accepts records"
        yield Problem(
            "archive",
            "failing",
            what,
            f"{survey.command('raftlog archive status')} lists the records that only this cluster has, and "
            f"{survey.command('raftlog shutdown', force=True)} stops it",
        )
        return

    yield from _archive_lag(survey)
    yield from _archive_losses(cluster)
    yield from _archive_write_errors(cluster)


def _archive_lag(survey: Survey) -> Iterator[Problem]:
    """Report acknowledged records that have not reached the archive."""
    cluster = survey.cluster
    absent_files = _absent_files_advice(survey)
    # This is how many seconds of acknowledged writes the archive lacks, or None if there is no archive.
    lacking_s = unsaved_s(cluster)
    if lacking_s is not None and lacking_s > UNSAVED_MAX_S:
        what = (
            f"the archive lacks the records acknowledged in the last {format_rounded_duration(lacking_s)}"
            f"{_takeover_warning(cluster)}"
        )
        severity: Severity = "failing" if lacking_s > UNSAVED_FAILING_S else "attention"
        cause = absent_files or "see the brokers' logs for the cause"
        yield Problem("archive", severity, what, f"these records would be lost if all disks failed; {cause}")

    partitions_left_out = max((broker.left_out for broker in cluster.brokers), default=0)
    if partitions_left_out:
        what = (
            f"the archive lacks the newest records of {counted(partitions_left_out, 'partition')} "
            "with no leader or with a damaged log"
        )
        yield Problem(
            "archive", "attention", what, absent_files or "bring back their brokers, or resolve the damage"
        )


def _absent_files_advice(survey: Survey) -> str:
    """Return the advice for partitions whose archiving waits for an absent file, or an empty string."""
    names = [
        f"{topic.name}[{partition.index}]"
        for topic in survey.topics
        for partition in topic.partitions
        if any(loss.cause == ABSENT for loss in partition.pending_losses)
    ]
    if not names:
        return ""
    return (
        f"archiving is waiting for a file of {format_names(names)} that no replica has, so put the file "
        f"back, or give up its records with {survey.command('raftlog accept-loss')}"
    )


def _archive_write_errors(cluster: ClusterDescription) -> Iterator[Problem]:
    """Report the brokers that cannot write to the archive."""
    fault_by_broker = {broker.id: broker.archive_fault for broker in cluster.brokers if broker.archive_fault}
    if fault_by_broker:
        first_fault = next(iter(fault_by_broker.values()))
        what = f"{brokers_phrase(list(fault_by_broker))} cannot write to the archive ({first_fault})"
        do = (
            "older records stay on disk in the meantime; run `raftlog archive check URL` on that node "
            "for details"
        )
        yield Problem("archive", "attention", what, do)


def long_volume_lists(survey: Survey) -> Iterator[Problem]:
    """Report topics in which a partition has almost the maximum number of volumes (files of archived
    records).
    """
    for topic in survey.topics:
        longest = max((partition.listed_volumes for partition in topic.partitions), default=0)
        if longest < LISTED_VOLUMES_WARNING:
            continue
        if longest >= LISTED_VOLUMES_MAX:
            consequence = "so its new records stay on the brokers' disks"
        else:
            consequence = f"and archiving pauses at {LISTED_VOLUMES_MAX:,}"
        yield Problem(
            "volumes",
            "attention",
            f"a partition of topic {visible(topic.name)} lists {longest:,} archived files, {consequence}",
            "shorten the topic's retention, or continue in a new topic",
        )


def archive_problems(cluster: ClusterDescription) -> Iterator[Problem]:
    """Return only the archive's problems, for ``raftlog archive status`` and the web console."""
    return archive_faults(Survey(cluster))


def unsaved_s(cluster: ClusterDescription) -> int | None:
    """Return how many seconds the archive lags behind the acknowledged writes, or None if there is no
    archive.

    Writes acknowledged in that period would be lost if all disks failed now. If no broker knows when the last
    cluster snapshot was archived (see :func:`knows_cut`), the real lag may be larger than the result.
    """
    ages = [
        (broker.unsaved_s, broker.knows_no_cut) for broker in cluster.brokers if broker.unsaved_s is not None
    ]
    if knows_cut(cluster):
        # One broker that knows of a recent cut proves that the archive has it, so the smallest age counts.
        return min(age_s for age_s, is_since_start in ages if not is_since_start)
    return max((age_s for age_s, _ in ages), default=None)


def knows_cut(cluster: ClusterDescription) -> bool:
    """Return whether any broker knows when the last cut (a snapshot of the cluster) was saved to the archive.

    After all brokers have restarted, this is False until the next cut completes.
    """
    return any(broker.unsaved_s is not None and not broker.knows_no_cut for broker in cluster.brokers)


def _takeover_warning(cluster: ClusterDescription) -> str:
    """Return a clause for a message, which warns that another cluster may have taken over the archive.

    If nothing new appears in the archive, a cluster that starts elsewhere assumes that this cluster has
    stopped, and becomes the archive's owner. This cluster finds out only when it can reach the object store
    again.
    """
    known = [broker.archive_claimed_s for broker in cluster.brokers if broker.archive_claimed_s is not None]
    if not known:
        return ", and another cluster may have taken over the archive, possibly before this cluster started"
    since = datetime.fromtimestamp(time.time() - min(known), UTC)
    return f", and another cluster may have taken over the archive since {since:%Y-%m-%d %H:%M:%S} UTC"


def _archive_losses(cluster: ClusterDescription) -> Iterator[Problem]:
    """Report objects that have disappeared from the archive, and obsolete objects that brokers cannot
    delete.
    """
    missing = sorted({what for broker in cluster.brokers for what in broker.archive_missing})
    if missing:
        do = (
            "brokers re-upload the data that is still on disk; find out what deletes or changes objects "
            "in the archive"
        )
        yield Problem("archive", "attention", f"the archive has lost {format_names(missing)}", do)

    rewritten = sorted({what for broker in cluster.brokers for what in broker.archive_rewritten})
    if rewritten:
        what = f"the archive had lost {format_names(rewritten)}, which brokers have uploaded again"
        do = "find out what deletes or changes objects in the archive, such as a lifecycle rule"
        yield Problem("archive", "attention", what, do)

    deletion_error = next(
        (broker.archive_unremoved for broker in cluster.brokers if broker.archive_unremoved), ""
    )
    if deletion_error:
        what = f"obsolete objects cannot be deleted from the archive ({deletion_error})"
        do = "allow the brokers to delete objects in the archive; run `raftlog archive check URL` for details"
        yield Problem("archive", "attention", what, do)
