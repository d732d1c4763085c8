"""The fixtures of the scenarios on Kubernetes, which run only if pytest is called with ``-m kubernetes``.

With KEEP_INSTALLATION=1 in the environment, the installation stays after the tests, also after a failure.
"""

from __future__ import annotations

import os
from collections.abc import Generator, Iterator

import pytest

from tests.kubernetes import installation, rig
from tests.kubernetes.rig import machines
from tests.kubernetes.rig.cache import RigError

_KEEP = os.environ.get("KEEP_INSTALLATION") == "1"
_HAS_FAILED = pytest.StashKey[bool]()


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("markexpr") != "kubernetes":
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("kubernetes")])
        items[:] = [item for item in items if not item.get_closest_marker("kubernetes")]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Save the pods' logs when a scenario fails, before its fixtures remove the pods."""
    report = yield
    if report.failed and "running_rig" in item.funcargs and machines.is_up():
        item.stash[_HAS_FAILED] = True
        folder = machines.STATE / "log" / item.name
        report.sections.append((f"Pods, whose logs are in {folder}", installation.save_diagnostics(folder)))
    return report


@pytest.fixture(scope="session")
def running_rig() -> Iterator[None]:
    """Start the test Kubernetes cluster with the working tree's image. If it was already up, leave it
    running.
    """
    was_up = machines.is_up()
    try:
        rig.up()
    except RigError as error:
        pytest.exit(str(error), pytest.ExitCode.TESTS_FAILED)
    yield
    if _KEEP:
        return
    if was_up:
        installation.remove_everything()
    else:
        machines.stop()


@pytest.fixture
def nothing_installed(running_rig: None) -> None:
    installation.remove_everything()


@pytest.fixture
def installed(running_rig: None, request: pytest.FixtureRequest) -> Iterator[None]:
    """Provide a healthy installation with running producers. Reuse the previous scenario's if possible."""
    if not installation.is_as_installed() or installation.why_not_healthy():
        installation.remove_everything()
        installation.install()
    yield
    if request.node.stash.get(_HAS_FAILED, False) and not _KEEP:
        installation.remove_everything()
