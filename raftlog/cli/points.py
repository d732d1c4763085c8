"""The commands of ``raftlog archive`` that keep, name, list and verify restore points."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from raftlog.cli.advice import suggest
from raftlog.cli.flags import flag_option
from raftlog.cli.security import confirm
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
from raftlog.cli.times import POINT_HELP
from raftlog.errors import (
    ConfigError,
    ConnectionLost,
    DamagedData,
    DataDirError,
    DataNotFound,
    NotRunning,
    RaftlogError,
    RequestTimeout,
)
from raftlog.util.units import format_duration, format_rounded_size, parse_span

if TYPE_CHECKING:
    from raftlog.api.log import Log
    from raftlog.archive.bucket import Bucket
    from raftlog.archive.point import Point
    from raftlog.client.admin.descriptions import ClusterDescription
    from raftlog.client.cluster.start_options import StartOptions

_URL_HELP = "URL of the archive. The default is the cluster's own archive."
ArchiveOption = Annotated[str | None, typer.Option(envvar="RAFTLOG_ARCHIVE", metavar="URL", help=_URL_HELP)]
_NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="Name of the point, such as before-v8.")]
_YesOption = Annotated[bool, flag_option("--yes", "-y", help="Do not ask for confirmation.")]


def keep(
    ctx: typer.Context,
    duration: Annotated[
        str, typer.Argument(metavar="DURATION", help="How long to keep each point, such as 7d. At least 1h.")
    ],
    cluster: ClusterOption = "default",
    yes: _YesOption = False,
) -> None:
    """Keep a restore point for each hour, and one before each destructive command.

    Deleted records stay in the archive for as long as the points are kept. The command asks for confirmation
    before it shortens the duration.
    """
    keep_ms = _parse_duration(duration)
    shown = format_duration(keep_ms / 1000)

    with connected(ctx, cluster) as log:
        # If the stored retention policy for restore points is damaged, ignore the error and continue, because
        # this command is how users replace the policy.
        with contextlib.suppress(DamagedData):
            before = log.describe_points()
            if before.keeps_points and keep_ms < before.keep_ms:
                kept = f"points are now kept for {format_duration(before.keep_ms / 1000)}"
                confirm([f"{kept}: those older than {shown} will be deleted, unless they have a name"], yes)
        log.keep_points(duration)
    say(f"the archive keeps restore points, and the deleted records in them, for {shown}")


def mark(
    ctx: typer.Context,
    name: _NameArgument,
    keep: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION",
            help="How long to keep the point. The default is the duration of `archive keep`, at least 1d.",
        ),
    ] = None,
    at: Annotated[
        str | None,
        typer.Option(metavar="POINT", help=f"Name an existing point instead of the present: {POINT_HELP}."),
    ] = None,
    cluster: ClusterOption = "default",
    as_json: JsonOption = False,
) -> None:
    """Save everything that has been acknowledged so far as a named restore point.

    The command fails if the name is in use, or if a partition is unavailable.
    """
    from raftlog.util.times import format_time

    if keep is not None:
        _parse_duration(keep)
    with connected(ctx, cluster) as log, waiting_for("the archive"):
        point = None if at is None else log.find_point(at)
        marked = log.mark_point(name, at=None if point is None else point.cut, keep=keep)
    if as_json:
        print_json(marked)
    else:
        which = point or f"restore point {marked.cut} of {format_time(marked.time_ms)}"
        say(f"{name} is {which}, and is kept until {format_time(marked.expires_ms)}")


def unmark(ctx: typer.Context, name: _NameArgument, cluster: ClusterOption = "default") -> None:
    """Remove a restore point's name. The point then expires like any other unnamed point."""
    with connected(ctx, cluster) as log:
        log.unmark_point(name)
    say(f"the name {name} is removed")


