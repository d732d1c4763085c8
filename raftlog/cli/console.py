"""``raftlog console``: serves the web console for a cluster, and opens it in the browser."""

from typing import Annotated, Final

import typer

from raftlog.cli.flags import flag_option
from raftlog.cli.session import ClusterOption, connected, outlive_ray_head, say, write_out
from raftlog.errors import ConfigError

PORT: Final = 8640
"""The console's default port. If it is in use, a free port is chosen instead."""


def console(
    ctx: typer.Context,
    cluster: ClusterOption = "default",
    port: Annotated[
        int | None,
        typer.Option(
            "--port",
            "-p",
            min=0,
            max=65535,
            help=f"Port on this machine; 0 picks a free one. [default: {PORT}]",
        ),
    ] = None,
    no_open: Annotated[bool, flag_option("--no-open", help="Do not open the browser.")] = False,
    write: Annotated[
        bool, flag_option("--write", help="Allow the console to change topics, records, tasks and users.")
    ] = False,
) -> None:
    """Show topics, records, groups and brokers in the browser, until Ctrl-C."""
    import raftlog

    # Ray would end this process once its head node has been down for a minute, although the console needs
    # only the brokers.
    outlive_ray_head()
    with connected(ctx, cluster, explain=False) as log:
        try:
            served = raftlog.console(log, PORT if port is None else port, write=write)
        except ConfigError:
            if port is not None:
                raise
            # The default port is in use, probably by another console.
            served = raftlog.console(log, 0, write=write)
        with served:
            write_out(f"{served.url}\n".encode())
            say("press Ctrl-C to stop the console")
            if not no_open:
                served.open_browser()
            served.wait()
