"""The commands of ``raftlog``, and their exit codes.

- 0: the command has succeeded, or the reader of its output has closed the pipe (``raftlog consume flights |
  head``).
- 1: raftlog has refused the command or failed; stderr has one red line.
- 2: the command line is wrong; stderr has a usage message.
- 130, 143: Ctrl-C, SIGTERM; stderr says what is lost, if anything is (see ``interrupts``).

Tracebacks are for bugs, and are printed only with RAFTLOG_LOG_LEVEL=debug.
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
    cluster,
    console,
    consume,
    dead_letters,
    groups,
    health,
    interrupts,
    produce,
    queues,
    quotas,
    recover,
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
from raftlog.cli.arguments import check_less, hide_types_of_flags
from raftlog.cli.session import abandon_stdout, log_in, print_error, stdout
from raftlog.errors import RaftlogError

INTERRUPTED = 130
"""The exit code that shells give to a process that SIGINT has ended: 128 + 2."""


class QuietGroup(TyperGroup):
    """The root command, whose :meth:`invoke` runs all others."""

    def invoke(self, ctx: Any) -> Any:
        """Run the command, and turn its exceptions into exit codes."""
        try:
            return super().invoke(ctx)
        except RaftlogError as error:
            print_error(error)
        except BrokenPipeError:
            abandon_stdout()
            raise typer.Exit(0) from None
        except KeyboardInterrupt:
            raise typer.Exit(INTERRUPTED) from None
        except typer.Abort as abort:  # a prompt was answered with no, or with Ctrl-C
            if not isinstance(abort.__context__, KeyboardInterrupt):
                raise
            typer.echo(err=True)  # the shell's next line begins below the prompt
            raise typer.Exit(INTERRUPTED) from None
        except OSError as error:  # for example, a file that the user has named cannot be read
            print_error(error)
        raise typer.Exit(1)


check_less()
hide_types_of_flags()
app = typer.Typer(
    cls=QuietGroup,
    name="raftlog",
    help="A replicated, durable log inside your Ray cluster.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)
app.command("start")(cluster.start)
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
app.command("console")(console.console)
app.command("verify")(verify.verify)
app.command("recover")(recover.recover)
app.command("upgrade")(cluster.upgrade)
app.command("drain")(cluster.drain)
app.command("rebalance")(cluster.rebalance)
app.command("shutdown")(cluster.shutdown)


def _flow(commands: typer.Typer) -> None:
    """Let the help of commands fill its lines. Typer keeps the line ends of docstrings."""
    for group in commands.registered_groups:
        if group.typer_instance is not None:
            _flow(group.typer_instance)
    for command in commands.registered_commands:
        paragraphs = (inspect.getdoc(command.callback) or "").split("\n\n")
        command.help = "\n\n".join(" ".join(each.split()) for each in paragraphs)


_flow(app)


def _print_version(wanted: bool) -> None:
    if wanted:
        from importlib.metadata import PackageNotFoundError, version

        try:
            typer.echo(f"raftlog {version('raftlog')}")
        except PackageNotFoundError:  # raftlog runs from a checkout on PYTHONPATH
            typer.echo("raftlog (not installed)")
        raise typer.Exit


@app.callback()
def _root(
    _version: Annotated[
        bool,
        typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version."),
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
            help="Log in as this user. The password is in RAFTLOG_PASSWORD, or asked for.",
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
        finally:  # not only at exit, where ``interrupts`` can say nothing any more if this blocks
            with contextlib.suppress(OSError, ValueError, AttributeError):  # it is broken, closed or None
                stdout().flush()
    except KeyboardInterrupt:  # outside of the command: during imports, or at exit
        sys.exit(INTERRUPTED)
    except Exception as error:  # a bug: print one line, unless the user wants the traceback
        if os.environ.get("RAFTLOG_LOG_LEVEL", "").lower() == "debug":
            raise
        print_error(error)
        typer.echo("this is a bug in raftlog; RAFTLOG_LOG_LEVEL=debug shows where", err=True)
        sys.exit(1)


if __name__ == "__main__":
    main()