def expire(
    ctx: typer.Context,
    before: Annotated[
        str, typer.Option(metavar="TIME", help="A time, such as '2026-12-28 09:00Z', '3d ago' or 'now'.")
    ],
    cluster: ClusterOption = "default",
    yes: _YesOption = False,
) -> None:
    """Delete all restore points before a time, including named points. This cannot be undone."""
    from raftlog.util.times import format_time, parse_past_time

    before_ms = parse_past_time(before, now_ms())
    with connected(ctx, cluster) as log:
        with waiting_for("the archive"):
            points = [point for point in log.points() if 0 < point.created_ms < before_ms]
        what = f"{len(points)} point{'s' * (len(points) != 1)} before {format_time(before_ms)}"
        if points:
            names = ", ".join(name for point in points for name in point.names)
            including = f", including {names}" if names else ""
            confirm([f"this permanently gives up {what}{including}"], yes)
        log.expire_points(f"@{before_ms}")

    cleanup = "; the archive deletes their files in the background" if points else ""
    say(f"gave up {what}{cleanup}")


def points(
    ctx: typer.Context,
    url: Annotated[
        str | None, typer.Argument(envvar="RAFTLOG_ARCHIVE", metavar="[URL]", help=_URL_HELP)
    ] = None,
    archive: Annotated[str | None, typer.Option(metavar="URL", help="The same as the argument URL.")] = None,
    topic: Annotated[
        str | None,
        typer.Option(
            metavar="NAME", help="List only the points with this topic, with its id and end offsets."
        ),
    ] = None,
    cluster: ClusterOption = "default",
    as_json: JsonOption = False,
) -> None:
    """List the restore points that the archive keeps, oldest first.

    The listing says `stopped` for the point of a shutdown, `started` for that of a start or a restore, and
    `abandoned` for one that a restore has gone back over. A time selects abandoned points too. `archive cuts`
    is another name for this command. With a URL, the cluster need not be running.
    """
    import asyncio

    import msgspec

    from raftlog.archive.points import list_points
    from raftlog.util.times import format_time

    bucket = find_archive(ctx, cluster, archive or url)
    progress = Progress()
    with waiting_for(lambda: f"{bucket.url} to be read{progress}"):
        points = asyncio.run(list_points(bucket, topic, progress.update))
    if topic is not None and not points:
        raise DataNotFound(f"no point in {bucket.url} has a topic {topic!r}", path=bucket.url, hint="")

    # Each restore point is a cut (cluster snapshot), and is known to users by the cut's number.
    times = [format_time(point.time_ms) if point.time_ms else "" for point in points]
    if as_json:
        rows = zip(points, times, strict=True)
        print_json([{"number": point.cut, "time": at, **msgspec.structs.asdict(point)} for point, at in rows])
        return

    _print_points(points, times)


def _print_points(points: Sequence[Point], times: Sequence[str]) -> None:
    """Print a line for each restore point, followed by what the point lacks."""
    from raftlog.util.times import format_time

    say(f"{'point':>8}  {'contents as of':23}  {'cluster':7}  {'kept until':23}  notes")
    for point, at in zip(points, times, strict=True):
        until = format_time(point.expires_ms) if point.expires_ms else ""
        line = f"{point.cut:>8}  {at:23}  {point.state:7}  {until:23}  {_notes(point)}"
        lines = [line.rstrip(), *(f"{'':10}{sentence}" for sentence in point.missing), ""]
        write_out("\n".join(lines).encode())


def _notes(point: Point) -> str:
    notes = [*point.names]
    notes += (f"before {change}" for change in point.precedes)
    if point.is_abandoned:
        notes.append("abandoned by a restore")
    if point.left_out:
        notes.append(f"lacks the newest records of {', '.join(point.left_out)}")
    if point.topic_id:
        notes.append(f"topic id {point.topic_id}, end offsets {' '.join(map(str, point.end_offsets))}")
    return "; ".join(notes)


