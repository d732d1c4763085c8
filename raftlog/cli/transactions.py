"""``raftlog transactions``: lists, describes and aborts transactions."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated

import typer

from raftlog.cli.flags import flag_option
from raftlog.cli.questions import ask
from raftlog.cli.session import ClusterOption, JsonOption, connected, console, print_json, say
from raftlog.cli.tables import Table
from raftlog.errors import ConfigError
from raftlog.util.units import format_duration, format_rounded_duration

if TYPE_CHECKING:
    from raftlog.client.admin.transactions import TransactionDescription

app = typer.Typer(help="List, describe and abort transactions.", no_args_is_help=True)

OPEN = ("ongoing", "prepare_commit", "prepare_abort")


@app.command("list")
def list_transactions(
    ctx: typer.Context,
    cluster: ClusterOption = "default",
    topic: Annotated[
        str | None,
        typer.Option(
            "--topic", "-t", help="List the transactions that are open in this topic and block its readers."
        ),
    ] = None,
    every: Annotated[
        bool,
        flag_option(
            "--all", "-a", help="Include ids without an open transaction, except committed ids of log.once."
        ),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """List the open transactions, and how long each has been open."""
    if topic is not None:
        _list_open(ctx, cluster, topic, as_json)
        return
    with connected(ctx, cluster) as log:
        found = [each for each in log.transactions() if every or each.state in OPEN]
    if as_json:
        print_json(found)
        return
    rows = Table(
        "transactional id",
        "state",
        "open for",
        "timeout",
        "partitions",
        "groups",
        right=frozenset({"open for", "timeout", "partitions", "groups"}),
        names=("transactional id",),
        optional=("groups", "partitions", "timeout"),
    )
    for each in found:
        rows.add_row(
            each.transactional_id,
            each.state,
            _format_age(each.start_ms),
            format_duration(each.timeout_ms / 1000),
            str(len(each.partitions)),
            str(len(each.groups)),
        )
    console().print(rows, markup=False)


def _list_open(ctx: typer.Context, cluster: str, topic: str, as_json: bool) -> None:
    with connected(ctx, cluster) as log:
        found = log.open_transactions(topic)
    if as_json:
        print_json(found)
        return
    right = frozenset({"partition", "from offset", "open for", "producer id", "epoch"})
    rows = Table(
        "transactional id",
        "partition",
        "from offset",
        "open for",
        "producer id",
        "epoch",
        right=right,
        names=("transactional id",),
    )
    for each in found:
        rows.add_row(
            each.transactional_id or "hanging: no known owner",
            str(each.partition),
            str(each.first_offset),
            _format_age(each.start_ms),
            str(each.producer_id),
            str(each.epoch),
        )
    console().print(rows, markup=False)


@app.command()
def describe(
    ctx: typer.Context,
    transactional_id: Annotated[
        str, typer.Argument(metavar="ID", help="The transactional id, such as raftlog.once/order-7.")
    ],
    cluster: ClusterOption = "default",
    as_json: JsonOption = False,
) -> None:
    """Show a transactional id's state, and the partitions and groups in its transaction."""
    with connected(ctx, cluster) as log:
        found = log.describe_transaction(transactional_id)
    if as_json:
        print_json(found)
        return
    _print(found)


def _print(found: TransactionDescription) -> None:
    from rich.markup import escape

    out = console()
    out.print(
        f"transactional id [bold]{escape(found.transactional_id)}[/bold], {found.state}, "
        f"producer {found.producer_id} epoch {found.epoch}, coordinator "
        + ("unknown" if found.coordinator is None else f"broker {found.coordinator}")
    )
    if found.state in OPEN:
        out.print(
            f"open for {_format_age(found.start_ms)}, "
            f"aborted after {format_duration(found.timeout_ms / 1000)}"
        )
    rows = Table("enlisted", "partition", right=frozenset({"partition"}), names=("enlisted",))
    for topic, index in found.partitions:
        rows.add_row(topic, str(index))
    for group in found.groups:
        rows.add_row(f"group {group}", "")
    if found.partitions or found.groups:
        out.print()
        out.print(rows, markup=False)


@app.command()
def abort(
    ctx: typer.Context,
    transactional_id: Annotated[
        str | None,
        typer.Argument(metavar="ID", help="The transactional id. Omit it to abort a hanging transaction."),
    ] = None,
    cluster: ClusterOption = "default",
    topic: Annotated[
        str | None, typer.Option("--topic", "-t", help="The topic of the hanging transaction.")
    ] = None,
    partition: Annotated[int | None, typer.Option("--partition", "-p", min=0)] = None,
    producer_id: Annotated[int | None, typer.Option("--producer-id", min=0)] = None,
    epoch: Annotated[int | None, typer.Option("--epoch", min=0, max=2**15 - 1)] = None,
    yes: Annotated[bool, flag_option("--yes", "-y", help="Do not ask for confirmation.")] = False,
) -> None:
    """Abort the open transaction of a transactional id, or a hanging transaction in one partition. To find
    hanging transactions, use `list --topic`.
    """
    given = (topic, partition, producer_id, epoch)
    if (transactional_id is None) == (given == (None,) * 4):
        raise ConfigError(
            "specify either a transactional id, or --topic, --partition, --producer-id and --epoch"
        )
    with connected(ctx, cluster) as log:
        if transactional_id is not None:
            found = log.describe_transaction(
                transactional_id
            )  # Raise UnknownTransactionalId before prompting the user.
            if not yes:
                ask(f"Abort the open transaction of {transactional_id} ({found.state})?")
                # The transaction may have ended during the prompt.
                found = log.describe_transaction(transactional_id)
            log.abort_transaction(transactional_id)
            if found.state not in ("ongoing", "prepare_abort"):
                say(f"warning: {transactional_id} had no open transaction ({found.state})")
        else:
            if topic is None or partition is None or producer_id is None or epoch is None:
                raise ConfigError(
                    "aborting a hanging transaction needs all of --topic, --partition, --producer-id and "
                    "--epoch"
                )
            if not yes:
                ask(f"Abort the hanging transaction in {topic}[{partition}]?")
            log.abort_hanging_transaction(topic, partition, producer_id, epoch)
    console().print("the transaction is aborted")


def _format_age(start_ms: int) -> str:
    return "-" if not start_ms else format_rounded_duration(max(time.time() - start_ms / 1000, 0.0))
