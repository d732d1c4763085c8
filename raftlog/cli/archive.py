"""``raftlog archive``: checks, inspects and restores from the archive, which stores topics outside the
cluster.
"""

from __future__ import annotations

import contextlib
import sys
from typing import TYPE_CHECKING, Annotated

import typer

from raftlog.cli import points
from raftlog.cli.advice import suggest
from raftlog.cli.flags import flag_option
from raftlog.cli.session import ClusterOption, JsonOption, connected, print_json, say, session, waiting_for
from raftlog.cli.times import POINT_HELP
from raftlog.errors import (
    AlreadyRunning,
    ArchiveTaken,
    ConfigError,
    ConnectionLost,
    DataDirError,
    DataNotFound,
    NotRunning,
    RequestTimeout,
)
from raftlog.util.visible import redact_address

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftlog.api.log import Log
    from raftlog.archive.bucket import Bucket
    from raftlog.archive.cuts import Cut
    from raftlog.archive.point import RestorePlan
    from raftlog.archive.store_check import Step
    from raftlog.archive.successor_offsets import OrphanedRange
    from raftlog.client.admin.descriptions import ClusterDescription, TopicDescription
    from raftlog.client.cluster.start_options import StartOptions

app = typer.Typer(
    help="Keep restore points in the archive (a folder in an object store), check it, and restore from it.",
    no_args_is_help=True,
)


@app.command("check")
def check(
    url: Annotated[
        str,
        typer.Argument(
            metavar="URL",
            help="s3://bucket/folder, gs://bucket/folder, az://container/folder, or file:///folder for a "
            "file system that all nodes share.",
        ),
    ],
    as_json: JsonOption = False,
) -> None:
    """Test whether an object store can hold an archive. Exit with 1 if any step fails.

    The test writes one small object, reads, lists and removes it, and reads one byte of the oldest object in
    the store. It uses the credentials that are available on this machine.
    """
    import asyncio

    from raftlog.archive.open_bucket import open_bucket

    bucket = open_bucket(url)
    with waiting_for(f"{bucket.url} to respond"):
        steps = asyncio.run(_run_store_checks(bucket))
    if as_json:
        print_json(steps)
    else:
        for step in steps:
            outcome = f"failed: {step.problem}" if step.problem else f"{step.seconds * 1000:,.0f} ms"
            say(f"{step.name}: {outcome}")
        for step in steps:
            if step.advice:
                say(step.advice)
    if any(step.problem for step in steps):
        raise typer.Exit(1)


@app.command("status")
def status(ctx: typer.Context, cluster: ClusterOption = "default", as_json: JsonOption = False) -> None:
    """Show how much data would be lost if all disks failed now. Exit with 1 if the archive has a problem.

    Also show how long restore points are kept, the oldest point, and how much archived data is kept only for
    restore points.

    If another cluster has taken over the archive, also list the records that only this cluster has. Having no
    archive is not an error: the exit code is 0, and unsaved_s in --json is null.
    """
    from raftlog.cli.status import archive_line
    from raftlog.client.admin.health import archive_problems, unsaved_s

    with connected(ctx, cluster) as log:
        described = log.describe_cluster()
        _raise_if_details_hidden(log, described)

        # The URL is "" unless another cluster has taken over this cluster's archive.
        taken_over_url = next((broker.archive for broker in described.brokers if broker.archive_taken_by), "")
        topics = [log.describe_topic(name) for name in log.topics()] if taken_over_url else []
        points_json, points_line = points.summarize_points(log, described)

    problems = list(archive_problems(described))
    archive_summary = archive_line(described)
    if not as_json:
        if not taken_over_url:
            _print_archive_summary(archive_summary, points_line)
        for problem in problems:
            say(str(problem))

    # After a takeover, the records that this cluster has written since are in neither the archive nor the
    # other cluster.
    only_here = _find_unshared_ranges(taken_over_url, described.cluster_id, topics) if taken_over_url else []
    if as_json:
        print_json(
            {"unsaved_s": unsaved_s(described), "problems": problems, "only_here": only_here, **points_json}
        )
    elif taken_over_url:
        _print_unshared_ranges(only_here)

    if problems:
        raise typer.Exit(1)


