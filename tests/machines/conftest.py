"""The fixtures of the tests on hosts, which run only if pytest is called with ``-m machines``.

The tests of one file share their hosts, and each continues where the previous one has ended. With
KEEP_HOSTS=1 in the environment, running hosts are used as they are, and stay afterwards.
"""

import os

import pytest

from tests.kubernetes.rig.cache import RigError
from tests.machines import downloads, hosts, operator_steps

_KEEP = os.environ.get("KEEP_HOSTS") == "1"


def pytest_collection_modifyitems(config, items):
    if config.getoption("markexpr") != "machines":
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("machines")])
        items[:] = [item for item in items if not item.get_closest_marker("machines")]


@pytest.fixture(scope="module")
def new_hosts():
    """Boot three empty machines, and a laptop that has Ray and a clone of the working tree."""
    try:
        downloads.prepare()
    except RigError as error:
        pytest.exit(str(error), pytest.ExitCode.TESTS_FAILED)
    try:
        if not (_KEEP and hosts.is_up()):
            operator_steps.set_up_hosts()
        yield
    finally:
        if not _KEEP:
            hosts.stop()
