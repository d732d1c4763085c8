"""Commands that act on a whole cluster: ``raftlog start``, ``shutdown``, ``upgrade``, ``drain`` and
``rebalance``.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftlog.cli import session, start_flags
from raftlog.cli.durations import duration_option
from raftlog.cli.flags import flag_option
from raftlog.cli.health import DESCRIBE_TIMEOUT_S
from raftlog.cli.session import ClusterOption, JsonOption, connected, console, print_json, say
from raftlog.cli.status import brokers_table, format_pod
from raftlog.cli.tables import Table
from raftlog.cli.topics import parse_settings
from raftlog.errors import ConfigError
from raftlog.util.units import format_rounded_size

if TYPE_CHECKING:
    from raftlog.client.admin.descriptions import ClusterDescription, TopicDescription
    from raftlog.client.admin.health import Problem


def start(
    ctx: typer.Context,
    cluster: ClusterOption = "default",
    brokers: start_flags.Brokers = None,
    data_dir: Annotated[
        Path | None,
        typer.Option(
            envvar="RAFTLOG_DATA_DIR",
            help="Directory in which brokers store their data. Existing data is recovered. $VARIABLES "
            "are expanded on each node. Default: the directory that the cluster used last.",
        ),
    ] = None,
    ephemeral: Annotated[
        bool, flag_option("--ephemeral", help="Keep the data in a temporary directory.")
    ] = False,
    brokers_per_node: Annotated[
        int,
        typer.Option(
            "--brokers-per-node", min=1, help="Brokers per node. Raise it for nodes with many cores."
        ),
    ] = 1,
    replace_after: Annotated[
        float,
        duration_option(
            "--replace-after",
            least_s=0,
            help="Replace a broker that has been unreachable for this long, if another node is available.",
        ),
    ] = 30.0,
    new: Annotated[
        bool,
        flag_option(
            "--new", help="Start an empty cluster. Fails if the cluster is running or already has data."
        ),
    ] = False,
    kafka_port: start_flags.KafkaPort = None,
    kafka_host: start_flags.KafkaHost = None,
    kafka_advertised: start_flags.KafkaAdvertised = None,
    archive: Annotated[
        str | None,
        typer.Option(
            envvar="RAFTLOG_ARCHIVE",
            metavar="URL",
            help="Copy the cluster's data continuously to this folder of an object store, such as "
            "s3://bucket/folder. If the disks are empty, restore the cluster from there.",
        ),
    ] = None,
    take_over: Annotated[
        bool,
        flag_option(
            "--take-over",
            help="Restore from the archive without first checking that the previous cluster has stopped, or "
            "start from the disks even though the archive is unreachable, or newer than they are.",
        ),
    ] = False,
    cut: Annotated[
        int | None,
        typer.Option(
            min=1,
            metavar="NUMBER",
            help="The number of the restore point to start from, as `raftlog archive points` lists it.",
        ),
    ] = None,
    move_archive: Annotated[
        str | None,
        typer.Option(
            metavar="URL|none", help="Switch to another archive, such as a copy, or stop using an archive."
        ),
    ] = None,
    tls: Annotated[
        str | None,
        typer.Option(metavar="auto", help="Encrypt all connections, with the cluster's own certificates."),
    ] = None,
    config: start_flags.Config = None,
    options_file: start_flags.OptionsFile = None,
    recover_only: Annotated[
        bool,
        flag_option("--recover-only", help="Fail instead of creating or restoring a cluster on empty disks."),
    ] = False,
    label_selector: start_flags.LabelSelector = None,
    broker_cpus: start_flags.BrokerCpus = None,
    broker_memory: start_flags.BrokerMemory = None,
    upgrade: Annotated[
        bool,
        flag_option(
            "--upgrade",
            help="Upgrade data that raftlog 1.x has written, which cannot be undone. Like --recover-only, it "
            "never creates or restores a cluster.",
        ),
    ] = False,
) -> None:
    """Start a cluster on the running Ray cluster.

    The cluster is recovered from its data, or bootstrapped if there is no data. If it is already running, the
    command attaches to it. The output says which of these happened, and where the data is.

    Your shell expands ~ in the data directory, unless you quote it. Each node then expands ~ and variables
    itself, and a node that lacks a variable gets no broker. A relative path starts at the current directory.
    Pass an absolute path if you connect through Ray Client, or run in a Ray job with a working_dir, which Ray
    may delete. Through Ray Client, the default is the head's data directory.

    Without an options file, the cluster keeps the options of its previous start that you do not give. The
    command fails if the cluster is already running with another data directory or archive than you give.
    """
    if tls not in (None, "auto"):
        raise ConfigError(f"--tls must be 'auto', got {tls}")
    settings = start_flags.broker_settings(
        config,
        kafka_port=kafka_port,
        kafka_host=kafka_host,
        kafka_advertised=kafka_advertised,
        archive=archive,
    )
    from raftlog.client.cluster.start_options import StartOptions

    options = StartOptions(
        name=cluster,
        brokers=brokers,
        data_dir=None if data_dir is None else directory_of(data_dir),
        ephemeral=ephemeral,
        brokers_per_node=brokers_per_node,
        replace_after=replace_after,
        new=new,
        take_over=take_over,
        cut=cut,
        move_archive=move_archive,
        config=settings,
        recover_only=recover_only,
        options_file=options_file,
        label_selector=parse_settings(label_selector) if label_selector else None,
        broker_cpus=broker_cpus or 0,
        broker_memory=broker_memory or 0,
        upgrade=upgrade,
        # The options that the user has typed take precedence over those in the options file.
        explicit=start_flags.typed_options(ctx),
    )

    log = session.session(ctx).start(options)
    try:
        # TLS is one of the cluster's security settings, not a start option, so it is set after the start.
        if tls is not None:
            log.alter_security({"tls": "required"})
        described = log.describe_cluster()
        out = console()
        out.print(f"cluster [bold]{described.name}[/bold]  {described.cluster_id}")
        out.print(str(session.session(ctx).origin(cluster)), markup=False)
        out.print()
        out.print(brokers_table(described))

        from raftlog.client.admin.health import certificates

        for problem in certificates(described):
            say(f"warning: {problem}")
    finally:
        log.close()


def directory_of(named: Path) -> str:
    """Convert the data directory that the user gave to the path string that is sent to every Ray node.

    ``~`` and relative paths are expanded here, whereas ``$VARIABLES`` are expanded later on each node.
    """
    text = str(named.expanduser())
    return text if text.startswith("$") else str(Path(text).absolute())


def shutdown(
    ctx: typer.Context,
    cluster: ClusterOption = "default",
    force: Annotated[
        bool,
        flag_option(
            "--force", help="Shut down even if clients are active, and without saving to the archive."
        ),
    ] = False,
) -> None:
    """Stop a cluster's brokers. Unless the cluster is ephemeral, its data is kept for the next `raftlog
    start`. The cluster does not start by itself until then, even if Ray restarts.

    The command fails while other processes are producing or consuming, and names them. A client counts for
    one minute after its last write, read or heartbeat, or until it has closed its producers and consumers. A
    stream also counts while it works on a batch. Idle clients, such as finished Ray tasks and the console, do
    not. A forced shutdown loses nothing on the disks, but the archive may lack the last few seconds.

    Brokers on a local Ray that a program has started stop with that program.
    """
    data_dir = session.session(ctx).shutdown(cluster, force)
    console().print(f"cluster {cluster} is stopped")
    if data_dir is not None:
        console().print(f"its data remains in {data_dir}", markup=False)


def upgrade(ctx: typer.Context, cluster: ClusterOption = "default") -> None:
    """Enable the features of a new release once every broker runs it. This cannot be undone.

    A drained broker that is down does not count. If it returns, it needs the new release.
    """
    with connected(ctx, cluster) as log:
        level = log.upgrade()
    console().print(f"cluster {cluster} runs at feature level {level}, the newest that every broker supports")


def drain(
    ctx: typer.Context,
    brokers: Annotated[list[int], typer.Argument(metavar="BROKER...", help="Ids of the brokers.")],
    cluster: ClusterOption = "default",
    undo: Annotated[bool, flag_option("--undo", help="Stop draining these brokers and keep them.")] = False,
) -> None:
    """Move all leaders, and then all replicas, off brokers that you want to remove. `raftlog status` shows
    what they still hold.

    A metadata voter is empty only when another broker has taken its place. The replication factor of internal
    topics is adjusted automatically. A drained broker is removed once its node has been gone for
    replace_after, or as soon as it is empty if the node runs other brokers too. Until then, --undo or a
    restart of Ray on that node cancels the drain. A removed broker is never started again, but its node can
    get a new, empty one.
    """
    from raftlog.client.admin.health import look_at

    with connected(ctx, cluster) as log:
        log.drain(brokers, undo=undo)
        described, topics = look_at(log, DESCRIBE_TIMEOUT_S)
    obstacles = [] if undo else _drain_problems(described, topics, brokers)

    if len(brokers) == 1:
        outcome = "stays" if undo else "is draining: it is empty when it holds 0 replicas"
        console().print(f"broker {brokers[0]} {outcome}")
    else:
        outcome = "stay" if undo else "are draining: they are empty when they hold 0 replicas"
        console().print(f"brokers {', '.join(map(str, brokers))} {outcome}")

    for broker in described.brokers:
        if broker.id in brokers and (place := format_pod(broker)):
            console().print(f"broker {broker.id} belongs to {place}", markup=False)
    for problem in obstacles:
        say(str(problem))


def _drain_problems(
    described: ClusterDescription, topics: list[TopicDescription], draining: list[int]
) -> list[Problem]:
    """Return the problems that prevent moving all replicas off the given brokers (draining them).

    The brokers are treated as draining even if they do not report that state yet.
    """
    import msgspec

    from raftlog.client.admin.health import judge

    brokers = [
        msgspec.structs.replace(broker, state="draining") if broker.id in draining else broker
        for broker in described.brokers
    ]
    health = judge(msgspec.structs.replace(described, brokers=brokers), topics)
    return [problem for problem in health.problems if problem.kind == "drain"]


def rebalance(
    ctx: typer.Context,
    cluster: ClusterOption = "default",
    dry_run: Annotated[bool, flag_option("--dry-run", help="Only show what would move.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Show which replicas the controller will move, and make it start now.

    Replicas and leaders are spread evenly without this command too. Each broker sends or receives at most 4
    replicas at a time, or 32 if they leave a lost or draining broker. Together they may have 1 GiB, although
    a single larger replica is still copied. While a broker is down, moves that only improve the balance wait.
    """
    # The second argument wakes the controller, so that it starts the moves at once.
    moves = session.session(ctx).plan(cluster, not dry_run)
    if as_json:
        print_json(moves)
        return

    out = console()
    if not moves:
        out.print("nothing to move")
        return

    rows = Table(
        "topic",
        "partition",
        "brokers",
        "to",
        "to copy",
        "why",
        right=frozenset({"partition", "to copy"}),
        names=("topic",),
        optional=("why",),
    )

    for move in moves:
        rows.add_row(
            move.topic,
            str(move.partition),
            " ".join(map(str, move.brokers)),
            " ".join(map(str, move.to)),
            format_rounded_size(move.bytes),
            move.reason,
        )

    out.print(rows)
    out.print()
    total = sum(move.bytes for move in moves)
    verb = "would change" if dry_run else "change"
    out.print(f"{len(moves)} partitions {verb}, {format_rounded_size(total)} to copy")