def verify(
    ctx: typer.Context,
    point: Annotated[
        str | None,
        typer.Argument(metavar="[POINT]", help=f"The point: {POINT_HELP}. The default is the newest."),
    ] = None,
    all_data: Annotated[
        bool,
        flag_option(
            "--all-data",
            help="Also download the older records of ordinary topics, instead of only listing their files.",
        ),
    ] = False,
    archive: ArchiveOption = None,
    cluster: ClusterOption = "default",
    as_json: JsonOption = False,
) -> None:
    """Check that a restore point is complete. Exit with 1 if anything is missing or damaged.

    The command only reads the archive, so the cluster may be running.
    """
    import asyncio

    from raftlog.broker.recovery.from_archive.point_check import verify_point

    bucket = find_archive(ctx, cluster, archive)
    progress = Progress()
    with waiting_for(lambda: f"{bucket.url} to be verified{progress}"):
        report = asyncio.run(
            verify_point(bucket, point, now_ms(), all_data=all_data, progress=progress.update)
        )

    if as_json:
        print_json(report)
    else:
        success_message = (
            "all data is intact" if all_data else "nothing is missing (--all-data also reads older records)"
        )
        say("\n".join([f"checked {report.point}", *(report.problems or [success_message])]))
    if report.problems:
        raise typer.Exit(1)


def summarize_points(log: Log, cluster: ClusterDescription) -> tuple[dict[str, int | None], str]:
    """Summarize the restore points for ``raftlog archive status``, as JSON fields and as a line of text."""
    from raftlog.util.times import format_time

    oldest_ms = max((broker.archive_oldest_time_ms for broker in cluster.brokers), default=0) or None
    held_bytes = sum(broker.archive_held_bytes for broker in cluster.brokers)

    keep_ms = None
    try:
        keep_ms = log.describe_points(timeout=5.0).keep_ms
        line = f"restore points are kept for {format_duration(keep_ms / 1000)}"
    except RaftlogError as error:
        line = f"how long restore points are kept is unknown ({error.message})"

    if oldest_ms:
        held = format_rounded_size(held_bytes)
        line += f"; at the last scan, the oldest was of {format_time(oldest_ms)}, and they held back {held}"
    return {"keep_ms": keep_ms, "oldest_point_ms": oldest_ms, "held_bytes": held_bytes}, line


class Progress:
    """Holds an operation's latest progress text, which is appended to a "waiting for ..." message."""

    def __init__(self) -> None:
        self._text = ""

    def update(self, text: str) -> None:
        """Replace the description of the progress."""
        self._text = f" ({text})"

    def __str__(self) -> str:
        return self._text


def find_archive(ctx: typer.Context, cluster: str, url: str | None) -> Bucket:
    """Return the cluster's folder in the archive at ``url``.

    Without a URL, use the archive that the cluster is using, or last used before it stopped. Users and start
    options give the URL of the whole archive, whereas a running cluster reports that of its own folder.
    """
    from raftlog.archive.open_bucket import open_bucket, open_cluster_folder

    if url is not None:
        return open_cluster_folder(url, cluster)
    try:
        with connected(ctx, cluster, explain=False) as log:
            brokers = log.describe_cluster().brokers
            # Each broker that responds reports the folder in its status. If none has, request it explicitly.
            folder = (
                next((broker.archive for broker in brokers if broker.archive), "")
                or log.describe_points().archive
            )
    except NotRunning, ConnectionLost, RequestTimeout, DataDirError:
        # The cluster is not running, so take the URL from the options that its nodes have recorded.
        return open_cluster_folder(archive_of(session(ctx).last_options(cluster)), cluster)

    if not folder:
        raise ConfigError(
            "restore points need an archive, and this cluster has none",
            hint=f"shut it down, and start it with {suggest('raftlog start --archive URL')}",
        )
    return open_bucket(folder)


def archive_of(options: StartOptions) -> str:
    """Return the archive's URL from the start options or the options file. Raise ConfigError if neither has
    one.
    """
    from raftlog.client.cluster.options_file import with_options_file

    if url := dict(with_options_file(options).config or {}).get("archive"):
        return str(url)
    raise ConfigError(
        f"cluster {options.name!r} is not running, and the location of its archive is unknown",
        hint="specify it with --archive URL, or set RAFTLOG_ARCHIVE",
    )


def now_ms() -> int:
    """Return the current time in milliseconds, as the reference for relative times such as "2h ago"."""
    return int(time.time() * 1000)


def _parse_duration(text: str) -> int:
    if not (ms := parse_span(text)):
        raise ConfigError(f"a duration must be positive and have a unit, such as 12h or 7d, got {text!r}")
    return ms
