"""``raftlog tasks``: lists, shows, retries and removes individual tasks of a queue."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, cast

import typer

from raftlog.cli.details import AfterOption, LimitOption, preview, print_details, print_pagination_hint
from raftlog.cli.format import json_of
from raftlog.cli.names import QuietOption, print_names
from raftlog.cli.queues import FromOption, GroupOption, TopicArgument
from raftlog.cli.session import ClusterOption, JsonOption, connected, console, print_json
from raftlog.cli.tables import Table
from raftlog.cli.times import say_time
from raftlog.errors import ConfigError

if TYPE_CHECKING:
    from raftlog.queues.task_admin import TaskDetails, Unfinished

app = typer.Typer(help="List, show, retry and remove individual tasks.", no_args_is_help=True)

IdArgument = Annotated[str, typer.Argument(metavar="ID", help="The task's id, as returned by put.")]


@app.command("list")
def list_tasks(
    ctx: typer.Context,
    topic: TopicArgument,
    state: Annotated[
        str | None,
        typer.Option("--state", metavar="waiting|delayed|running", help="List only tasks in this state."),
    ] = None,
    group: GroupOption = "workers",
    limit: LimitOption = 100,
    after: AfterOption = None,
    cluster: ClusterOption = "default",
    quiet: QuietOption = False,
    as_json: JsonOption = False,
) -> None:
    """List unfinished tasks by partition, oldest first. For tasks that have failed permanently, use `raftlog
    dead-letters`.
    """
    with connected(ctx, cluster) as log:
        # Request one more than the limit, to find out whether the list continues.
        fetched = log.tasks(
            topic, group, state=cast("Unfinished | None", state), limit=limit + 1, after=after
        )
    tasks = fetched[:limit]

    if quiet:
        print_names(task.id for task in tasks)
    elif as_json:
        print_json(json_of(tasks))
    else:
        rows = Table(
            "task",
            "state",
            "failed",
            "due",
            "progress",
            "value",
            right=frozenset({"failed"}),
            names=("value", "progress"),
            optional=("due", "failed"),
        )
        for task in tasks:
            due = _time(task.due_ms) or "-"
            progress = preview(_format_progress(task))
            rows.add_row(task.id, task.state, str(task.failed), due, progress, preview(task.value))
        console().print(rows)

    if len(fetched) > limit:
        print_pagination_hint(tasks[-1].id)


@app.command()
def show(
    ctx: typer.Context,
    topic: TopicArgument,
    task_id: IdArgument,
    group: GroupOption = "workers",
    source: FromOption = None,
    cluster: ClusterOption = "default",
    as_json: JsonOption = False,
) -> None:
    """Show a task's state, progress, result or failure reason, headers and value."""
    with connected(ctx, cluster) as log:
        task = log.describe_task(topic, task_id, group, source=source)
    if as_json:
        print_json(json_of(task))
        return

    facts = {
        "task": task.id,
        "state": task.state,
        "put at": _time(task.timestamp_ms) or "unknown: its record was removed",
        "due at": _time(task.due_ms),
        "failed attempts": task.failed,
        "progress": _format_progress(task),
        "result": task.result,
        "reason": task.reason,
        "dead letter": task.letter,
    }
    print_details(facts, task.key, task.headers, task.value)


@app.command()
def retry(
    ctx: typer.Context,
    topic: TopicArgument,
    task_id: IdArgument,
    group: GroupOption = "workers",
    source: FromOption = None,
    cluster: ClusterOption = "default",
    as_json: JsonOption = False,
) -> None:
    """Enqueue a finished task again, as a new task. If the task failed, its dead letter is retried, which
    works only once.
    """
    with connected(ctx, cluster) as log:
        new_id = log.retry_task(topic, task_id, group, source=source)
    if as_json:
        print_json({"task": new_id})
    else:
        console().print(f"task {task_id} was enqueued again as {new_id}", markup=False)


@app.command()
def remove(
    ctx: typer.Context,
    topic: TopicArgument,
    task_id: IdArgument,
    group: GroupOption = "workers",
    source: FromOption = None,
    cluster: ClusterOption = "default",
    as_json: JsonOption = False,
) -> None:
    """Cancel an unfinished task, or remove the dead letter of a failed task."""
    with connected(ctx, cluster) as log:
        if not log.remove_task(topic, task_id, group, source=source):
            raise ConfigError(
                f"task {task_id!r} has finished and has no dead letter, so there is nothing to remove"
            )
    if as_json:
        print_json({"task": task_id})
    else:
        console().print(f"task {task_id} is removed", markup=False)


def _time(ms: int | None) -> str | None:
    return None if ms is None else say_time(ms)


def _format_progress(task: TaskDetails) -> str | None:
    return None if task.progress is None else f"{task.progress:.0%} {task.note or ''}".rstrip()
