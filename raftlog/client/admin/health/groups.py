"""Health rules for consumer groups and processors."""

import math
from collections.abc import Iterator
from typing import Final

from raftlog.client.admin.descriptions import (
    QUEUE_PROTOCOL,
    GroupDescription,
    GroupOffsetDescription,
    ProcessorDescription,
)
from raftlog.client.admin.event_time import has_many_late_records
from raftlog.client.admin.health.phrases import format_names, in_brackets
from raftlog.client.admin.health.report import Problem
from raftlog.client.admin.health.survey import Survey
from raftlog.client.admin.stages import by_pipeline, describe_leftover_records
from raftlog.model.mirror_notes import mirrored_topic
from raftlog.model.pipeline_layout import pipeline_of, stage_of
from raftlog.model.state_records import MOVE_PREFIX, REPLAY_EFFECTS
from raftlog.model.time_status import explain_lateness
from raftlog.model.worker_status import ABANDONED, FAILED, LOST, RUNNING, STOPPED, STUCK, WAITING
from raftlog.util.units import format_rounded_duration
from raftlog.util.visible import visible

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
BACKLOG_MAX_S: Final = 300.0
"""The health check reports a backlog if a running pipeline stage has left a record unread in an internal
topic for this many seconds.
"""
_STALL_MAX_S: Final[dict[str | None, int]] = {
    LOST: LOST_STALL_MAX_S,
    RUNNING: RUNNING_STALL_MAX_S,
    STOPPED: STOPPED_STALL_MAX_S,
}
"""The limit for each value of ``GroupDescription.presence``. A finished or abandoned group has none."""


def stalled_groups(survey: Survey) -> Iterator[Problem]:
    """Report processors that are waiting or stuck, and groups that make no progress for another reason."""
    for group in survey.groups:
        name = visible(group.name)
        processor = group.processor
        inspect = survey.command("raftlog groups describe", group.name)
        if processor is not None and processor.state in (WAITING, STUCK) and processor.for_s >= TROUBLE_MAX_S:
            what, do = _trouble_of(processor)
            yield Problem(
                "processor", "attention", f"the processor of group {name} {what}", f"{do}; see {inspect}"
            )
        elif group.stalled_s >= _STALL_MAX_S.get(group.presence, math.inf):
            cause, do = _cause_of_stall(group, survey)
            lapse = "has not copied from Kafka" if mirrored_topic(group.name) else "has left records unread"
            what = f"group {name} {lapse} for {format_rounded_duration(group.stalled_s)}"
            yield Problem("stalled", "attention", f"{what}, {cause}", f"{do}; see {inspect}")


def _trouble_of(processor: ProcessorDescription) -> tuple[str, str]:
    """Return a clause that says what a waiting or stuck processor is doing, and the remedy."""
    since = format_rounded_duration(processor.for_s)
    if processor.state != WAITING:
        what = f"has been stuck in a call for {since}{in_brackets(processor.record)}"
        return what, "find out what the call is waiting for, or set time_limit"

    failing = "a call" if processor.record is None else f"the call for {visible(processor.record)}"
    what = f"has been repeating {failing} for {since}{in_brackets(processor.error)}"
    remedy = "fix the cause, and the processor resumes by itself"
    if processor.skip_argument is None:
        return what, remedy
    return what, f"{remedy}; if the record is bad, pass {visible(processor.skip_argument)}"


def _cause_of_stall(group: GroupDescription, survey: Survey) -> tuple[str, str]:
    """Return a clause that says why a group is stalled, and the remedy."""
    processor = group.processor
    moving_stage = _stage_that_is_moving(group, survey)
    if moving_stage is not None:
        error = "" if processor is None else in_brackets(processor.error)
        return (
            f"because the move of group {visible(moving_stage)} to more partitions has not finished{error}",
            "if the number of moved records does not rise, read the workers' log and restart the pipeline, "
            "which continues the move",
        )

    # ``presence`` says whether the group has readers, or else how the last one ended.
    if group.presence == RUNNING and mirrored_topic(group.name):
        return "although it is running", "look for a transaction that has stayed open in Kafka's topic"
    if group.presence == RUNNING:
        return "although it is running", "check whether its consumers hang, or do not commit their offsets"

    do = f"start it again, or run {_delete_command(group, survey)} if it is no longer needed"
    if processor is not None and processor.state == FAILED:
        return f"because its processor has failed{in_brackets(processor.error)}", f"fix the cause and {do}"
    if group.presence == LOST:
        return f"because its {'consumers' if processor is None else 'workers'} were killed or cut off", do
    return "and is not running", do


