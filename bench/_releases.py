"""Unpacks the code of earlier releases, so that a benchmark can compare the working tree with them."""

import runpy
import subprocess
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
RELEASES: Final[dict[str, str]] = runpy.run_path(str(ROOT / "tools/release/earlier.py"))["RELEASES"]
LAST_VERSION, LAST_COMMIT = list(RELEASES.items())[-1]


class CannotCompare(Exception):
    """One of the two versions could not be unpacked or run."""


def unpack(commit: str, folder: Path) -> Path:
    """Write the package ``raftlog`` of a commit into a new folder, and return the folder."""
    archive = subprocess.run(
        ["git", "archive", commit, "raftlog"], cwd=ROOT, capture_output=True, check=False
    )
    if archive.returncode:
        raise CannotCompare(
            f"cannot read commit {commit}: {archive.stderr.decode().strip()}; in a shallow clone, run "
            "`git fetch --unshallow --tags`"
        )
    folder.mkdir()
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder
