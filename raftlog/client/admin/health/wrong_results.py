"""Health rules for results that may be wrong although nothing has failed."""

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

from raftlog.client.admin.descriptions import QUEUE_PROTOCOL, GroupDescription, TopicDescription
from raftlog.client.admin.health.report import Problem
from raftlog.client.admin.health.survey import Survey
from raftlog.client.admin.losses import LossDescription
from raftlog.client.cluster.coordinators import GROUPS_TOPIC, TRANSACTIONS_TOPIC
from raftlog.errors import ConfigError
from raftlog.model.losses import DAMAGED, recovery_advice
from raftlog.model.table_findings import TABLES_PREFIX, parse_findings, parse_long_history
from raftlog.model.worker_status import REMEMBERED_S
from raftlog.util.commands import shell_command
from raftlog.util.units import format_rounded_duration
from raftlog.util.visible import visible

_TABLE_FINDINGS: Final = {
    "possibly_erased": (
        "has stored nulls from Debezium that may have erased unchanged values",
        "set REPLICA IDENTITY FULL on the source table, and send the affected rows again",
    ),
    "sibling_values": (
        "has put values into sibling columns such as price__double, because their type has changed",
        "include the sibling columns in your queries, or give the pipeline a schema",
    ),
    "dropped_siblings": (
        "has a transformation that drops sibling columns such as price__double, so their values are lost",
        "return those columns too, or give the pipeline a schema",
    ),
    "unmatched_keys": (
        "has written rows whose record key differs from their key column, so no tombstone can delete them",
        "give each record the value of the key column as its key",
    ),
    "missed_tombstones": (
        "has missed tombstones that compaction removed unread, so deleted rows may stay in its tables",
        "drop the tables, run the pipeline again, and raise the topic's delete_retention_ms",
    ),
}


def stored_losses(survey: Survey) -> Iterator[Problem]:
    """Report each data loss that is recorded in the cluster's metadata, and that no user has acknowledged
    yet.
    """
    for loss in survey.cluster.losses or ():
        problem = explain_loss(loss, survey.cluster.name)
        acknowledge = acknowledge_command([loss], survey.cluster.name)
        yield Problem(problem.kind, problem.severity, problem.what, f"{problem.do}; then run {acknowledge}")


def explain_loss(loss: LossDescription, cluster: str) -> Problem:
    """Turn a report of lost data into a Problem with its remedy. The caller appends the command that
    acknowledges the report.
    """
    group = f"group {visible(loss.group)}" if loss.group else "another group"
    since = f"since {datetime.fromtimestamp(loss.start_ms / 1000, UTC):%Y-%m-%d %H:%M} UTC"

    if loss.cause == DAMAGED:
        what = visible(loss.what) or "further partitions have lost records"
        topic = loss.topic
        points = shell_command("raftlog archive points", topic=topic or None, cluster=cluster)
        do = (
            "readers get any of the records that become readable again; if you need the others and the "
            f"cluster has an archive, look for a restore point with {points}"
        )
        if topic in (GROUPS_TOPIC, TRANSACTIONS_TOPIC):
            do = (
                "groups may repeat records, open transactions are aborted, and log.once may write an id twice"
            )
        return Problem("missing", "attention", f"{what} ({since})", do)

    # Only a report of skipped records has a count. The remaining causes are findings of writes to tables.
    if loss.records is not None:
        what = f"{group} has skipped up to {loss.records:,} records that were deleted unread ({since})"
        return Problem("skipped", "attention", what, _skipped_advice(loss.group or "GROUP", cluster))

    # A newer raftlog release may report a cause that this release does not know. Use a generic message for
    # such a cause.
    what, do = _TABLE_FINDINGS.get(loss.cause, (f"has reported {visible(loss.cause)}", "see its log"))
    return Problem("table", "attention", f"the table pipeline of {group} {what} ({since})", do)


def _skipped_advice(group: str, cluster: str) -> str:
    # A restored topic does not move a processor back, because the processor would repeat its outputs.
    rewind = shell_command("raftlog groups rewind", group, to_point="POINT", cluster=cluster)
    return (
        f"its results lack those records; {recovery_advice('TOPIC', cluster)}, and after those {rewind}, "
        "which repeats the outputs since that point. To prevent this, keep the group from falling behind, or "
        "raise the topic's retention (for the tombstones of a compacted topic, delete_retention_ms)"
    )


def acknowledge_command(losses: Sequence[LossDescription], cluster: str) -> str:
    """Return the command that acknowledges these losses, for a user to copy."""
    return shell_command("raftlog acknowledge", *(each.id for each in losses), cluster=cluster)


