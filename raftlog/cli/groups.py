"""``raftlog groups``: lists, describes, deletes and resets consumer groups."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Annotated, Final, Literal

import typer

from raftlog.cli.advice import suggest
from raftlog.cli.completion import complete_group, complete_topic
from raftlog.cli.flags import flag_option
from raftlog.cli.names import QuietOption, print_names
from raftlog.cli.previews import confirm_and_apply
from raftlog.cli.questions import ask
from raftlog.cli.restoring import is_at_terminal, rewind_group, with_restore_point
from raftlog.cli.session import ClusterOption, JsonOption, connected, console, print_json, say
from raftlog.cli.tables import Table
from raftlog.cli.times import POINT_HELP, TIMES_HELP, as_written, check_number, say_time
from raftlog.errors import ConfigError, RaftlogError, UnknownGroup
from raftlog.model.pipeline_layout import PipelineLayout, late_topic_of
from raftlog.model.state_records import REPLAY_EFFECTS
from raftlog.model.time_status import LateRecords, explain_lateness
from raftlog.util.times import parse_time
from raftlog.util.totals import Total
from raftlog.util.units import format_rounded_duration
from raftlog.util.visible import visible

if TYPE_CHECKING:
    from raftlog.api.log import Log
    from raftlog.client.admin.descriptions import GroupDescription, ProcessorDescription
    from raftlog.client.admin.event_time import EventTimeDescription
    from raftlog.client.admin.groups import ResetTo
    from raftlog.client.admin.stages import StageRow
    from raftlog.client.consumer.offsets import PartitionName
    from raftlog.record.types import TopicPartition

app = typer.Typer(help="List, describe, delete, reset and rewind consumer groups.", no_args_is_help=True)

GroupArgument = Annotated[
    str, typer.Argument(metavar="GROUP", help="Name of the group.", autocompletion=complete_group)
]


@app.command("list")
def list_groups(
    ctx: typer.Context,
    cluster: ClusterOption = "default",
    quiet: QuietOption = False,
    as_json: JsonOption = False,
) -> None:
    """List the consumer groups with their members, partitions and lag, and the state of their processors."""
    from raftlog.client.admin.groups import describe_consumer_groups
    from raftlog.client.admin.stages import by_pipeline, processor_state
    from raftlog.client.admin.unknown import total_lag

    with connected(ctx, cluster) as log:
        if quiet:
            print_names(log.groups())
            return
        groups = describe_consumer_groups(log)
    if as_json:
        print_json(groups)
        return

    has_processors = any(group.processor is not None for group in groups)
    rows = Table(
        "group",
        "state",
        "members",
        "partitions",
        "lag",
        *(["processor"] if has_processors else []),
        "",
        right=frozenset({"members", "partitions", "lag"}),
        names=("group",),
        optional=("members", "partitions"),
    )

    # Each stage of a pipeline has its own consumer group. Show one row for the pipeline, under its main
    # group, which comes first. An ordinary group is a pipeline of one stage.
    for stages in by_pipeline(groups):
        group = stages[0]
        rows.add_row(
            group.name,
            group.state,
            str(sum(len(stage.members) for stage in stages)),
            str(sum(len(stage.offsets) for stage in stages)),
            total_lag(stages).format(),
            *([processor_state(stages) or "-"] if has_processors else []),
            # ``doubt`` is a label that warns that the lag may be wrong.
            group.doubt or (f"{len(stages)} stages" if len(stages) > 1 else ""),
        )
    console().print(rows)


@app.command()
def describe(
    ctx: typer.Context, group: GroupArgument, cluster: ClusterOption = "default", as_json: JsonOption = False
) -> None:
    """Show each stage of a group's processor, the group's dead letters and members, and its committed offset
    and lag in each partition.
    """
    from msgspec.structs import asdict

    from raftlog.client.admin.groups import describe_group_now
    from raftlog.client.admin.stages import describe_stages

    with connected(ctx, cluster) as log:
        # A pipeline's last step uses ``group`` itself, which comes first in the list. Each earlier stage,
        # which ends in a ``regroup``, has its own consumer group.
        described = [describe_group_now(log, group)]
        for stage_group in PipelineLayout.find(group, log.topics()).stages:
            # A stage that has not started yet has no group.
            with suppress(UnknownGroup):
                described.append(describe_group_now(log, stage_group))
        late_counts = [
            None if as_json else _stored_late_records(log, description) for description in described
        ]

    stage_rows = describe_stages(described)
    if as_json:
        print_json(asdict(described[0]) | {"stages": stage_rows})
        return

    if stage_rows:
        _print_stages(stage_rows)
    for description, late in zip(described, late_counts, strict=True):
        if description is not described[0]:
            console().print("\nearlier stage: ", end="")
        _print_group(description, cluster, late)


def _print_stages(stages: list[StageRow]) -> None:
    """Print the table of a pipeline's stages, with the throughput, lag and load of each."""
    figures = ("workers", "in/s", "out/s", "lag", "busy", "call", "batch")
    names = ("function", "reads", "writes")
    # On a narrow terminal, the columns in ``names`` may wrap, and those in ``optional`` may be dropped.
    # The last column has no header, and holds notes.
    rows = Table(
        "stage", *names, *figures, "", right=frozenset(figures), names=names, optional=("batch", "call")
    )

    # A topic between two stages is shown as the name of the stage that writes it.
    stage_by_sink = {stage.sink: f"stage {number}" for number, stage in enumerate(stages[:-1], 1)}

    for number, stage in enumerate(stages, 1):
        is_last = stage is stages[-1]
        rows.add_row(
            str(number),
            stage.function or "-",
            ", ".join(stage_by_sink.get(topic, topic) for topic in stage.sources),
            stage.sink if is_last and stage.sink else "-",
            *_stage_figures(stage),
            _stage_notes(stage),
        )
    console().print(rows)
    console().print()


