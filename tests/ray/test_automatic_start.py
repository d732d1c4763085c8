"""Follows a cluster through automatic starts and rolling restarts, on Ray nodes with separate disks."""

import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
import waiting
from ray_nodes import RayNodes
from waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.slow]

BROKER_NODE = "--labels=role=broker"
OPTIONS = """
data_dir: $RAFTLOG_DISK/raftlog
replace_after: 10m
label_selector: {role: broker}
broker_cpus: 0.5
"""
WRITER = """
import select, sys, time, raftlog
with raftlog.connect().producer() as producer:
    count, slowest = 0, 0.0
    while not select.select([sys.stdin], [], [], 0.02)[0]:
        began = time.monotonic()
        producer.send("numbers", str(count).encode(), partition=count % 3).result()
        count, slowest = count + 1, max(slowest, time.monotonic() - began)
        if count == 1:
            print("writing", flush=True)
print(count, round(slowest, 2))
"""
INTERRUPTED_START = """
import sys, ray
sys.path.append(sys.argv[1])
from raftlog.actors import discovery, launch
from raftlog.actors.broker import BrokerActor, find_broker, running_brokers
from raftlog.actors.options import broker_options
from waiting import until

ray.init(logging_level="ERROR")
broker = find_broker("default", 0)
given, node_id = ray.get(broker.call.remote("launch")), ray.get(broker.call.remote("info")).node_id
ray.kill(discovery.metadata_actor("default"))
launch.wait_until_name_is_free("default")
for broker_id in range(3):
    ray.kill(find_broker("default", broker_id))
until("the names are free", lambda: not running_brokers("default"))
broker = BrokerActor.options(**broker_options("default", 0, node_id)).remote(given)
ray.get(broker.call.remote("start"))
for broker_id in (1, 2):
    pending = broker_options("default", broker_id, node_id) | {"label_selector": {"role": "absent"}}
    BrokerActor.options(**pending).remote(given)
until("Ray has registered the actors", lambda: len(running_brokers("default")) == 3)
"""
FREE_CPUS = "import ray; ray.init(logging_level='ERROR'); print(ray.available_resources().get('CPU', 0))"


@pytest.fixture
def options(tmp_path):
    (tmp_path / "raftlog.yaml").write_text(OPTIONS)
    return tmp_path / "raftlog.yaml"


@pytest.fixture
def nodes(tmp_path, options):
    """A Ray cluster that has only its head so far. The head offers a CPU, but lacks the brokers' label."""
    with tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as sessions:
        state = str(tmp_path / "state")
        nodes = RayNodes(tmp_path, sessions, 1, RAFTLOG_OPTIONS=str(options), RAFTLOG_STATE_DIR=state)
        try:
            yield nodes
        finally:
            nodes.kill()


def wait_for_status(nodes, text):
    def says_it():
        status = nodes.run("raftlog", "status")
        return text in status.stdout + status.stderr

    until(f"the status says {text!r}", says_it)


def brokers(nodes):
    return json.loads(nodes.raftlog("status", "--json"))["cluster"]["brokers"]


def restart_ray(nodes):
    nodes.kill()
    nodes.start(0)
    assert "will start as soon as" in nodes.raftlog("autostart")


def test_a_cluster_returns_by_itself_unless_it_was_shut_down(nodes, options, tmp_path):
    assert "will start as soon as" in nodes.raftlog("autostart")
    wait_for_status(nodes, "matches the label selector role=broker")
    nodes.start(1, BROKER_NODE)
    wait_for_status(nodes, "no node of the Ray cluster has the data")
    assert "--new" in nodes.run("raftlog", "start").stderr
    assert "was created" in nodes.raftlog("autostart", "--create", "--nodes", "1")
    assert "is running with its data" in nodes.raftlog("autostart", "--create", "--nodes", "1")
    nodes.raftlog("topics", "create", "numbers")
    nodes.raftlog("produce", "numbers", input="1\n2\n")

    restart_ray(nodes)
    nodes.start(1, BROKER_NODE)
    wait_for_status(nodes, "numbers")
    assert nodes.values("numbers") == [1, 2]

    nodes.raftlog("shutdown")
    restart_ray(nodes)
    nodes.start(1, BROKER_NODE)
    wait_for_status(nodes, "was shut down on purpose")
    assert "recovered" in nodes.raftlog("start")
    assert nodes.values("numbers") == [1, 2]

    nodes.raftlog("shutdown")
    # Delete the nodes' records of data directories. Here all nodes share them, which real nodes would not.
    shutil.rmtree(tmp_path / "state")
    hidden = nodes.run("raftlog", "start", "--label-selector", "role=!broker")
    assert "has broker data" in hidden.stderr, hidden
    options.write_text(OPTIONS.replace("replace_after: 10m", ""))
    assert "options that this one lacks: replace_after=600" in nodes.run("raftlog", "start").stderr


def test_a_cluster_returns_after_a_start_that_was_interrupted_with_one_broker_running(nodes):
    """A head that fails during a start can also leave actors that Ray never finishes creating."""
    for node in (1, 2, 3):
        nodes.start(node, BROKER_NODE)
    nodes.raftlog("start")
    nodes.raftlog("topics", "create", "numbers")
    nodes.raftlog("produce", "numbers", input="1\n2\n")
    done = nodes.run("python", "-c", INTERRUPTED_START, str(Path(waiting.__file__).parent))
    assert done.returncode == 0, done.stderr

    assert "will start as soon as" in nodes.raftlog("autostart")
    wait_for_status(nodes, "3 of 3 brokers alive")
    assert nodes.values("numbers") == [1, 2]


def test_a_rolling_restart_applies_options_and_loses_no_write(nodes, options):
    for number in (1, 2, 3):
        nodes.start(number, BROKER_NODE)
    nodes.raftlog("start")
    assert len(brokers(nodes)) == 3, "the head must get no broker"
    until("half a CPU is reserved for each broker", lambda: free_cpus(nodes) == 2.5)
    nodes.raftlog("topics", "create", "numbers", "--partitions", "3")
    assert "no broker had to restart" in nodes.raftlog("restart", "--if-changed")

    command, pipe = [sys.executable, "-c", WRITER], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=nodes.environment) as writer:
        assert writer.stdout.readline() == "writing\n"
        options.write_text(OPTIONS.replace("broker_cpus: 0.5", "kafka_port: 0"))
        restart = nodes.run("raftlog", "restart", "--if-changed")
        assert "3 brokers restarted" in restart.stdout, restart
        assert "options that this one lacks: broker_cpus=0.5" in restart.stderr
        assert all(broker["kafka"] for broker in brokers(nodes))
        until("the reservations are released", lambda: free_cpus(nodes) == 4)

        missing_files = "--config=tls_cert_file=/missing.pem", "--config=tls_key_file=/missing.key"
        failed = nodes.run("raftlog", "restart", *missing_files)
        assert failed.returncode == 1
        assert "It is running again" in failed.stderr, failed
        assert all(broker["kafka"] for broker in brokers(nodes))
        count, slowest_s = writer.communicate("stop\n")[0].split()
    print(f"{count} records were written, and the slowest took {slowest_s} s")
    assert nodes.values("numbers") == list(range(int(count)))


def free_cpus(nodes):
    return float(nodes.run("python", "-c", FREE_CPUS).stdout)
