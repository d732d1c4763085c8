"""``raftlog archive``: checks, inspects and restores from the archive, which stores topics outside the
cluster.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer

from raftlog.cli.flags import flag_option
from raftlog.cli.session import (
    ClusterOption,
    JsonOption,
    connected,
    print_json,
    say,
    session,
    waiting_for,
    write_out,
)
from raftlog.errors import (
    AlreadyRunning,
    ConfigError,
    ConnectionLost,
    DataDirError,
    DataNotFound,
    NotRunning,
    RequestTimeout,
)
from raftlog.telemetry.visible import redact_address, shell_command

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftlog.archive.bucket import Bucket
    from raftlog.archive.store_check import Step
    from raftlog.archive.successor_offsets import OrphanedRange
    from raftlog.client.admin.descriptions import TopicDescription

app = typer.Typer(
    help="Check, inspect and restore from archives, which are folders in object stores.", no_args_is_help=True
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

    If another cluster has taken over the archive, also list the records that only this cluster has. Having no
    archive is not an error: the exit code is 0, and unsaved_s in --json is null.
    """
    from raftlog.cli.status import archive_line
    from raftlog.client.admin.health import archive_problems, unsaved_s

    with connected(ctx, cluster) as log:
        described = log.describe_cluster()
        # No broker has reported its details, so the state of the archive is unknown.
        if all(each.free_bytes is None for each in described.brokers):
            # Call ``describe_security`` only for the error that it raises, which tells the user why: either
            # permission to describe the cluster is missing, or no broker responds.
            log.describe_security()
        url = next((each.archive for each in described.brokers if each.archive_taken_by), "")
        topics = [log.describe_topic(name) for name in log.topics()] if url else []
    problems, line = list(archive_problems(described)), archive_line(described)
    if not as_json:
        if not url:
            say(line or "this cluster has no archive: add one with `raftlog start --archive URL`")
        for problem in problems:
            say(str(problem))
    only_here = _find_unshared_ranges(url, described.cluster_id, topics) if url else []
    if as_json:
        print_json({"unsaved_s": unsaved_s(described), "problems": problems, "only_here": only_here})
    elif url:
        say("only this cluster has:" if only_here else "the other cluster began with all records of this one")
        named = None if cluster == "default" else cluster
        for each in only_here:
            read = shell_command(
                "raftlog consume", each.topic, partition=each.partition, from_=each.start, cluster=named
            )
            say(f"{each.topic}[{each.partition}], offsets {each.start} to {each.end - 1}: {read}")
    if problems:
        raise typer.Exit(1)


def _find_unshared_ranges(
    url: str, cluster_id: str, topics: Sequence[TopicDescription]
) -> list[OrphanedRange]:
    import asyncio

    from raftlog.archive.open_bucket import open_bucket
    from raftlog.archive.successor_offsets import OrphanedRange, read_successor_offsets

    with waiting_for(f"{redact_address(url)} to respond"):
        ends = asyncio.run(read_successor_offsets(open_bucket(url), cluster_id))
    found = []
    for topic in topics:
        for each in topic.partitions:
            start = max(ends.get((bytes.fromhex(topic.topic_id), each.index), 0), each.start_offset)
            if start < each.end_offset:
                found.append(OrphanedRange(topic.name, each.index, start, each.end_offset))
    return found


@app.command("cuts")
def cuts(
    url: Annotated[str, typer.Argument(envvar="RAFTLOG_ARCHIVE", metavar="URL", help="URL of the archive.")],
    cluster: ClusterOption = "default",
    as_json: JsonOption = False,
) -> None:
    """List the archive's cuts (cluster snapshots). To restore one, use `raftlog start --cut NUMBER`."""
    import asyncio

    from raftlog.archive.cuts import CLEAN_STOP, TAKEOVER, read_cuts
    from raftlog.archive.open_bucket import open_bucket

    bucket = open_bucket(f"{url.rstrip('/')}/{cluster}")
    with waiting_for(f"{bucket.url} to respond"):
        found = asyncio.run(read_cuts(bucket))
    if not found:
        raise DataNotFound(f"there is no cluster in the archive {bucket.url}", path=bucket.url, hint="")
    rows = []
    for number, cut in found.items():
        if cut is None:
            rows.append(_CutRow(number, "", "damaged"))
        elif cut.tails or cut.missing:
            state = {CLEAN_STOP: "stopped", TAKEOVER: "started"}.get(cut.kind, "running")
            rows.append(_CutRow(number, cut.time, "left" if cut.moved_to else state, cut.missing))
    if as_json:
        print_json([row._asdict() for row in rows])
        return
    for row in rows:
        write_out(f"{row.number:>8}  {row.time:23}  {row.state}\n".encode())
        for sentence in row.missing:
            write_out(f"{'':10}{sentence}\n".encode())


