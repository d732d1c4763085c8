"""``raftlog transactions``: lists, describes and aborts transactions."""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from raftlog.cli.flags import flag_option
from raftlog.cli.previews import confirm_and_apply
from raftlog.cli.session import ClusterOption, JsonOption, connected, console, print_json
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
        transactions = [
            transaction for transaction in log.transactions() if every or transaction.state in OPEN
        ]
    if as_json:
        print_json(transactions)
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

    for transaction in transactions:
        rows.add_row(
            transaction.transactional_id,
            transaction.state,
            _format_age(transaction.start_ms),
            format_duration(transaction.timeout_ms / 1000),
            str(len(transaction.partitions)),
            str(len(transaction.groups)),
        )
    console().print(rows)


def _list_open(ctx: typer.Context, cluster: str, topic: str, as_json: bool) -> None:
    """Print the transactions that are open in a topic's partitions, including hanging ones that no
    transactional id owns.
    """
    with connected(ctx, cluster) as log:
        transactions = log.open_transactions(topic)
    if as_json:
        print_json(transactions)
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

    for transaction in transactions:
        rows.add_row(
            transaction.transactional_id or "hanging: no known owner",
            str(transaction.partition),
            str(transaction.first_offset),
            _format_age(transaction.start_ms),
            str(transaction.producer_id),
            str(transaction.epoch),
        )
    console().print(rows)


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
        transaction = log.describe_transaction(transactional_id)
    if as_json:
        print_json(transaction)
        return
    _print(transaction)


def _print(transaction: TransactionDescription) -> None:
    """Print a transactional id's state, and the partitions and groups that are part of its transaction."""
    from rich.markup import escape

    out = console()
    coordinator = "unknown" if transaction.coordinator is None else f"broker {transaction.coordinator}"
    out.print(
        f"transactional id [bold]{escape(transaction.transactional_id)}[/bold], {transaction.state}, "
        f"producer {transaction.producer_id} epoch {transaction.epoch}, coordinator {coordinator}"
    )
    if transaction.state in OPEN:
        out.print(
            f"open for {_format_age(transaction.start_ms)}, "
            f"aborted after {format_duration(transaction.timeout_ms / 1000)}"
        )

    rows = Table("enlisted", "partition", right=frozenset({"partition"}), names=("enlisted",))
    for topic, index in transaction.partitions:
        rows.add_row(topic, str(index))
    for group in transaction.groups:
        rows.add_row(f"group {group}", "")
    if transaction.partitions or transaction.groups:
        out.print()
        out.print(rows)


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
    from raftlog.client.admin.previews.transactions import TransactionPreviews

    # A hanging transaction is open in a partition although no transactional id owns it, so these four options
    # identify it instead. Exactly one of the two ways must be used.
    names_hanging = any(option is not None for option in (topic, partition, producer_id, epoch))
    if (transactional_id is not None) == names_hanging:
        raise ConfigError(
            "specify either a transactional id, or --topic, --partition, --producer-id and --epoch"
        )

    with connected(ctx, cluster) as log:
        previews = TransactionPreviews(log._connected().cluster)
        if transactional_id is not None:
            preview = partial(previews.abort, transactional_id)
            question = f"Abort the transaction of {transactional_id}?"
        else:
            if topic is None or partition is None or producer_id is None or epoch is None:
                raise ConfigError(
                    "aborting a hanging transaction needs all of --topic, --partition, --producer-id and "
                    "--epoch"
                )
            preview = partial(previews.abort_hanging, topic, partition, producer_id, epoch)
            question = f"Abort the hanging transaction in {topic}[{partition}]?"
        was_open = confirm_and_apply(log, preview, question, asks=not yes)
    console().print(
        "the transaction is aborted" if was_open else "no transaction was aborted, and the producer is fenced"
    )


def _format_age(start_ms: int) -> str:
    return "-" if not start_ms else format_rounded_duration(max(time.time() - start_ms / 1000, 0.0))
