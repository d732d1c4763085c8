"""``raftlog schedules``: sets, lists, runs and deletes repeating tasks."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Annotated, cast

import typer

from raftlog.cli.advice import suggest
from raftlog.cli.completion import complete_topic
from raftlog.cli.format import json_of
from raftlog.cli.produce import parse_header
from raftlog.cli.queues import TopicArgument
from raftlog.cli.session import ClusterOption, JsonOption, connected, console, print_json, say
from raftlog.cli.tables import Table
from raftlog.cli.times import say_time
from raftlog.errors import ConfigError
from raftlog.util.units import format_duration, parse_span
from raftlog.util.visible import visible

if TYPE_CHECKING:
    from raftlog.client.admin.schedules import Missed

app = typer.Typer(help="Set, list, run and delete repeating tasks.", no_args_is_help=True)

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="Name of the schedule.")]


@app.command("set")
def set_schedule(
    ctx: typer.Context,
    topic: TopicArgument,
    name: NameArgument,
    value: Annotated[str, typer.Argument(metavar="VALUE", help="Value of each task.")] = "",
    cron: Annotated[
        str | None,
        typer.Option(
            "--cron",
            metavar="LINE",
            help="When to enqueue the task, in crontab syntax: '30 7 * * MON-FRI' or @daily.",
        ),
    ] = None,
    every: Annotated[
        str | None,
        typer.Option(
            "--every", metavar="TIME", help="An interval to use instead of --cron: 90s, 30m, 2h, 1d."
        ),
    ] = None,
    timezone: Annotated[
        str, typer.Option("--timezone", metavar="ZONE", help="Time zone for --cron, such as Europe/Berlin.")
    ] = "UTC",
    missed: Annotated[
        str,
        typer.Option(
            "--missed",
            metavar="skip|once|all",
            help="How to catch up on runs that were missed while the brokers were down.",
        ),
    ] = "once",
    missed_max: Annotated[
        int | None,
        typer.Option(
            "--missed-max",
            metavar="N",
            help="With --missed all: catch up on the newest N runs only. Default: 100.",
        ),
    ] = None,
    header: Annotated[
        list[str] | None, typer.Option("--header", "-H", metavar="NAME=VALUE", help="A header. Repeatable.")
    ] = None,
    cluster: ClusterOption = "default",
    as_json: JsonOption = False,
) -> None:
    """Make the brokers enqueue a task repeatedly. An existing schedule with this name is replaced; if it is
    identical, nothing changes.
    """
    if (cron is None) == (every is None):
        raise typer.BadParameter("specify exactly one of --cron and --every")
    every_ms = None if every is None else parse_span(every)
    if every is not None and every_ms is None:
        raise ConfigError(f"--every must be an interval such as 90s, 30m, 2h or 1d, got {every!r}")
    if missed not in ("skip", "once", "all"):
        raise ConfigError(f"--missed must be skip, once or all, got {missed!r}")

    with connected(ctx, cluster) as log:
        described = log.set_schedule(
            topic,
            name,
            os.fsencode(value),
            cron=cron,
            every=None if every_ms is None else every_ms / 1000,
            timezone=timezone,
            missed=cast("Missed", missed),
            missed_max=missed_max,
            headers=[parse_header(text) for text in header or ()],
        )

    if as_json:
        print_json(json_of(described))
    else:
        console().print(f"schedule {name} of {topic} is next due at {_time(described.next_ms)}", markup=False)


@app.command("list")
def list_schedules(
    ctx: typer.Context,
    topic: Annotated[
        str | None,
        typer.Argument(
            metavar="TOPIC", help="List only this queue's schedules.", autocompletion=complete_topic
        ),
    ] = None,
    cluster: ClusterOption = "default",
    as_json: JsonOption = False,
) -> None:
    """List the schedules with their next due time and their last task. --json also includes values and
    headers.
    """
    with connected(ctx, cluster) as log:
        schedules = log.describe_schedules(topic)
    if as_json:
        print_json([json_of(schedule) for schedule in schedules])
        return

    rows = Table(
        "topic",
        "name",
        "when",
        "missed",
        "next",
        "last",
        "last task",
        names=("topic", "name"),
        optional=("last task", "missed", "last"),
    )
    for schedule in schedules:
        if schedule.cron:
            when = f"{schedule.cron} ({schedule.timezone})"
        else:
            when = f"every {format_duration(schedule.every_s or 0)}"
        # ``missed_max`` is how many missed runs are caught up. Show it in the terms of --missed.
        missed = {0: "skip", 1: "once"}.get(schedule.missed_max, f"up to {schedule.missed_max}")
        rows.add_row(
            schedule.topic,
            schedule.name,
            when,
            missed,
            _time(schedule.next_ms),
            _time(schedule.last_ms),
            schedule.last_task or "-",
        )
    console().print(rows)

    for schedule in schedules:
        if schedule.problem:
            say(visible(f"schedule {schedule.name} of {schedule.topic} is blocked: {schedule.problem}"))


@app.command()
def run(
    ctx: typer.Context, topic: TopicArgument, name: NameArgument, cluster: ClusterOption = "default"
) -> None:
    """Enqueue one task of a schedule now. The schedule's regular times are not affected."""
    with connected(ctx, cluster) as log:
        task_id = log.run_schedule(topic, name)
    console().print(f"schedule {name} of {topic} has enqueued task {task_id}", markup=False)


@app.command()
def delete(
    ctx: typer.Context, topic: TopicArgument, name: NameArgument, cluster: ClusterOption = "default"
) -> None:
    """Delete a schedule. Tasks that it has already enqueued are kept."""
    with connected(ctx, cluster) as log:
        if not log.delete_schedule(topic, name):
            raise ConfigError(
                f"topic {topic!r} has no schedule {name!r}",
                hint=f"{suggest('raftlog schedules list')} shows the existing schedules",
            )
    console().print(f"schedule {name} of {topic} is deleted", markup=False)


def _time(ms: int | None) -> str:
    return "-" if ms is None else say_time(ms).replace(".000", "")
