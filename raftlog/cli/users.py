"""``raftlog users``: lists, adds and removes users, and changes their passwords."""

import contextlib
import os
import sys
from typing import Annotated, Final

import typer

from raftlog.cli.advice import suggest
from raftlog.cli.completion import complete_user
from raftlog.cli.flags import flag_option
from raftlog.cli.names import QuietOption, print_names
from raftlog.cli.questions import ask
from raftlog.cli.security import YesOption
from raftlog.cli.session import (
    ClusterOption,
    JsonOption,
    connected,
    console,
    print_json,
    say,
)
from raftlog.cli.tables import Table
from raftlog.errors import ConfigError, PermissionDenied

app = typer.Typer(
    help="List, add and remove users who log in with a password, and change their passwords.",
    no_args_is_help=True,
)

PASSWORD_VARIABLE: Final = "RAFTLOG_NEW_PASSWORD"

UserArgument = Annotated[
    str, typer.Argument(metavar="USER", help="Name of the user.", autocompletion=complete_user)
]
_ALLOW_EXTRA_ARGS: Final = {"allow_extra_args": True}
"""Lets extra arguments through, so that :func:`_password` can reject a password on the command line.

Click's own usage error would echo the password.
"""


@app.command("list")
def list_users(
    ctx: typer.Context,
    cluster: ClusterOption = "default",
    quiet: QuietOption = False,
    as_json: JsonOption = False,
) -> None:
    """List the users, and the number of ACLs for each."""
    with connected(ctx, cluster) as log:
        security = log.describe_security()
    if quiet:
        print_names(security.users)
        return

    users = [
        {
            "name": name,
            "acls": sum(acl.principal == f"User:{name}" for acl in security.acls),
            "super_user": f"User:{name}" in security.settings.super_users,
        }
        for name in security.users
    ]
    if as_json:
        print_json(users)
        return

    rows = Table("user", "acls", "super user", right=frozenset({"acls"}), names=("user",))
    for user in users:
        rows.add_row(str(user["name"]), str(user["acls"]), "yes" if user["super_user"] else "")
    console().print(rows)


@app.command(context_settings=_ALLOW_EXTRA_ARGS)
def add(
    ctx: typer.Context,
    user: UserArgument,
    keep_acls: Annotated[
        bool,
        flag_option(
            "--keep-acls", help="Keep the ACLs and the super-user status that this name already has."
        ),
    ] = False,
    cluster: ClusterOption = "default",
) -> None:
    """Add a user. The password is prompted for, or read from a pipe or from RAFTLOG_NEW_PASSWORD."""
    password = _password(user, ctx.args)
    with connected(ctx, cluster) as log:
        log.add_user(user, password, keep_acls=keep_acls)
        console().print(f"user {user} can log in", markup=False)
        # A user who may add users is not necessarily allowed to read the settings.
        with contextlib.suppress(PermissionDenied):
            if log.describe_security().settings.login != "required":
                require = suggest("raftlog security", login="required")
                say(f"clients can still connect without logging in until you run {require}")


@app.command(context_settings=_ALLOW_EXTRA_ARGS)
def passwd(ctx: typer.Context, user: UserArgument, cluster: ClusterOption = "default") -> None:
    """Change a user's password. It is prompted for, or read from a pipe or from RAFTLOG_NEW_PASSWORD."""
    password = _password(user, ctx.args)
    with connected(ctx, cluster) as log:
        log.set_password(user, password)
    console().print(f"user {user} has a new password", markup=False)


@app.command()
def remove(
    ctx: typer.Context, user: UserArgument, cluster: ClusterOption = "default", yes: YesOption = False
) -> None:
    """Remove a user. The user's ACLs and quotas are kept."""
    with connected(ctx, cluster) as log:
        security = log.describe_security()
        if user in security.users and not yes:
            itself = " (your own account)" if security.me.principal == f"User:{user}" else ""
            ask(f"Remove user {user}{itself} permanently?")
        log.remove_user(user)
    console().print(f"user {user} is removed", markup=False)

    acl_count = sum(acl.principal == f"User:{user}" for acl in security.acls)
    if acl_count:
        remove = suggest("raftlog acls remove", user)
        say(f"{acl_count} ACLs still refer to this user: remove them with {remove}")


def _password(user: str, extra_arguments: list[str]) -> str:
    """Read the new password from the environment, the terminal or a pipe."""
    from raftlog.security.acl_syntax import parse_user

    if extra_arguments:
        raise ConfigError(
            "do not pass the password as an argument, because other users of this machine can see "
            "arguments: omit it, and you will be prompted"
        )
    parse_user(user)  # Validate the name before the user types the password twice.

    from_environment = os.environ.get(PASSWORD_VARIABLE)
    if from_environment:
        return from_environment
    if sys.stdin.isatty():
        typed: str = typer.prompt(
            f"New password for {user}", hide_input=True, confirmation_prompt=True, err=True
        )
        return typed

    try:
        line = sys.stdin.readline().rstrip("\r\n")
    except UnicodeDecodeError:
        raise ConfigError("the password is not encoded in UTF-8") from None
    if not line:
        raise ConfigError(
            f"no password was given: type it, pipe it to this command, or set {PASSWORD_VARIABLE}"
        )
    return line
