"""Upgrades a running cluster from the files of the last release, goes back, and upgrades it for good."""

import pytest

from tests.machines import traffic
from tests.machines.hosts import LAPTOP, on
from tests.machines.operator_steps import (
    HEAD,
    MACHINES,
    assert_clone_is_installed,
    enable_archive,
    follow,
    in_clone,
    of_brokers,
    ray_up,
)
from tests.machines.traffic import event
from tools.release.checkout import version
from tools.release.earlier import RELEASES

pytestmark = [pytest.mark.machines, pytest.mark.usefixtures("new_hosts"), pytest.mark.timeout(1800)]

LAST_VERSION = list(RELEASES)[-1]


def change_release(heading, expected_version, **placeholders):
    """Follow a section of the runbook under writes, and check that the same brokers run the release."""
    before = of_brokers("id")
    with event(f"the cluster changes to {expected_version}"):
        output = follow(heading, **placeholders)
    assert output.count("waiting until all replicas are in sync") == len(MACHINES)
    assert of_brokers("id") == before
    assert expected_version in on(HEAD, "raftlog --version")
    assert_clone_is_installed()


def upgrade():
    in_clone("git restore . && git clean -fd")
    enable_archive()
    change_release("Upgrade", version())


def test_the_files_of_the_last_release_give_a_cluster():
    in_clone("git restore --source=last-release .")
    enable_archive()
    on(LAPTOP, "ray get-auth-token --generate")
    ray_up()
    on(HEAD, "raftlog start --new")
    assert LAST_VERSION in on(HEAD, "raftlog --version")
    traffic.start()


def test_the_cluster_is_upgraded_one_machine_at_a_time():
    upgrade()


def test_the_cluster_goes_back_one_machine_at_a_time():
    change_release("Go back", LAST_VERSION, RELEASE="last-release")


def test_the_cluster_is_upgraded_for_good():
    upgrade()
    with event("the feature level is raised"):
        assert "the newest that every broker supports" in on(HEAD, "raftlog upgrade")
