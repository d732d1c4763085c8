"""Registers the commands of ``raftlog``, and maps their outcomes to exit codes.

- 0: The command succeeded, or the reader of its output closed the pipe (``raftlog consume flights | head``).
- 1: The command failed or was rejected. One red line on stderr says why.
- 2: The command line is invalid. A usage message is printed on stderr.
- 130, 143: The command was stopped by Ctrl-C or SIGTERM. Any possible loss is reported on stderr (see
  ``interrupts``).

Tracebacks indicate bugs, and are printed only with RAFTLOG_LOG_LEVEL=debug.
"""

import contextlib
import inspect
import os
import sys
from collections.abc import Callable
from typing import Annotated, Any, Final

import typer

from raftlog.cli import (
    accept_loss,
    acls,
    archive,
    autostart,
    cluster,
    console,
    consume,
    dead_letters,
    deployments,
    groups,
    health,
    interrupts,
    produce,
    queues,
    quotas,
    recover,
    restart,
    schedules,
    security,
    status,
    tasks,
    topics,
    transactions,
    users,
    verify,
    work,
)
from raftlog.cli.flags import PlainFlagsCommand, PlainFlagsGroup, flag_option
from raftlog.cli.session import discard_stdout, log_in, print_error, stdout
from raftlog.errors import RaftlogError

INTERRUPTED = 130
"""The exit code that shells report for a process killed by SIGINT: 128 + 2."""
COMMANDS: Final[dict[str, dict[str, typer.Typer | Callable[..., None]]]] = {
    "Everyday": {
        "start": cluster.start,
        "status": status.status,
        "health": health.health,
        "topics": topics.app,
        "produce": produce.produce,
        "consume": consume.consume,
        "groups": groups.app,
        "console": console.console,
        "shutdown": cluster.shutdown,
    },
    "Programs and task queues": {
        "deploy": deployments.deploy,
        "deployments": deployments.app,
        "work": work.work,
        "queues": queues.app,
        "tasks": tasks.app,
        "schedules": schedules.app,
        "dead-letters": dead_letters.app,
    },
    "Running a cluster": {
        "autostart": autostart.autostart,
        "restart": restart.restart,
        "upgrade": cluster.upgrade,
        "drain": cluster.drain,
        "rebalance": cluster.rebalance,
    },
    "Backup and repair": {
        "archive": archive.app,
        "accept-loss": accept_loss.accept_loss,
        "acknowledge": health.acknowledge,
        "transactions": transactions.app,
        "verify": verify.verify,
        "recover": recover.recover,
    },
    "Access": {
        "security": security.security,
        "users": users.app,
        "acls": acls.app,
        "quotas": quotas.app,
        "ca": security.ca,
    },
}
"""All commands, under the headings and in the order in which ``raftlog --help`` lists them."""


class QuietGroup(PlainFlagsGroup):
    """The root command group, which reports the expected errors of all subcommands without a traceback."""

    def list_commands(self, ctx: Any) -> list[str]:
        """Return the command names in the order of ``COMMANDS``. Typer would list command groups last."""
        return [name for commands in COMMANDS.values() for name in commands]

    def invoke(self, ctx: Any) -> Any:
        """Run the command, and turn its exceptions into exit codes."""
        try:
            return super().invoke(ctx)
        except RaftlogError as error:
            print_error(error)
        except BrokenPipeError:
            discard_stdout()
            raise typer.Exit(0) from None
        except KeyboardInterrupt:
            raise typer.Exit(INTERRUPTED) from None
        except typer.Abort as abort:  # The user declined a prompt, or pressed Ctrl-C at it.
            if not isinstance(abort.__context__, KeyboardInterrupt):
                raise
            typer.echo(err=True)  # End the prompt's line, so that the shell continues on a new one.
            raise typer.Exit(INTERRUPTED) from None
        except OSError as error:  # For example, a file that the user specified cannot be read.
            print_error(error)
        raise typer.Exit(1)


app = typer.Typer(
    cls=QuietGroup,
    name="raftlog",
    help="A replicated, durable log inside your Ray cluster.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)


def _register_commands() -> None:
    for purpose, commands in COMMANDS.items():
        for name, command in commands.items():
            if isinstance(command, typer.Typer):
                app.add_typer(command, name=name, rich_help_panel=purpose)
            else:
                app.command(name, rich_help_panel=purpose)(command)


def _tidy_help(commands: typer.Typer) -> None:
    """Adjust how Typer shows the help of these commands and of all their subcommands."""
    for group in commands.registered_groups:
        group.cls = PlainFlagsGroup
        if group.typer_instance is not None:
            _tidy_help(group.typer_instance)
    for command in commands.registered_commands:
        command.cls = PlainFlagsCommand
        # Typer keeps a docstring's line breaks. Join the lines, so that they wrap at the terminal's width.
        paragraphs = (command.help or inspect.getdoc(command.callback) or "").split("\n\n")
        command.help = "\n\n".join(" ".join(paragraph.split()) for paragraph in paragraphs)


_register_commands()
_tidy_help(app)


def _print_version(wanted: bool) -> None:
    if wanted:
        from importlib.metadata import PackageNotFoundError, version

        try:
            typer.echo(f"raftlog {version('raftlog')}")
        except PackageNotFoundError:  # raftlog is running from a checkout on PYTHONPATH.
            typer.echo("raftlog (not installed)")
        raise typer.Exit


@app.callback()
def _root(
    _version: Annotated[
        bool,
        flag_option("--version", callback=_print_version, is_eager=True, help="Print the version."),
    ] = False,
    servers: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT,…",
            envvar="RAFTLOG_SERVERS",
            help="Connect to these brokers from outside the Ray cluster, as a user.",
        ),
    ] = None,
    user: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            envvar="RAFTLOG_USER",
            help="Log in as this user. The password is read from RAFTLOG_PASSWORD, or prompted for.",
        ),
    ] = None,
) -> None:
    log_in(servers, user)


def main() -> None:
    """Run the ``raftlog`` command."""
    try:
        interrupts.watch()
        try:
            app()
        # Flush stdout now instead of at exit. The flush may block, and during interpreter shutdown the
        # ``interrupts`` module could no longer print its warnings about lost data.
        finally:
            # stdout may be a broken pipe, closed or None.
            with contextlib.suppress(OSError, ValueError, AttributeError):
                stdout().flush()
    except KeyboardInterrupt:  # Ctrl-C arrived outside the command, during imports or at exit.
        interrupts.skip_teardown_if_interrupted(INTERRUPTED)
        sys.exit(INTERRUPTED)
    except SystemExit as ending:
        interrupts.skip_teardown_if_interrupted(ending.code)
        raise
    # Any other exception is a bug. Print one line, unless the user wants the traceback.
    except Exception as error:
        if os.environ.get("RAFTLOG_LOG_LEVEL", "").lower() == "debug":
            raise
        print_error(error)
        typer.echo("this is a bug in raftlog; set RAFTLOG_LOG_LEVEL=debug to see the traceback", err=True)
        sys.exit(1)


if __name__ == "__main__":
    main()
