"""Follows a cluster from cluster.yaml through its life, while a writer and a deployed pipeline run."""

import re
import time

import pytest

from tests.kubernetes.rig.machines import until
from tests.machines import hosts, traffic
from tests.machines.downloads import ROOT
from tests.machines.hosts import LAPTOP, attempt, on
from tests.machines.operator_steps import (
    CHECK,
    HEAD,
    MACHINES,
    RAY_UP,
    assert_clone_is_installed,
    brokers,
    edit,
    follow,
    in_clone,
    of_brokers,
    ray_up,
    runs_ray,
    wait_for_output,
    wait_until_healthy,
)
from tests.machines.traffic import event

pytestmark = [pytest.mark.machines, pytest.mark.usefixtures("new_hosts"), pytest.mark.timeout(1800)]

FOURTH = 13
STORE = "home/ray/.raftlog-service/ray-head"
OUTAGE_S = 90
"""An outage of this length exceeds both Ray's default patience with its head and the default
``replace_after``.
"""


def keep_writing_during_outage():
    end = time.monotonic() + OUTAGE_S
    until("the outage is over", lambda: time.monotonic() > end)
    traffic.wait_for_writes()


def test_ray_up_fails_and_names_each_machine_that_it_cannot_set_up():
    on(11, "mv .ssh/authorized_keys .")
    on(12, "sudo mv /etc/pip.conf . && printf '[global]\\nno-index = true\\n' | sudo tee /etc/pip.conf")
    on(LAPTOP, "ray get-auth-token --generate")
    done = attempt(LAPTOP, RAY_UP)
    on(11, "mv authorized_keys .ssh")
    on(12, "sudo mv pip.conf /etc")
    assert done.returncode
    assert re.search(r"ERROR: 192.0.2.11: the head cannot log in: .*Permission denied", done.stdout), (
        done.stdout
    )
    assert re.search(r"(?s)Setting up 192.0.2.12.*No matching distribution.*ERROR: 192.0.2.12", done.stdout)


def test_the_commands_in_the_header_give_every_machine_a_broker():
    commands = re.findall(r"(?m)^#     ([^#\n]*[^#\s])", (ROOT / "cluster.yaml").read_text())
    login = commands.index("ssh ray@192.0.2.10")
    output = "".join(in_clone(each.replace("ray up", "ray up --yes")) for each in commands[:login])
    output += "".join(on(HEAD, each) for each in commands[login + 1 :])
    assert "3 of 3 machines have a broker" in output
    assert "1000 orders, 1000 invoices" in output
    assert "without systemd" not in output
    assert set(brokers()) == set(MACHINES)
    assert_clone_is_installed()


def test_a_program_can_be_deployed():
    traffic.start()
    assert traffic.check_records()


@pytest.mark.parametrize(("name", "host"), [("a worker", 11), ("the head", HEAD)])
def test_a_rebooted_machine_keeps_its_broker_and_writes_continue(name, host):
    before = brokers()
    with event(f"{name} reboots"):
        hosts.shut_down(host)
        keep_writing_during_outage()
        hosts.boot(host)
    after = brokers()
    assert after[host]["id"] == before[host]["id"]
    assert all(after[each]["pid"] == before[each]["pid"] for each in MACHINES if each != host)


def test_the_cluster_returns_after_a_power_cut():
    with event("all machines lose power"):
        hosts.cut_power(*MACHINES)
        hosts.boot(*MACHINES)


def test_the_cluster_returns_after_the_head_was_cut_off():
    with event("the head is cut off"):
        hosts.set_cable(HEAD, is_plugged=False)
        keep_writing_during_outage()
        hosts.set_cable(HEAD, is_plugged=True)
        wait_for_output(CHECK, "3 of 3 machines")


@pytest.mark.parametrize("fate", ["lost", "damaged"])
def test_the_cluster_returns_without_the_store_of_the_head(fate):
    damage = {
        "lost": f"rm -r /{STORE}/rocksdb",
        "damaged": f"find /{STORE}/rocksdb -name 'MANIFEST-*' -exec shred --iterations=1 --exact {{}} +",
    }
    session = on(HEAD, f"cat /{STORE}/rocksdb/session_name")
    with event(f"the head's store is {fate}"):
        on(HEAD, f"sudo systemctl stop raftlog && {damage[fate]}")
        hosts.cut_power(HEAD)
        hosts.boot(HEAD)
    assert on(HEAD, f"cat /{STORE}/rocksdb/session_name") != session


def test_ray_down_only_restarts_the_head():
    before = of_brokers("pid")
    with event("ray down"):
        in_clone("ray down --yes cluster.yaml")
    assert "3 of 3 machines have a broker" in ray_up()
    assert [host for host, pid in of_brokers("pid").items() if pid != before[host]] == [HEAD]


