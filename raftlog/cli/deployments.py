"""``raftlog deploy`` and ``raftlog deployments``: deploy programs, and inspect and manage them."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from time import monotonic
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from raftlog.cli.advice import suggest
from raftlog.cli.deployment_views import describe_lines, list_table
from raftlog.cli.durations import duration_option
from raftlog.cli.flags import flag_option
from raftlog.cli.format import json_of
from raftlog.cli.interrupts import warn_if_interrupted
from raftlog.cli.questions import ask
from raftlog.cli.queues import YesOption
from raftlog.cli.session import (
    ClusterOption,
    JsonOption,
    console,
    print_json,
    say,
    session,
    write_out,
)
from raftlog.errors import ConfigError
from raftlog.util.visible import redact_error, visible

if TYPE_CHECKING:
    from raftlog.deployment.api import Deployment
    from raftlog.deployment.status import DeployTicket

app = typer.Typer(help="Inspect and manage deployed programs.", no_args_is_help=True)

_RESOURCES_PANEL: Final = "What Ray reserves for each replica"
_PROGRESS_AFTER_S: Final = 5.0
"""A step of a deploy is printed once it has taken this long."""

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="Name of the deployment.")]
TimeoutOption = Annotated[
    float,
    duration_option(
        help="How long the version may take to become ready, and how long a group may go without progress.",
        least_s=1.0,
    ),
]
StopFirstOption = Annotated[
    bool,
    flag_option(
        "--stop-first",
        help="Stop the old version before the new one starts. Use this if there are no resources for both, "
        "or if the program never reaches a gate.",
    ),
]
ReplaceOption = Annotated[bool, flag_option("--replace", help="Abandon a deploy that is still in progress.")]


def _reserved(metavar: str, text: str, *names: str) -> Any:
    return typer.Option(*names, metavar=metavar, help=text, rich_help_panel=_RESOURCES_PANEL)


def _still_deploying() -> str:
    return f"the deploy may continue; check with {suggest('raftlog deployments list')}"


def _deployment(ctx: typer.Context, cluster: str, name: str) -> Deployment:
    from raftlog.deployment.api import Deployment
    from raftlog.deployment.declaration import check_name

    check_name(name)
    return Deployment(name, session(ctx).supervisor(cluster))


def _print(name: str, sentence: str) -> None:
    write_out(f"{visible(f'{name}: {sentence}')}\n".encode())


def deploy(
    ctx: typer.Context,
    name: NameArgument,
    command: Annotated[
        list[str],
        typer.Argument(
            metavar="-- COMMAND...", help="The program and its arguments. No shell interprets them."
        ),
    ],
    working_dir: Annotated[
        Path | None,
        typer.Option(
            metavar="FOLDER",
            help="The folder to upload, in which the command runs. Default: the current one.",
        ),
    ] = None,
    no_working_dir: Annotated[
        bool, flag_option("--no-working-dir", help="Upload no files, because the program is on the nodes.")
    ] = False,
    runtime_env: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="A YAML file with Ray's runtime environment, such as pip packages."
        ),
    ] = None,
    replicas: Annotated[int, typer.Option(metavar="N", min=1, help="Number of copies to run.")] = 1,
    num_cpus: Annotated[float, _reserved("N", "Number of CPUs.")] = 0,
    num_gpus: Annotated[float, _reserved("N", "Number of GPUs.")] = 0,
    memory: Annotated[str, _reserved("SIZE", "Amount of memory, such as 2GiB.")] = "0",
    resource: Annotated[list[str] | None, _reserved("NAME=N", "A custom resource. Repeatable.")] = None,
    timeout: TimeoutOption = 600,
    stop_first: StopFirstOption = False,
    replace: ReplaceOption = False,
    cluster: ClusterOption = "default",
    as_json: JsonOption = False,
    replace_groups: Annotated[
        bool,
        flag_option(
            "--replace-groups",
            help="Allow a new group in place of an old one on the same topic, although it starts afresh.",
        ),
    ] = False,
) -> None:
    """Store a program in the cluster and keep it running, in place of its previous version.

    The command waits until the new version has run for 30 seconds, and each of its groups has shown progress.
    If the new version fails, the exit code is 1. The previous version then keeps running or is started again,
    unless the new version may have changed state. If nothing has changed, nothing happens.

    The upload leaves out .git, .env, virtual environments and whatever .gitignore lists.
    """
    from raftlog.deployment.api import program_of

    if no_working_dir and working_dir is not None:
        raise typer.BadParameter("specify only one of --working-dir and --no-working-dir")

    resources = dict(map(_resource, resource or ()))
    program = program_of(
        command, replicas=replicas, num_cpus=num_cpus, num_gpus=num_gpus, memory=memory, resources=resources
    )
    environment = None if runtime_env is None else _read_runtime_env(runtime_env)
    folder = None if no_working_dir else working_dir or Path()

    deployment = _deployment(ctx, cluster, name)
    with warn_if_interrupted(_still_deploying):
        ticket = deployment._submit(
            program,
            working_dir=folder,
            runtime_env=environment,
            timeout=timeout,
            stop_first=stop_first,
            replace=replace,
            replace_groups=replace_groups,
        )
        _print_outcome(deployment, ticket, stop_first, as_json)


def _resource(given: str) -> tuple[str, float]:
    name, _, amount = given.rpartition("=")
    try:
        if name:
            return name, float(amount)
    except ValueError:
        pass
    raise typer.BadParameter(f"--resource must be NAME=N, such as TPU=4, got {given!r}")


def _read_runtime_env(file: Path) -> Any:
    import yaml

    try:
        return yaml.safe_load(file.read_bytes())
    except yaml.YAMLError as error:
        raise ConfigError(f"{str(file)!r} is not valid YAML: {redact_error(error)}") from None


def _print_outcome(deployment: Deployment, ticket: DeployTicket, stop_first: bool, as_json: bool) -> None:
    outcome = deployment._wait_for(ticket, stop_first, _progress_printer(deployment.name))
    if as_json:
        print_json(json_of(outcome.status))
    else:
        for sentence in outcome.sentences:
            _print(deployment.name, sentence)
    if outcome.has_failed:
        raise typer.Exit(1)


def _progress_printer(name: str) -> Callable[[str], None]:
    """Return a callback that prints each step of a deploy once, if the step takes long."""
    current = ""
    since = monotonic()
    printed = {""}  # An empty detail is never printed.

    def show(detail: str) -> None:
        nonlocal current, since
        if detail != current:
            current = detail
            since = monotonic()
        if detail not in printed and monotonic() - since >= _PROGRESS_AFTER_S:
            printed.add(detail)
            say(visible(f"{name}: {detail}"))

    return show


@app.command("list")
def list_deployments(
    ctx: typer.Context, cluster: ClusterOption = "default", as_json: JsonOption = False
) -> None:
    """List the deployments with their version, state, restarts and lag."""
    statuses = session(ctx).supervisor(cluster).statuses()
    if as_json:
        print_json(json_of(statuses))
    else:
        console().print(list_table(statuses), markup=False)


@app.command()
def describe(
    ctx: typer.Context, name: NameArgument, cluster: ClusterOption = "default", as_json: JsonOption = False
) -> None:
    """Show a deployment's last five versions, its Ray jobs, its groups' counters, and its last failure."""
    status = _deployment(ctx, cluster, name).describe()
    if as_json:
        print_json(json_of(status))
        return
    for block in describe_lines(status):
        console().print(block, markup=False)


@app.command()
def logs(
    ctx: typer.Context,
    name: NameArgument,
    follow: Annotated[bool, flag_option("--follow", "-f", help="Keep printing until this run ends.")] = False,
    previous: Annotated[
        bool,
        flag_option(
            "--previous", help="Show the run that ended last, such as one that crashed or failed to deploy."
        ),
    ] = False,
    lines: Annotated[
        int, typer.Option("--lines", "-n", metavar="N", min=0, help="Number of lines from the end.")
    ] = 1000,
    replica: Annotated[int, typer.Option(metavar="N", min=0, help="Number of the replica.")] = 0,
    cluster: ClusterOption = "default",
) -> None:
    """Print the end of the output of a deployment's current run.

    Every 10 seconds, output above 16 MiB is moved to a second file, so a run keeps about twice that size.
    This command reads both files, whereas Ray's dashboard shows only the newer one. A line that is written
    during the rotation can be lost, and --follow says if output was deleted unread. The last two ended runs
    of each replica are kept. Older ones are deleted, with the log files of their Ray workers.
    """
    deployment = _deployment(ctx, cluster, name)
    for text in deployment.logs(lines=lines, follow=follow, previous=previous, replica=replica):
        write_out(text.encode())


@app.command()
def pause(ctx: typer.Context, name: NameArgument, cluster: ClusterOption = "default") -> None:
    """Stop a deployment's program until you resume it. A pause survives restarts of the cluster."""
    _deployment(ctx, cluster, name).pause()
    _print(name, "paused")