def _raise_if_details_hidden(log: Log, described: ClusterDescription) -> None:
    """Raise an error if no broker has reported its details, so that the state of the archive is unknown."""
    if all(broker.free_bytes is None for broker in described.brokers):
        # Call ``describe_security`` only for the error that it raises, which tells the user why: either
        # permission to describe the cluster is missing, or no broker responds.
        log.describe_security()


def _print_archive_summary(archive_summary: str | None, points_line: str) -> None:
    if archive_summary:
        say(archive_summary)
        say(points_line)
    else:
        say(f"this cluster has no archive: add one with {suggest('raftlog start --archive URL')}")


def _find_unshared_ranges(
    url: str, cluster_id: str, topics: Sequence[TopicDescription]
) -> list[OrphanedRange]:
    import asyncio

    from raftlog.archive.open_bucket import open_bucket
    from raftlog.archive.successor_offsets import OrphanedRange, read_successor_offsets

    with waiting_for(f"{redact_address(url)} to respond"):
        ends = asyncio.run(read_successor_offsets(open_bucket(url), cluster_id))

    orphaned = []
    for topic in topics:
        for partition in topic.partitions:
            successor_end = ends.get((bytes.fromhex(topic.topic_id), partition.index), 0)
            start = max(successor_end, partition.start_offset)
            if start < partition.end_offset:
                orphaned.append(OrphanedRange(topic.name, partition.index, start, partition.end_offset))
    return orphaned


def _print_unshared_ranges(ranges: Sequence[OrphanedRange]) -> None:
    """Print the records that only this cluster has, each range with the command that reads it."""
    say("only this cluster has:" if ranges else "the other cluster began with all records of this one")
    for orphaned in ranges:
        read = suggest("raftlog consume", orphaned.topic, partition=orphaned.partition, from_=orphaned.start)
        say(f"{orphaned.topic}[{orphaned.partition}], offsets {orphaned.start} to {orphaned.end - 1}: {read}")


for _command in (points.keep, points.mark, points.unmark, points.expire, points.points, points.verify):
    app.command(_command.__name__)(_command)
app.command("cuts", help="An alias of `archive points`.")(points.points)


@app.command("restore")
def restore(
    ctx: typer.Context,
    to: Annotated[
        str | None, typer.Option(metavar="POINT", help=f"Take the cluster back to this point: {POINT_HELP}.")
    ] = None,
    archive: points.ArchiveOption = None,
    cluster: ClusterOption = "default",
    cut: Annotated[
        int | None,
        typer.Option(
            min=1,
            metavar="NUMBER",
            help="The same as --to NUMBER --take-over.",
        ),
    ] = None,
    take_over: Annotated[
        bool,
        flag_option(
            "--take-over",
            help="Take the archive at once, even if another cluster still writes to it, or if it was "
            "abandoned in a move.",
        ),
    ] = False,
    yes: Annotated[bool, flag_option("--yes", help="Perform the restore without asking.")] = False,
) -> None:
    """Restore the whole cluster from its archive. The data on its disks is set aside, and not deleted.

    With --to, a cluster that you have shut down goes back to a restore point, and `--to before-restore`
    undoes that. Without --to, a cluster that has permanently lost most of its disks continues from the newest
    restore point, and its remaining brokers are stopped first.

    The command first describes the restore. The cluster keeps its start options, if a node still has them or
    RAFTLOG_OPTIONS is set. Unless the archive's cluster was shut down, the restore first watches the archive
    for up to two minutes, and fails if that cluster is still running.

    `before-restore` stands for the state before the latest restore. Each restore keeps such a point, listed
    as `before-restore-NUMBER`, for as long as other names.
    """
    import asyncio

    from msgspec.structs import replace

    from raftlog.archive.open_bucket import open_cluster_folder
    from raftlog.archive.ownership import check_not_abandoned

    if to is not None and cut is not None:
        raise ConfigError("--to and --cut both select the point to restore: pass only one of them")
    point = cut if to is None else to
    take_over = take_over or cut is not None

    # ``running_id`` is the id of a cluster that still runs without a majority of its brokers, "" if the
    # cluster is waiting for its disks, and None if nothing runs. A working cluster raises AlreadyRunning.
    try:
        running_id = _find_minority_cluster_id(ctx, cluster)
    except AlreadyRunning:
        # A working cluster cannot be restored. If the user has named a point, show what restoring it would
        # do, and ask for a shutdown. With --yes, that ends in an error.
        if point is None:
            raise
        _explain_shutdown_needed(ctx, cluster, archive, point, yes=yes)
        return

    # An earlier command was interrupted, but its restore continues in the metadata actor.
    if point is not None and running_id is None and (earlier := session(ctx).restoring(cluster)):
        _await_earlier_restore(ctx, earlier, point, take_over=take_over)
        return

    options, url = _options_and_url(ctx, cluster, archive, is_running=running_id is not None)
    bucket = open_cluster_folder(url, cluster)
    with waiting_for(f"{bucket.url} to be read"):
        newest = asyncio.run(_read_newest(bucket, running_id or ""))
        if not take_over:
            # The start checks this too, but only after the remaining brokers have been stopped.
            check_not_abandoned(bucket, newest)
        lines = asyncio.run(_describe_newest(bucket, newest)) if point is None else []

    if point is not None:
        plan = _show_plan(bucket, point)
        lines = _describe_undo(plan)
        # A cut is a snapshot of the cluster in the archive. The start identifies the point by the cut's
        # number.
        cut = plan.point.cut
    say("\n".join(lines))

    if not (yes or _confirm_restore(cluster)):
        say("Nothing was changed. Pass --yes to proceed.")
        return

    # Only a cluster that runs without a majority has brokers left to stop.
    if running_id:
        _stop_remaining_brokers(ctx, cluster)
    session(ctx).start(replace(options, archive=url, take_over=take_over, cut=cut, restores=True)).close()

    say(f"cluster {cluster} is running: {session(ctx).origin(cluster)}")
    if point is not None:
        undo = suggest("raftlog archive restore", to=plan.undo)
        say(f"to undo the restore, shut the cluster down and run {undo}")