def _stage_figures(stage: StageRow) -> list[str]:
    """Return the cells of a stage's workers, rates, lag, load, call duration and batch size."""
    rates = (stage.records_in_per_s, stage.records_out_per_s)
    return [
        str(stage.workers),
        *("-" if rate is None else f"{rate:,.0f}" for rate in rates),
        Total(stage.lag, stage.is_lag_complete).format("{:,}".format),
        "-" if stage.busy is None else f"{stage.busy:.0%}",
        "-" if stage.call_s is None else format_rounded_duration(stage.call_s),
        "-" if stage.batch_size is None else f"{stage.batch_size:,.0f}",
    ]


def _stage_notes(stage: StageRow) -> str:
    notes = (stage.state, "slowest" if stage.holds_back else None)
    return ", ".join(note for note in notes if note and note != "working")


def _print_group(group: GroupDescription, cluster: str = "default", late: LateRecords | None = None) -> None:
    out = console()
    out.print(_group_heading(group))
    late_lines = () if late is None else _late_lines(late)
    for line in [*late_lines, *_status_lines(group, cluster)]:
        out.print(visible(line), markup=False)
    out.print()

    for table in _optional_tables(group):
        out.print(table)
        out.print()

    out.print(_offsets_table(group))
    if group.held_back:
        out.print(f"\nopen transactions hold back {group.held_back:,} further offsets")


def _group_heading(group: GroupDescription) -> str:
    """Return the first line of a group's description, with rich markup."""
    from rich.markup import escape

    from raftlog.model.mirror_notes import mirrored_topic

    facts = [group.state, f"epoch {group.epoch}", escape(group.assignor)]
    if group.protocol == "classic":
        facts.append("classic protocol")
    elif group.protocol == "queue":
        facts = ["reads through a task queue"]

    # ``doubt`` is a label that warns that the lag may be wrong. Add what the figure is based on.
    if group.doubt:
        if group.is_partial:
            basis = "it reads topics that you may not describe"
        elif group.unavailable:
            basis = "a partition has no leader"
        elif mirrored_topic(group.name):
            basis = "the table has the last known lag"
        else:
            basis = "lag counts from the first record"
        facts.append(f"{group.doubt}: {basis}")
    return f"group [bold]{escape(group.name)}[/bold], {', '.join(filter(None, facts))}"


