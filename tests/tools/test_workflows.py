"""Tests that the workflows for GitHub Actions run every long suite of the Makefile, with what it needs."""

import re
import tomllib

import yaml

from tests.kubernetes.rig import cache
from tests.machines import downloads
from tools.release.checkout import ROOT

WORKFLOWS = {path.stem: yaml.safe_load(path.read_text()) for path in ROOT.glob(".github/workflows/*.yml")}
MAKEFILE = (ROOT / "Makefile").read_text()
SCHEDULED = {
    word
    for name in ("nightly", "weekly")
    for targets in WORKFLOWS[name]["jobs"]["make"]["strategy"]["matrix"]["targets"]
    for word in targets.split()
    if "=" not in word
}


def test_every_long_suite_is_scheduled():
    sections = MAKEFILE[MAKEFILE.index("##@ Longer tests") : MAKEFILE.index("##@ Benchmarks")]
    suites = set(re.findall(r"(?m)^([a-z-]+):.*## ", sections))
    # `test-all` only combines other targets, and `newest` has a job of its own.
    assert suites - SCHEDULED == {"test-all", "newest"}
    assert WORKFLOWS["weekly"]["jobs"]["newest"]["steps"][-1] == {"run": "make newest"}


def test_every_scheduled_target_exists():
    assert [target for target in SCHEDULED if f"\n{target}:" not in MAKEFILE] == []


def test_each_job_has_the_whole_history_and_ends_within_the_limit_of_its_host():
    jobs = [job for each in WORKFLOWS.values() for job in each["jobs"].values() if "steps" in job]
    assert len(jobs) == 3
    for job in jobs:
        assert (job["env"]["REQUIRE_RELEASES"], job["steps"][0]["with"]["fetch-depth"]) == ("yes", 0)
        assert job["timeout-minutes"] < 360
        for target in re.findall(
            r"\bmake ([a-z][a-z-]*)", " ".join(step.get("run", "") for step in job["steps"])
        ):
            assert f"\n{target}:" in MAKEFILE


def test_the_jobs_get_the_packages_that_the_rigs_and_the_tests_with_redis_need():
    script = "\n".join(step.get("run", "") for step in WORKFLOWS["make"]["jobs"]["make"]["steps"])
    installed = " ".join(re.findall(r"apt-get install (.*)", script.replace("\\\n", " "))).split()
    needed = {*cache.DEBIAN_PACKAGE_OF.values(), *downloads.DEBIAN_PACKAGE_OF.values(), "redis-server"}
    assert needed - set(installed) == set()


def test_each_change_is_tested_on_the_supported_python():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    version = (ROOT / ".python-version").read_text().strip()
    assert re.findall(r"Python :: (3\.\d+)", " ".join(project["classifiers"])) == [version]
    assert project["requires-python"] == f">={version}"
    assert "python-version-file: .python-version" in (ROOT / ".github/actions/tools/action.yml").read_text()
