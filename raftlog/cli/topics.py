"""``raftlog topics``: lists, creates, alters, describes, deletes and restores topics."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

import typer

from raftlog.cli.completion import complete_topic
from raftlog.cli.flags import flag_option
from raftlog.cli.health import DESCRIBE_TIMEOUT_S, WAITING_FOR_BROKERS
from raftlog.cli.names import QuietOption, print_names
from raftlog.cli.previews import confirm_and_apply
from raftlog.cli.restoring import (
    is_at_terminal,
    restore_topic,
    say_if_restorable,
    with_restore_point,
)
from raftlog.cli.session import (
    ClusterOption,
    JsonOption,
    connected,
    console,
    print_json,
    say,
    waiting_for,
)
from raftlog.cli.status import is_under_replicated, partitions_table, replicas_table
from raftlog.cli.tables import Table
from raftlog.cli.times import POINT_HELP, ZONED_TIMES_HELP, as_written, check_number, say_time
from raftlog.errors import ConfigError
from raftlog.util.times import parse_time
from raftlog.util.totals import Total
from raftlog.util.units import format_rounded_size, format_setting

if TYPE_CHECKING:
    from raftlog.api.log import Log
    from raftlog.client.admin.activity import TopicActivity
    from raftlog.client.admin.descriptions import Reader, TopicDescription
    from raftlog.client.admin.topics import Before

app = typer.Typer(help="List, create, alter, describe, delete and restore topics.", no_args_is_help=True)

GROUPS_SHOWN: Final = 3
"""The maximum number of groups that `raftlog topics list` shows per topic. Groups with the most lag come
first.
"""

TopicArgument = Annotated[
    str, typer.Argument(metavar="TOPIC", help="Name of the topic.", autocompletion=complete_topic)
]


@app.command("list")
def list_topics(
    ctx: typer.Context,
    cluster: ClusterOption = "default",
    quiet: QuietOption = False,
    as_json: JsonOption = False,
    wide: Annotated[
        bool, flag_option("--wide", "-w", help="Also show size, rate and lag (the default on a terminal).")
    ] = False,
) -> None:
    """List the topics with their numbers of partitions, replicas and records.

    On a terminal, or with --wide or --json, also show the size of one replica, the offsets per second over
    the last minute, and the lag of the groups that read the topic.
    """
    with connected(ctx, cluster) as log:
        if quiet:
            print_names(sorted(log.topics()))
            return

        if not (wide or as_json or console().is_terminal):
            from raftlog.client.admin.health import look_at

            with waiting_for(WAITING_FOR_BROKERS):
                _, described = look_at(log, DESCRIBE_TIMEOUT_S)
            console().print(topics_table(described))
            return

        from raftlog.client.admin.activity import activity_of

        with waiting_for(WAITING_FOR_BROKERS):
            activities = activity_of(log, DESCRIBE_TIMEOUT_S)

    if as_json:
        print_json([_activity_json(activity) for activity in activities])
    else:
        console().print(topics_table([activity.topic for activity in activities], activities))


def _activity_json(activity: TopicActivity) -> dict[str, Any]:
    """Return the fields of the topic's description, plus its size, write rate and consumer lag, for
    ``--json``.
    """
    import msgspec

    readers = activity.readers
    return msgspec.structs.asdict(activity.topic) | {
        "size_bytes": _size(activity.topic).exact,
        "records_per_s": activity.records_per_s,
        "lag": None if readers is None else {reader.group: _lag(reader).exact for reader in readers},
        "uncommitted": None
        if readers is None
        else [reader.group for reader in readers if "committed" in reader.doubt],
    }


def _size(topic: TopicDescription) -> Total:
    return Total.of(partition.size_bytes for partition in topic.partitions)


def _lag(reader: Reader) -> Total:
    from raftlog.client.admin.descriptions import LAG_UNKNOWN

    return Total(reader.lag, reader.doubt != LAG_UNKNOWN)


def topics_table(topics: list[TopicDescription], activities: list[TopicActivity] | None = None) -> Table:
    """Build the table of topics. The size, rate and lag columns are added only if ``activities`` is given.

    Those columns are opt-in because scripts read columns by position, and an empty "under-replicated" cell
    would shift the ones after it.
    """
    headers = ["topic", "partitions", "replicas", "records", "under-replicated"]
    if activities is not None:
        headers += ["size", "offsets/s", "lag"]
    # On a narrow terminal, the columns in ``names`` may wrap, and those in ``optional`` may be dropped.
    rows = Table(
        *headers,
        right=frozenset({"partitions", "records", "size", "offsets/s"}),
        names=("lag", "topic"),
        optional=("replicas", "under-replicated", "partitions", "size", "offsets/s"),
    )

    for number, topic in enumerate(topics):
        factors = {len(partition.replicas) for partition in topic.partitions}
        # Show a range such as "2-3" if the partitions have different numbers of replicas.
        replicas = "-".join(map(str, sorted({min(factors), max(factors)}))) if factors else "0"
        under_replicated = sum(map(is_under_replicated, topic.partitions))
        rows.add_row(
            topic.name,
            str(len(topic.partitions)),
            replicas,
            Total.of(partition.records for partition in topic.partitions).format(),
            str(under_replicated or ""),
            *([] if activities is None else _activity_cells(activities[number])),
        )
    return rows


def _activity_cells(activity: TopicActivity) -> list[str]:
    rate = activity.records_per_s
    readers = activity.readers
    return [
        _size(activity.topic).format(format_rounded_size),
        "?" if rate is None else f"{rate:,.1f}",
        "?" if readers is None else _format_lags(readers),
    ]


def _format_lags(readers: Sequence[Reader]) -> str:
    """List the first few of a topic's consumer groups, which are those with the largest lag."""
    parts = [
        f"{reader.group} {_lag(reader).format('{:,}'.format)}"
        + (f" ({reader.doubt})" if reader.doubt else "")
        for reader in readers[:GROUPS_SHOWN]
    ]
    if len(readers) > GROUPS_SHOWN:
        parts.append(f"and {len(readers) - GROUPS_SHOWN} more")
    return ", ".join(parts)