def _optional_tables(group: GroupDescription) -> Iterator[Table]:
    """Yield the tables of the group's workers, watermarks and members, except those that would be empty."""
    if (processor := group.processor) is not None:
        if processor.workers:
            yield _workers_table(processor)
        if processor.event_time and processor.event_time.watermarks:
            yield _watermarks_table(processor.event_time)
    if group.members:
        yield _members_table(group)


def _workers_table(processor: ProcessorDescription) -> Table:
    rows = Table(
        "worker", "client", "state", "for", "record", names=("client", "record"), optional=("client",)
    )
    for worker in processor.workers:
        short_name = worker.name[-8:]
        since = format_rounded_duration(worker.for_s)
        rows.add_row(short_name, worker.client_id, worker.state, since, worker.record or "-")
    return rows


def _watermarks_table(times: EventTimeDescription) -> Table:
    rows = Table("partition", "watermark", "waiting for", right=frozenset({"partition"}))
    for part in times.watermarks:
        missing = "drained" if part.is_drained else "none yet"
        watermark = missing if part.watermark_ms is None else say_time(part.watermark_ms)
        rows.add_row(str(part.partition), watermark, part.waiting_for or "-")
    return rows


def _members_table(group: GroupDescription) -> Table:
    """Return the table of a group's members, with the number of partitions that each is assigned."""
    rows = Table(
        "member",
        "client",
        "host",
        "state",
        "partitions",
        right=frozenset({"partitions"}),
        names=("client", "host"),
        optional=("host",),
    )
    for member in group.members:
        rows.add_row(
            _shorten_member_id(member.member_id),
            member.client_id,
            member.host,
            member.state,
            str(len(member.partitions)),
        )
    return rows


def _offsets_table(group: GroupDescription) -> Table:
    """Return the table of a group's committed offset and lag in each partition."""
    from raftlog.model.mirror_notes import decode_note

    rows = Table(
        "topic",
        "partition",
        "committed",
        "end",
        "lag",
        "member",
        "metadata",
        right=frozenset({"partition", "committed", "end", "lag"}),
        names=("metadata", "topic"),
        optional=("metadata", "member"),
    )

    for offset in group.offsets:
        # A group that mirrors a Kafka topic stores its position in Kafka as the commit's metadata.
        mirror_note = decode_note(offset.metadata)
        metadata = f"Kafka offset {mirror_note.position.offset}" if mirror_note else offset.metadata
        rows.add_row(
            offset.topic,
            str(offset.partition),
            "-" if offset.committed is None else str(offset.committed),
            "?" if offset.end is None else str(offset.end),
            "?" if offset.lag is None else str(offset.lag),
            _shorten_member_id(offset.member_id or "-"),
            metadata,
        )
    return rows


_OFFSETS_BY_PARTITION: Final = re.compile(r"[0-9]+=[0-9]+(,[0-9]+=[0-9]+)*")
_UUID_CHARS: Final = 36
_STATE_TIMEOUT_S: Final = 10.0
_PROCESSOR_STATES: Final = {
    "working": "working for {}",
    "waiting": "waiting out failures for {}",
    "stuck": "stuck in a call for {}",
    "finished": "finished {} ago",
    "stopped": "stopped {} ago",
    "failed": "failed {} ago",
    "lost": "killed or cut off, last heard from {} ago",
}


def _status_lines(group: GroupDescription, cluster: str) -> Iterator[str]:
    """Yield the lines about the group's processor, dead letters and backlog. They contain users' text."""
    from raftlog.client.admin.health import list_dead_letters_command

    if (processor := group.processor) is not None:
        yield from _processor_lines(processor)
        if not group.dead_letters:
            yield f"dead letters: {'unknown' if group.dead_letters is None else 'none'}"

    for letters in group.dead_letters or ():
        command = list_dead_letters_command(letters.topic, letters.dead_letter_topic, cluster)
        yield f"dead letters: {letters.count:,} in {letters.dead_letter_topic}, see {command}"

    oldest = max(group.offsets, key=lambda offset: offset.oldest_s or 0.0, default=None)
    if oldest is not None and oldest.oldest_s is not None:
        age = format_rounded_duration(oldest.oldest_s)
        yield f"oldest unread record: written {age} ago, in {oldest.topic}[{oldest.partition}]"