def _stage_that_is_moving(group: GroupDescription, survey: Survey) -> str | None:
    """Return the name of a stage of the group's pipeline that is moving its state to more partitions, if any.

    A stage marks the move in the metadata of its committed offsets. All stages are checked, because a move
    also pauses the stages before the one that grows.
    """
    stages = next(pipeline for pipeline in by_pipeline(survey.groups) if group in pipeline)
    for stage in stages:
        if any(offset.metadata.startswith(MOVE_PREFIX) for offset in stage.offsets):
            return stage.name
    return None


def _delete_command(group: GroupDescription, survey: Survey) -> str:
    """Return the command that deletes a consumer group, or the queue through which a processor reads."""
    if group.protocol == QUEUE_PROTOCOL and group.offsets:
        return survey.command("raftlog queues delete", group.offsets[0].topic, group=group.name)
    return survey.command("raftlog groups delete", group.name)


def stalled_watermarks(survey: Survey) -> Iterator[Problem]:
    """Report running processors whose watermark is held back by one of their inputs."""
    for group in survey.groups:
        event_time = None if group.processor is None else group.processor.event_time
        if event_time is None or group.presence != RUNNING:
            continue

        awaited_inputs = sorted(
            {
                watermark.waiting_for
                for watermark in event_time.watermarks
                if watermark.is_held_back and watermark.waiting_for
            }
        )
        if awaited_inputs:
            names = format_names(map(visible, awaited_inputs))
            inspect = survey.command("raftlog groups describe", group.name)
            yield Problem(
                "watermark",
                "attention",
                f"group {visible(group.name)} receives records, but its watermark has been waiting for "
                f"{names} for over a minute, so its windows and timers produce no results",
                "if a partition is quiet, set EventTime(idle=...); if an earlier stage reads it, check that "
                "the stage is working, and has EventTime(forward=True) if you have built it by hand; "
                f"{inspect} shows the watermarks",
            )


def late_records(survey: Survey) -> Iterator[Problem]:
    """Report processors for which many of the recent records were late."""
    for group in survey.groups:
        event_time = None if group.processor is None else group.processor.event_time
        if event_time is not None and has_many_late_records(event_time):
            inspect = survey.command("raftlog groups describe", group.name)
            remedy = "raise the pipeline's lateness, or"
            if event_time.late_by_ms:
                extent = explain_lateness(
                    event_time.late_by_ms, event_time.least_lateness_ms, event_time.has_idle
                )
                remedy = f"they were {extent}; also"
            yield Problem(
                "late",
                "attention",
                f"{event_time.recent_late:,} of the last {event_time.recent_records:,} records of group "
                f"{visible(group.name)} were late",
                f"{remedy} look for a producer whose clock is wrong; {inspect} shows the watermarks",
            )


def scattered_keys(survey: Survey) -> Iterator[Problem]:
    """Report processors in which records with equal keys arrive in different partitions."""
    for stages in by_pipeline(survey.groups):
        if any(stage.processor is not None and stage.processor.has_scattered_keys for stage in stages):
            yield Problem(
                "keys",
                "attention",
                f"equal keys do not meet in group {visible(stages[0].name)}, so its results are incomplete: "
                "its sources are partitioned differently, or one of them has gained partitions",
                "pass raftlog.regroup(topic) in place of each source topic, and run "
                + survey.command("raftlog groups rewind", stages[0].name, to="earliest")
                + f"; {REPLAY_EFFECTS}",
            )


def _advice_if_ahead_in_replay(group: GroupDescription, partition: int) -> str | None:
    """Return advice if the partition waits for a slower one in a replay, so its own speed does not matter."""
    time = None if group.processor is None else group.processor.event_time
    if time is None:
        return None

    for watermark in time.watermarks:
        if watermark.partition == partition and watermark.waiting_for and watermark.is_ahead:
            return (
                f"the group is ahead in a replay and waits for {visible(watermark.waiting_for)}, so add "
                "workers to the stage that reads that partition, or make its function faster"
            )
    return None


