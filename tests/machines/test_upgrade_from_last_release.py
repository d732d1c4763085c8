"""Sets a cluster up with the files of 1.9, and follows "Upgrade from 1.9" in docs/operate/machines.md."""

import json

import pytest

from tests.machines import hosts, traffic
from tests.machines.hosts import LAPTOP, attempt, on
from tests.machines.operator_steps import (
    HEAD,
    MACHINES,
    RAY_UP,
    assert_clone_is_installed,
    enable_archive,
    follow,
    in_clone,
    of_brokers,
    quoted_from,
    ray_up,
    wait_for_output,
)
from tests.machines.traffic import event
from tools.release.checkout import version
from tools.release.earlier import RELEASES

pytestmark = [pytest.mark.machines, pytest.mark.usefixtures("new_hosts"), pytest.mark.timeout(1800)]

LAST_VERSION = list(RELEASES)[-1]
INSTALL_CLONE = "pip install --no-compile ."
COUNT_NODES = """python -c "
import ray
ray.init('auto')
print(sum(node['Alive'] for node in ray.nodes()), 'nodes are alive')"
"""


def installed_versions():
    return [on(host, "raftlog --version").split()[1] for host in MACHINES]


def state_of_deployment():
    (status,) = json.loads(on(HEAD, "raftlog deployments list --json 2> /dev/null"))
    return status["state"]


def test_the_files_of_the_last_release_give_a_cluster():
    in_clone(f"git restore --source=last-release . && {INSTALL_CLONE}")
    enable_archive()
    on(LAPTOP, "ray get-auth-token --generate")
    ray_up()
    on(HEAD, "raftlog start --new")
    assert installed_versions() == [LAST_VERSION] * 3
    traffic.start()


def test_ray_up_fails_and_stops_no_broker_while_a_program_is_writing():
    before = of_brokers("pid")
    in_clone("git restore . && git clean -fd")
    enable_archive()
    with event("ray up is rejected"):
        done = attempt(LAPTOP, RAY_UP)
    assert done.returncode
    assert "is in use by 1 client" in done.stdout
    assert "the cluster keeps running with its current release" in done.stdout
    assert "Failed to parse event" not in done.stdout
    assert of_brokers("pid") == before
    assert installed_versions() == [LAST_VERSION] * 3
    assert state_of_deployment() == "running"


def test_a_worker_that_ray_up_cannot_reach_is_left_with_the_last_release():
    traffic.stop_writer()
    hosts.set_cable(12, is_plugged=False)
    # Until Ray has noticed the loss, the cluster cannot be saved to its archive, so `ray up` is rejected.
    wait_for_output(COUNT_NODES, "2 nodes are alive")
    done = attempt(LAPTOP, RAY_UP)
    hosts.set_cable(12, is_plugged=True)
    assert "ERROR: 192.0.2.12: the head cannot log in" in done.stdout
    assert installed_versions() == [version(), version(), LAST_VERSION]


def test_the_commands_of_the_manual_upgrade_the_cluster_with_its_data():
    assert "To upgrade its data for good, run `raftlog start --upgrade`" in follow("Upgrade from 1.9")
    wait_for_output("raftlog status", "3 of 3 brokers alive")
    assert_clone_is_installed()
    assert all(each.startswith("file:///srv/archive") for each in of_brokers("archive").values())


def test_a_client_of_the_last_release_is_rejected():
    done = attempt(LAPTOP, "python writer.py read numbers")
    assert done.returncode
    assert "IncompatibleVersion" in done.stdout


def test_the_deployment_is_held_and_then_copies_each_record_once():
    in_clone(INSTALL_CLONE)
    copies = traffic.count_copies()
    traffic.start_writer()
    assert state_of_deployment() == "held"
    assert traffic.count_copies() == copies

    with event("the deployment is resumed"):
        on(HEAD, quoted_from("machines", "raftlog deployments resume --held"))
    assert state_of_deployment() == "running"


def test_repeating_the_commands_restarts_no_broker():
    before = of_brokers("pid")
    with event("the upgrade is repeated"):
        assert "3 of 3 machines have a broker" in follow("Upgrade from 1.9")
    assert of_brokers("pid") == before
    assert state_of_deployment() == "running"
