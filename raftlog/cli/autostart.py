"""``raftlog autostart``: makes a cluster return by itself whenever Ray's head starts."""

from typing import Annotated

import typer

from raftlog.cli import session
from raftlog.cli.flags import flag_option
from raftlog.cli.session import ClusterOption, console, waiting_for
from raftlog.cli.start_flags import OptionsFile


def autostart(
    ctx: typer.Context,
    cluster: ClusterOption = "default",
    options_file: OptionsFile = None,
    create: Annotated[
        bool,
        flag_option(
            "--create",
            help="For the first installation only: wait for the nodes, create an empty cluster if none of "
            "them has data, and wait until the cluster is running.",
        ),
    ] = False,
    nodes: Annotated[
        int | None, typer.Option(min=1, help="With --create, the number of broker nodes to wait for.")
    ] = None,
) -> None:
    """Recover the cluster as soon as the nodes with its data have joined Ray. Run this whenever Ray's head
    starts.

    The command returns without waiting for the nodes. An automatic start never creates an empty cluster,
    never restores one from the archive, and leaves a cluster down after `raftlog shutdown`. While it waits,
    `raftlog status` says why.
    """
    if create != (nodes is not None):
        raise typer.BadParameter("--create and --nodes must be given together")
    from raftlog.api.lifecycle import checked_options
    from raftlog.client.cluster.start_options import StartOptions

    options = checked_options(StartOptions(name=cluster, options_file=options_file))
    session.session(ctx)  # Reserves stdout for the result.
    session.check_inside_ray_cluster()
    with waiting_for("Ray's libraries to load"):
        from raftlog.actors.cluster import autostart as automatic

    # ``nodes`` is set exactly if the user has passed --create.
    if nodes is not None:
        outcome = "was created" if automatic.create_or_recover(options, nodes) else "is running with its data"
    elif automatic.start_when_ready(options):
        outcome = "will start as soon as the nodes with its data have joined"
    else:
        outcome = "is already running or waiting to start, and keeps its options"
    console().print(f"cluster {cluster} {outcome}", markup=False)
