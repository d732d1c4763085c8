"""Formats the status of deployments for ``raftlog deployments list`` and ``describe``."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

from raftlog.cli.tables import Table
from raftlog.cli.times import say_time
from raftlog.deployment import wording
from raftlog.util.units import format_rounded_duration, format_rounded_size
from raftlog.util.visible import start_of_error, visible

if TYPE_CHECKING:
    from raftlog.deployment.status import DeploymentStatus, LoopStatus

_ERROR_CHARS: Final = 80
_NODE_ID_CHARS: Final = 8


def list_table(statuses: Sequence[DeploymentStatus]) -> Table:
    """Return a table with one row for each deployment."""
    rows = Table(
        "name",
        "version",
        "state",
        "replicas",
        "restarts",
        "lag",
        "last error",
        right=frozenset({"version", "replicas", "restarts", "lag"}),
        names=("last error", "name"),
    )

    for status in statuses:
        error = visible(wording.last_error(status))
        if len(error) > _ERROR_CHARS:
            error = f"{start_of_error(error, _ERROR_CHARS - 1)}…"
        rows.add_row(
            status.name,
            _number(status.version),
            status.state,
            f"{status.running}/{status.replicas}",
            _number(status.restarts),
            _number(status.lag),
            error,
        )
    return rows


def describe_lines(status: DeploymentStatus) -> Iterator[str | Table]:
    """Yield the lines and tables that describe one deployment."""
    version = "no version yet" if status.version is None else f"version {status.version}"
    yield (
        f"deployment {status.name}: {status.state}, {version}, {status.running} of {status.replicas} "
        f"replicas running, {status.restarts:,} restarts"
    )
    if status.detail:
        yield visible(status.detail)
    if (failure := status.last_failure) is not None:
        yield visible(f"last failure, at {_time(failure.at_ms)}: {wording.failure_note(failure)}")

    yield from ("", _versions(status))
    yield from (visible(wording.version_note(stored)) for stored in status.versions if stored.error)
    if status.jobs:
        yield from ("", _jobs(status))

    # A loop of the kind "own" is written by hand in the program, and has no consumer group to show.
    if loops := [loop for loop in status.loops if loop.kind != "own"]:
        yield from ("", _loops(loops, is_running=status.running > 0))
        yield from _last_errors(loops)


def _last_errors(loops: Sequence[LoopStatus]) -> Iterator[str]:
    for loop in loops:
        if loop.processor is not None and loop.processor.error:
            age = format_rounded_duration(loop.processor.error_age_s or 0.0)
            yield visible(f"last error of group {loop.group}, {age} ago: {loop.processor.error}")


def _versions(status: DeploymentStatus) -> Table:
    """Return the table of a deployment's stored versions, newest first."""
    rows = Table(
        "version",
        "deploy",
        "created",
        "code",
        "replicas",
        "reserves",
        "command",
        right=frozenset({"code", "replicas"}),
        names=("command",),
        optional=("code", "reserves", "created"),
    )

    for version in reversed(status.versions):
        rows.add_row(
            f"{version.number} (current)" if version.number == status.version else str(version.number),
            version.outcome,
            _time(version.created_ms),
            format_rounded_size(version.code_bytes),
            str(version.program.replicas),
            wording.reserves(version.program) or "-",
            wording.command_line(version.program),
        )
    return rows


def _jobs(status: DeploymentStatus) -> Table:
    """Return the table of a deployment's Ray jobs. Each job is one run of one replica."""
    rows = Table(
        "job",
        "version",
        "replica",
        "state",
        "node",
        "started",
        "last report",
        right=frozenset({"version", "replica"}),
        names=("job",),
        optional=("started",),
    )

    for job in status.jobs:
        node = "-" if job.node_id is None else f"{job.node_address or '-'} ({job.node_id[:_NODE_ID_CHARS]})"
        last_report = "-" if job.report_age_s is None else f"{format_rounded_duration(job.report_age_s)} ago"
        rows.add_row(
            job.job_id,
            str(job.version),
            str(job.replica),
            job.state,
            node,
            _time(job.started_ms),
            last_report,
        )
    return rows


def _loops(loops: Sequence[LoopStatus], *, is_running: bool) -> Table:
    counters = ("succeeded", "failed calls", "dead letters", "lag")
    rows = Table(
        "group", "loop", "topics", "state", *counters, right=frozenset(counters), names=("topics", "group")
    )

    for loop in loops:
        rows.add_row(
            visible(loop.group),
            loop.kind,
            visible(", ".join(loop.topics)),
            _processor_state(loop, is_running=is_running),
            *map(_number, (loop.succeeded, loop.failed_calls, loop.dead_letters, loop.lag)),
        )
    return rows


def _processor_state(loop: LoopStatus, *, is_running: bool) -> str:
    if loop.is_stalled:
        return "stalled"
    if loop.processor is None:
        return "-"
    # The brokers keep a crashed processor's last state for a while, which must not look like a current one.
    is_outdated = not is_running and loop.processor.state == "working"
    return "last reported as working" if is_outdated else visible(loop.processor.state)


def _number(value: int | None) -> str:
    return "-" if value is None else f"{value:,}"


def _time(ms: int | None) -> str:
    if ms is None:
        return "-"
    whole_seconds_ms = ms - ms % 1000
    return say_time(whole_seconds_ms).replace(".000", "")
