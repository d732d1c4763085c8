"""The setup Job's steps run through Ray's job API, on a head and two workers on this machine."""

import base64
import importlib.metadata
import json
import os
import signal
import subprocess
import tempfile
import types

import pytest
import yaml
from ray_nodes import BIN, LOOPBACK, PATIENT, SECRET, free_port, keep_to_itself, kill_tree, start_node
from waiting import until

import raftlog
from tests.deploy.fake_kuberay import apis, on_head

pytestmark = [pytest.mark.ray, pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
pytest.importorskip("aiohttp_cors", reason="the job API is part of ray[default]")

GROUPS = ["broker-0", "broker-1"]
PASSWORD = "not for the job table"


@pytest.fixture
def head(tmp_path):
    with tempfile.TemporaryDirectory(prefix="ray-") as sessions:  # The paths of Ray's sockets must be short.
        port, dashboard = free_port(), free_port()
        shared = {**os.environ, **PATIENT, **SECRET, **LOOPBACK, **keep_to_itself(tmp_path / "home")}
        shared |= {"PATH": f"{BIN}:{os.environ['PATH']}", "RAY_ADDRESS": f"127.0.0.1:{port}"}
        first = ["--head", f"--port={port}", f"--temp-dir={sessions}", f"--dashboard-port={dashboard}"]
        other = [f"--address=127.0.0.1:{port}", "--num-cpus=1", "--labels=raftlog/role=broker"]
        nodes = []
        try:
            for group, arguments in {
                "head": [*first, "--num-cpus=0"],
                **dict.fromkeys(GROUPS, other),
            }.items():
                own = {"RAY_NODE_TYPE_NAME": group, "VOLUME": str(tmp_path / group)}
                nodes.append(start_node(["start", *arguments], tmp_path / f"{group}.out", shared | own)[0])
            secret = {"data": {"auth_token": base64.b64encode(SECRET["RAY_AUTH_TOKEN"].encode())}}
            kubernetes = types.SimpleNamespace(call=lambda *_: secret)
            yield apis.Head(kubernetes, "raftlog", f"http://127.0.0.1:{dashboard}")
        finally:
            kill_tree(*nodes)


def test_the_steps_create_secure_and_shrink_a_cluster(head, tmp_path, capsys):
    native_port, password_file = free_port(), tmp_path / "password"
    password_file.write_text(PASSWORD)
    config = {"kafka_port": 0, "native_port": native_port}
    options = {"data_dir": "$VOLUME/raftlog", "label_selector": {"raftlog/role": "broker"}, "config": config}
    without_kafka_port = yaml.safe_dump(options | {"config": {"native_port": native_port}})
    options = yaml.safe_dump(options)

    assert head.run("find_brokers") == on_head.EXIT_NO_BROKERS
    assert head.run("command", arguments=["autostart"], options=options) == 0
    create = ["autostart", "--create", "--nodes", "2"]
    assert head.run("command", arguments=create, options=without_kafka_port) == 0
    assert head.run("find_brokers") == head.run("find_brokers", except_hosts=[]) == 0
    assert head.run("find_brokers", except_hosts=["127.0.0.1"]) == on_head.EXIT_NO_BROKERS
    assert head.run("check_starts") == 0
    for _ in range(2):
        assert (
            head.run("secure", user="ann", add="if_new", password_file=str(password_file), require_login=True)
            == 0
        )
    assert head.run("healthy", groups=GROUPS) == 0

    with raftlog.connect(servers=f"127.0.0.1:{native_port}", user="ann", password=PASSWORD) as log:

        def brokers():
            return {each.worker_group: each for each in log.describe_cluster().brokers}

        assert log.describe_security().settings.login == "required"
        assert not any(each.kafka for each in brokers().values())
        assert head.run("command", arguments=["restart", "--if-changed"], options=options) == 0
        assert all(each.kafka for each in brokers().values())

        log.create_topic("orders", partitions=2, replication_factor=2)
        assert head.run("drain", groups=["broker-1"]) == 1
        assert brokers()["broker-1"].state == "alive"
        log.delete_topic("orders")
        log.create_topic("events", partitions=4, replication_factor=1)
        assert head.run("drain", groups=["broker-1"]) == 0
        assert (brokers()["broker-1"].replicas, brokers()["broker-0"].state) == (0, "alive")
        assert head.run("undrain", groups=["broker-1"]) == 0
        assert head.run("settle", patience_s=0) == 0
        assert brokers()["broker-1"].state == "alive"

    printed = capsys.readouterr().out
    assert "topic orders has 2 replicas, but only 1 brokers would remain" in printed
    assert PASSWORD not in printed + json.dumps(head._call("GET", "jobs/"))
    assert head.ray_version() == importlib.metadata.version("ray")


def test_a_broker_that_keeps_rejecting_its_settings_fails_the_check(head, tmp_path, capsys):
    certificate, key = tmp_path / "tls.crt", tmp_path / "tls.key"
    request = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=raftlog"]
    subprocess.run([*request, "-keyout", key, "-out", certificate], check=True, capture_output=True)
    config = {"native_port": free_port(), "tls_cert_file": str(certificate), "tls_key_file": str(key)}
    # A replacement would fail under another id, and the check must not depend on that.
    options = {"data_dir": "$VOLUME/raftlog", "replace_after": "1d", "config": config}
    options |= {"label_selector": {"raftlog/role": "broker"}}
    create = ["autostart", "--create", "--nodes", "2"]
    assert head.run("command", arguments=create, options=yaml.safe_dump(options)) == 0
    password_file = tmp_path / "password"
    password_file.write_text(PASSWORD)
    login = {"user": "ann", "add": "if_new", "password_file": str(password_file), "require_login": True}
    assert head.run("secure", **login) == 0
    with raftlog.connect(servers=f"127.0.0.1:{config['native_port']}", user="ann", password=PASSWORD) as log:
        broker = log.describe_cluster().brokers[-1]

    certificate.unlink()
    os.kill(broker.pid, signal.SIGKILL)

    until("the check fails", lambda: head.run("check_starts") == 1)
    assert f"broker {broker.id} does not start: tls_cert_file={certificate}" in capsys.readouterr().out
