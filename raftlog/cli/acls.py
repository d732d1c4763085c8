"""``raftlog acls``: manages access control rules, which are written like ``allow ann read topic orders``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer

from raftlog.cli.advice import suggest
from raftlog.cli.completion import complete_acl_name, complete_operation, complete_resource, complete_user
from raftlog.cli.flags import flag_option
from raftlog.cli.questions import ask
from raftlog.cli.security import YesOption, confirm, warn_if_unknown_name, warn_if_unknown_user
from raftlog.cli.session import ClusterOption, JsonOption, connected, console, print_json, say, write_out
from raftlog.errors import ConfigError

if TYPE_CHECKING:
    from raftlog.api.log import Log
    from raftlog.client.admin.security import SecurityDescription
    from raftlog.security.acls import Acl, Authorizer
    from raftlog.security.users import Client

app = typer.Typer(
    help="List and change access control rules (ACLs), such as: allow ann read topic orders.",
    no_args_is_help=True,
)

_User = Annotated[
    str,
    typer.Argument(
        metavar="USER", help="Name of a user, or 'everybody' for all users.", autocompletion=complete_user
    ),
]
_Operations = Annotated[
    str,
    typer.Argument(
        metavar="OPERATION",
        help="An operation (read, write, create, delete, alter, describe, …) or 'all'. Separate several "
        "with commas: read,write.",
        autocompletion=complete_operation,
    ),
]
_Resource = Annotated[
    str,
    typer.Argument(
        metavar="RESOURCE",
        help="topic, group or transactional-id, followed by NAME; topics, groups or transactional-ids "
        "for every resource of that type; or cluster.",
        autocompletion=complete_resource,
    ),
]
_Name = Annotated[
    str | None,
    typer.Argument(metavar="NAME", help="Name of the resource.", autocompletion=complete_acl_name),
]
_Prefix = Annotated[bool, flag_option("--prefix", help="Apply to all resources whose names begin with NAME.")]
_From = Annotated[
    str, typer.Option("--from", metavar="ADDRESS", help="The address from which the user connects.")
]


@app.command("list")
def list_acls(
    ctx: typer.Context,
    user: Annotated[
        str | None,
        typer.Argument(metavar="USER", help="List only the ACLs of this user.", autocompletion=complete_user),
    ] = None,
    cluster: ClusterOption = "default",
    as_json: JsonOption = False,
) -> None:
    """List the ACLs. To recreate one, pass its line as the arguments of `raftlog acls`."""
    from raftlog.security.acl_syntax import describe_acl, parse_principal

    principal = None if user is None else parse_principal(user)
    with connected(ctx, cluster) as log:
        security = log.describe_security()
    acls = [acl for acl in _sorted(security.acls) if principal in (None, acl.principal)]

    if as_json:
        print_json(list(map(_as_json, acls)))
        return
    write_out("".join(f"{describe_acl(acl)}\n" for acl in acls).encode())
    if not security.acls:
        say("there are no ACLs, so all users have full access")


def _sorted(acls: list[Acl]) -> list[Acl]:
    return sorted(acls, key=lambda acl: (acl.principal, acl))


def _as_json(acl: Acl) -> dict[str, Any]:
    from raftlog.security.acls import Pattern

    return {
        "permission": acl.permission.name.lower(),
        "principal": acl.principal,
        "operation": acl.operation.name.lower(),
        "resource": acl.resource.name.lower(),
        "name": acl.name,
        "prefix": acl.pattern is Pattern.PREFIXED,
        "host": acl.host,
    }


@app.command("deny", help="Deny an operation to a user, even if another ACL allows it.")
@app.command(
    "allow",
    help="Allow a user to perform an operation.\n\nReading as a member of a group needs two ACLs: `allow "
    "ann read topic orders` and `allow ann read group billing`.",
)
def allow_or_deny(
    ctx: typer.Context,
    user: _User,
    operation: _Operations,
    resource: _Resource,
    name: _Name = None,
    prefix: _Prefix = False,
    host: _From = "*",
    cluster: ClusterOption = "default",
    yes: YesOption = False,
) -> None:
    """Add an ACL that allows or denies an operation, depending on the name of the command."""
    from raftlog.client.admin.security import find_consequences
    from raftlog.security.acl_syntax import describe_acl, parse_acls
    from raftlog.security.acls import Permission

    permission = Permission[str(ctx.command.name).upper()]
    new = parse_acls(
        permission, user=user, operations=operation, resource=resource, name=name, prefix=prefix, host=host
    )

    with connected(ctx, cluster) as log:
        security = log.describe_security()
        _warn_of_unknown_names(log, security, new[0])
        confirm(find_consequences(security, acls=[*security.acls, *new]), yes)
        change = log.allow if permission is Permission.ALLOW else log.deny
        change(user, operation, resource, name, prefix=prefix, host=host)
    write_out("".join(f"{describe_acl(acl)}\n" for acl in new).encode())


def _warn_of_unknown_names(log: Log, security: SecurityDescription, acl: Acl) -> None:
    """Warn if the ACL names a user without a password or a topic that does not exist, which may be a typo."""
    from raftlog.security.acls import ANY_NAME, Pattern, Resource

    warn_if_unknown_user(acl.principal, security.users)
    if acl.resource is Resource.TOPIC and acl.pattern is Pattern.LITERAL and acl.name != ANY_NAME:
        warn_if_unknown_name("topic", acl.name, log.topics())


@app.command()
def remove(
    ctx: typer.Context,
    words: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[allow|deny] USER [OPERATION [RESOURCE [NAME]]]",
            help="The ACLs to remove, written as in `raftlog acls list`. Omitted parts match anything.",
            autocompletion=complete_user,
        ),
    ] = None,
    prefix: _Prefix = False,
    host: Annotated[
        str | None,
        typer.Option("--from", metavar="ADDRESS", help="The address from which the user connects."),
    ] = None,
    every: Annotated[
        bool, flag_option("--all", help="Remove every ACL, so that all users may do everything.")
    ] = False,
    cluster: ClusterOption = "default",
    yes: YesOption = False,
) -> None:
    """Remove the matching ACLs. For example, `raftlog acls remove ann` removes all ACLs of the user ann."""
    from raftlog.client.admin.security import find_consequences
    from raftlog.security.acl_syntax import describe_acl, parse_selection

    # Exactly one of the two must be given.
    if every == bool(words):
        raise ConfigError(
            f"specify either the ACLs to remove (as {suggest('raftlog acls list')} shows them) or --all, "
            "but not both"
        )
    is_chosen = parse_selection(words, prefix=prefix, host=host) if words else lambda _: True

    with connected(ctx, cluster) as log:
        security = log.describe_security()
        chosen = _sorted([acl for acl in security.acls if is_chosen(acl)])
        if not chosen:
            sought = f"is no ACL that matches {' '.join(words)!r}" if words else "are no ACLs"
            raise ConfigError(f"there {sought}: {suggest('raftlog acls list')} shows the existing ACLs")

        lines = "".join(f"{describe_acl(acl)}\n" for acl in chosen)
        remaining = [acl for acl in security.acls if acl not in chosen]
        if not yes:
            typer.echo(lines, nl=False, err=True)
        # Only print the consequences here. The question below is asked whether or not there are any.
        confirm(find_consequences(security, acls=remaining), yes=True)
        if not yes:
            which = "this ACL" if len(chosen) == 1 else f"these {len(chosen)} ACLs"
            ask(f"Remove {which}, so that all users may do everything?" if every else f"Remove {which}?")
        log.remove_acls(chosen, allow_everything=every)
    console().print(f"removed {len(chosen)}")


@app.command()
def check(
    ctx: typer.Context,
    user: _User,
    operation: _Operations,
    resource: _Resource,
    name: _Name = None,
    host: Annotated[
        str,
        typer.Option(
            "--from",
            metavar="ADDRESS",
            help="The address from which the user connects. By default, ACLs for specific addresses are "
            "ignored.",
        ),
    ] = "*",
    cluster: ClusterOption = "default",
    as_json: JsonOption = False,
) -> None:
    """Check whether a user may perform an operation, and show the deciding ACL. Exit with 1 if it is
    denied.
    """
    from raftlog.model.pipeline_layout import find_namesakes
    from raftlog.security.acl_syntax import parse_acls
    from raftlog.security.acls import Authorizer, Permission
    from raftlog.security.users import Client

    # The question is written like an ACL, so parse it as one. There is one for each operation.
    questions = parse_acls(
        Permission.ALLOW, user=user, operations=operation, resource=resource, name=name, host=host
    )

    with connected(ctx, cluster) as log:
        security = log.describe_security()
        # Some groups and topics of pipelines are named after a source topic. They are hidden from users who
        # may not describe that topic, so the decision needs to know them.
        namesakes = find_namesakes(log.topics())

    authorizer = Authorizer(security.acls, security.settings.super_users)
    decisions = [_decide(authorizer, Client(acl.principal, host), acl, namesakes) for acl in questions]

    if as_json:
        print_json([decision.as_json() for decision in decisions])
    else:
        for acl, decision in zip(questions, decisions, strict=True):
            label = f"{acl.operation.name.lower()}: " if len(questions) > 1 else ""
            verdict = "yes" if decision.is_allowed else "no"
            console().print(f"{label}{verdict}: {decision.reason}", markup=False)

    if not all(decision.is_allowed for decision in decisions):
        raise typer.Exit(1)


class _Decision(NamedTuple):
    """Whether a user may perform one operation, and why."""

    is_allowed: bool
    reason: str
    deciding_acl: Acl | None = None

    def as_json(self) -> dict[str, Any]:
        acl = None if self.deciding_acl is None else _as_json(self.deciding_acl)
        return {"allowed": self.is_allowed, "reason": self.reason, "acl": acl}


def _decide(authorizer: Authorizer, client: Client, asked: Acl, namesakes: dict[str, list[str]]) -> _Decision:
    """Decide whether the client may perform the operation of ``asked`` on its resource, and say why.

    ``asked`` is not a stored ACL, but the user's question in that form. ``namesakes`` maps the group of each
    pipeline stage to the topics that its name reveals.
    """
    from raftlog.security.acl_syntax import describe_acl
    from raftlog.security.acls import Operation

    question = (client, asked.operation, asked.resource, asked.name)
    is_allowed = authorizer.allows(*question)
    rule = None if authorizer.is_unrestricted(client) else authorizer.find_deciding_acl(*question)

    if authorizer.is_open:
        return _Decision(is_allowed, "there are no ACLs, so all users have full access", rule)
    if authorizer.is_unrestricted(client):
        return _Decision(is_allowed, "super users have full access")
    # Even if the ACLs allow it, a resource is hidden if its name would reveal a topic that the user may not
    # describe. ``hides`` expects a function that returns the namesakes.
    if (
        is_allowed
        and asked.operation is Operation.DESCRIBE
        and authorizer.hides(client, asked.resource, asked.name, namesakes.copy)
    ):
        return _Decision(False, "it is missing, or named after a topic that the user may not describe")
    if rule is None:
        return _Decision(is_allowed, "no ACL allows it")
    return _Decision(is_allowed, describe_acl(rule), rule)