def test_the_files_of_a_failed_ray_up_are_not_used_after_the_edit_is_undone():
    edit("cluster.yaml", "192.0.2.12]", "192.0.2.12, 192.0.2.13]")
    assert "ERROR: 192.0.2.13: the head cannot log in" in attempt(LAPTOP, RAY_UP).stdout
    edit("cluster.yaml", ", 192.0.2.13]", "]")
    assert "ERROR: Ray has skipped an upload" in attempt(LAPTOP, RAY_UP).stdout
    in_clone("echo >> cluster.yaml")
    assert "3 of 3 machines have a broker" in ray_up()


def test_another_computers_token_is_rejected():
    on(LAPTOP, "mv .ray/auth_token . && ray get-auth-token --generate")
    done = attempt(LAPTOP, RAY_UP)
    on(LAPTOP, "scp 192.0.2.10:.ray/auth_token .ray/ && cmp auth_token .ray/auth_token")
    assert done.returncode
    assert "differs from the running cluster's" in done.stdout
    wait_until_healthy()


def test_adding_a_machine_interrupts_no_broker_and_needs_no_sudo():
    before = of_brokers("pid")
    hosts.boot(FOURTH)
    on(FOURTH, "mv /etc/sudoers.d/ray /srv", user="root")
    on(LAPTOP, "rm -r /tmp/ray*")  # The launcher has forgotten the cluster, as on a colleague's computer.
    with event("a fourth machine is added"):
        edit("cluster.yaml", "192.0.2.12]", "192.0.2.12, 192.0.2.13]")
        output = follow("Add a machine")
        until("the new broker has replicas", lambda: brokers()[FOURTH]["replicas"], every_s=5)
    assert "4 of 4 machines have a broker" in output
    assert re.search("WARNING: 192.0.2.13: Ray runs without systemd.*sudo.*After a reboot", output)
    on(FOURTH, "mv /srv/ray /etc/sudoers.d", user="root")
    assert "without systemd" not in ray_up()
    on(FOURTH, "systemctl is-active raftlog")
    assert before.items() <= of_brokers("pid").items()


def test_a_reboot_replaces_no_broker_although_another_machine_could_take_its_replicas():
    before = of_brokers("id")
    with event("one of four machines loses power"):
        hosts.cut_power(FOURTH)
        keep_writing_during_outage()
        hosts.boot(FOURTH)
    assert of_brokers("id") == before


def test_health_reports_the_folder_of_a_replaced_broker():
    folder = f"/home/ray/raftlog-data/broker-{brokers()[FOURTH]['id']}"
    with event("a broker is replaced"):
        edit("deploy/options.yaml", "replace_after: 10m", "replace_after: 30s")
        ray_up()
        on(HEAD, "raftlog restart")
        hosts.cut_power(FOURTH)
        wait_for_output("raftlog status", "3 of 3 brokers alive")
        hosts.boot(FOURTH)
        wait_for_output("raftlog health", rf"192.0.2.13:{folder} \(\d.*safe to delete")
        on(FOURTH, f"rm -r {folder}")
        in_clone("git restore deploy/options.yaml")
        ray_up()
        on(HEAD, "raftlog restart")


def test_a_machine_can_be_removed():
    with event("the fourth machine is removed"):
        on(HEAD, f"raftlog drain {brokers()[FOURTH]['id']}")
        until("the broker is empty", lambda: brokers()[FOURTH]["replicas"] == 0, every_s=5)
        in_clone("git restore cluster.yaml")
        assert "3 of 3 machines have a broker" in follow("Remove a machine")
    hosts.shut_down(FOURTH)
    hosts.boot(FOURTH)
    assert attempt(FOURTH, "systemctl is-active raftlog").stdout == "inactive\n"
    hosts.shut_down(FOURTH)


def test_a_shutdown_holds_across_reboots():
    traffic.stop_writer()
    on(HEAD, "raftlog shutdown")
    hosts.cut_power(*MACHINES)
    hosts.boot(*MACHINES)
    wait_for_output(CHECK, "raftlog was shut down")
    assert all(attempt(host, "pgrep -f ^ray::BrokerHost").returncode for host in MACHINES)
    on(HEAD, "raftlog start --recover-only")
    wait_until_healthy()


def test_one_command_stops_all_machines_until_the_next_ray_up():
    follow("Stop the cluster")
    assert not any(map(runs_ray, MACHINES))
    hosts.cut_power(*MACHINES)
    hosts.boot(*MACHINES)
    assert all(attempt(host, "systemctl is-active raftlog").stdout == "inactive\n" for host in MACHINES)
    assert "raftlog was shut down" in follow("Start it again")
    wait_until_healthy()
    print(f"\nall {traffic.check_records()} acknowledged records are there once")