@app.command()
def create(
    ctx: typer.Context,
    topic: TopicArgument,
    cluster: ClusterOption = "default",
    partitions: Annotated[int, typer.Option("--partitions", "-p", min=1, help="Number of partitions.")] = 1,
    replication_factor: Annotated[
        str,
        typer.Option(
            "--replication-factor",
            "-r",
            metavar="N|auto",
            help="Replicas per partition; auto means min(3, brokers).",
        ),
    ] = "auto",
    config: Annotated[
        list[str] | None,
        typer.Option("--config", metavar="KEY=VALUE", help="A setting, such as retention_ms=7d. Repeatable."),
    ] = None,
    exist_ok: Annotated[bool, flag_option("--exist-ok", help="Do not fail if the topic exists.")] = False,
) -> None:
    """Create a topic, and wait until each partition has a leader."""
    factor = _parse_replication_factor(replication_factor)
    settings = parse_settings(config or [])
    with connected(ctx, cluster) as log, waiting_for(f"each partition of {topic} to have a leader"):
        log.create_topic(
            topic,
            partitions=partitions,
            replication_factor=factor,
            config=settings,
            exist_ok=exist_ok,
        )
    console().print(f"topic {topic} is ready")


@app.command()
def alter(
    ctx: typer.Context,
    topic: TopicArgument,
    cluster: ClusterOption = "default",
    partitions: Annotated[
        int | None,
        typer.Option("--partitions", "-p", min=1, help="New total number of partitions. It cannot decrease."),
    ] = None,
    replication_factor: Annotated[
        str | None,
        typer.Option("--replication-factor", "-r", metavar="N|auto", help="Replicas per partition."),
    ] = None,
    allow_key_reorder: Annotated[
        bool,
        flag_option(
            "--allow-key-reorder",
            help="Accept that, after partitions are added, records with the same key may be in two "
            "partitions.",
        ),
    ] = False,
    config: Annotated[
        list[str] | None,
        typer.Option("--config", metavar="KEY=VALUE", help="Change a setting. Repeatable."),
    ] = None,
    reset: Annotated[
        list[str] | None,
        typer.Option("--reset", metavar="KEY", help="Reset this setting to its default. Repeatable."),
    ] = None,
    force: Annotated[
        bool,
        flag_option(
            "--force",
            help="Add partitions even to a compacted topic, a queue's results topic or the source of a "
            "pipeline with state, although this makes results wrong or stops the pipeline.",
        ),
    ] = False,
    yes: Annotated[
        bool, flag_option("--yes", "-y", help="Do not ask if no restore point can be taken.")
    ] = False,
) -> None:
    """Add partitions to a topic, or change its replication factor or settings. The topic can stay in use."""
    factor = None if replication_factor is None else _parse_replication_factor(replication_factor)
    settings = _changed_settings(config or [], reset or [])

    with connected(ctx, cluster) as log:
        if not settings and partitions is None and factor is None:
            # Raise UnknownTopic for a mistyped name, instead of only warning.
            log.describe_topic(topic)
            say(
                "warning: nothing was changed; specify --config, --reset, --partitions or "
                "--replication-factor"
            )

        if settings:
            with_restore_point(partial(log.alter_topic, topic, settings), asks=not yes and is_at_terminal())
            console().print(f"topic {topic} has its new settings")

        if partitions is not None:
            _grow_to(log, topic, partitions, allow_key_reorder=allow_key_reorder, force=force)
            console().print(f"topic {topic} has {partitions} partitions")

        if factor is not None:
            log.set_replication(topic, factor)
            console().print(
                f"topic {topic} will have {factor} replicas; the controller applies this in the background"
            )


