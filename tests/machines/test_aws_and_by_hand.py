"""Runs the commands of deploy/aws.yaml, installs the systemd unit without ``ray up``, and damages data.

The hosts stand in for AWS's instances through Ray's provider for listed machines. That provider works only
with autoscaler v1. The commands that format a disk are left out, because the hosts have no block devices.
"""

import json
import re

import pytest
import yaml

from tests.machines import hosts, traffic
from tests.machines.downloads import ROOT
from tests.machines.hosts import LAPTOP, attempt, on
from tests.machines.operator_steps import (
    HEAD,
    MACHINES,
    assert_clone_is_installed,
    in_clone,
    numbers_in,
    of_brokers,
    quoted_from,
    runs_ray,
    wait_for_output,
    wait_until_healthy,
)
from tests.machines.traffic import event

pytestmark = [pytest.mark.machines, pytest.mark.usefixtures("new_hosts"), pytest.mark.timeout(1800)]

SERVICE = "bash ~/raftlog-checkout/deploy/machines/service.sh"


def test_the_commands_for_aws_give_a_cluster():
    aws, local = (yaml.safe_load((ROOT / each).read_text()) for each in ("deploy/aws.yaml", "cluster.yaml"))
    del aws["available_node_types"], aws["head_node_type"]
    aws |= {name: local[name] for name in ("provider", "auth")}
    aws["initialization_commands"] = [
        each for each in aws["initialization_commands"] if re.match("sudo (mkdir|chown)", each)
    ]
    on(LAPTOP, "cat > raftlog/deploy/aws.yaml", given=json.dumps(aws).encode())
    in_clone("ray get-auth-token --generate && RAY_UP_enable_autoscaler_v2=0 ray up --yes deploy/aws.yaml")
    wait_for_output("ray status", r"Active:\n 3 ")
    assert "/data/raftlog" in in_clone("ray exec deploy/aws.yaml 'raftlog start --new'")
    assert_clone_is_installed()
    assert [host for host in MACHINES if attempt(host, "systemctl cat raftlog").returncode == 0] == [HEAD]
    traffic.start()


def test_on_aws_the_workers_keep_their_brokers_while_the_head_reboots():
    before = of_brokers("pid")
    with event("the head of deploy/aws.yaml reboots"):
        hosts.shut_down(HEAD)
        traffic.wait_for_writes()
        hosts.boot(HEAD)
        wait_for_output("ray status", r"Active:\n 3 ")
    assert all(pid == before[host] for host, pid in of_brokers("pid").items() if host != HEAD)
    in_clone(f"ray exec deploy/aws.yaml '{SERVICE} stop'")
    assert not runs_ray(HEAD)


def test_the_unit_can_be_installed_with_the_commands_in_the_manual():
    head, worker = re.findall(
        r"(?m)^deploy/machines/service.sh start .*", (ROOT / "docs/operate/machines.md").read_text()
    )
    for host in MACHINES:
        on(host, "cd raftlog-checkout && " + (head if host == HEAD else worker.replace("HEAD", "192.0.2.10")))
    wait_until_healthy()


def test_a_slow_start_of_ray_does_not_count_against_the_heads_store():
    on(HEAD, "sudo systemctl restart raftlog && rm -f .raftlog-service/ray-head/failure-*")
    on(HEAD, "until pkill -STOP -f '^[^ ]*/python3 .*dashboard/agent.py'; do sleep 0.1; done")
    wait_for_output("sudo journalctl --unit=raftlog --since=-1min | grep agents", "did not start within")
    assert "failure" not in on(HEAD, "ls .raftlog-service/ray-head")
    wait_until_healthy()


def test_a_deployment_whose_job_is_pending_during_a_power_cut_returns():
    on(HEAD, "raftlog deployments pause live")
    for host in MACHINES:  # A job stays pending until this agent has prepared its working directory.
        on(host, "pkill -STOP -f '^ray::RuntimeEnvAgent'")
    attempt(HEAD, "timeout 20 raftlog deployments resume live")
    wait_for_output("raftlog deployments describe live", "pending")
    with event("all machines with a unit that was installed by hand lose power"):
        hosts.cut_power(*MACHINES)
        hosts.boot(*MACHINES)


def test_the_runbook_for_damaged_data():
    """This cluster has no archive, from which the broker would repair the record."""
    traffic.stop_writer()
    on(HEAD, "raftlog topics create orders -p 1 -r 1 --config segment_bytes=65536")
    on(HEAD, "for each in 1 987654321 3; do echo $each | raftlog produce orders; done")
    # New records are only in the write-ahead log. These fill the segment, which the broker then writes.
    later = list(range(4, 40_000))
    on(HEAD, f"seq 4 {later[-2]} | raftlog produce orders && raftlog shutdown")
    for host in MACHINES:
        on(
            host,
            "grep -rl 987654321 /data/raftlog/*/replicas | LC_ALL=C xargs -r sed -i s/987654321/987650321/",
        )
    verified = [
        attempt(host, f"{quoted_from('repair', 'raftlog verify')} /data/raftlog") for host in MACHINES
    ]
    assert sum(each.returncode != 0 for each in verified) == 1, verified
    on(HEAD, f"raftlog start --recover-only && echo {later[-1]} | raftlog produce orders")
    assert attempt(HEAD, "raftlog consume orders").returncode
    wait_for_output("raftlog health", r"orders.*offset")
    assert numbers_in("orders", quoted_from("repair", "--skip-unreadable")) == [1, 3, *later]
    on(HEAD, quoted_from("repair", "raftlog accept-loss orders") + " --yes")
    assert numbers_in("orders") == [1, 3, *later]
    on(HEAD, re.search("`(raftlog acknowledge [^`]+)`", " ".join(on(HEAD, "raftlog acknowledge").split()))[1])
    on(HEAD, "raftlog topics delete orders --yes")
    wait_until_healthy()


def test_an_inaccessible_data_directory_is_named_and_used_again_once_it_is_repaired():
    before = of_brokers("id")
    on(12, "sudo systemctl stop raftlog && chmod 000 /data/raftlog && sudo systemctl start raftlog")
    wait_for_output("raftlog health", "/data/raftlog on host12 is not accessible")
    impatient = "import listed; listed.PATIENCE_S = 0; listed.main()"
    done = attempt(HEAD, f"cd raftlog-checkout/deploy/machines && python -c '{impatient}' check")
    on(12, "chmod 755 /data/raftlog")
    assert done.returncode
    assert "ERROR: 192.0.2.12: the data directory" in done.stdout
    wait_until_healthy()
    assert of_brokers("id") == before


def test_the_runbook_for_a_broker_that_cannot_start():
    on(11, "sudo systemctl stop raftlog && shred --iterations=1 --exact /data/raftlog/broker-*/MANIFEST")
    on(11, "sudo systemctl start raftlog")
    wait_for_output("raftlog health", "cannot start: .*MANIFEST")
    on(11, "mv /data/raftlog/broker-* .")
    wait_until_healthy()
    traffic.check_records()
