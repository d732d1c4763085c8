"""Changes raftlog's code one machine at a time, goes back, and follows the runbooks for disasters."""

import pytest

from tests.machines import hosts, traffic
from tests.machines.hosts import LAPTOP, attempt, on
from tests.machines.operator_steps import (
    CHECK,
    HEAD,
    MACHINES,
    RAY_UP,
    assert_clone_is_installed,
    brokers,
    edit,
    enable_archive,
    follow,
    in_clone,
    numbers_in,
    of_brokers,
    quoted_from,
    ray_up,
    wait_for_output,
    wait_until_healthy,
)
from tests.machines.traffic import event

pytestmark = [pytest.mark.machines, pytest.mark.usefixtures("new_hosts"), pytest.mark.timeout(1800)]


def test_a_cluster_with_an_archive_is_set_up():
    enable_archive()
    on(LAPTOP, "ray get-auth-token --generate")
    ray_up()
    on(HEAD, "raftlog start --new")
    traffic.start()


def change_release(heading, **placeholders):
    """Follow a section of the runbook under writes, and check that the same brokers run the clone's code."""
    before = of_brokers("id")
    with event(heading):
        output = follow(heading, **placeholders)
    assert output.count("waiting until all replicas are in sync") == len(MACHINES)
    assert of_brokers("id") == before
    assert_clone_is_installed()


def test_the_cluster_is_upgraded_one_machine_at_a_time():
    in_clone("echo '# A later minor release.' >> raftlog/__init__.py")
    change_release("Upgrade")


def test_the_cluster_goes_back_one_machine_at_a_time():
    change_release("Go back", RELEASE="HEAD")


def test_ray_up_rejects_options_with_which_the_cluster_could_not_return():
    for old, new, cause in (
        ("replace_after", "replace_afer", "replace_afer"),
        ("-data", "-dta", "data_dir is not"),
    ):
        edit("deploy/options.yaml", old, new)
        assert cause in attempt(LAPTOP, RAY_UP).stdout.partition("ERROR: ")[2]
        in_clone("git restore deploy/options.yaml")
    ray_up()


def test_a_broker_is_not_stopped_while_another_is_down():
    before = brokers()[11]["pid"]
    hosts.shut_down(12)
    done = attempt(11, "timeout 30 bash raftlog-checkout/deploy/machines/service.sh stop-when-safe")
    assert (done.returncode, brokers()[11]["pid"]) == (124, before)
    assert "does not respond" in attempt(11, "python raftlog-checkout/deploy/machines/in_sync.py").stdout
    hosts.boot(12)
    wait_until_healthy()
    traffic.stop_writer()
    traffic.check_records()


def lose_data_of(*lost):
    for host in lost:
        on(host, "sudo systemctl kill --signal=STOP raftlog && rm -r raftlog-data")
    hosts.cut_power(*lost)


def test_the_runbook_for_a_lost_majority():
    lose_data_of(11, 12)
    hosts.boot(11, 12)
    wait_for_output("raftlog health", "raftlog recover|archive restore")
    on(HEAD, quoted_from("repair", "raftlog shutdown --force"))
    on(HEAD, "mkdir left && mv raftlog-data/broker-* left && cp -r left second-copy")
    assert "lost: brokers" in on(HEAD, quoted_from("repair", "raftlog recover --data-dir left --dry-run"))
    on(HEAD, "raftlog recover --data-dir left --yes && mv left/broker-* raftlog-data")
    on(HEAD, quoted_from("repair", "raftlog start"))
    on(HEAD, CHECK)
    wait_until_healthy()
    traffic.check_records()


def test_ray_up_sets_up_a_new_head_after_two_disks_are_lost():
    on(
        HEAD,
        "raftlog topics create sales -p 1 && seq 100 | raftlog produce sales && raftlog archive mark last",
    )
    on(HEAD, "chmod -R a-w /srv/archive/default && seq 101 110 | raftlog produce sales")
    lose_data_of(HEAD, 11)
    on(12, "chmod -R u+w /srv/archive/default")
    hosts.erase(HEAD)
    hosts.boot(HEAD, 11)
    assert "Add a blank line" in attempt(LAPTOP, RAY_UP).stdout
    in_clone("echo >> cluster.yaml")
    # The cluster cannot recover from one disk, which `ray up` reports after it has set up all machines.
    assert "ERROR: 192.0.2.10: " in attempt(LAPTOP, RAY_UP).stdout


def test_the_runbook_for_a_restore():
    restore = quoted_from("archive", "raftlog archive restore")
    assert "later writes are lost" in attempt(HEAD, restore).stdout
    on(HEAD, f"{restore} --yes")
    on(HEAD, CHECK)
    on(HEAD, quoted_from("archive", "raftlog archive verify --all-data"))
    assert numbers_in("sales") == list(range(1, 101))
    traffic.check_records()


def test_the_runbook_that_gets_records_back_from_an_old_disk():
    wait_for_output("raftlog health", r"earlier cluster.*sales\[0\] from offset 100")
    old = on(12, "cd raftlog-data && echo broker-*-of-*").strip()
    on(LAPTOP, "sudo install -d -o ray /rescue /rescue/data")
    on(LAPTOP, f"scp -r 192.0.2.12:raftlog-data/{old} /rescue/data/{old.partition('-of-')[0]}")
    for command in (
        "ray start --head --include-dashboard=false",
        "raftlog recover --data-dir /rescue/data --yes",
        "raftlog start --data-dir /rescue/data --move-archive file:///rescue/archive --take-over",
        "raftlog consume sales --partition 0 --from 100 --json > sales-0.jsonl",
    ):
        on(LAPTOP, quoted_from("repair", command))
    on(LAPTOP, "scp sales-0.jsonl 192.0.2.10: && ray stop")
    on(HEAD, quoted_from("repair", "raftlog produce sales --json < sales-0.jsonl"))
    on(12, f"mv raftlog-data/{old} .")
    assert numbers_in("sales") == list(range(1, 111))
    on(HEAD, "raftlog deployments resume live")
    wait_until_healthy()
