"""Tests what ``make release-check`` runs, and that it accepts only one unchanged commit."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tools.release.checkout import ROOT, ReleaseError
from tools.release.tagging import tag_earlier_releases

PARTS = ("static", "stored", "kafka", "install", "random", "ray", "unit")
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("MAKE")}
STUB_PARTS = """
$(CHECK_PARTS:%=run-%):
	@echo "$@ $$RAY $$REQUIRE_RELEASES [$$ARGS$$PYTEST_ADDOPTS]" >> ../ran
	@test $@ != run-check-kafka || eval "$$DURING_KAFKA"
static:
"""
"""Replaces the recipes that take hours."""


def git(root: Path, *arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=root, text=True).strip()


def commit(root: Path, source: str) -> str:
    (root / "source.py").write_text(source)
    git(root, "add", "--all")
    git(root, "commit", "--quiet", "--message", source)
    return git(root, "rev-parse", "HEAD")


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """A repository with the release tools, and a Makefile whose parts only record that they ran."""
    folder = tmp_path / "clone"
    shutil.copytree(ROOT / "tools", folder / "tools", ignore=shutil.ignore_patterns("__pycache__"))
    for name in (".python-version", ".gitignore"):
        shutil.copy(ROOT / name, folder)
    recipes = re.sub(r"(?m)^(run-check-\w+|static):.*\n(\t.*\n)*", "", (ROOT / "Makefile").read_text())
    (folder / "Makefile").write_text(recipes + STUB_PARTS)
    (tmp_path / "ran").touch()

    git(folder, "init", "--quiet")
    settings = {"user.name": "Ann", "user.email": "ann@example.org", "commit.gpgsign": "false"}
    for name, value in settings.items():
        git(folder, "config", name, value)
    commit(folder, "first")
    return folder


def make(root: Path, *arguments: str) -> tuple[subprocess.CompletedProcess[str], list[str]]:
    """Run make, and return its result and a line for each part that ran."""
    command = ["make", "READY=", f"BIN={Path(sys.executable).parent}", *arguments]
    done = subprocess.run(command, cwd=root, env=ENVIRONMENT, capture_output=True, text=True)
    return done, (root.parent / "ran").read_text().splitlines()


@pytest.mark.slow
def test_all_parts_run_whole_whatever_the_caller_sets(root: Path) -> None:
    done, ran = make(root, "release-check", "RAY=no", "ARGS=--count=1", "PYTEST_ADDOPTS=--collect-only")
    assert done.returncode == 0, done.stderr
    assert ran == [f"run-check-{part} yes yes []" for part in PARTS]
    assert f"the release check has passed on commit {git(root, 'rev-parse', 'HEAD')}" in done.stdout


@pytest.mark.slow
def test_a_failed_part_fails_the_check_but_does_not_stop_the_others(root: Path) -> None:
    done, ran = make(root, "release-check", "DURING_KAFKA=false")
    assert done.returncode
    assert len(ran) == len(PARTS)
    assert re.findall(r"(\S+) has passed", done.stdout) == [f"check-{p}" for p in PARTS if p != "kafka"]


@pytest.mark.parametrize("target", ["release-check", "check-unit"])
def test_nothing_runs_on_uncommitted_files(root: Path, target: str) -> None:
    (root / "new.py").touch()
    done, ran = make(root, target)
    assert (done.returncode, ran) == (2, [])
    assert "commit these first:\n?? new.py" in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "error"),
    [
        ("echo >> source.py", "commit these first"),
        ("git commit --allow-empty -m fix", "start the check again"),
    ],
)
def test_a_change_during_the_check_fails_that_part_and_all_later_ones(
    root: Path, change: str, error: str
) -> None:
    done, ran = make(root, "release-check", f"DURING_KAFKA={change}")
    assert done.returncode
    assert error in done.stderr
    assert len(ran) == 3
    assert re.findall(r"(\S+) has passed", done.stdout) == ["check-static", "check-stored"]


def test_the_parts_name_only_tests_that_exist() -> None:
    command = ["make", "--dry-run", "release-check", "READY="]
    printed = subprocess.check_output(command, cwd=ROOT, env=ENVIRONMENT, text=True)
    paths = set(re.findall(r"\btests/[\w/.]+", printed))
    assert {"tests/stored", "tests/ray/test_everyday.py", "tests/published"} <= paths
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_the_missing_tags_of_earlier_releases_are_created_only_if_none_conflicts(root: Path) -> None:
    releases = {"1.0.0": commit(root, "one"), "1.1.0": commit(root, "two"), "1.2.0": commit(root, "three")}
    git(root, "tag", "v1.2.0", releases["1.0.0"])
    with pytest.raises(ReleaseError, match=r"v1\.2\.0 names the commit"):
        tag_earlier_releases(releases, root)
    assert git(root, "tag") == "v1.2.0"
    git(root, "tag", "--force", "v1.2.0", releases["1.2.0"])
    for _ in range(2):
        tag_earlier_releases(releases, root)
    assert {each: git(root, "rev-parse", f"v{each}^{{commit}}") for each in releases} == releases
