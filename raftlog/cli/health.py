"""``raftlog health`` reports a cluster's health, and ``raftlog acknowledge`` clears its reports of lost
data.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Annotated, Any, Final, cast

import typer

from raftlog.cli.advice import suggest
from raftlog.cli.flags import flag_option
from raftlog.cli.session import (
    ClusterOption,
    JsonOption,
    connected,
    console,
    print_json,
    waiting_for,
    write_out,
)
from raftlog.util.visible import visible

if TYPE_CHECKING:
    from raftlog.api.log import Log
    from raftlog.client.admin.health import Health

WAITING_FOR_BROKERS: Final = "all brokers to respond"
EXIT_FAILING: Final = 3
EXIT_NEEDS_ATTENTION: Final = 4
"""The exit code of ``raftlog health`` when the cluster works but needs attention."""
DESCRIBE_TIMEOUT_S: Final = 10.0
"""How long to wait for brokers to respond."""
ELECTION_S: Final = 3.0
"""For how many seconds ``raftlog health`` repeats a failed health check before it reports the failure. The
cause may only be a leader election that is about to finish.
"""
RETRY_INTERVAL_S: Final = 0.5


def verdict(health: Health, *, in_detail: bool = False) -> list[str]:
    """Return a coloured summary line for the cluster's health.

    With ``in_detail``, add one line per problem if there are several.
    """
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
        int, typer.Option("--lag", min=0, metavar="RECORDS", help="The largest acceptable lag of a group.")
    ] = 100_000,
    probe: Annotated[
        bool,
        flag_option("--probe", help="Exit with 0 instead of 4 if the cluster works but needs attention."),
    ] = False,
    ready: Annotated[
        bool,
        flag_option(
            "--ready",
            help="For readiness probes: check only whether this machine's brokers are running and in "
            "sync, so that another machine can be stopped. Exit with 0 if they are, or if no cluster "
            "was started yet. Otherwise print the reason, and exit with 4.",
        ),
    ] = False,
    allow_shutdown: Annotated[
        bool,
        flag_option(
            "--allow-shutdown",
            help="With --ready, also exit with 0 after `raftlog shutdown`, so that nodes can be drained.",
        ),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Report in one line whether the cluster is healthy and, if not, what is wrong and what to do.

    The exit code is 0 if the cluster is healthy. It is 3 if something cannot be written or changed, a
    certificate has expired, or the archive is far behind. It is 4 if everything works but something needs
    attention, and 1 if there is no cluster or no broker responds.

    --ready ignores groups, processors, queues, deployments, dead letters, certificates, the archive and the
    forecast for the disks. While an automatic start waits, no machine is ready. If RAFTLOG_DATA_DIR or the
    options file names the data directory, a machine that holds the data of a stopped broker is not ready
    either, unless the cluster has removed that broker. If Ray has no raftlog cluster at all, such a machine
    is ready for its Ray node's first 5 minutes, because KubeRay runs the RayJob that may start the cluster
    only when all pods are ready.
    """
    if ready:
        if probe:
            raise typer.BadParameter("--ready and --probe are mutually exclusive")
        _report_readiness(ctx, cluster, as_json, allow_shutdown)
        return
    if allow_shutdown:
        raise typer.BadParameter("--allow-shutdown needs --ready")
    from raftlog.client.admin.health import check

    with connected(ctx, cluster, explain=False) as log:
        # Retry, because a leader election may be in progress.
        report = _check_patiently(
            lambda: check(log, lag_max, DESCRIBE_TIMEOUT_S), is_bad=lambda report: report.state == "failing"
        )

    if as_json:
        print_json(health_json(report))
    else:
        console().print(*verdict(report))

    exit_codes = {"well": 0, "failing": EXIT_FAILING, "attention": 0 if probe else EXIT_NEEDS_ATTENTION}
    code = exit_codes[report.state]
    if code:
        raise typer.Exit(code)


def acknowledge(
    ctx: typer.Context,
    ids: Annotated[
        list[str] | None,
        typer.Argument(metavar="[ID...]", help="Ids of the losses, as `raftlog health` prints them."),
    ] = None,
    cluster: ClusterOption = "default",
) -> None:
    """Clear the reports of skipped records, or of wrong values in a table, from `raftlog health`.

    The command then lists the losses that are still unacknowledged, including any further loss since `raftlog
    health` printed the id. Without ids, the command only lists the losses.
    """
    from raftlog.client.admin.health.wrong_results import acknowledge_command, explain_loss
    from raftlog.errors import RaftlogError

    with connected(ctx, cluster) as log:
        log.acknowledge(ids or [])
        described = log.describe_cluster()
    if (losses := described.losses) is None:
        raise RaftlogError(
            "cannot list the losses, because the cluster is below feature level 10 or its metadata has no "
            "leader",
            hint=f"{suggest('raftlog health')} reports a missing leader, and {suggest('raftlog upgrade')} "
            "raises the level",
        )

    lines = [f"{loss.id}: {explain_loss(loss, log.name).what}" for loss in losses]
    if losses:
        command = acknowledge_command(losses, described.name)
        lines.append(f"{command} acknowledges {'it' if len(losses) == 1 else 'all of them'}")
    console().print("\n".join(lines) or "there are no unacknowledged losses", markup=False)


def _find_local_fault(log: Log, stored: Mapping[int, str | None]) -> str:
    from raftlog.client.admin.health import look_at
    from raftlog.client.admin.readiness import why_not_ready

    # Retry, because a busy follower can lag briefly.
    return _check_patiently(
        lambda: why_not_ready(*look_at(log, DESCRIBE_TIMEOUT_S), stored=stored), is_bad=bool
    )


def _check_patiently[T](check: Callable[[], T], is_bad: Callable[[T], bool]) -> T:
    """Return the result of a check. If it is bad, repeat the check for as long as an election may take."""
    from tenacity import RetryError, Retrying, retry_if_result, stop_after_delay, wait_fixed

    # The time for retries begins after the first check, which may have had to wait for the brokers.
    with waiting_for(WAITING_FOR_BROKERS):
        first = check()
    if not is_bad(first):
        return first

    retrying = Retrying(
        retry=retry_if_result(is_bad), stop=stop_after_delay(ELECTION_S), wait=wait_fixed(RETRY_INTERVAL_S)
    )
    try:
        return retrying(check)
    except RetryError as error:
        return cast("T", error.last_attempt.result())


def _report_readiness(ctx: typer.Context, cluster: str, as_json: bool, allow_shutdown: bool) -> None:
    from raftlog.cli.ready import check_readiness

    readiness = check_readiness(ctx, cluster, _find_local_fault, allow_shutdown=allow_shutdown)
    if as_json:
        print_json({"ready": readiness.is_ready, "says": readiness.says})
    else:
        # Printing through rich would take longer than the check itself.
        write_out(f"{visible(readiness.says, lines=True)}\n".encode(errors="backslashreplace"))
    if not readiness.is_ready:
        raise typer.Exit(EXIT_NEEDS_ATTENTION)
