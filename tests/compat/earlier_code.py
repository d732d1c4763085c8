"""Extracts the code of earlier releases from git."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def require_commit(commit: str) -> None:
    """Skip the test if git does not have this commit, as in a shallow clone or an unpacked source archive.

    The release check sets REQUIRE_RELEASES, and then the test fails instead. Otherwise, a release could pass
    its check without ever having met an earlier one.
    """
    if subprocess.run(["git", "-C", ROOT, "cat-file", "-e", commit], capture_output=True).returncode:
        end_test = pytest.fail if os.environ.get("REQUIRE_RELEASES") else pytest.skip
        end_test(f"this test needs commit {commit}: use a git clone with the whole history")


def code_of(commit: str, folder: Path, *more: str) -> Path:
    """Extract a commit's package, and any ``more`` folders, into a folder to be used in PYTHONPATH."""
    require_commit(commit)
    packed = subprocess.check_output(["git", "-C", ROOT, "archive", commit, "raftlog", *more])
    folder.mkdir(exist_ok=True)
    subprocess.run(["tar", "-x", "-C", folder], input=packed, check=True)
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