def _processor_lines(processor: ProcessorDescription) -> Iterator[str]:
    """Yield the lines about a processor's state, its last error and its late records."""
    since = format_rounded_duration(processor.for_s)
    wording = _PROCESSOR_STATES.get(processor.state)
    state = f"{processor.state} for {since}" if wording is None else wording.format(since)
    yield f"processor: {state}" + (f", at {processor.record}" if processor.record else "")

    if processor.error is not None:
        what = "last error" if processor.has_current_error else "an earlier error has passed"
        yield f"{what}, {format_rounded_duration(processor.error_age_s or 0)} ago: {processor.error}"
        if processor.has_current_error:
            for file, line, function in processor.frames:
                yield f"  {file}:{line} in {function}"
    if processor.skip_argument is not None:
        yield f"if the record is bad, pass {processor.skip_argument} to make it a dead letter"

    # The lines above describe the worker that has waited longest. Others may wait for other reasons.
    for worker in processor.workers:
        if worker.state == "waiting" and worker.record not in (None, processor.record):
            advice = "" if worker.skip_argument is None else f" (to skip it, pass {worker.skip_argument})"
            yield f"also waiting at {worker.record}: {worker.error}{advice}"

    # Only a processor that uses event time has these statistics.
    if (times := processor.event_time) is not None:
        recent = f"{times.recent_late:,} of {times.recent_records:,} in the last five minutes"
        late = LateRecords(
            count=times.late,
            partly=times.partly_late,
            by_ms=times.late_by_ms,
            lateness_ms=times.least_lateness_ms,
            has_idle=times.has_idle,
        )
        yield from _late_lines(late, f" ({recent})")


def _late_lines(late: LateRecords, recent: str = "") -> Iterator[str]:
    partly = f", and {late.partly:,} that missed some of their hopping windows" if late.partly else ""
    yield f"late records: {late.count:,}{partly}{recent}"
    if late.by_ms:
        yield f"they were {explain_lateness(late.by_ms, late.lateness_ms, late.has_idle)}"


def _stored_late_records(log: Log, group: GroupDescription) -> LateRecords | None:
    """Return the counts in the group's state, if it has any and no worker has reported since the brokers
    started.
    """
    import asyncio

    from raftlog.processing.stateful_stage.progress_records import stored_progress

    if group.processor is None:
        # The rest of the description must appear even if the state cannot be read.
        with suppress(RaftlogError, TimeoutError):
            reading = stored_progress(log._connected().cluster, group.name)
            stored = log._call(asyncio.wait_for(reading, _STATE_TIMEOUT_S))
            if counts := [progress.late for progress in stored if progress.late]:
                return sum(counts, LateRecords())
    return None


def _shorten_member_id(member_id: str) -> str:
    """Shorten a member id to the first 8 characters of the UUID at its end.

    The start of the id would not tell members apart: with Kafka's classic group protocol, every id begins
    with the client's name.
    """
    uuid = member_id[-_UUID_CHARS:]
    return uuid[:8]


@app.command()
def delete(
    ctx: typer.Context,
    group: GroupArgument,
    cluster: ClusterOption = "default",
    yes: Annotated[bool, flag_option("--yes", "-y", help="Do not ask for confirmation.")] = False,
) -> None:
    """Delete a group and its committed offsets. The group must have no members."""
    from raftlog.client.admin.previews.groups import GroupPreviews

    with connected(ctx, cluster) as log:
        stages = PipelineLayout.find(group, log.topics()).stages
        # Raise UnknownGroup before prompting the user.
        if not stages and log.describe_group(group).protocol == "queue" and group not in log.groups():
            raise UnknownGroup(
                f"group {group!r} is a task queue, not a consumer group",
                hint=f"delete it with {suggest('raftlog queues delete', 'TOPIC', group=group)}",
            )

        more = f", with the stages {', '.join(stages)}, their topics and all state" if stages else ""
        preview = partial(GroupPreviews(log._connected().cluster).deletion, group)
        question = f"Delete group {group} and all offsets it has committed{more}?"
        confirm_and_apply(log, preview, question, asks=not yes)
    console().print(f"group {group} is deleted", markup=False)