def _changed_settings(config: list[str], reset: list[str]) -> dict[str, str | None]:
    """Combine --config and --reset. None resets a setting to its default."""
    settings: dict[str, str | None] = {**parse_settings(config)}
    for name in reset:
        if name in settings:
            raise ConfigError(f"{name} cannot be in both --config and --reset")
        settings[name] = None
    return settings


def _grow_to(log: Log, topic: str, partitions: int, *, allow_key_reorder: bool, force: bool) -> None:
    """Add partitions to a topic until it has this many."""
    current = len(log.describe_topic(topic).partitions)
    if partitions < current:
        raise ConfigError(f"topic {topic!r} has {current} partitions, and that number cannot be reduced")
    if partitions > current:
        log.add_partitions(topic, partitions - current, allow_key_reorder, force=force)


@app.command()
def describe(
    ctx: typer.Context, topic: TopicArgument, cluster: ClusterOption = "default", as_json: JsonOption = False
) -> None:
    """Show a topic's settings, and each partition's leader, term and offsets."""
    with connected(ctx, cluster) as log:
        described = log.describe_topic(topic)
    if as_json:
        print_json(described)
        return

    out = console()
    out.print(f"topic [bold]{described.name}[/bold]")
    if described.restoring is not None:
        say(f"warning: the topic is incomplete; if its restore was interrupted, run {described.restoring}")
    for key, value in sorted(described.config.items()):
        out.print(f"  {key} = {format_setting(key, value)}", markup=False)
    out.print()

    out.print(partitions_table([described]))
    if held_back := sum(partition.held_back for partition in described.partitions):
        out.print(f"\nopen transactions hold back {held_back:,} offsets")
    if (lagging := replicas_table([described])) is not None:
        out.print()
        out.print(lagging)


@app.command("delete-records")
def delete_records(
    ctx: typer.Context,
    topic: TopicArgument,
    before: Annotated[
        str,
        typer.Option(
            "--before",
            metavar="latest|TIME|OFFSET",
            help="Which records to delete: all (latest), those before a time, or those below an offset "
            f"(for each partition in --partition). A time is {ZONED_TIMES_HELP}.",
        ),
    ],
    cluster: ClusterOption = "default",
    partitions: Annotated[
        list[int] | None,
        typer.Option("--partition", "-p", min=0, help="Partition to which the offset applies. Repeatable."),
    ] = None,
    yes: Annotated[bool, flag_option("--yes", "-y", help="Do not ask for confirmation.")] = False,
) -> None:
    """Delete a topic's oldest records."""
    from raftlog.client.admin.previews.topics import TopicPreviews

    target = _parse_before(before, topic, partitions)
    # An integer is a time in milliseconds. Offsets come as a dict by partition.
    if isinstance(target, int):
        what = f"the records from before {say_time(target)}"
    elif before == "latest":
        what = "every record"
    else:
        what = f"the records below offset {before}"

    with connected(ctx, cluster) as log:
        say_if_restorable(log, topic, is_whole=False, yes=yes)
        preview = partial(TopicPreviews(log._connected().cluster).record_deletion, topic, target)
        start_offsets = confirm_and_apply(log, preview, f"Delete {what} in topic {topic}?", asks=not yes)

    rows = Table("partition", "begins at", right=frozenset({"partition", "begins at"}))
    for place, offset in sorted(start_offsets.items()):
        rows.add_row(str(place.partition), str(offset))
    console().print(rows)


