"""Runs tests of the last release against the working tree's code: ``make earlier-tests``.

Unchanged signatures do not show that programs still behave as they did. The last release's tests do, because
nobody has adapted them to the new code. Each failure must be explained in ``earlier_tests.toml``.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Final

from tools.release.checkout import ROOT, ReleaseError
from tools.release.earlier import LAST_RELEASE

FOLDERS: Final = (
    "api",
    "cli",
    "client",
    "data",
    "kafka",
    "processing",
    "queues",
    "schemas",
    "serve",
    "testing",
)
"""The folders in ``tests`` that test raftlog through its public API and its commands."""
ON_RAY: Final = ("everyday", "once", "process", "queue", "regroup", "serve", "transport")
"""The files ``tests/ray/test_NAME.py`` that do so on a real Ray cluster."""
EXPLANATIONS: Final = Path(__file__).with_suffix(".toml")

_TESTS_FAILED: Final = 1
"""pytest's exit code if it has run the tests, and some of them have failed."""


def check(pytest_arguments: Sequence[str]) -> None:
    """Run the last release's tests with these arguments, and raise ReleaseError for unexplained failures."""
    with tempfile.TemporaryDirectory(prefix="earlier-") as name:
        folder = Path(name)
        _assemble(folder)
        failed = _run_pytest(folder, pytest_arguments)

    if unexpected := unexplained(failed, explained_tests(EXPLANATIONS.read_text())):
        raise ReleaseError(
            f"these tests of the last release fail. Fix the code, or explain them in {EXPLANATIONS.name}:\n"
            + "\n".join(unexpected)
        )
    print(f"{len(failed)} tests of the last release failed, and {EXPLANATIONS.name} explains each of them")


def explained_tests(text: str) -> set[str]:
    """Return the tests that may fail. Explanations that were written for another release do not count."""
    explanations = tomllib.loads(text)
    if explanations["release"] != LAST_RELEASE:
        return set()
    return {test for failure in explanations["failure"] if failure["reason"] for test in failure["tests"]}


def unexplained(failed: Iterable[str], explained: Collection[str]) -> list[str]:
    """Return the failed tests that have no explanation. That of a test function covers all of its cases."""
    return sorted(
        test for test in failed if test not in explained and test.partition("[")[0] not in explained
    )


def _assemble(folder: Path) -> None:
    """Fill a folder with the files of the last release, but with the working tree's package."""
    packed = subprocess.run(["git", "-C", ROOT, "archive", LAST_RELEASE], capture_output=True, check=False)
    if packed.returncode:
        raise ReleaseError(f"git lacks the commit {LAST_RELEASE}: use a clone with the whole history")
    subprocess.run(["tar", "-x", "-C", folder], input=packed.stdout, check=True)

    shutil.rmtree(folder / "raftlog")
    shutil.copytree(ROOT / "raftlog", folder / "raftlog")


def _run_pytest(folder: Path, arguments: Sequence[str]) -> list[str]:
    """Return the ids of the tests that fail, and the paths of the files that cannot be imported."""
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "--tb=short",
        "--continue-on-collection-errors",
        # The tests sign tokens in a way that PyJWT has deprecated since, and would fail before they log in.
        "-Wignore:Passing a key that is not a jwt.Key",
        # The last release's simulator never closes a killed worker's task that aborts its transaction. Python
        # warns when it collects that task, which would fail whichever test is running then.
        "-Wignore:coroutine 'TransactionLifecycle._end_cancelled' was never awaited",
        *arguments,
    ]
    environment = {**os.environ, "PYTHONPATH": str(folder)}
    exit_code = subprocess.run(command, cwd=folder, env=environment, check=False).returncode
    if exit_code == 0:
        return []
    if exit_code != _TESTS_FAILED:
        raise ReleaseError(
            f"pytest could not run the tests of the last release: its exit code is {exit_code}"
        )
    return list(json.loads((folder / ".pytest_cache/v/cache/lastfailed").read_text()))