@app.command()
def reset(
    ctx: typer.Context,
    group: GroupArgument,
    topic: Annotated[
        str, typer.Argument(metavar="TOPIC", help="Name of the topic.", autocompletion=complete_topic)
    ],
    to: Annotated[
        str,
        typer.Option(
            "--to",
            metavar="earliest|latest|TIME|OFFSET",
            help="The new position: the earliest record, the end, an offset (for each partition in "
            "--partition), offsets by partition such as 0=12,1=40, or the first record at or after a time. "
            f"A time is {TIMES_HELP}.",
        ),
    ],
    cluster: ClusterOption = "default",
    partitions: Annotated[
        list[int] | None,
        typer.Option("--partition", "-p", min=0, help="Partition to which the offset applies. Repeatable."),
    ] = None,
    create: Annotated[
        bool | None,
        flag_option(
            "--create/--no-create",
            help="Whether to create the group if it does not exist. By default, the command asks on a "
            "terminal, and otherwise fails.",
        ),
    ] = None,
    as_json: JsonOption = False,
    yes: Annotated[bool, flag_option("--yes", "-y", help="Do not ask for confirmation.")] = False,
) -> None:
    """Change a group's committed offsets for a topic. The group must have no members.

    On a terminal, the command first says how many records the group will skip or read again. A group with
    state cannot be moved back; use `raftlog groups rewind` for that.
    """
    from raftlog.client.admin.previews.groups import GroupPreviews

    target = _parse_reset_target(to, topic, partitions)
    # An integer is a time in milliseconds. Offsets come as a dict by partition.
    if isinstance(target, int):
        typer.echo(f"resetting to the first records at or after {say_time(target)}", err=True)

    with connected(ctx, cluster) as log:
        previews = GroupPreviews(log._connected().cluster)
        preview = partial(previews.reset, group, topic, target, create=bool(create))
        try:
            offsets = confirm_and_apply(
                log, preview, f"Reset group {group}?", asks=not yes and is_at_terminal()
            )
        except UnknownGroup as error:
            if create is not None or not is_at_terminal():
                raise UnknownGroup(error.message, hint="to create the group, pass --create") from None
            say(error.message)
            ask("Create it?")
            offsets = log.reset_offsets(group, topic, target, create=True)
    _print_offsets(offsets, as_json)


@app.command()
def rewind(
    ctx: typer.Context,
    group: GroupArgument,
    to: Annotated[
        str | None,
        typer.Option(
            "--to",
            metavar="earliest|current|latest|TIME",
            help="Where to continue in each source topic: at the earliest record, at the group's current "
            f"offsets, at the end, or at the first record at or after a time. A time is {TIMES_HELP}.",
        ),
    ] = None,
    point: Annotated[
        str | None,
        typer.Option(
            "--to-point",
            metavar="POINT",
            help=f"Restore the state and the offsets of this point: {POINT_HELP}.",
        ),
    ] = None,
    outputs: Annotated[
        list[str] | None,
        typer.Option(
            "--output",
            metavar="TOPIC",
            help="With --to earliest, also empty this output topic. Repeat the option for several topics.",
        ),
    ] = None,
    cluster: ClusterOption = "default",
    yes: Annotated[bool, flag_option("--yes", "-y", help="Do not ask for confirmation.")] = False,
) -> None:
    """Rewind a pipeline to a restore point, or to other offsets with empty state. Stop its workers first.

    With --to-point, the pipeline gets the state that it had at that point. With --to, it starts with empty
    state. If that is interrupted, its workers stop with StateMismatch until you run the command again.

    With --to-point, the plan lists the outputs in the sink since the point, including transaction markers. It
    omits dead letters, late records, and outputs with a topic of their own. The sink of a stopped processor
    without state is known only until the brokers restart. If the command is interrupted, the pipeline's
    topics stay closed. Run it again within a week, or give up by rewinding to the `before-rewind-` point, to
    any other point, or with --to earliest.
    """
    from raftlog.restoring.empty_rewind import EmptyRewind

    if outputs and to != "earliest":
        raise ConfigError("--output needs --to earliest, which writes all results again")
    if point is not None and to is None:
        with connected(ctx, cluster) as log:
            _warn_of_late_replay(log, group)
            rewind_group(log, group, point, yes=yes)
        return

    if point is not None or to is None:
        raise ConfigError("specify either --to-point, which restores the state, or --to, which deletes it")
    if to.isdecimal():
        raise ConfigError(f"--to must be earliest, current, latest or a time, got the number {to}")
    # Offsets were rejected above, so ``_parse_reset_target`` needs no topic and no partitions.
    target: ResetTo | Literal["current"] = "current" if to == "current" else _parse_reset_target(to, "", None)
    # An integer is a time in milliseconds.
    if isinstance(target, int):
        typer.echo(f"rewinding to the first records at or after {say_time(target)}", err=True)

    with connected(ctx, cluster) as log:
        plan = log._call(EmptyRewind.plan(log._connected().cluster, group, outputs or ()))
        for output in plan.outputs:
            readers = ", ".join(map(visible, output.readers)) or "none"
            say(f"topic {output.name} loses its {output.records:,} records; groups that read it: {readers}")
        for warning in plan.warnings:
            say(visible(warning))
        if plan.outputs:
            _warn_of_late_replay(log, group)
        elif plan.has_state or to != "current":
            _warn_of_rewind_effects(log, group, to)

        if not yes:
            deleted = ["all state"] * plan.has_state + ["these outputs"] * bool(plan.outputs)
            ask(
                f"Delete {' and '.join(deleted)} of group {group}, and move its offsets?"
                if deleted
                else f"Move the offsets of group {group}?"
            )
        # ``with_restore_point`` passes the keyword ``require_point``, which the lambda forwards.
        offsets = with_restore_point(lambda **keywords: log._call(plan.run(target, **keywords)), asks=not yes)
    _print_offsets(offsets, as_json=False)


