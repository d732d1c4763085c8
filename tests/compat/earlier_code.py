"""Extracts the code of earlier releases from git."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def code_of(commit: str, folder: Path, *more: str) -> Path:
    """Extract a commit's package, and any ``more`` folders, into a folder to be used in PYTHONPATH."""
    packed = subprocess.run(
        ["git", "-C", ROOT, "archive", commit, "raftlog", *more], capture_output=True, check=False
    )
    if packed.returncode:
        pytest.skip(f"this clone does not have commit {commit}")
    folder.mkdir(exist_ok=True)
    subprocess.run(["tar", "-x", "-C", folder], input=packed.stdout, check=True)
    return folder