def _confirm_restore(cluster: str) -> bool:
    return sys.stdin.isatty() and typer.confirm(f"Restore cluster {cluster}?", err=True)


def _stop_remaining_brokers(ctx: typer.Context, cluster: str) -> None:
    """Stop a cluster that has lost its majority. This needs force, because it cannot save to the archive."""
    with contextlib.suppress(NotRunning):
        force = True
        session(ctx).shutdown(cluster, force)


def _explain_shutdown_needed(
    ctx: typer.Context, cluster: str, archive: str | None, point: str | int, *, yes: bool
) -> None:
    """Show the plan for a cluster that is still running, and say that it must be shut down first.

    Raises:
        AlreadyRunning: ``yes`` is set, so the user expects the restore to be performed.
    """
    _show_plan(points.find_archive(ctx, cluster, archive), point)

    shutdown = suggest("raftlog shutdown")
    if yes:
        raise AlreadyRunning(
            f"cannot restore cluster {cluster!r} while it is running", hint=f"run {shutdown} first"
        ) from None
    say(f"Nothing was changed. To proceed, run {shutdown}, and then this command again.")


def _options_and_url(
    ctx: typer.Context, cluster: str, archive: str | None, *, is_running: bool
) -> tuple[StartOptions, str]:
    """Return the start options that the restored cluster keeps, and the URL of the archive.

    Args:
        ctx: The command's context.
        cluster: The cluster's name.
        archive: The URL that the user has given, if any.
        is_running: Whether a part of the cluster is still running.
    """
    running_options = session(ctx).options if is_running else None
    find_options = running_options or session(ctx).last_options
    options = find_options(cluster)

    if archive:
        return options, archive
    if is_running:
        return options, points.archive_of(_with_archive(ctx, options))
    return options, points.archive_of(options)


def _await_earlier_restore(
    ctx: typer.Context, earlier: StartOptions, point: str | int, *, take_over: bool
) -> None:
    """Wait for an earlier restore to finish.

    The command that started that restore was interrupted, but the restore continues in the metadata actor.
    """
    import asyncio

    from msgspec.structs import replace

    from raftlog.archive.points import resolve_point

    bucket = points.find_archive(ctx, earlier.name, points.archive_of(earlier))
    wanted, _ = asyncio.run(resolve_point(bucket, point, points.now_ms()))

    begun = f"an earlier command has begun to restore cluster {earlier.name} to restore point {earlier.cut}"
    if wanted.cut != earlier.cut:
        raise AlreadyRunning(
            f"{begun}, and not to {wanted}", hint="wait for the cluster, or shut it down to restore it again"
        )

    say(f"{begun}: waiting for that")
    session(ctx).start(replace(earlier, cut=None, recover_only=True, take_over=take_over)).close()
    say(f"cluster {earlier.name} is running")


