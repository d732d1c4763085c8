"""Tests that the workflows for GitHub Actions run every piece of ``make test-all``, with what it needs."""

from __future__ import annotations

import re
import tomllib
from fnmatch import fnmatch

import pytest
import yaml

from tests.kubernetes.rig import cache
from tests.machines import downloads
from tools.all_tests.pieces import Settings, list_pieces
from tools.all_tests.results import ROOT

WORKFLOWS = {path.stem: yaml.safe_load(path.read_text()) for path in ROOT.glob(".github/workflows/*.yml")}
SELECTIONS = [
    only.split()
    for name in ("nightly", "weekly")
    for only in WORKFLOWS[name]["jobs"]["pieces"]["strategy"]["matrix"]["only"]
]


@pytest.fixture(scope="module")
def pieces():
    """Return the pieces, as if every folder had tests with and without Ray."""
    files = {str(path.relative_to(ROOT)): 1.0 for path in ROOT.glob("tests/**/test_*.py")}
    settings = Settings(True, True, True, True, seeds=500, seed=1, minutes="15", inputs=10)
    return list_pieces(settings, {"unit": files, "ray": files})


def jobs_of(piece):
    return [only for only in SELECTIONS if any(fnmatch(piece.name, pattern) for pattern in only)]


def test_each_piece_runs_in_one_job_with_the_pieces_that_it_needs(pieces):
    assert {piece.name: jobs_of(piece) for piece in pieces if len(jobs_of(piece)) != 1} == {}
    assert all(jobs_of(needed) == jobs_of(piece) for piece in pieces for needed in piece.needs)


def test_each_pattern_matches_a_piece(pieces):
    patterns = [pattern for only in SELECTIONS for pattern in only]
    assert [each for each in patterns if not any(fnmatch(piece.name, each) for piece in pieces)] == []


def test_each_job_has_the_whole_history_and_ends_within_the_limit_of_its_host():
    jobs = [job for each in WORKFLOWS.values() for job in each["jobs"].values() if "steps" in job]
    assert len(jobs) == 3
    for job in jobs:
        assert (job["env"]["REQUIRE_RELEASES"], job["steps"][0]["with"]["fetch-depth"]) == ("yes", 0)
        assert job["timeout-minutes"] < 360
        for target in re.findall(r"\bmake ([a-z-]+)", " ".join(step.get("run", "") for step in job["steps"])):
            assert f"\n{target}:" in (ROOT / "Makefile").read_text()


def test_the_pieces_get_the_packages_that_the_rigs_and_the_tests_with_redis_need():
    script = "\n".join(step.get("run", "") for step in WORKFLOWS["pieces"]["jobs"]["pieces"]["steps"])
    installed = " ".join(re.findall(r"apt-get install (.*)", script.replace("\\\n", " "))).split()
    needed = {*cache.DEBIAN_PACKAGE_OF.values(), *downloads.DEBIAN_PACKAGE_OF.values(), "redis-server"}
    assert needed - set(installed) == set()


def test_each_change_is_tested_on_the_supported_python():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    version = (ROOT / ".python-version").read_text().strip()
    assert re.findall(r"Python :: (3\.\d+)", " ".join(project["classifiers"])) == [version]
    assert project["requires-python"] == f">={version}"
    assert "python-version-file: .python-version" in (ROOT / ".github/actions/tools/action.yml").read_text()
