"""``raftlog verify``: checks every byte of a data directory while its brokers are stopped."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftlog.cli.session import JsonOption, console, print_json, waiting_for
from raftlog.cli.tables import Table
from raftlog.errors import DataDirError, RaftlogError

if TYPE_CHECKING:
    from rich.console import Console

    from raftlog.storage.verify import VerifyReport

NUMERIC_COLUMNS = frozenset({"partition", "replica", "indexes", "offsets", "bytes"})
SEARCH_DEPTH = 2
"""How many levels below the given directory to search for broker directories."""


class NoData(DataDirError):
    """The directory contains no broker data."""

    hint = (
        "specify the directory that was passed to `raftlog start --data-dir`, or one broker's directory in it"
    )


def verify(
    data_dir: Annotated[
        Path, typer.Argument(metavar="DATA_DIR", help="A cluster's data directory, or one broker's.")
    ],
    as_json: JsonOption = False,
) -> None:
    """Check every byte of a data directory, offline and without changing it. Exit with 1 if a problem is
    found.
    """
    import asyncio

    reports = {}
    for broker in broker_folders(data_dir):
        with waiting_for(f"every byte of {broker} to be read"):
            reports[str(broker)] = asyncio.run(_verify(broker))
    if as_json:
        print_json(reports)
    else:
        out = console()
        for folder, report in reports.items():
            _print_report(out, folder, report)
    if any(report.problems for report in reports.values()):
        raise typer.Exit(1)


def broker_folders(data_dir: Path) -> list[Path]:
    """Return the broker directories at or below ``data_dir``, sorted.

    Raises:
        NoData: No broker directory was found.
    """
    from raftlog.storage.identity import IDENTITY_PATH

    patterns = ["/".join(["*"] * depth + [IDENTITY_PATH]) for depth in range(SEARCH_DEPTH + 1)]
    found = sorted({path.parent for pattern in patterns for path in data_dir.glob(pattern)})
    if not found:
        raise NoData(f"no broker data was found in {data_dir}")
    return found


async def _verify(folder: Path) -> VerifyReport:
    """Verify one broker's directory.

    Raises DataDirLocked if the broker is running, because a write in progress would look like damage.
    """
    from raftlog.storage.real_disk import RealDisk
    from raftlog.storage.verify import verify as verify_disk

    disk = RealDisk(folder)
    try:
        await disk.lock()
    except RaftlogError:
        await disk.close()
        raise
    return await verify_disk(disk)


def _print_report(out: Console, folder: str, report: VerifyReport) -> None:
    stopped = "shut down cleanly" if report.clean else "not shut down cleanly"
    out.print(f"[bold]{folder}[/bold]  broker {report.broker_id}, {stopped}")
    rows = Table(
        "topic",
        "partition",
        "replica",
        "indexes",
        "offsets",
        "bytes",
        "sha256",
        right=NUMERIC_COLUMNS,
        names=("sha256", "topic"),
    )
    for replica in report.replicas:
        rows.add_row(*map(str, replica))
    out.print(rows)
    for note in report.notes:
        out.print(f"note: {note}", style="yellow", markup=False)
    for problem in report.problems:
        out.print(f"problem: {problem}", style="red", markup=False)
    out.print("[green]no damage found[/green]" if not report.problems else "[red]damaged[/red]")
    out.print()
