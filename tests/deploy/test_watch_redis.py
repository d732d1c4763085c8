"""Ray's head is restarted if a working Redis has lost its connection, but not if Redis is down or slow."""

import os
import re
import runpy
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from waiting import until

from tools.make_kuberay import CHART, DEPLOY

WATCH = runpy.run_path(str(CHART / "watch_redis.py"))
PATH = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
PASSWORD = 'with "quotes" and ü'
RESULTS = {"+": True, "-": False, "?": None}


@pytest.mark.parametrize(
    ("results", "restarts"),
    [
        pytest.param("++???---", True, id="Redis returns after a power cut"),
        pytest.param("?-+---", True, id="Redis is replaced between two checks"),
        pytest.param("+????????", False, id="Redis stays down"),
        pytest.param("+????+???+", False, id="Redis is slow"),
        pytest.param("+--?--?--?", False, id="Redis keeps crashing"),
        pytest.param("--------+", False, id="the head starts slowly"),
        pytest.param("+--+--+", False, id="the head reconnects"),
    ],
)
def test_only_a_lost_connection_restarts_the_head(results, restarts):
    assert WATCH["finds_lost_connection"](map(RESULTS.get, results)) is restarts


class Redis:
    """A real Redis on the loopback interface."""

    def __init__(self, program, folder):
        with socket.create_server(("127.0.0.1", 0)) as unused:
            self.port = unused.getsockname()[1]
        self.address = f"127.0.0.1:{self.port}"
        options = ["--bind", "127.0.0.1", "--port", str(self.port), "--requirepass", PASSWORD, "--save", ""]
        self.process = subprocess.Popen([program, *options], cwd=folder)

    def check(self, password=PASSWORD):
        return next(WATCH["checks"](self.address, password))

    def connect(self, host="127.0.0.1"):
        return socket.create_connection(("127.0.0.1", self.port), source_address=(host, 0))


@pytest.fixture
def redis(tmp_path):
    if not (program := shutil.which("redis-server", path=PATH)):
        pytest.skip("redis-server is not installed")
    redis = Redis(program, tmp_path)
    try:
        until("Redis has started", lambda: redis.check() is False)
        yield redis
    finally:
        redis.process.kill()
        redis.process.wait()


@pytest.mark.slow
def test_a_client_in_another_pod_does_not_count_as_the_head(redis):
    with redis.connect("127.0.0.2"):
        with redis.connect():
            until("the head is listed", redis.check)
        until("the head is missing", lambda: redis.check() is False)


@pytest.mark.slow
def test_a_redis_that_rejects_the_password_or_hangs_or_is_down_gives_no_result(redis):
    assert redis.check("wrong") is None
    redis.process.send_signal(signal.SIGSTOP)
    assert redis.check() is None
    redis.process.kill()
    assert redis.check() is None


@pytest.mark.slow
def test_the_container_of_the_head_exits_and_says_why(redis):
    cluster = next(yaml.safe_load_all((DEPLOY / "kuberay/raycluster.yaml").read_text()))
    (container,) = cluster["spec"]["headGroupSpec"]["template"]["spec"]["containers"]
    script = container["args"][0].replace("raftlog autostart", "true")
    # Print a line after each check instead of pausing.
    script = re.sub(r"\S+\(INTERVAL_S\)", "print('checked', flush=True)", script)
    variables = {
        "PATH": PATH,
        "KUBERAY_GEN_RAY_START_CMD": "cat",
        "RAY_REDIS_ADDRESS": redis.address,
        "REDIS_PASSWORD": PASSWORD,
        "RAY_START_ULIMIT_OPEN_FILES": "99",
    }
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "start_new_session": True}
    with (
        redis.connect() as head,
        subprocess.Popen(
            [*container["command"], script], env=variables, stderr=subprocess.STDOUT, **pipes
        ) as shell,
    ):
        assert [shell.stdout.readline() for _ in range(10)] == ["checked\n"] * 10
        assert shell.poll() is None
        head.close()
        output = shell.stdout.read()
        assert "\nraftlog restarts Ray's head" in output
        assert "import socket" not in output
        assert shell.wait() == 128 + signal.SIGKILL
