"""Presents a ``log.process`` pipeline as one unit, although each ``regroup`` stage has its own group."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftlog.client.admin.descriptions import GroupDescription
from raftlog.errors import ConfigError
from raftlog.record.pipeline_layout import internal_topic_of, pipeline_of, pipeline_of_stage, stage_of
from raftlog.record.worker_status import FAILED, LOST, STUCK, WAITING
from raftlog.util.commands import shell_command

_TROUBLE: Final = (FAILED, LOST, STUCK, WAITING)


def reject_stage(group: object, command: str, cluster: str) -> None:
    """Raise ConfigError if the group is an internal stage of a pipeline, and suggest running the command on
    the whole pipeline.
    """
    if isinstance(group, str) and (pipeline := pipeline_of_stage(group)):
        raise ConfigError(
            f"group {group!r} is a stage of the pipeline {pipeline!r}, which is only changed as a whole",
            hint=f"use {shell_command(command, pipeline, cluster=cluster)}",
        )


def by_pipeline(groups: Sequence[GroupDescription]) -> list[list[GroupDescription]]:
    """Group the descriptions by pipeline. Each list has the pipeline's main group first, and then its
    ``regroup`` stages.
    """
    read = {each.topic for group in groups for each in group.offsets}
    found = {group.name: [group] for group in groups}
    for group in groups:
        topic = internal_topic_of(group.name)
        if topic in read and (pipeline := pipeline_of(topic)) in found:
            found[str(pipeline)] += found.pop(group.name)
    return list(found.values())


def processor_state(stages: Sequence[GroupDescription]) -> str | None:
    """Return the worst processor state among a pipeline's stages, or None if no stage has a processor."""
    states = [each.processor.state for each in stages if each.processor is not None]
    return next((each for each in (*_TROUBLE, "working", *states) if each in states), None)


def describe_kept(topic: str, cluster: str) -> tuple[str, str]:
    """Return (problem, remedy) messages for a removed pipeline stage that has left records in its internal
    topic.
    """
    return (
        f"group {pipeline_of(topic)} has unprocessed records in {topic}, whose stage was removed before "
        "they were finished",
        f"to process them, run a version that has the regroup {stage_of(topic).rpartition('.')[2]!r} again; "
        f"to drop them, run {shell_command('raftlog topics delete', topic, cluster=cluster)}",
    )