@app.command()
def resume(
    ctx: typer.Context,
    name: Annotated[str | None, typer.Argument(metavar="NAME", help="Name of the deployment.")] = None,
    held: Annotated[
        bool,
        flag_option("--held", help="Resume all deployments that are held after a restore or an upgrade."),
    ] = False,
    cluster: ClusterOption = "default",
) -> None:
    """Start a deployment that is paused, held or failed. The command does not wait until it is running."""
    if held == (name is not None):
        raise typer.BadParameter("specify exactly one of NAME and --held")
    if name is not None:
        _deployment(ctx, cluster, name).resume()
        _print(name, "resumed")
        return
    names = session(ctx).supervisor(cluster).resume_held()
    for resumed in names:
        _print(resumed, "no longer held")
    if not names:
        say("no deployment is held")


@app.command()
def rollback(
    ctx: typer.Context,
    name: NameArgument,
    to: Annotated[
        int | None,
        typer.Option(metavar="VERSION", help="Default: the version that ran before."),
    ] = None,
    timeout: TimeoutOption = 600,
    stop_first: StopFirstOption = False,
    replace: ReplaceOption = False,
    cluster: ClusterOption = "default",
    as_json: JsonOption = False,
) -> None:
    """Deploy a stored version again. Outputs, offsets and state are not rolled back.

    Five versions are stored. The oldest is dropped first, but never the current one or the one to which a
    rollback would return. Repeated rollbacks go further back.
    """
    deployment = _deployment(ctx, cluster, name)
    with warn_if_interrupted(_still_deploying):
        ticket = deployment._submit_rollback(to, timeout, stop_first, replace)
        _print_outcome(deployment, ticket, stop_first, as_json)


@app.command()
def delete(
    ctx: typer.Context,
    name: NameArgument,
    cluster: ClusterOption = "default",
    yes: YesOption = False,
) -> None:
    """Stop a deployment's program, and delete its stored code. Topics, offsets and state stay."""
    deployment = _deployment(ctx, cluster, name)
    if not yes:
        deployment.describe()  # an unknown name is rejected before the question
        ask(f"Stop deployment {name}, and delete all of its versions?")
    deployment.delete()
    _print(name, "deleted")