def unstored_skipped_records(survey: Survey) -> Iterator[Problem]:
    """Report skipped records that ``stored_losses`` does not cover.

    These losses could not be recorded in the cluster's metadata, for example because it had no leader.
    """
    counts = [
        (group.name, group.processor.skipped - group.processor.skipped_stored)
        for group in survey.groups
        if group.processor is not None
    ]

    # If the cluster records data losses in its metadata, the rule ``stored_losses`` already reports the
    # records that queues have skipped. Check the queues here only if that list of losses is unavailable,
    # because the metadata has no leader.
    queues = survey.queues if survey.cluster.losses is None else ()
    processors = {group.name for group in survey.groups if group.protocol == QUEUE_PROTOCOL}
    # A plain queue that is protected from retention loses tasks only if a user deletes them on purpose.
    counts += [
        (queue.group, queue.skipped) for queue in queues if queue.group in processors or not queue.keeps
    ]

    for group, count in counts:
        if count > 0:
            what = f"group {visible(group)} has skipped up to {count:,} records that were deleted unread"
            yield Problem("skipped", "attention", what, _skipped_advice(group, survey.cluster.name))


def unstored_table_findings(survey: Survey) -> Iterator[Problem]:
    """Report warnings about possibly wrong values in tables that ``stored_losses`` does not cover.

    These warnings could not be stored in the cluster's metadata, and exist only in a group's committed
    offsets.
    """
    for group in survey.groups:
        for kind, found_at_s in parse_findings(
            (offset.metadata for offset in group.offsets), only_unstored=True
        ).items():
            if time.time() - found_at_s < REMEMBERED_S:
                what, do = _TABLE_FINDINGS[kind]
                yield Problem(
                    "table", "attention", f"the table pipeline of group {visible(group.name)} {what}", do
                )


def long_table_histories(survey: Survey) -> Iterator[Problem]:
    """Report pipelines whose writes are slow because their table has too many versions."""
    for group in survey.groups:
        # While a pipeline's table has too many versions, the pipeline keeps writing a timestamped report into
        # the metadata of its committed offsets. Only recent reports count, because an old one may be from a
        # pipeline that has stopped or now writes to another table.
        reports = filter(None, (parse_long_history(offset.metadata) for offset in group.offsets))
        if any(time.time() - report.seen_s < REMEMBERED_S for report in reports):
            yield Problem(
                "table_history",
                "attention",
                f"group {visible(group.name)} writes to a table with so many versions that its writes are "
                "slow",
                'pass keep_history="1h" to write_iceberg or write_delta, which deletes older versions; if '
                "you already do, shorten that duration or raise the stream's max_seconds",
            )


def unmatched_inputs(survey: Survey) -> Iterator[Problem]:
    """Report joins that have never matched, and optional fields that have never had a value."""
    for group in survey.groups:
        if group.processor is not None and group.processor.doubt:
            yield Problem(
                "unmatched",
                "attention",
                f"in group {visible(group.name)}, {visible(group.processor.doubt)}",
                "correct the program or its input; this report ends at the first match or value",
            )


def expiring_tombstones(survey: Survey) -> Iterator[Problem]:
    """Report pipelines that write to a table, and lag so far that compaction may remove tombstones before
    they are read.
    """
    by_name = {topic.name: topic for topic in survey.topics}
    for group in survey.groups:
        yield from _expiring_tombstones(group, by_name)


def _expiring_tombstones(group: GroupDescription, topics: dict[str, TopicDescription]) -> Iterator[Problem]:
    """Report the compacted topics in which this table pipeline has left records unread for more than half the
    time for which tombstones are kept. A missed tombstone leaves a deleted row in the table.
    """
    for name, seconds in _unread_s_by_topic(group, topics).items():
        from raftlog.config import TopicConfig  # imported lazily, because it imports pydantic

        with suppress(ConfigError):  # the topic may have settings from a newer release
            config = TopicConfig.model_validate(topics[name].config)
            retention_s = config.delete_retention_ms / 1000
            if config.is_compacted and seconds > retention_s / 2:
                yield Problem(
                    "tombstones",
                    "attention",
                    f"group {visible(group.name)} has left records of {visible(name)} unread for "
                    f"{format_rounded_duration(seconds)}, and tombstones are removed after "
                    f"{format_rounded_duration(retention_s)}, so deleted rows may stay in its tables",
                    "run the pipeline, or raise the topic's delete_retention_ms",
                )


def _unread_s_by_topic(group: GroupDescription, topics: dict[str, TopicDescription]) -> dict[str, float]:
    """Return for how many seconds a pipeline that writes to a table has left each topic's records unread."""
    waited_s: dict[str, float] = {}
    for offset in group.offsets:
        # Offsets with this prefix were committed by a write to a table.
        if offset.oldest_s and offset.metadata.startswith(TABLES_PREFIX) and offset.topic in topics:
            # ``oldest_s`` is the age of the oldest unread record, and ``stalled_s`` is how long the group has
            # made no progress. The shorter one counts, so a pipeline that is working through old records is
            # not reported.
            waited_s[offset.topic] = max(
                waited_s.get(offset.topic, 0.0), min(offset.oldest_s, group.stalled_s)
            )
    return waited_s


def forgotten_task_ids(survey: Survey) -> Iterator[Problem]:
    """Report queues that have too many task ids to remember all of them."""
    for topic in survey.topics:
        if count := sum(partition.forgets_task_ids for partition in topic.partitions):
            yield Problem(
                "ids",
                "attention",
                f"queue {visible(topic.name)} has no room for more task ids in {count} of its partitions, so "
                "it forgets those of finished tasks early, and a repeated put can run a task twice",
                "add partitions to the queue's topic",
            )