class _CutRow(NamedTuple):
    number: int
    time: str
    state: str
    missing: tuple[str, ...] = ()


@app.command("restore")
def restore(
    ctx: typer.Context,
    archive: Annotated[
        str | None,
        typer.Option(
            envvar="RAFTLOG_ARCHIVE",
            metavar="URL",
            help="URL of the archive. If the cluster is still running, the default is its configured "
            "archive.",
        ),
    ] = None,
    cluster: ClusterOption = "default",
    cut: Annotated[
        int | None,
        typer.Option(
            min=1,
            metavar="NUMBER",
            help="Restore this cut (cluster snapshot). `raftlog archive cuts` lists the cuts.",
        ),
    ] = None,
    yes: Annotated[
        bool, flag_option("--yes", help="Perform the restore, instead of only describing it.")
    ] = False,
) -> None:
    """Restore a cluster from its archive after most of its disks are permanently lost. The data on the
    remaining disks is set aside.

    If part of the cluster is still running, it is stopped. A cluster that is running or waiting for its disks
    keeps its options. Otherwise the options come from the file in RAFTLOG_OPTIONS, or are the defaults.
    """
    import asyncio

    import msgspec

    from raftlog.archive.open_bucket import open_bucket
    from raftlog.client.cluster.options_file import with_options_file
    from raftlog.client.cluster.start_options import StartOptions

    running_id, options = _find_minority_cluster_id(ctx, cluster), StartOptions(name=cluster)
    find_options = session(ctx).options
    if running_id is not None and find_options is not None:
        options = find_options(cluster)
    url = archive or dict(with_options_file(options).config or {}).get("archive")
    if url is None:
        raise ConfigError(
            "cannot restore the cluster: the location of the archive is unknown",
            hint="specify it with --archive URL",
        )
    bucket = open_bucket(f"{str(url).rstrip('/')}/{cluster}")
    with waiting_for(f"{bucket.url} to be read"):
        lines = asyncio.run(_describe_restore(bucket, running_id or "", cut))
    for line in lines:
        say(line)
    if not yes:
        say("Nothing was changed. Pass --yes to proceed.")
        return
    if running_id:
        with contextlib.suppress(NotRunning):
            session(ctx).shutdown(cluster, True)
    options = msgspec.structs.replace(options, archive=url, take_over=True, cut=cut, restores=True)
    session(ctx).start(options).close()
    say(f"cluster {cluster} is running: {session(ctx).origin(cluster)}")


def _find_minority_cluster_id(ctx: typer.Context, cluster: str) -> str | None:
    """Return the id of a running cluster that has lost the majority of its brokers.

    The result is "" if the cluster is waiting for its disks, and None if nothing of it is running.

    Raises:
        AlreadyRunning: The cluster is running and has a majority.
    """
    try:
        with connected(ctx, cluster, explain=False) as log:
            described = log.describe_cluster()
    except DataDirError:  # Ray has restarted the metadata actor, which has not found enough disks.
        return ""
    except (NotRunning, ConnectionLost, RequestTimeout) as error:
        return "" if error.details.get("is_waiting") else None
    if described.metadata is not None and described.metadata.leader is not None:
        raise AlreadyRunning(
            f"cannot restore cluster {cluster!r}: it is running with a majority of its brokers, whose "
            "disks are still in use",
            hint="run `raftlog health` to see what is wrong with it",
        )
    return described.cluster_id


async def _describe_restore(bucket: Bucket, running_id: str, number: int | None) -> list[str]:
    """Read the archive cut (cluster snapshot) that would be restored, and return lines that describe it.

    Raises:
        DataNotFound: The archive has no cut that can be restored.
        ArchiveTaken: The archive belongs to a different cluster than the one that is running.
        DamagedData: Too much of the archive is lost to restore it.
    """
    from raftlog.archive.cuts import newest_readable_cut
    from raftlog.archive.ownership import taken
    from raftlog.broker.archiving.restore.takeover import Takeover

    newest = await newest_readable_cut(bucket, running_id)
    if newest is None or not newest.tails:
        raise DataNotFound(
            f"the archive {bucket.url} has no cluster snapshot that can be restored", path=bucket.url, hint=""
        )
    if running_id and newest.cluster_id != running_id:
        raise taken(bucket, newest.cluster_id, f", and not {running_id}, which runs here")
    cut = await Takeover(bucket, "", newest, number).prepare(repair=False)
    what = "what" if cut.missing else "all that"
    said = f"the archive has {what} was acknowledged until {cut.time}; later writes are lost"
    return [said, *cut.missing]


async def _run_store_checks(bucket: Bucket) -> list[Step]:
    from raftlog.archive.store_check import check_bucket

    return [step async for step in check_bucket(bucket)]
