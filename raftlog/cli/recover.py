"""``raftlog recover``: recovers a cluster from its remaining data after a majority of brokers is permanently
lost.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftlog.cli.flags import flag_option
from raftlog.cli.interrupts import warn_if_interrupted
from raftlog.cli.session import console
from raftlog.cli.tables import Cell, Styled, Table
from raftlog.cli.verify import broker_folders
from raftlog.errors import RecoveryRefused
from raftlog.util.commands import shell_command

if TYPE_CHECKING:
    from rich.console import Console

    from raftlog.broker.recovery.forced.loss_assessment import GroupAssessment, LossAssessment
    from raftlog.storage.offline import OfflineStore

NUMERIC_COLUMNS = frozenset({"from broker", "term", "index", "known committed", "records up to", "new term"})
_CONSEQUENCES = """\
[bold]If you proceed:[/bold]
- Each partition continues from the most recent surviving log, which ends at "records up to". Where a majority
  is lost, records that were acknowledged after that are lost too; [bold]how many is unknown[/bold], because
  only the lost brokers had them.
- Topics are restored from the surviving metadata: recently created topics and recent changes may be missing,
  and recently deleted topics may reappear.
- If __groups is truncated, groups resume from older committed offsets and read some records again. Open
  transactions are aborted. If __transactions is truncated, or a partition that a committed transaction wrote
  to, that transaction may be present in one partition and missing in another.
- Consumers that have read beyond the new end get LogTruncated, unless they have passed auto_offset_reset.
  Producers may get OutOfOrderSequence.
- This starts a [bold]new timeline[/bold], in a new term. The lost brokers are removed from the cluster, and
  their data is rejected if their disks reappear. This cannot be undone: copy the directories first.
