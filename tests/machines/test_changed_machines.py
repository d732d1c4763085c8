"""Changes the machines of a running cluster: their logins, their Python, and which of them is the head."""

import pytest

from tests.machines import hosts, traffic
from tests.machines.downloads import PYTHON_PREFIX
from tests.machines.hosts import LAPTOP, attempt, on
from tests.machines.operator_steps import (
    HEAD,
    MACHINES,
    RAY_UP,
    assert_clone_is_installed,
    brokers,
    edit,
    environment_of_ray,
    follow,
    in_clone,
    of_brokers,
    ray_up,
    wait_for_output,
)
from tests.machines.traffic import event

pytestmark = [pytest.mark.machines, pytest.mark.usefixtures("new_hosts"), pytest.mark.timeout(1800)]

NEW_HEAD = 13


def test_machines_with_zsh_or_an_unusual_bashrc_can_be_installed():
    on(12, "sudo chsh --shell /bin/zsh ray")
    on(11, "printf 'export EDITOR=vi' >> .bashrc")
    edit("deploy/options.yaml", "replace_after: 10m", "replace_after: 1m")
    on(LAPTOP, "ray get-auth-token --generate")
    assert "raftlog start --new" in ray_up()
    on(HEAD, "raftlog start --new")
    assert_clone_is_installed()
    assert on(11, "echo $EDITOR") == "vi\n"
    assert "EDITOR" not in environment_of_ray(11)
    traffic.start()


def test_ssh_commands_zsh_and_cron_find_raftlog():
    on(HEAD, "echo '* * * * * /usr/local/bin/raftlog status > from-cron 2>&1' | crontab -")
    for host in (HEAD, 12):
        assert "3 of 3 brokers alive" in on(LAPTOP, f"ssh 192.0.2.{host} raftlog status")
    assert on(LAPTOP, "ssh 192.0.2.12 printenv RAFTLOG_OPTIONS").endswith("deploy/options.yaml\n")
    wait_for_output("cat from-cron", "3 of 3 brokers alive")
    on(HEAD, "crontab -r")


def test_another_login_does_not_take_over_the_unit():
    before = of_brokers("pid")
    on(HEAD, "sudo useradd --create-home --shell /bin/bash --password '*' bob")
    on(HEAD, "sudo cp -r .ssh ~bob && sudo chown -R bob ~bob")
    on(HEAD, "echo 'bob ALL=(ALL) NOPASSWD: ALL' | sudo tee /etc/sudoers.d/bob")
    edit("cluster.yaml", "ssh_user: ray", "ssh_user: bob")
    done = attempt(LAPTOP, RAY_UP)
    in_clone("git restore cluster.yaml")
    assert done.returncode
    assert "belongs to the user ray, but you are logged in as bob" in done.stdout
    done = attempt(11, "sudo bash raftlog-checkout/deploy/machines/service.sh start ray start --head")
    assert "belongs to the user ray, but you are logged in as root" in done.stdout
    assert of_brokers("pid") == before


def test_another_login_environment_restarts_no_broker():
    before = of_brokers("pid")
    for host in MACHINES:
        on(host, "echo 'export OF_THIS_LOGIN=$$ PATH=/opt/$$:$PATH' >> .bashrc")
    assert "3 of 3 machines have a broker" in ray_up()
    assert of_brokers("pid") == before


def test_a_patch_update_of_python_locks_no_machine_out():
    before, version = brokers()[12]["pid"], on(12, "python --version")
    with event("a worker and the head get a newer Python, and reboot"):
        for host in (11, HEAD):
            on(host, f"sudo systemctl stop raftlog && sudo rm -r {PYTHON_PREFIX}")
            on(host, f"sudo cp -a /srv/python {PYTHON_PREFIX}")
            hosts.shut_down(host)
            hosts.boot(host)
            wait_for_output("raftlog health", "all is well", host=12)
            assert on(host, "python --version") != version
    assert brokers()[12]["pid"] == before


def test_a_virtual_environment_whose_python_is_gone_is_rebuilt():
    before = of_brokers("pid")
    with event("a virtual environment is rebuilt"):
        on(12, "ln -sf /opt/removed/python3 raftlog-venv/bin/python3")
        assert "rebuilding /home/ray/raftlog-venv" in ray_up()
    assert [host for host, pid in of_brokers("pid").items() if pid != before[host]] == [12]


def test_a_worker_can_replace_a_dead_head_which_later_returns_as_a_worker():
    before = of_brokers("id")
    with event("a worker replaces the head"):
        hosts.cut_power(HEAD)
        edit("cluster.yaml", "head_ip: 192.0.2.10", "head_ip: 192.0.2.11")
        edit("cluster.yaml", "[192.0.2.11, 192.0.2.12]", "[192.0.2.12]")
        assert "2 of 2 machines have a broker" in follow("Replace the head")
        traffic.wait_for_writes()
        hosts.boot(HEAD)
        edit("cluster.yaml", "[192.0.2.12]", "[192.0.2.12, 192.0.2.10]")
        assert "3 of 3 machines have a broker" in ray_up()
    assert of_brokers("id") == before


def test_a_new_machine_can_replace_a_dead_head():
    hosts.boot(NEW_HEAD)
    with event("a new machine replaces the head"):
        hosts.cut_power(11)
        edit("cluster.yaml", "head_ip: 192.0.2.11", "head_ip: 192.0.2.13")
        output = follow("Replace the head")
    assert "of 3 machines have a broker" in output
    assert "raftlog start --new" not in output
    assert set(brokers()) == {HEAD, 12, NEW_HEAD}
