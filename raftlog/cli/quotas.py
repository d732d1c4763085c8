"""``raftlog quotas``: lists, sets and removes quotas for users and client ids."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Annotated, Final, NamedTuple

import typer

from raftlog.cli.advice import suggest
from raftlog.cli.completion import complete_user
from raftlog.cli.flags import flag_option
from raftlog.cli.security import warn_if_unknown_user
from raftlog.cli.session import ClusterOption, JsonOption, connected, console, print_json, say
from raftlog.cli.tables import Table
from raftlog.cli.topics import parse_settings
from raftlog.errors import ConfigError, PermissionDenied
from raftlog.util.units import format_size, number_in

if TYPE_CHECKING:
    from raftlog.client.admin.security import QuotaDescription

app = typer.Typer(
    help="List, set and remove per-broker quotas for users and client ids.", no_args_is_help=True
)

_DEFAULT: Final = ""
_UNITS: Final = {"k": 1e3, "m": 1e6, "g": 1e9}


def _complete_limit(incomplete: str) -> list[str]:
    from raftlog.security.quotas import LIMITS

    return [name for name in LIMITS if name.startswith(incomplete)]


_UserOption = Annotated[
    str | None,
    typer.Option("--user", "-u", metavar="USER", help="Name of a user.", autocompletion=complete_user),
]
_EachUser = Annotated[
    bool,
    flag_option(
        "--each-user", help="The default quota, applied separately to each user without a quota of their own."
    ),
]
_ClientOption = Annotated[
    str | None, typer.Option("--client-id", metavar="ID", help="The client id that clients send.")
]
_EachClient = Annotated[
    bool,
    flag_option(
        "--each-client-id",
        help="The default quota, applied separately to each client id without a quota of its own.",
    ),
]


@app.command("list")
def list_quotas(ctx: typer.Context, cluster: ClusterOption = "default", as_json: JsonOption = False) -> None:
    """List the quotas. Byte rates are per second and per broker."""
    from raftlog.security.quotas import LIMITS

    with connected(ctx, cluster) as log:
        quotas = log.describe_security().quotas
    if as_json:
        print_json(quotas)
        return
    if not quotas:
        say("there are no quotas")
        return

    rows = Table("user", "client id", *LIMITS, right=frozenset(LIMITS), names=("client id", "user"))
    for quota in sorted(quotas, key=lambda quota: (quota.user or "", quota.client_id or "")):
        limits = [_format_limit(name, quota.limits[name]) if name in quota.limits else "" for name in LIMITS]
        rows.add_row(_format_entity(quota.user), _format_entity(quota.client_id), *limits)
    console().print(rows)


def _format_entity(name: str | None) -> str:
    if name is None:
        return ""
    return "(each)" if name == _DEFAULT else name


@app.command("set")
def set_quota(
    ctx: typer.Context,
    limits: Annotated[
        list[str],
        typer.Argument(
            metavar="LIMIT=VALUE...",
            help="producer_byte_rate and consumer_byte_rate are bytes per second, such as 10MB. "
            "request_percentage is a share of the broker's time.",
            autocompletion=_complete_limit,
        ),
    ],
    user: _UserOption = None,
    each_user: _EachUser = False,
    client_id: _ClientOption = None,
    each_client_id: _EachClient = False,
    cluster: ClusterOption = "default",
    as_json: JsonOption = False,
) -> None:
    """Set limits for a user, a client id, or both: `raftlog quotas set producer_byte_rate=10MB --user
    ann`.
    """
    values: dict[str, float | None] = {
        name: _parse_number(name, text) for name, text in parse_settings(limits).items()
    }
    key = _key(user, each_user, client_id, each_client_id)
    _change(ctx, cluster, limits=values, key=key, as_json=as_json)


@app.command()
def remove(
    ctx: typer.Context,
    limits: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="LIMIT...", help="The limits to remove. Default: all.", autocompletion=_complete_limit
        ),
    ] = None,
    user: _UserOption = None,
    each_user: _EachUser = False,
    client_id: _ClientOption = None,
    each_client_id: _EachClient = False,
    cluster: ClusterOption = "default",
    as_json: JsonOption = False,
) -> None:
    """Remove limits from a user, a client id, or a combination of both."""
    key = _key(user, each_user, client_id, each_client_id)
    _change(ctx, cluster, limits=dict.fromkeys(limits) if limits else None, key=key, as_json=as_json)


class _Key(NamedTuple):
    user: str | None
    client_id: str | None


def _key(user: str | None, each_user: bool, client_id: str | None, each_client_id: bool) -> _Key:
    if (user is not None and each_user) or (client_id is not None and each_client_id):
        raise ConfigError(
            "--user cannot be used with --each-user, and --client-id cannot be used with --each-client-id"
        )
    key = _Key(_DEFAULT if each_user else user, _DEFAULT if each_client_id else client_id)
    if key == (None, None):
        raise ConfigError(
            "specify whose quota to change with --user, --client-id, --each-user or --each-client-id"
        )
    return key


def _change(
    ctx: typer.Context,
    cluster: str,
    limits: dict[str, float | None] | None,
    key: _Key,
    as_json: bool,
) -> None:
    """Apply ``limits`` to the quota for ``key``, and print the result. If ``limits`` is None, remove all
    limits.
    """
    with connected(ctx, cluster) as log:
        if key.user and limits is not None and any(limits.values()):
            # A user who may set quotas is not necessarily allowed to list users.
            with contextlib.suppress(PermissionDenied):
                warn_if_unknown_user(f"User:{key.user}", log.describe_security().users)
        if limits is None:
            limits = dict.fromkeys(_limits_of(log.describe_security().quotas, key))
        remaining = log.set_quota(limits, user=key.user, client_id=key.client_id)

    if as_json:
        print_json({**key._asdict(), "limits": remaining})
        return
    shown = ", ".join(f"{name} {_format_limit(name, value)}" for name, value in remaining.items())
    console().print(shown or "no limits are left", markup=False)


def _limits_of(quotas: list[QuotaDescription], key: _Key) -> list[str]:
    for quota in quotas:
        if (quota.user, quota.client_id) == key:
            return list(quota.limits)
    raise ConfigError(f"there is no such quota: {suggest('raftlog quotas list')} shows the existing quotas")


def _format_limit(name: str, limit: float) -> str:
    from raftlog.client.admin.security import is_byte_rate

    return format_size(int(limit)) if is_byte_rate(name) and limit % 1 == 0 else f"{limit:,.10g}"


def _parse_number(name: str, text: str) -> float:
    from raftlog.client.admin.security import is_byte_rate

    unit = _UNITS.get(text[-1:].lower(), 1)
    try:
        return float(text if unit == 1 else text[:-1]) * unit
    except ValueError:
        if not is_byte_rate(name):
            raise ConfigError(f"{name} must be a number, got {text}") from None
    return float(number_in("bytes", text.removesuffix("/s"), name))
