"""``raftlog security`` shows and changes the cluster's security settings. ``raftlog ca`` prints certificates
from the cluster's certificate authority.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Annotated, Any

import typer

from raftlog.cli.advice import suggest
from raftlog.cli.flags import flag_option
from raftlog.cli.interrupts import warn_if_interrupted
from raftlog.cli.questions import ask
from raftlog.cli.session import (
    INTERRUPTED_CHANGE_WARNING,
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
from raftlog.util.units import format_setting

if TYPE_CHECKING:
    from raftlog.security.settings import SecurityConfig

YesOption = Annotated[bool, flag_option("--yes", "-y", help="Do not ask for confirmation.")]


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
            "--super-user",
            metavar="USER",
            help="A user with full access. Replaces the current list of super users. Repeatable.",
        ),
    ] = None,
    config: Annotated[
        list[str] | None,
        typer.Option("--config", metavar="KEY=VALUE", help="Change any security setting. Repeatable."),
    ] = None,
    reset: Annotated[
        list[str] | None,
        typer.Option("--reset", metavar="KEY", help="Reset this setting to its default. Repeatable."),
    ] = None,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> None:
    """Show or change who may connect, and how. Changes apply to all brokers at once, without a restart.

    To control what users may do, use `raftlog users`, `raftlog acls` and `raftlog quotas`.
    """
    from raftlog.client.admin.security import find_consequences
    from raftlog.security.settings import SecurityConfig, changed_settings

    changes = _collect_changes(config or [], reset or [], tls=tls, login=login, super_users=super_users or [])

    with connected(ctx, cluster) as log:
        current = log.describe_security()
        settings = current.settings
        if changes:
            # Compute the new settings locally first, to warn of their consequences before applying them.
            explicit_settings = settings.model_dump(exclude_unset=True, mode="json")
            settings = SecurityConfig(**changed_settings(explicit_settings, changes))
            for principal in set(settings.super_users).difference(current.settings.super_users):
                warn_if_unknown_user(principal, current.users)
            confirm(find_consequences(current, settings=settings), yes)
            with warn_if_interrupted(lambda: INTERRUPTED_CHANGE_WARNING):
                settings = log.alter_security(changes)
        # Print the warning about the settings only if nothing was changed. After a change, ``alter_security``
        # has already logged it.
        elif settings.doubt is not None:
            say(f"warning: {settings.doubt}")

    if as_json:
        print_json(settings.model_dump(mode="json"))
    else:
        _print_settings(settings)


def _collect_changes(
    config: list[str], reset: list[str], *, tls: str | None, login: str | None, super_users: list[str]
) -> dict[str, Any]:
    """Return the settings that the command's options change. None resets a setting to its default."""
    from raftlog.security.acl_syntax import parse_principal

    options: list[tuple[str, Any]] = [*parse_settings(config).items(), ("tls", tls), ("login", login)]
    options.append(("super_users", list(map(parse_principal, super_users)) or None))
    changes = {name: value for name, value in options if value is not None}
    for name in reset:
        if name in changes:
            raise ConfigError(f"cannot both change and reset {name} in one command")
        changes[name] = None
    return changes


def ca(
    ctx: typer.Context,
    cluster: ClusterOption = "default",
    user: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Issue and print a new client key and certificate for this user."),
    ] = None,
) -> None:
    """Print the cluster's CA certificate, which Kafka clients need for TLS.

    Run `raftlog ca > ca.pem`, and then configure the client with `ssl.ca.location=ca.pem`,
    `ssl_cafile="ca.pem"` or, in Java, `ssl.truststore.type=PEM` and `ssl.truststore.location=ca.pem`.
    """
    from datetime import UTC, datetime

    from raftlog.security.authority import Authority

    with connected(ctx, cluster) as log:
        if log.bootstrap._credentials is not None:
            raise ConfigError(
                "the certificate authority is available only inside the Ray cluster: run "
                f"{suggest('raftlog ca')} there"
            )
        authority = Authority(log.bootstrap.secret)
    pem = authority.certificate if user is None else authority.issue_for_user(user, datetime.now(UTC))
    stdout().write(pem.decode())


def _print_settings(settings: SecurityConfig) -> None:
    rows = Table("setting", "value", "")
    for name, value in settings.model_dump(mode="json").items():
        text = ", ".join(map(str, value)) if isinstance(value, list) else format_setting(name, value or "")
        rows.add_row(name, text or "-", "" if name in settings.model_fields_set else "default")
    console().print(rows)


def warn_if_unknown_user(principal: str, users: Collection[str]) -> None:
    """Warn if the principal is not a user with a password, because the name may be a typo."""
    from raftlog.security.users import ANYONE

    name = principal.removeprefix("User:")
    # A name with "=" is a certificate subject, which has no password.
    if principal != ANYONE and "=" not in name:
        warn_if_unknown_name("user", name, users)


def warn_if_unknown_name(kind: str, name: str, known: Collection[str]) -> None:
    """Warn if ``name`` is not in ``known``, and suggest the closest match."""
    import difflib

    if name not in known:
        close = difflib.get_close_matches(name, known, n=1)
        suggestion = f"; did you mean {close[0]!r}?" if close else ""
        say(f"there is no {kind} {name!r} yet{suggestion}")


def confirm(consequences: Iterable[str], yes: bool) -> None:
    """Print the consequences of a change as warnings. If there are any, ask for confirmation unless ``yes``
    is set.
    """
    texts = list(consequences)
    for text in texts:
        coloured(f"warning: {text}", typer.colors.YELLOW)
    if texts and not yes:
        ask("Continue?")