def _with_archive(ctx: typer.Context, options: StartOptions) -> StartOptions:
    """Return the start options with the archive's URL filled in.

    The URL may be missing, because a cluster remembers its archive and can be restarted without naming it.
    """
    if dict(options.config or {}).get("archive"):
        return options
    return session(ctx).last_options(options.name)


def _show_plan(bucket: Bucket, point: str | int) -> RestorePlan:
    import asyncio

    from raftlog.broker.recovery.from_archive.point_check import plan_restore

    with waiting_for(f"{bucket.url} to be read"):
        plan = asyncio.run(plan_restore(bucket, point, points.now_ms()))

    say(f"archive: {bucket.url}")
    say(f"all records, offsets and settings go back to {plan.point}")
    for change in plan.changes or ["the same topics, users and ACLs exist there"]:
        say(f"  {change}")
    for problem in plan.problems:
        say(f"warning: {problem}")
    say("tables and other systems outside raftlog do not go back, and deployments stay stopped until resumed")
    return plan


def _describe_undo(plan: RestorePlan) -> list[str]:
    from raftlog.util.times import format_time

    lines = [
        f"the state of {format_time(plan.undo_time_ms)} is kept as the point {plan.undo}",
        "each broker's folder is renamed to broker-N-of-ID, and takes disk space until you delete it",
    ]
    if not plan.was_shut_down:
        lines.append("warning: the cluster was not shut down cleanly, so later writes are only on its disks")
    return lines


def _find_minority_cluster_id(ctx: typer.Context, cluster: str) -> str | None:
    """Return the id of a running cluster that has lost the majority of its brokers.

    The result is "" if the cluster is waiting for its disks, and None if no part of the cluster is running.

    Raises:
        AlreadyRunning: The cluster is running and has a majority.
    """
    try:
        with connected(ctx, cluster, explain=False) as log:
            described = log.describe_cluster()
    except DataDirError:
        # The cluster is not running. Ray has restarted the metadata actor, but the actor found too few disks
        # to recover the cluster.
        return ""
    except (NotRunning, ConnectionLost, RequestTimeout) as error:
        return "" if error.details.get("is_waiting") else None

    if described.metadata is not None and described.metadata.leader is not None:
        raise AlreadyRunning(
            f"cannot restore cluster {cluster!r}: it is running with a majority of its brokers, whose "
            "disks are still in use",
            hint=f"run {suggest('raftlog health')} to see what is wrong with it, or pass --to POINT to undo "
            "a mistake",
        )
    return described.cluster_id


async def _read_newest(bucket: Bucket, running_id: str) -> Cut:
    """Return the archive's newest cut (cluster snapshot).

    Raises:
        DataNotFound: The archive has no cut that can be restored.
        ArchiveTaken: The archive belongs to a different cluster than the one that is running.
    """
    from raftlog.archive.cuts import newest_readable_cut

    newest = await newest_readable_cut(bucket, running_id)
    # A cut's tails are the files with its log entries. Without them, there is nothing to restore.
    if newest is None or not newest.tails:
        raise DataNotFound(
            f"the archive {bucket.url} has no cluster snapshot that can be restored", path=bucket.url, hint=""
        )
    # ``running_id`` is the id of the cluster whose remaining brokers still run, or "" if there is none.
    if running_id and newest.cluster_id != running_id:
        raise ArchiveTaken(
            f"the archive {bucket.url} belongs to cluster {newest.cluster_id}, and not {running_id}, which "
            "runs here",
            cluster_id=newest.cluster_id,
            hint="check the archive's URL; to restore it anyway, first run "
            f"{suggest('raftlog shutdown --force')}",
        )
    return newest


async def _describe_newest(bucket: Bucket, newest: Cut) -> list[str]:
    from raftlog.broker.recovery.from_archive.cut_check import check_cut

    cut = await check_cut(bucket, newest, repair=False)
    what = "what" if cut.missing else "all that"
    summary = f"the archive has {what} was acknowledged until {cut.time}; later writes are lost"
    return [f"archive: {bucket.url}", summary, *cut.missing]


async def _run_store_checks(bucket: Bucket) -> list[Step]:
    from raftlog.archive.store_check import check_bucket

    return [step async for step in check_bucket(bucket)]
