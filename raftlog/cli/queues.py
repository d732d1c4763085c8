"""``raftlog queues``: lists, describes, resets and deletes task queues, and requeues dead letters."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated, Literal, cast

import typer

from raftlog.cli.completion import complete_topic
from raftlog.cli.flags import flag_option
from raftlog.cli.interrupts import warn_if_interrupted
from raftlog.cli.names import QuietOption, print_names
from raftlog.cli.previews import confirm_and_apply
from raftlog.cli.session import ClusterOption, JsonOption, connected, console, print_json, say
from raftlog.cli.tables import Table
from raftlog.errors import ConfigError
from raftlog.util.totals import Total
from raftlog.util.units import format_duration, format_rounded_duration
from raftlog.util.visible import visible

if TYPE_CHECKING:
    from raftlog.client.admin.queues import QueueDescription
    from raftlog.queues.dead_letter_admin import LetterOutcome

app = typer.Typer(
    help="List, describe, reset and delete task queues, and requeue dead letters.", no_args_is_help=True
)

TopicArgument = Annotated[
    str, typer.Argument(metavar="TOPIC", help="Name of the queue.", autocompletion=complete_topic)
]
GroupOption = Annotated[str, typer.Option("--group", "-g", metavar="GROUP", help="Name of the worker group.")]
FromOption = Annotated[
    str | None,
    typer.Option(
        "--from",
        metavar="TOPIC",
        help="The dead-letter topic. Default: the queue's name followed by .dead or, if that does not exist, "
        "the one in the queue's settings.",
    ),
]
YesOption = Annotated[bool, flag_option("--yes", "-y", help="Do not ask for confirmation.")]


@app.command("list")
def list_queues(
    ctx: typer.Context,
    cluster: ClusterOption = "default",
    quiet: QuietOption = False,
    as_json: JsonOption = False,
) -> None:
    """List the queues with their numbers of waiting, running and dead tasks, and of worker processes."""
    from raftlog.client.admin.queues import survey_queues

    with connected(ctx, cluster) as log:
        queues, unseen_topics = survey_queues(log)
    if unseen_topics:
        say(f"the list lacks any queues of these topics, which have no leader: {', '.join(unseen_topics)}")
    if quiet:
        print_names(sorted({queue.topic for queue in queues}))
        return
    if as_json:
        print_json(queues)
        return

    right = frozenset({"waiting", "running", "delayed", "failed", "dead", "oldest", "workers"})
    rows = Table(
        "topic",
        "group",
        "waiting",
        "running",
        "delayed",
        "failed",
        "dead",
        "oldest",
        "workers",
        right=right,
        names=("topic", "group"),
        optional=("failed", "delayed"),
    )

    for queue in queues:
        rows.add_row(
            queue.topic,
            queue.group,
            *(
                _format_count(queue, count)
                for count in (queue.waiting, queue.running, queue.delayed, queue.failed)
            ),
            "?" if queue.dead is None else str(queue.dead),
            _format_age(queue),
            _format_count(queue, len(queue.workers)),
        )
    console().print(rows, markup=False)


def _format_count(queue: QueueDescription, count: int) -> str:
    return Total(count, not queue.unavailable).format()


def _format_age(queue: QueueDescription) -> str:
    if queue.unavailable:
        return "?"
    return "-" if queue.oldest_s is None else format_rounded_duration(queue.oldest_s)


@app.command()
def describe(
    ctx: typer.Context,
    topic: TopicArgument,
    group: GroupOption = "workers",
    cluster: ClusterOption = "default",
    as_json: JsonOption = False,
) -> None:
    """Show a queue's failing tasks, settings and workers, and its tasks in each partition."""
    from raftlog.client.admin.queues import describe_queue_now

    with connected(ctx, cluster) as log:
        described = describe_queue_now(log, topic, group)
    if as_json:
        print_json(described)
    else:
        _print_queue(described)


def _format_setting(name: str, value: object) -> str:
    if isinstance(value, float):
        return format_duration(value) if name in ("retry_delay", "time_limit") else f"{value:g} per second"
    return "-" if value is None else str(value)


def _failing_task_lines(queue: QueueDescription) -> Iterator[str]:
    """Yield the lines that name the failing tasks, their errors, and the arguments that would skip them."""
    for task in queue.failing_tasks:
        schedule = "" if task.schedule is None else f" of schedule {task.schedule}"
        place = f"{queue.topic}[{task.partition}] offset {task.offset}{schedule}"
        yield f"{place} has been failing for {format_rounded_duration(task.failing_s)}: {task.error}"
        if task.skip_argument is not None:
            yield f"  if the task is bad, pass {task.skip_argument} to make it a dead letter"


