"""Presents the stages of a pipeline with ``regroup`` as one pipeline, and finds problems between them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from raftlog.client.admin.descriptions import GroupDescription
from raftlog.errors import ConfigError
from raftlog.record.state_records import (
    REGROUPED_SUFFIX,
    REPLAY_EFFECTS,
    pipeline_of,
    pipeline_of_stage,
    stage_of,
)
from raftlog.record.worker_status import FAILED, LOST, RUNNING, STUCK, WAITING
from raftlog.util.units import format_rounded_duration
from raftlog.util.visible import shell_command, visible

BACKLOG_MAX_S: Final = 300.0
"""A running stage has a backlog if its oldest unread record has been in an internal topic for this long."""
_TROUBLE: Final = (FAILED, LOST, STUCK, WAITING)


def stages_in(topics: Iterable[str], pipeline: str) -> list[str]:
    """Return the groups of a pipeline's earlier stages, given the names of all topics."""
    return sorted(stage_of(name) for name in topics if pipeline_of(name) == pipeline)


def reject_stage(group: object, command: str) -> None:
    """Raise ConfigError if the group is an earlier stage, and suggest the command for its pipeline."""
    if isinstance(group, str) and (pipeline := pipeline_of_stage(group)):
        raise ConfigError(
            f"group {group!r} is a stage of the pipeline {pipeline!r}, and cannot be changed by itself",
            hint=f"use {shell_command(command, pipeline)}",
        )


def by_pipeline(groups: Sequence[GroupDescription]) -> list[list[GroupDescription]]:
    """Return a list for each pipeline: the group that the user has named, and then its earlier stages."""
    read = {each.topic for group in groups for each in group.offsets}
    found = {group.name: [group] for group in groups}
    for group in groups:
        topic = group.name + REGROUPED_SUFFIX
        if topic in read and (pipeline := pipeline_of(topic)) in found:
            found[str(pipeline)] += found.pop(group.name)
    return list(found.values())


def processor_state(stages: Sequence[GroupDescription]) -> str | None:
    """Return the state of the stage that is worst off, or None if no stage has a processor."""
    states = [each.processor.state for each in stages if each.processor is not None]
    return next((each for each in (*_TROUBLE, "working", *states) if each in states), None)


def _command(command: str, group: str, cluster: str, **options: str) -> str:
    option = None if cluster == "default" else cluster
    return shell_command(command, group, **options, cluster=option)


def describe_kept(topic: str, cluster: str = "default") -> tuple[str, str]:
    """Return the problem and the remedy for an internal topic that has outlived its stage."""
    return (
        f"group {pipeline_of(topic)} has unprocessed records in {topic}, whose stage was removed before "
        "they were finished",
        f"to process them, run a version that has the regroup {stage_of(topic).rpartition('.')[2]!r} again; "
        f"to drop them, run {_command('raftlog topics delete', topic, cluster)}",
    )


def backlogs(groups: Sequence[GroupDescription], cluster: str) -> Iterator[tuple[str, str]]:
    """Yield the problem and the remedy for each stage that does not keep up, or has left records behind."""
    names = {group.name for group in groups}
    for group in groups:
        internal = [each for each in group.offsets if pipeline_of(each.topic) is not None]
        kept = {each.topic for each in internal if each.lag and stage_of(each.topic) not in names}
        for topic in sorted(kept):
            yield describe_kept(topic, cluster)
        internal = [each for each in internal if each.topic not in kept]
        oldest = max(internal, key=lambda each: each.oldest_s or 0.0, default=None)
        if group.presence == RUNNING and oldest is not None and (oldest.oldest_s or 0.0) >= BACKLOG_MAX_S:
            yield (
                f"group {visible(group.name)} has a backlog of up to {sum(each.lag for each in internal):,} "
                f"regrouped records, of which the oldest has been in {oldest.topic} for "
                f"{format_rounded_duration(oldest.oldest_s or 0.0)}",
                "the topic grows until the stage catches up, so add workers or make its function faster; "
                f"see {_command('raftlog groups describe', group.name, cluster)}",
            )


def scattered_keys(groups: Iterable[GroupDescription], cluster: str) -> Iterator[tuple[str, str]]:
    """Yield the problem and the remedy for each processor in which equal keys do not meet."""
    for stages in by_pipeline(list(groups)):
        if any(each.processor is not None and each.processor.has_scattered_keys for each in stages):
            yield (
                f"equal keys do not meet in group {visible(stages[0].name)}, so its results are incomplete: "
                "its sources are partitioned differently, or one of them has gained partitions",
                "pass raftlog.regroup(topic) in place of each source topic, and run "
                + _command("raftlog groups rewind", stages[0].name, cluster, to="earliest")
                + f"; {REPLAY_EFFECTS}",
            )
