"""Extracts the code of earlier releases from git."""

from __future__ import annotations

import os
import subprocess
import sys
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


def run_with(code: Path, program: str, given: bytes = b"") -> bytes:
    """Run a program with the package that :func:`code_of` has extracted, and return its output.

    The program can also import the modules in this folder.
    """
    check = f"import raftlog; assert raftlog.__file__.startswith({str(code)!r}), raftlog.__file__\n"
    environment = {**os.environ, "PYTHONPATH": f"{code}{os.pathsep}{Path(__file__).parent}"}
    ended = subprocess.run(
        [sys.executable, "-c", check + program], input=given, capture_output=True, cwd=code, env=environment
    )
    assert ended.returncode == 0, ended.stderr.decode()
    return ended.stdout
