"""Presents a ``log.process`` pipeline as one unit, although each ``regroup`` stage has its own group."""

from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from raftlog.client.admin.descriptions import GroupDescription
from raftlog.errors import ConfigError
from raftlog.model.mirror_notes import mirrored_topic
from raftlog.model.pipeline_layout import internal_topic_of, pipeline_of, pipeline_of_stage, stage_of
from raftlog.model.worker_status import FAILED, FINISHED, LOST, STOPPED, STUCK, WAITING, Frames
from raftlog.util.commands import shell_command

_TROUBLE: Final = (FAILED, LOST, STUCK, WAITING)
_BEHIND_S: Final = 5.0
"""A stage is behind if a record has waited for this long. Stages that keep up also have a small lag."""
_FAR_BEHIND_S: Final = 60.0
"""The same limit for a stage that is not busy, and for a mirror, which reports only every few seconds."""
_BUSY_MIN: Final = 0.5
"""A stage that is less busy than this is waiting for something else, such as its commits or another input."""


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
    read = {offset.topic for group in groups for offset in group.offsets}
    read.update(topic for group in groups for topic in _sources_of(group))

    pipelines = {group.name: [group] for group in groups}
    for group in groups:
        topic = internal_topic_of(group.name)
        if topic in read and (pipeline := pipeline_of(topic)) in pipelines:
            pipelines[str(pipeline)] += pipelines.pop(group.name)
    return list(pipelines.values())


def _sources_of(group: GroupDescription) -> Sequence[str]:
    if group.processor is not None:
        return group.processor.sources
    return sorted({offset.topic for offset in group.offsets})


class StageRow(msgspec.Struct, frozen=True):
    """One stage of a pipeline. The figures are those of :class:`ProcessorDescription`."""

    group: str
    sources: Sequence[str]
    sink: str | None
    lag: int
    holds_back: bool
    """Whether this is the stage that holds the pipeline back."""
    state: str | None = None
    function: str | None = None
    workers: int = 0
    records_in_per_s: float | None = None
    records_out_per_s: float | None = None
    busy: float | None = None
    error: str | None = None
    """The stage's error, unless that has passed."""
    frames: Frames = ()
    call_s: float | None = None
    batch_size: float | None = None
    is_lag_complete: bool = True
    """False if ``lag`` leaves out partitions that have no leader."""


def describe_stages(groups: Sequence[GroupDescription]) -> list[StageRow]:
    """Return a row for each of a pipeline's groups, with every stage after those that it reads from.

    The list is empty for a group of ordinary consumers, and for a mirror.
    """
    if len(groups) == 1 and (groups[0].processor is None or mirrored_topic(groups[0].name)):
        return []
    slowest = find_slowest(groups)
    remaining = [row_of(group, holds_back=group is slowest) for group in groups]

    ordered: list[StageRow] = []
    while remaining:
        sinks = {stage.sink for stage in remaining if pipeline_of_stage(stage.group)}
        # The offsets of earlier versions can form a cycle, in which no stage comes first.
        first = next((stage for stage in remaining if sinks.isdisjoint(stage.sources)), remaining[-1])
        ordered.append(first)
        remaining.remove(first)
    return ordered


def find_slowest(groups: Iterable[GroupDescription]) -> GroupDescription | None:
    """Return the processor or mirror that holds the other groups back, or None if none does."""
    return max(filter(_is_holding_back_pipeline, groups), key=_trouble_and_load_of, default=None)


def _is_holding_back_pipeline(group: GroupDescription) -> bool:
    if group.processor is None or group.processor.state in (FINISHED, STOPPED):
        return False

    is_in_trouble, busy = _trouble_and_load_of(group)
    waited_s = max((offset.oldest_s or 0.0 for offset in group.offsets), default=0.0)
    if mirrored_topic(group.name):  # A mirror makes no calls, and does not know its lag while it fails.
        return is_in_trouble or waited_s >= _FAR_BEHIND_S

    # A rate limit, or one key that leaves most threads idle, slows a stage without making it busy. A stage
    # with several sources may be waiting for one of them instead.
    is_limited = len(group.processor.sources) == 1 and min(waited_s, group.processor.for_s) >= _FAR_BEHIND_S
    return group.lag > 0 and waited_s >= _BEHIND_S and (is_in_trouble or busy >= _BUSY_MIN or is_limited)


def _trouble_and_load_of(group: GroupDescription) -> tuple[bool, float]:
    """Rank a stage that is behind. Lag would mislead, because a join falls behind on one input while it waits
    for a slow stage on the other. The busiest worker counts, because one full partition is enough.
    """
    assert group.processor is not None
    busy = max((worker.busy or 0.0 for worker in group.processor.workers), default=0.0)
    return group.processor.state in _TROUBLE, busy


def row_of(group: GroupDescription, *, holds_back: bool) -> StageRow:
    """Return the figures of a pipeline's stage, or of any other group.

    ``holds_back`` says whether this is the stage that slows its pipeline down.
    """
    processor = group.processor
    if processor is None:
        # No worker has reported, but a ``regroup`` stage's sink follows from its group's name.
        sink = internal_topic_of(group.name) if pipeline_of_stage(group.name) else None
        return StageRow(
            group.name,
            sources=_sources_of(group),
            sink=sink,
            lag=group.lag,
            holds_back=holds_back,
            is_lag_complete=not group.unavailable,
        )
    return StageRow(
        group.name,
        sources=processor.sources,
        sink=processor.sink,
        lag=group.lag,
        holds_back=holds_back,
        state=processor.state,
        function=processor.function,
        workers=len(processor.workers),
        records_in_per_s=processor.records_in_per_s,
        records_out_per_s=processor.records_out_per_s,
        busy=processor.busy,
        error=processor.error if processor.has_current_error else None,
        frames=processor.frames if processor.has_current_error else (),
        call_s=processor.call_s,
        batch_size=processor.batch_size,
        is_lag_complete=not group.unavailable,
    )


def processor_state(stages: Sequence[GroupDescription]) -> str | None:
    """Return the worst processor state among a pipeline's stages, or None if no stage has a processor."""
    states = [stage.processor.state for stage in stages if stage.processor is not None]
    for state in (*_TROUBLE, "working"):  # The worst state comes first.
        if state in states:
            return state
    return states[0] if states else None


def describe_leftover_records(topic: str, cluster: str) -> tuple[str, str]:
    """Return (problem, remedy) messages for a removed pipeline stage that has left records in its internal
    topic.
    """
    return (
        f"group {pipeline_of(topic)} has unprocessed records in {topic}, whose stage was removed before "
        "they were finished",
        f"to process them, run a version that has the regroup {stage_of(topic).rpartition('.')[2]!r} again; "
        f"to drop them, run {shell_command('raftlog topics delete', topic, cluster=cluster)}",
    )
