"""Registers the commands of ``raftlog``, and maps their outcomes to exit codes.

- 0: The command succeeded, or the reader of its output closed the pipe (``raftlog consume flights | head``).
- 1: The command failed or was rejected. One red line on stderr says why.
- 2: The command line is invalid. A usage message is printed on stderr.
- 130, 143: The command was stopped by Ctrl-C or SIGTERM. Any possible loss is reported on stderr (see
  ``interrupts``).

Tracebacks indicate bugs, and are printed only with RAFTLOG_LOG_LEVEL=debug.
"""

from __future__ import annotations

import contextlib
import inspect
import os
import sys
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from raftlog.cli import (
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
from raftlog.cli.flags import flag_option
from raftlog.cli.session import discard_stdout, log_in, print_error, stdout
from raftlog.errors import RaftlogError

INTERRUPTED = 130
"""The exit code that shells report for a process killed by SIGINT: 128 + 2."""


class QuietGroup(TyperGroup):
    """The root command group, which reports the expected errors of all subcommands without a traceback."""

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
app.command("start")(cluster.start)
app.command("autostart")(autostart.autostart)
app.command("restart")(restart.restart)
app.command("status")(status.status)
app.command("health")(health.health)
app.add_typer(topics.app, name="topics")
app.add_typer(groups.app, name="groups")
app.add_typer(queues.app, name="queues")
app.add_typer(tasks.app, name="tasks")
app.add_typer(dead_letters.app, name="dead-letters")
app.add_typer(schedules.app, name="schedules")
app.add_typer(transactions.app, name="transactions")
app.add_typer(users.app, name="users")
app.add_typer(acls.app, name="acls")
app.add_typer(quotas.app, name="quotas")
app.add_typer(archive.app, name="archive")
app.command("security")(security.security)
app.command("ca")(security.ca)
app.command("produce")(produce.produce)
app.command("consume")(consume.consume)
app.command("work")(work.work)
app.command("deploy")(deployments.deploy)
app.add_typer(deployments.app, name="deployments")
app.command("console")(console.console)
app.command("acknowledge")(health.acknowledge)
app.command("verify")(verify.verify)
app.command("recover")(recover.recover)
app.command("upgrade")(cluster.upgrade)
app.command("drain")(cluster.drain)
app.command("rebalance")(cluster.rebalance)
app.command("shutdown")(cluster.shutdown)


def _unwrap_help_paragraphs(commands: typer.Typer) -> None:
    """Join the lines of each paragraph in the commands' help, so that the text wraps at the terminal's width.

    Typer would otherwise keep the line breaks of the docstrings.
    """
    for group in commands.registered_groups:
        if group.typer_instance is not None:
            _unwrap_help_paragraphs(group.typer_instance)
    for command in commands.registered_commands:
        paragraphs = (command.help or inspect.getdoc(command.callback) or "").split("\n\n")
        command.help = "\n\n".join(" ".join(each.split()) for each in paragraphs)


_unwrap_help_paragraphs(app)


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
        sys.exit(INTERRUPTED)
    # Any other exception is a bug. Print one line, unless the user wants the traceback.
    except Exception as error:
        if os.environ.get("RAFTLOG_LOG_LEVEL", "").lower() == "debug":
            raise
        print_error(error)
        typer.echo("this is a bug in raftlog; set RAFTLOG_LOG_LEVEL=debug to see the traceback", err=True)
        sys.exit(1)


if __name__ == "__main__":
    main()