def _parse_before(text: str, topic: str, partitions: list[int] | None) -> Before:
    """Parse ``--before`` into "latest", a time in milliseconds, or an offset for each of ``partitions``."""
    check_number(text, "--before")
    if text.isdecimal():
        if not partitions:
            raise ConfigError(f"--before {text} is an offset, so specify its partition with --partition")
        return {(topic, partition): int(text) for partition in partitions}
    if partitions:
        raise ConfigError(f"--partition requires an offset in --before, got {text!r}")

    if text == "latest":
        return "latest"
    moment = parse_time(text, now_ms=time.time_ns() // 1_000_000, needs_zone=True)
    if moment is None:
        raise ConfigError(
            f"--before must be latest, an offset or a time, got {text!r}",
            hint=f"a time is {ZONED_TIMES_HELP}",
        )
    return as_written(text, moment)


@app.command()
def delete(
    ctx: typer.Context,
    topic: TopicArgument,
    cluster: ClusterOption = "default",
    yes: Annotated[bool, flag_option("--yes", "-y", help="Do not ask for confirmation.")] = False,
) -> None:
    """Delete a topic and every record in it."""
    from raftlog.client.admin.previews.topics import TopicPreviews

    with connected(ctx, cluster) as log:
        say_if_restorable(log, topic, is_whole=True, yes=yes)
        preview = partial(TopicPreviews(log._connected().cluster).deletion, topic)
        confirm_and_apply(log, preview, f"Delete topic {topic} and every record in it?", asks=not yes)
    console().print(f"topic {topic} is deleted")


@app.command()
def restore(
    ctx: typer.Context,
    topic: Annotated[str, typer.Argument(metavar="TOPIC", help="Name that the topic had.")],
    point: Annotated[
        str | None,
        typer.Option(
            "--from",
            metavar="POINT",
            help=f"The point to restore from: {POINT_HELP}. The default is the last one before the deletion.",
        ),
    ] = None,
    name: Annotated[
        str | None,
        typer.Option("--as", metavar="NAME", help="Restore a copy with this name, and change no group."),
    ] = None,
    cluster: ClusterOption = "default",
    yes: Annotated[bool, flag_option("--yes", "-y", help="Do not ask for confirmation.")] = False,
) -> None:
    """Restore a topic from the archive, with its settings and the positions of its groups.

    If the command is interrupted, run it again. The topic cannot be used until it is complete.

    The records pass through this process, and retention counts their age from the restore. The present ACLs
    for the topic's name apply. To undo a restore, delete the topic again.

    An interrupted restore can be continued for a week, while a name that begins with `restoring-` keeps its
    point. Meanwhile clients of the topic wait, and `raftlog health` shows the command to repeat. To give up,
    delete the topic, and remove that name with `raftlog archive unmark`.
    """
    with connected(ctx, cluster) as log:
        restore_topic(log, topic, point, name, yes=yes)


def _parse_replication_factor(text: str) -> int | Literal["auto"]:
    if text == "auto":
        return "auto"
    if not text.isdecimal() or not int(text):
        raise ConfigError(f"--replication-factor must be a positive integer or auto, got {text!r}")
    return int(text)


def parse_settings(pairs: list[str]) -> dict[str, str]:
    """Parse ``["a=1", …]`` into a dict.

    Raises:
        ConfigError: A pair has no "=" or no key.
    """
    settings = {}
    for pair in pairs:
        key, equals, value = pair.partition("=")
        if not equals or not key:
            raise ConfigError(f"expected KEY=VALUE, got {pair!r}")
        settings[key.strip()] = value.strip()
    return settings