"""


def recover(
    data_dir: Annotated[
        list[Path],
        typer.Option(
            "--data-dir",
            metavar="DIR",
            help="A surviving data directory of the cluster or of one broker. Specify all of them.",
        ),
    ],
    dry_run: Annotated[
        bool, flag_option("--dry-run", help="Only report what survives and what is lost.")
    ] = False,
    yes: Annotated[bool, flag_option("--yes", help="Perform the recovery.")] = False,
) -> None:
    """Recover a cluster after a majority of its brokers is permanently lost. Records that only those brokers
    had are lost, even if they were acknowledged.

    This command works offline: stop the brokers first, and specify the data directories of all surviving
    brokers.
    """
    import asyncio

    if dry_run and yes:
        raise typer.BadParameter("--dry-run and --yes are mutually exclusive")
    with warn_if_interrupted(
        lambda: "a recovery that has started must be finished: run this command again" if yes else ""
    ):
        asyncio.run(_recover(_folders(data_dir), yes))


def _folders(named: list[Path]) -> list[Path]:
    """Return the broker directories at or below the given paths, and check that the user has not left out
    another broker's directory next to them.

    Raises:
        RecoveryRefused: A sibling directory belongs to the same cluster but was not specified.
    """
    from raftlog.storage.identity import IDENTITY_PATH, parse_identity

    folders = sorted({folder.resolve() for path in named for folder in broker_folders(path)})
    cluster_ids = {parse_identity((folder / IDENTITY_PATH).read_bytes()).cluster_id for folder in folders}

    identity_files = {path for folder in folders for path in folder.parent.glob(f"*/{IDENTITY_PATH}")}
    for beside in sorted(identity_files):
        if beside.parent not in folders and parse_identity(beside.read_bytes()).cluster_id in cluster_ids:
            raise RecoveryRefused(
                f"the directory {beside.parent} belongs to this cluster too, but was not specified: add "
                "it with --data-dir, or move it away if it must not be used"
            )
    return folders


async def _recover(folders: list[Path], yes: bool) -> None:
    """Report what survives in these broker folders and, if ``yes`` is set, rewrite them so that the cluster
    can start without the lost brokers.
    """
    from raftlog.broker.recovery.forced.forced_recovery import check_stopped, examine, force_recovery
    from raftlog.net.network import real_runtime
    from raftlog.storage.real_disk import RealDisk

    out = console()
    disks: dict[str, RealDisk] = {}
    try:
        for folder in folders:
            disk = disks[str(folder)] = RealDisk(folder)
            await disk.lock()

        stores, disks_by_broker, loss = await examine(disks)
        await check_stopped(
            real_runtime(), {broker_id: store.identity for broker_id, store in stores.items()}
        )
        was_interrupted = any(store.identity.recovering for store in stores.values())
        cluster_name = next(iter(stores.values())).identity.cluster_name
        _check_recovery_needed(loss, was_interrupted, cluster_name)

        _print_assessment(out, loss, stores)
        if was_interrupted:
            out.print(
                "An earlier recovery was not finished. It must be completed, and this command resumes it."
            )
        if not yes:
            out.print("Nothing was changed. Pass --yes to proceed.")
            return

        await force_recovery(
            loss,
            stores,
            disks_by_broker,
            now_ms=int(time.time() * 1000),
            report=lambda what: out.print(what, markup=False),
        )
    finally:
        for disk in disks.values():
            await disk.close()


def _check_recovery_needed(loss: LossAssessment, begun: bool, cluster: str) -> None:
    if loss.needs_recovery or begun:
        return
    survivors = ", ".join(str(each) for each in loss.survivors if each not in loss.old_copies)
    old_folders = ", ".join(f"broker-{each}" for each in loss.old_copies)
    first_step = f"move away what is outdated ({old_folders}) and " if old_folders else ""
    raise RecoveryRefused(
        f"no recovery is needed, because brokers {survivors} form a majority of every Raft group and have "
        f"all the data; {first_step}run {shell_command('raftlog start', cluster=cluster)}, which replaces "
        "the other brokers"
    )


def _print_assessment(out: Console, loss: LossAssessment, stores: Mapping[int, OfflineStore]) -> None:
    """Print which brokers survive, what a recovery would keep of each affected partition, and its
    consequences.
    """
    identity = stores[loss.survivors[0]].identity
    out.print(f"cluster [bold]{identity.cluster_name}[/bold]  {identity.cluster_id}")
    out.print(
        f"here: brokers {_format_numbers(loss.survivors)}; "
        f"[red]lost: brokers {_format_numbers(loss.lost) or 'none'}[/red]"
    )
    if loss.old_copies:
        out.print(f"old snapshots or copies: brokers {_format_numbers(loss.old_copies)}", style="yellow")
    out.print()

    rows = Table(
        "partition",
        "left on",
        "from broker",
        "term",
        "index",
        "known committed",
        "records up to",
        "new term",
        "fate",
        right=NUMERIC_COLUMNS,
        names=("partition",),
    )
    for group in (loss.metadata, *loss.groups):
        rows.add_row(*_row(group, loss.old_copies))
    out.print(rows)

    out.print(f"{loss.unaffected} other partitions have lost nothing")
    for what in loss.unusable:
        out.print(f"cannot be used as it is: {what}", style="yellow", markup=False)
    out.print()
    out.print(_CONSEQUENCES)


def _row(group: GroupAssessment, old_copies: tuple[int, ...]) -> tuple[Cell, ...]:
    """Return the table row for one Raft group: its surviving replicas, and the log from which it will
    continue.
    """
    from raftlog.broker.recovery.forced.loss_assessment import DataLoss

    colour = {DataLoss.KEPT: "green", DataLoss.LOST: "red"}.get(group.data_loss, "yellow")
    data_loss = Styled(group.data_loss.value, colour)
    if not group.copies:
        return (group.name, "none", "", "", "", "", "0", str(group.term), data_loss)
    # The copies are sorted with the most recent log first. A copy is "amnesiac" if it may have lost the end
    # of its log in a reboot.
    best = group.copies[0]
    return (
        group.name,
        " ".join(str(copy.broker_id) for copy in group.copies),
        str(best.broker_id),
        str(best.term),
        str(best.index),
        f"{best.committed} ({best.committed_offset} records)",
        f"{best.end_offset}"
        + (" (less after a reboot)" if best.amnesiac and best.broker_id not in old_copies else ""),
        str(group.term),
        data_loss,
    )


def _format_numbers(numbers: tuple[int, ...]) -> str:
    return ", ".join(map(str, numbers))