def backlogs(survey: Survey) -> Iterator[Problem]:
    """Report pipeline stages that are falling behind, and removed stages that left unprocessed records."""
    group_names = {group.name for group in survey.groups}
    for group in survey.groups:
        # Only the internal topics between a pipeline's stages matter here. Such a topic is left over if the
        # stage that wrote it no longer has a group.
        internal = [offset for offset in group.offsets if pipeline_of(offset.topic) is not None]
        of_removed_stages = {
            offset.topic for offset in internal if offset.lag and stage_of(offset.topic) not in group_names
        }
        for topic in sorted(of_removed_stages):
            yield Problem("backlog", "attention", *describe_leftover_records(topic, survey.cluster.name))

        if group.presence == RUNNING:
            between_stages = [offset for offset in internal if offset.topic not in of_removed_stages]
            yield from _backlog_of_stage(group, between_stages, survey)


def _backlog_of_stage(
    group: GroupDescription, offsets: list[GroupOffsetDescription], survey: Survey
) -> Iterator[Problem]:
    """Report a running stage that has left a record unread for too long in one of these partitions."""
    oldest = max(offsets, key=lambda offset: offset.oldest_s or 0.0, default=None)
    if oldest is None or (oldest.oldest_s or 0.0) < BACKLOG_MAX_S:
        return

    backlog = sum(offset.lag or 0 for offset in offsets)
    # A stage that is ahead in a replay waits for a slower input on purpose, and gets other advice.
    do = _advice_if_ahead_in_replay(group, oldest.partition) or (
        "the topic grows until the stage catches up, so add workers or make its function faster"
    )
    yield Problem(
        "backlog",
        "attention",
        f"group {visible(group.name)} has a backlog of up to {backlog:,} "
        f"regrouped records, of which the oldest has been in {oldest.topic} for "
        f"{format_rounded_duration(oldest.oldest_s or 0.0)}",
        f"{do}; see {survey.command('raftlog groups describe', group.name)}",
    )


def lagging_groups(survey: Survey) -> Iterator[Problem]:
    """Report the consumer groups that are too far behind, as one problem that names the worst of them.

    A processor that reads through a task queue is also listed as a group, with its waiting and running tasks
    as the lag. Such groups are left out here. Queues have their own rules, in ``health.queues``.
    """
    lag_max = survey.lag_max
    far_behind = [
        group
        for group in survey.groups
        if group.lag > lag_max and group.protocol != QUEUE_PROTOCOL and group.presence != ABANDONED
    ]
    if not far_behind:
        return

    worst = max(far_behind, key=lambda group: group.lag)
    name = visible(worst.name)
    inspect_command = survey.command("raftlog groups describe", worst.name)
    what = f"group {name} is {worst.lag:,} offsets behind"
    if len(far_behind) > 1:
        what = f"{len(far_behind)} groups are more than {lag_max:,} offsets behind, {name} by {worst.lag:,}"
    elif not worst.members:
        what += " and has no members"

    farthest = max(worst.offsets, key=lambda offset: offset.lag or 0, default=None)
    do = f"start more consumers, or see {inspect_command}"
    if mirrored_topic(worst.name):
        do = f"if the mirror is running but does not catch up with Kafka, add workers; see {inspect_command}"
    # A group that is ahead in a replay waits for a slower input on purpose, so more consumers would not help.
    elif farthest is not None and (advice := _advice_if_ahead_in_replay(worst, farthest.partition)):
        do = f"{advice}; see {inspect_command}"
    elif worst.uncommitted and worst.processor is None:  # A processor commits by itself.
        # In partitions without a committed offset, the lag counts from the first record. ``doubt`` is a
        # remark that says so, such as "not committed".
        what += f" ({worst.doubt})"
        do = (
            "make its consumers commit their offsets, or the next consumers will start at the first "
            f"record; see {inspect_command}"
        )
    yield Problem("lag", "attention", what, do)
