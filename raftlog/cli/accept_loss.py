"""``raftlog accept-loss`` gives up records that cannot be read."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from raftlog.cli.advice import suggest
from raftlog.cli.flags import flag_option
from raftlog.cli.questions import ask
from raftlog.cli.session import ClusterOption, connected, console, waiting_for
from raftlog.util.visible import visible

if TYPE_CHECKING:
    from raftlog.client.admin.pending_losses import PendingLoss


def accept_loss(
    ctx: typer.Context,
    topic: Annotated[str | None, typer.Argument(help="Name of the topic. The default is all topics.")] = None,
    cluster: ClusterOption = "default",
    yes: Annotated[bool, flag_option("--yes", help="Give up the records without asking.")] = False,
) -> None:
    """Give up the unreadable or lost records that `raftlog health` reports now, and no others.

    The command shows the partitions and offsets, says whether a restore point has the records, and asks
    first. Consumers then skip the records, and raftlog may delete them, unless they become readable first.
    After a power failure, the partitions continue with their remaining records. A later loss needs a new
    consent.
    """
    with connected(ctx, cluster) as log:
        health = suggest("raftlog health")
        with waiting_for("the brokers and the archive"):
            shown = log.accept_loss(topic, dry_run=True)
        for loss in shown:
            _say(f"{_describe(loss)}; {_describe_archive(loss)}")
        if not shown:
            _say(f"there is no loss to accept; {health} reports any other problem")
            return

        _say(
            "A transaction that was open at a loss may count as aborted up to it. In a compacted topic or a "
            "processor's state, a key may go back to an older value."
        )
        if not yes:
            ask("Give up these records?")
        # Consent only to the losses that the user has seen, in case more have appeared since.
        accepted = log.accept_loss(topic, only=shown)

    if accepted:
        _say(f"accepted {len(accepted)} of {len(shown)}, with effect within half a minute")
    if len(accepted) < len(shown):
        _say(f"the losses that have passed or grown in the meantime were not accepted; see {health}")


def _say(text: str) -> None:
    console().print(visible(text), markup=False)


def _describe(loss: PendingLoss) -> str:
    """Return one line that says which records of a partition cannot be read, and why."""
    from raftlog.client.admin.health.phrases import brokers_phrase
    from raftlog.client.admin.pending_losses import ABSENT, ARCHIVE, UNPROVEN, UNREADABLE
    from raftlog.client.cluster.coordinators import GROUPS_TOPIC, TRANSACTIONS_TOPIC
    from raftlog.model.consents import name_ranges

    name = f"{loss.topic}[{loss.partition}]"
    start = loss.start_offset
    # Only a power failure leaves the end of the loss unknown.
    if loss.end_offset is None:
        return f"{name}: a power failure may have lost acknowledged records from offset {start} on"

    offsets = name_ranges(
        [(start, loss.end_offset)], is_internal=loss.topic in (GROUPS_TOPIC, TRANSACTIONS_TOPIC)
    )
    # ``brokers`` is set only if drained brokers that do not respond may still have the records.
    if loss.brokers:
        return (
            f"{name}, {offsets}: only {brokers_phrase(loss.brokers)}, drained and down, may have the records"
        )
    if loss.cause == UNREADABLE:
        return f"{name}, {offsets}: no disk can read the records, but they may be intact"
    if loss.cause == UNPROVEN:
        return f"{name}, {offsets}: some of the records may be intact, but cannot be verified"
    if loss.cause == ABSENT:
        return f"{name}, {offsets}: no replica has the file, which can no longer be put back afterwards"
    if loss.cause == ARCHIVE:
        return f"{name}, {offsets}: the archive has the only copy, which is missing or damaged"
    return (
        f"{name}, {offsets}: every copy of this range is corrupt, and any intact records within it are "
        "lost too"
    )


def _describe_archive(loss: PendingLoss) -> str:
    if loss.archive_error:
        return f"the restore points cannot be searched: {loss.archive_error}"
    if loss.restore_point is None:
        return "no restore point has them"
    restore = suggest("raftlog topics restore", loss.topic, from_=loss.restore_point)
    return f"restore point {loss.restore_point} has them, and {restore} lists the steps to get them back"