def _print_queue(queue: QueueDescription) -> None:
    """Print a queue's summary line, and the tables of its settings, workers and partitions."""
    from rich.markup import escape

    out = console()
    facts = [f"{queue.size:,} tasks are not finished"]
    if queue.unavailable:
        facts = [
            f"[red]the tasks of {len(queue.unavailable)} partition(s) without a leader are unknown[/red]",
            f"{queue.size:,} others are not finished",
        ]
    elif queue.oldest_s is not None:
        facts.append(f"the oldest is {format_rounded_duration(queue.oldest_s)} old")
    if queue.dead:
        facts.append(f"[yellow]{queue.dead:,} dead letter{'s' * (queue.dead > 1)}[/yellow]")
    if not queue.workers and not queue.unavailable:
        facts.append("no workers")
    name = f"queue [bold]{escape(queue.topic)}[/bold] of group {escape(queue.group)}"
    out.print(f"{name}: {', '.join(facts)}")
    for line in _failing_task_lines(queue):
        out.print(visible(line), markup=False)
    out.print()

    if queue.settings is not None:
        rows = Table("setting", "value", names=("setting",))
        for setting, value in queue.settings.items():
            rows.add_row(setting, _format_setting(setting, value))
        out.print(rows, markup=False)
        out.print()

    if queue.workers:
        rows = Table("worker", "tasks", right=frozenset({"tasks"}), names=("worker",))
        for worker, count in sorted(queue.workers.items()):
            rows.add_row(worker, str(count))
        out.print(rows, markup=False)
        out.print()

    columns = ("partition", "finished below", "end", "waiting", "running", "delayed", "failed")
    rows = Table(*columns, right=frozenset(columns), names=(), optional=("failed",))
    for partition in queue.partitions:
        numbers = (
            partition.partition,
            partition.start,
            partition.end,
            partition.waiting,
            partition.running,
            partition.delayed,
            partition.failed,
        )
        rows.add_row(*map(str, numbers))
    for index in queue.unavailable:
        rows.add_row(str(index), *"?" * (len(columns) - 1))
    out.print(rows, markup=False)


def _half_done_warning(topic: str, outcome: str) -> str:
    return (
        f"queue {topic} may be {outcome} in only some of its partitions; run the command again before you "
        "start its workers"
    )


@app.command()
def reset(
    ctx: typer.Context,
    topic: TopicArgument,
    to: Annotated[
        str, typer.Option("--to", metavar="earliest|latest", help="The position at which to restart.")
    ],
    group: GroupOption = "workers",
    cluster: ClusterOption = "default",
    yes: YesOption = False,
) -> None:
    """Restart a queue from its earliest record, or skip to its end. The queue must have no workers."""
    from raftlog.client.admin.previews.queues import QueuePreviews

    if to not in ("earliest", "latest"):
        raise ConfigError(f"--to must be earliest or latest, got {to!r}")
    with connected(ctx, cluster) as log:
        position = cast(Literal["earliest", "latest"], to)
        preview = partial(QueuePreviews(log._connected().cluster).reset, topic, position, group)
        guard = warn_if_interrupted(partial(_half_done_warning, topic, "reset"))
        confirm_and_apply(log, preview, f"Reset queue {topic}?", asks=not yes, during=guard)
    console().print(f"queue {topic} was reset to the {to} record", markup=False)


@app.command()
def delete(
    ctx: typer.Context,
    topic: TopicArgument,
    group: GroupOption = "workers",
    cluster: ClusterOption = "default",
    yes: YesOption = False,
) -> None:
    """Delete a queue's state. The queue must have no workers.

    The topic and its records are kept. If the queue is used again, it starts from the first record.
    """
    from raftlog.client.admin.previews.queues import QueuePreviews

    with connected(ctx, cluster) as log:
        preview = partial(QueuePreviews(log._connected().cluster).deletion, topic, group)
        guard = warn_if_interrupted(partial(_half_done_warning, topic, "deleted"))
        confirm_and_apply(log, preview, f"Delete the state of queue {topic}?", asks=not yes, during=guard)
    console().print(f"queue {topic} of group {group} is deleted", markup=False)


@app.command()
def revive(
    ctx: typer.Context,
    topic: TopicArgument,
    dead_letters: FromOption = None,
    cluster: ClusterOption = "default",
) -> None:
    """Retry all of a topic's dead letters, each only once. This is the same as `raftlog dead-letters retry
    --all`.
    """
    with connected(ctx, cluster) as log:
        outcomes = log.retry_dead_letters(topic, "all", source=dead_letters)
    console().print(retry_summary(outcomes, topic), markup=False)
    report_failed_dead_letters(outcomes)


def retry_summary(outcomes: Sequence[LetterOutcome], topic: str) -> str:
    """Say how many dead letters were retried, with a line for the queue and for each processor's group."""
    counts = Counter(outcome.group for outcome in outcomes if outcome.refusal is None) or {None: 0}
    lines = []
    for group, count in counts.items():
        if group is None:
            lines.append(f"{count} dead letters were put back into {topic}")
        else:
            lines.append(f"{count} dead letters will run again in group {visible(group)}")
    return "\n".join(lines)


def report_failed_dead_letters(outcomes: Sequence[LetterOutcome]) -> None:
    """Report the dead letters that could not be retried or removed, and exit with 1 if there are any."""
    rejected = [outcome for outcome in outcomes if outcome.refusal is not None]
    for outcome in rejected:
        say(f"dead letter {outcome.letter}: {outcome.refusal}")
    if rejected:
        raise typer.Exit(1)
