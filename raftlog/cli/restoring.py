"""Prints the plans and prompts of ``topics restore`` and ``groups rewind --to-point``, and tells users
whether a deletion can be undone.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Final

import typer

from raftlog.cli.questions import ask
from raftlog.cli.session import say, waiting_for
from raftlog.cli.times import say_time
from raftlog.errors import NoRestorePoint, RaftlogError
from raftlog.model.pipeline_layout import group_of_state, pipeline_of, pipeline_of_stage, state_topic_of
from raftlog.util.commands import shell_command
from raftlog.util.units import format_setting
from raftlog.util.visible import visible

if TYPE_CHECKING:
    from raftlog.api.log import Log
    from raftlog.restoring.results import RestoredTopic, RewoundGroup

_PROGRESS_S: Final = 3.0
_LOOKUP_S: Final = 5.0
_NO_ARCHIVE: Final = "The records cannot be restored, because the cluster has no archive."
_PLANNING: Final = "the restore point to be read"


class CopyProgress:
    """Prints every few seconds how many records a restore has copied."""

    def __init__(self) -> None:
        self._printed_s = time.monotonic()

    def __call__(self, copied: int, total: int) -> None:
        if total and time.monotonic() - self._printed_s >= _PROGRESS_S:
            self._printed_s = time.monotonic()
            say(f"copied {copied:,} of {total:,} records ({100 * copied // total} %)")


def _show(lines: Iterable[str], warnings: Iterable[str] = ()) -> None:
    for line in lines:
        typer.echo(visible(line))
    for warning in warnings:
        say(f"warning: {warning}")


def restore_topic(log: Log, topic: str, point: str | None, name: str | None, *, yes: bool) -> None:
    """Restore a topic. First show the plan, and ask for confirmation unless ``yes`` is set."""
    from raftlog.restoring.topic import TopicRestore

    client = log._connected()
    with waiting_for(_PLANNING):
        plan = client.io.call(TopicRestore.plan(client.cluster, topic, point, name))
    shown = plan.describe()
    _show(_topic_plan(shown), shown.warnings)

    if not yes:
        ask(f"Restore topic {shown.name}?")
        # Compute the restore plan again, because the cluster may have changed while the prompt was waiting
        # for the user.
        with waiting_for(_PLANNING):
            plan = client.io.call(TopicRestore.plan(client.cluster, topic, shown.cut, name))

    client.io.call(plan.run(CopyProgress()))
    done = plan.describe()
    new_warnings = [warning for warning in done.warnings if warning not in shown.warnings]
    _show([f"topic {done.name} is restored"], new_warnings)


def _topic_plan(plan: RestoredTopic) -> Iterator[str]:
    yield plan.point
    if plan.is_resumed:
        yield "continuing an interrupted restore"
    yield f"topic {plan.name} gets {plan.records:,} record(s) in {plan.partitions} partition(s)"
    for key, value in sorted(plan.config.items()):
        yield f"  {key} = {format_setting(key, value)}"
    for group, offsets in plan.groups.items():
        yield f"group {group} continues after {sum(offsets.values()):,} of these records"
    if not plan.groups:
        yield "no group is changed"


def rewind_group(log: Log, group: str, point: str, *, yes: bool) -> None:
    """Rewind a group to a restore point.

    First show the plan, and ask for confirmation unless ``yes`` is set.
    """
    from raftlog.restoring.pipeline import PipelineRewind

    client = log._connected()
    with waiting_for(_PLANNING):
        plan = client.io.call(PipelineRewind.plan(client.cluster, group, point))
    shown = plan.describe()
    _show([*_group_plan(shown), *_outputs(shown)], shown.warnings)

    if not yes:
        assert shown.cut is not None
        # The rewind first saves the present state as a named restore point, so that it can be undone.
        ask(f"Mark the present, and take group {visible(group)} back to this point?")
        # Compute the rewind plan again, because the cluster may have changed while the prompt was waiting for
        # the user.
        with waiting_for(_PLANNING):
            plan = client.io.call(PipelineRewind.plan(client.cluster, group, shown.cut))

    client.io.call(plan.run(CopyProgress()))
    done = plan.describe()
    # The outputs are the records that the pipeline has written since the point. Show them again if they
    # differ from what the user has seen.
    if done.outputs != shown.outputs:
        _show(_outputs(done))
    undo = shell_command("raftlog groups rewind", group, to_point=done.undo, cluster=log.name)
    new_warnings = [warning for warning in done.warnings if warning not in shown.warnings]
    _show([f"group {group} is rewound; to undo that, run {undo}"], new_warnings)


def _group_plan(plan: RewoundGroup) -> Iterator[str]:
    yield plan.point
    if plan.is_resumed:
        yield "continuing an interrupted rewind"
    for name in plan.topics:
        yield f"topic {name} is replaced by what it had at this point"
    for name in plan.deleted:
        yield f"topic {name} is deleted, because it did not exist at this point"
    yield f"group {plan.name} continues at:"
    for place, offset in plan.offsets.items():
        yield f"  {place.topic}[{place.partition}]  offset {offset}"


def _outputs(plan: RewoundGroup) -> Iterator[str]:
    if plan.outputs:
        yield "the outputs since this point stay, and the new results will follow these offsets:"
        for place, (first, last) in plan.outputs.items():
            yield f"  {place.topic}[{place.partition}]  offsets {first} to {last}"
        yield "later pipelines that read these outputs must be rewound to the same point, and must skip them"


def say_if_restorable(log: Log, topic: str, *, is_whole: bool, yes: bool) -> None:
    """Print whether a deletion can be undone. With ``yes`` and no archive, print nothing."""
    log.describe_topic(topic)  # Raise UnknownTopic before anything is printed.
    note = restorable_until(log, topic, is_whole=is_whole)
    if not yes or note != _NO_ARCHIVE:
        say(note)


def is_at_terminal() -> bool:
    """Return whether the command runs in a terminal, where it can prompt the user."""
    return sys.stdin.isatty() and sys.stderr.isatty()


def with_restore_point[T](change: Callable[..., T], *, asks: bool) -> T:
    """Call the destructive operation ``change``, which first takes a restore point so that it can be undone.

    If no restore point can be taken, ask the user whether to continue. If ``asks`` is False, only warn.
    """
    try:
        return change(require_point=asks)
    except NoRestorePoint as error:
        say(f"warning: {error.message}")
        ask("An undo may lack the newest data. Continue anyway?")
        return change(require_point=False)


def restorable_until(log: Log, topic: str, *, is_whole: bool) -> str:
    """Return a message that says whether and until when a deleted topic or its records can be restored.

    ``is_whole`` is True if the whole topic is about to be deleted, and False if only its oldest records are.
    """
    from raftlog.client.admin.queues import survey_queues

    try:
        points = log.describe_points(_LOOKUP_S)
        # Do not wait for leaders, because a topic is often deleted for having lost a partition.
        queues, unseen_topics = survey_queues(log, topic) if points.archive else ([], [])
        pipeline = _pipeline_that_owns(log, topic) if points.archive else None
    except RaftlogError as error:
        return f"It is unknown whether the records can be restored: {error.message}"
    if not points.archive:
        return _NO_ARCHIVE

    now_s = time.time_ns() // 10**9
    until = f"until {say_time(now_s * 1000 + points.keep_ms)}"
    longer = " Named points may keep the records longer." if points.marks else ""

    if pipeline is not None:
        rewind = shell_command("raftlog groups rewind", pipeline, to_point="POINT", cluster=log.name)
        listing = shell_command("raftlog archive points", topic=topic, cluster=log.name)
        return (
            f"The topic belongs to the pipeline {pipeline}, and can be restored with it {until}: stop its "
            f"workers, and run {rewind} with the point of this deletion from {listing}.{longer}"
        )
    if not is_whole:
        command = shell_command("raftlog topics restore", topic, from_="POINT", cluster=log.name)
        return f"Restore points keep the records at most {until}; {command} lists the steps back.{longer}"
    if queues or unseen_topics:
        return f"The records can be restored {until}, but a task queue only with the whole cluster.{longer}"
    return (
        f"The topic can be restored {until}, with "
        f"{shell_command('raftlog topics restore', topic, cluster=log.name)}.{longer}"
    )


def _pipeline_that_owns(log: Log, topic: str) -> str | None:
    """Return the pipeline whose state or regrouped records are in this topic, or None for any other topic."""
    from raftlog.config import is_compacted  # Imported late, because pydantic is slow to import.

    if group_of_state(topic) and is_compacted(log.describe_topic(topic).config):
        for group in log.groups():
            if state_topic_of(group) == topic:
                return pipeline_of_stage(group) or group
    return pipeline_of(topic)
