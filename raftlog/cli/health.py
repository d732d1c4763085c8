"""``raftlog health``: says in one line and an exit code whether a cluster is well."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from raftlog.cli.session import ClusterOption, JsonOption, connected, console, print_json, waiting_for
from raftlog.errors import NotRunning

if TYPE_CHECKING:
    from raftlog.client.admin.health import Health

ANSWERS: Final = "all brokers to answer"
FAILING: Final = 3
ATTENTION: Final = 4
"""Exit codes of ``raftlog health``."""
LOOK_TIMEOUT_S: Final = 10.0
"""How long to wait for brokers to answer."""
ELECTION_S: Final = 3.0
"""Partitions that cannot be written for less than this are not reported, because an election takes a
moment."""
AGAIN_S: Final = 0.5


def verdict(health: Health, *, in_detail: bool = False) -> list[str]:
    """Say in one line how a cluster is; in detail: name each problem below, if there are several."""
    from rich.markup import escape

    colour = {"well": "green", "attention": "yellow", "failing": "red"}[health.state]
    lines = [f"[{colour}]{escape(str(health))}[/{colour}]"]
    if in_detail and len(health.problems) > 1:
        lines += [f"- {escape(str(problem))}" for problem in health.problems]
    return lines


def health_json(health: Health) -> dict[str, Any]:
    """Return the value that ``--json`` prints."""
    return {"state": health.state, "problems": health.problems, "says": str(health)}


def health(
    ctx: typer.Context,
    cluster: ClusterOption = "default",
    lag_max: Annotated[
        int, typer.Option("--lag", min=0, metavar="RECORDS", help="How far a group may be behind.")
    ] = 100_000,
    probe: Annotated[
        bool,
        typer.Option("--probe", help="End with 3 only; what still works, well or not, is 0."),
    ] = False,
    ready: Annotated[
        bool,
        typer.Option(
            "--ready",
            help="Ask only whether the brokers of this machine run and are in sync, so that another machine "
            "may go: 0 if so, or if no cluster was started, and 4 if not. For a readiness probe.",
        ),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Say in a line whether all is well and, if not, what is wrong and what to do.

    Ends with 0: all is well. 3: something cannot be written or changed, a certificate has expired, or the
    archive is far behind. 4: all works, and something wants attention. 1: no cluster, or nobody answers.
    """
    from raftlog.client.admin.health import check

    if ready:
        if probe:
            raise typer.BadParameter("--ready and --probe: say one of them")
        _say_whether_ready(ctx, cluster, as_json)
        return
    with connected(ctx, cluster, explain=False) as log:
        with waiting_for(ANSWERS):
            found = check(log, lag_max, LOOK_TIMEOUT_S)
        until = time.monotonic() + ELECTION_S
        while found.state == "failing" and time.monotonic() < until:  # there may be an election
            time.sleep(AGAIN_S)
            found = check(log, lag_max, LOOK_TIMEOUT_S)
    if as_json:
        print_json(health_json(found))
    else:
        console().print(*verdict(found))
    code = {"well": 0, "failing": FAILING, "attention": 0 if probe else ATTENTION}[found.state]
    if code:
        raise typer.Exit(code)


def _say_whether_ready(ctx: typer.Context, cluster: str, as_json: bool) -> None:
    from raftlog.client.admin.health import look_at
    from raftlog.client.admin.readiness import why_not_ready

    says, why = "ready", ""
    try:
        with connected(ctx, cluster, explain=False) as log:
            with waiting_for(ANSWERS):
                why = why_not_ready(*look_at(log, LOOK_TIMEOUT_S))
            until = time.monotonic() + ELECTION_S
            while why and time.monotonic() < until:  # a busy follower is behind for a moment
                time.sleep(AGAIN_S)
                why = why_not_ready(*look_at(log, LOOK_TIMEOUT_S))
    except NotRunning as error:
        if not error.details.get("is_absent"):
            raise
        says = f"ready: {error.message}"  # KubeRay runs the job that starts it when all pods are ready
    says = f"not ready: {why}" if why else says
    if as_json:
        print_json({"ready": not why, "says": says})
    else:
        console().print(says, markup=False)
    if why:
        raise typer.Exit(ATTENTION)
