"""``raftlog verify``: checks every byte of a data directory while its brokers are stopped."""

from __future__ import annotations

import re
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
_BROKER_FOLDER = re.compile(r"broker-\d+")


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

    The check includes everything for which a broker would reject its folder, such as a missing file. It
    cannot notice that a broker's whole folder is missing, so check that it lists every broker.
    """
    import asyncio

    reports = {}
    for broker in _folders_to_verify(data_dir):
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
    """Return the directories at or below ``data_dir`` that have a broker's identity file, sorted.

    Raises:
        NoData: No broker directory was found.
    """
    return _sorted_folders(_folders_with_identity(data_dir), data_dir)


def _folders_to_verify(data_dir: Path) -> list[Path]:
    """Return the broker directories at or below ``data_dir``, including those that lack their identity file.

    Raises:
        NoData: No broker directory was found.
    """
    from raftlog.storage.manifest import MANIFEST_PATH

    folders = _folders_with_identity(data_dir)
    if (data_dir / MANIFEST_PATH).is_file():
        folders.add(data_dir)

    candidates = [data_dir, *_search(data_dir, "broker-*", SEARCH_DEPTH - 1)]
    named = {path for path in candidates if _BROKER_FOLDER.fullmatch(path.name) and path.is_dir()}
    # A mount point or a data directory may be called broker-0 too. The brokers' own folders are inside it.
    parents = {parent for folder in folders | named for parent in folder.parents}
    return _sorted_folders(folders | (named - parents), data_dir)


def _folders_with_identity(data_dir: Path) -> set[Path]:
    from raftlog.storage.identity import IDENTITY_PATH

    return {path.parent for path in _search(data_dir, IDENTITY_PATH, SEARCH_DEPTH)}


def _search(folder: Path, pattern: str, depth_max: int) -> list[Path]:
    """Return the matching paths in ``folder``, and in its subfolders down to ``depth_max`` levels."""
    return [path for depth in range(depth_max + 1) for path in folder.glob("*/" * depth + pattern)]


def _sorted_folders(folders: set[Path], data_dir: Path) -> list[Path]:
    if not folders:
        raise NoData(f"no broker data was found in {data_dir}")
    return sorted(folders)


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
    """Print the result of verifying one broker's folder: its replicas, any notes and problems, and the
    verdict.
    """
    from rich.markup import escape

    stopped = "shut down cleanly" if report.clean else "not shut down cleanly"
    broker = "unknown broker" if report.broker_id is None else f"broker {report.broker_id}"
    out.print(f"[bold]{escape(folder)}[/bold]  {broker}, {stopped}")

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
