"""Helpers for reading the repository that is being released, and for running commands in it."""

import io
import re
import shlex
import subprocess
import sys
import tarfile
import tomllib
from pathlib import Path
from typing import Any, Final

from packaging.version import Version

ROOT: Final = Path(__file__).resolve().parents[2]
DIST: Final = ROOT / "dist"
UV: Final = (sys.executable, "-m", "uv", "--quiet")
DEVELOPER_EXTRAS: Final = ("test", "lint", "docs", "release", "examples", "bench")
"""The package extras that only developers need. All other extras are for users."""


class ReleaseError(Exception):
    """A release step has failed. The message explains why, so no traceback is printed."""


def project() -> dict[str, Any]:
    """Return the ``[project]`` table of pyproject.toml."""
    return dict(tomllib.loads((ROOT / "pyproject.toml").read_text())["project"])


def version() -> str:
    return str(project()["version"])


def is_in_development() -> bool:
    """Return whether the version is one such as 2.0.0.dev0, which is never released."""
    return Version(version()).is_devrelease


def changes() -> str:
    """Return the changelog's section for the current version."""
    heading = f"{Version(version()).base_version} (unreleased)" if is_in_development() else version()
    pattern = rf"(?ms)^## {re.escape(heading)}$(.*?)(?=^## |\Z)"
    if found := re.search(pattern, (ROOT / "CHANGELOG.md").read_text()):
        return found[1]
    raise ReleaseError(f"CHANGELOG.md has no heading '## {heading}'")


def pythons() -> list[str]:
    """Return the Python versions that the package's classifiers declare."""
    last_words = (each.rpartition(" :: ")[2] for each in project()["classifiers"])
    return [each for each in last_words if each.startswith("3.")]


def run(*command: str | Path, given: str | None = None, cwd: Path = ROOT) -> str:
    """Run a command and return its standard output. Raise ReleaseError if it fails."""
    done = subprocess.run(command, cwd=cwd, input=given, capture_output=True, text=True, check=False)
    if done.returncode:
        raise ReleaseError(f"`{shlex.join(map(str, command))}` failed:\n{done.stdout}{done.stderr}")
    return done.stdout.strip()


def export(folder: Path) -> None:
    """Extract the files of the last commit into ``folder``, so that uncommitted files are never packaged."""
    packed = subprocess.run(["git", "archive", "HEAD"], cwd=ROOT, capture_output=True, check=True).stdout
    with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
        archive.extractall(folder, filter="data")
