"""Moves a running cluster from the files of release 1.4, whose settings were in ~/.bashrc, to today's."""

import pytest

from tests.machines import traffic
from tests.machines.hosts import LAPTOP, on
from tests.machines.operator_steps import (
    HEAD,
    MACHINES,
    assert_clone_is_installed,
    enable_archive,
    environment_of_ray,
    follow,
    in_clone,
    of_brokers,
    ray_up,
)
from tests.machines.traffic import event

pytestmark = [pytest.mark.machines, pytest.mark.usefixtures("new_hosts"), pytest.mark.timeout(1800)]

OWN_VARIABLES = {"AWS_SECRET_ACCESS_KEY": "only for/test+hosts=", "MODEL_TOKEN": "a$b"}


def test_the_files_of_1_4_give_a_cluster():
    in_clone("git restore --source=1.4 .")
    enable_archive()
    lines = "".join(f"export {name}='{value}'\n" for name, value in OWN_VARIABLES.items())
    for host in MACHINES:
        on(host, "cat >> .bashrc", given=lines.encode())
    on(LAPTOP, "ray get-auth-token --generate")
    ray_up()
    on(HEAD, "raftlog start --new")
    traffic.start()


def test_the_machines_keep_their_variables_and_the_head_keeps_its_store():
    before, session = of_brokers("id"), "cat .raftlog-service/ray-head/rocksdb/session_name"
    former_session = on(HEAD, session)
    in_clone("git restore . && git clean -fd")
    with event("the cluster moves from the files of 1.4"):
        output = follow("Upgrade")
    assert output.count("waiting until all replicas are in sync") == len(MACHINES)
    assert output.count("~/.bashrc sets AWS_SECRET_ACCESS_KEY") == len(MACHINES)
    assert (of_brokers("id"), on(HEAD, session)) == (before, former_session)
    assert_clone_is_installed()
    for host in MACHINES:
        environment = environment_of_ray(host)
        assert environment.items() >= (OWN_VARIABLES | {"RAFTLOG_ARCHIVE": "file:///srv/archive"}).items()
        assert not {"PYTHONWARNINGS", "WORKER_IP", "RAY_HEAD_IP"} & environment.keys()
        assert "RAFTLOG_" not in on(host, "cat .bashrc")


def test_cleaning_up_bashrc_restarts_no_broker():
    before = of_brokers("pid")
    for host in MACHINES:
        on(host, "sed -i '/AWS_SECRET_ACCESS_KEY\\|MODEL_TOKEN/d' .bashrc")
    assert "WARNING" not in ray_up()
    assert of_brokers("pid") == before
