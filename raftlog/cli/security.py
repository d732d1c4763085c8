"""``raftlog security`` shows and changes the cluster's security settings, and ``raftlog ca`` prints
certificates of its authority."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Annotated, Any

import typer

from raftlog.cli.interrupts import at_stake
from raftlog.cli.session import (
    IN_DOUBT,
    ClusterOption,
    JsonOption,
    coloured,
    connected,
    console,
    print_json,
    say,
    stdout,
)
from raftlog.cli.tables import Table
from raftlog.cli.topics import parse_settings
from raftlog.errors import ConfigError
from raftlog.units import say_setting

if TYPE_CHECKING:
    from raftlog.security.settings import SecurityConfig

YesOption = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask.")]


def security(
    ctx: typer.Context,
    cluster: ClusterOption = "default",
    tls: Annotated[
        str | None,
        typer.Option("--tls", metavar="optional|required", help="Whether connections have to be encrypted."),
    ] = None,
    login: Annotated[
        str | None,
        typer.Option("--login", metavar="optional|required", help="Whether users have to log in."),
    ] = None,
    super_users: Annotated[
        list[str] | None,
        typer.Option(
            "--super-user", metavar="USER", help="May do everything: these and no others. Repeatable."
        ),
    ] = None,
    config: Annotated[
        list[str] | None, typer.Option("--config", metavar="KEY=VALUE", help="Any setting. Repeatable.")
    ] = None,
    reset: Annotated[
        list[str] | None,
        typer.Option("--reset", metavar="KEY", help="Back to the default of this setting. Repeatable."),
    ] = None,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> None:
    """Show who may connect and how, or change it: on all brokers at once, without a restart.

    `raftlog users`, `raftlog acls` and `raftlog quotas` say who may do what.
    """
    from raftlog.client.admin.security import find_consequences
    from raftlog.security.settings import SecurityConfig, changed_settings
    from raftlog.security.words import parse_principal

    given: list[tuple[str, Any]] = [*parse_settings(config or []).items(), ("tls", tls), ("login", login)]
    given.append(("super_users", list(map(parse_principal, super_users or [])) or None))
    changes = {name: value for name, value in given if value is not None}
    for name in reset or []:
        if name in changes:
            raise ConfigError(f"{name} is to be changed and to be reset")
        changes[name] = None
    with connected(ctx, cluster) as log:
        found = log.describe_security()
        settings = found.settings
        if changes:
            before = settings.model_dump(exclude_unset=True, mode="json")
            settings = SecurityConfig(**changed_settings(before, changes))
            for principal in set(settings.super_users).difference(found.settings.super_users):
                doubt_user(principal, found.users)
            confirm(find_consequences(found, settings=settings), yes)
            with at_stake(lambda: IN_DOUBT):
                settings = log.alter_security(changes)
        elif settings.doubt is not None:  # after a change the log says it
            say(f"careful: {settings.doubt}")
    if as_json:
        print_json(settings.model_dump(mode="json"))
    else:
        _print_settings(settings)


def ca(
    ctx: typer.Context,
    cluster: ClusterOption = "default",
    user: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Print a new key and certificate, by which this user connects."),
    ] = None,
) -> None:
    """Print the certificate of the cluster's authority, which Kafka clients need for TLS.

    `raftlog ca > ca.pem`, and then `ssl.ca.location=ca.pem`, `ssl_cafile="ca.pem"` or, in Java,
    `ssl.truststore.type=PEM` and `ssl.truststore.location=ca.pem`.
    """
    from datetime import UTC, datetime

    from raftlog.security.authority import Authority

    with connected(ctx, cluster) as log:
        if log.bootstrap.credentials is not None:
            raise ConfigError("only programs in the Ray cluster know the authority: run `raftlog ca` there")
        authority = Authority(log.bootstrap.secret)
    pem = authority.certificate if user is None else authority.issue_for_user(user, datetime.now(UTC))
    stdout().write(pem.decode())


def _print_settings(settings: SecurityConfig) -> None:
    rows = Table("setting", "value", "")
    for name, value in settings.model_dump(mode="json").items():
        text = ", ".join(map(str, value)) if isinstance(value, list) else say_setting(name, value or "")
        rows.add_row(name, text or "-", "" if name in settings.model_fields_set else "default")
    console().print(rows, markup=False)


def doubt_user(principal: str, users: Collection[str]) -> None:
    """Say so if nobody of that name has a password: it may be mistyped."""
    from raftlog.security.users import ANYONE

    name = principal.removeprefix("User:")
    if principal != ANYONE and "=" not in name:  # as in a certificate
        doubt_name("user", name, users)


def doubt_name(kind: str, name: str, known: Collection[str]) -> None:
    """Say so if there is none of that name."""
    import difflib

    if name not in known:
        close = difflib.get_close_matches(name, known, n=1)
        say(f"there is no {kind} {name!r} yet{f'; there is {close[0]!r}' if close else ''}")


def confirm(consequences: Iterable[str], yes: bool) -> None:
    """Print what a change brings about, and ask whether to go on."""
    texts = list(consequences)
    for text in texts:
        coloured(f"careful: {text}", typer.colors.YELLOW)
    if texts and not yes:
        typer.confirm("Go on?", abort=True, err=True)