def _warn_of_rewind_effects(log: Log, group: str, to: str) -> None:
    """Say what a rewind with empty state does to the pipeline's results, given the value of --to."""
    if to == "current":
        typer.echo("note: the open windows will be written incomplete", err=True)
    elif to != "latest":
        typer.echo(f"note: {REPLAY_EFFECTS}", err=True)
        _warn_of_late_replay(log, group)


def _warn_of_late_replay(log: Log, group: str) -> None:
    if late_topic_of(group) in log.topics():  # only a pipeline with event time has this topic
        say(
            "note: a replay can find more late records than the live run did, such as those behind a record "
            "whose time was ahead, and a table that upserts would then replace correct rows by ones that "
            "lack them; to avoid that, raise EventTime(lateness=...) before you restart the pipeline"
        )


def _print_offsets(offsets: dict[TopicPartition, int], as_json: bool) -> None:
    if as_json:
        print_json(
            [
                {"topic": place.topic, "partition": place.partition, "offset": offset}
                for place, offset in offsets.items()
            ]
        )
        return

    rows = Table("topic", "partition", "offset", right=frozenset({"partition", "offset"}), names=("topic",))
    for place, offset in sorted(offsets.items()):
        rows.add_row(place.topic, str(place.partition), str(offset))
    console().print(rows)


def _parse_reset_target(text: str, topic: str, partitions: list[int] | None) -> ResetTo:
    """Parse ``--to`` into "earliest", "latest", a time in milliseconds, or an offset for each of
    ``partitions``.
    """
    check_number(text, "--to")
    if text.isdecimal():
        if not partitions:
            raise ConfigError(f"--to {text} is an offset, so specify its partition with --partition")
        return {(topic, partition): int(text) for partition in partitions}
    if partitions:
        raise ConfigError(f"--partition requires an offset in --to, got {text!r}")
    if topic and _OFFSETS_BY_PARTITION.fullmatch(text):
        pairs = [pair.split("=") for pair in text.split(",")]
        offsets: dict[PartitionName, int] = {(topic, int(index)): int(offset) for index, offset in pairs}
        if len(offsets) < len(pairs):
            raise ConfigError(f"--to must name each partition only once, got {text!r}")
        return offsets

    if text in ("earliest", "start", "beginning"):
        return "earliest"
    if text in ("latest", "end"):
        return "latest"

    moment = parse_time(text, now_ms=time.time_ns() // 1_000_000)
    if moment is None:
        raise ConfigError(
            f"--to must be earliest, latest, an offset or a time, got {text!r}",
            hint=f"a time is {TIMES_HELP}",
        )
    return as_written(text, moment)
