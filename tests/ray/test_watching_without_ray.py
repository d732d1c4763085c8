"""Tests the commands that watch a cluster, while Ray is down and after it has started again."""

import contextlib
import signal
import subprocess
import sys
from urllib.request import urlopen

import pytest
from ray_nodes import BIN, RayNodes
from waiting import PATIENCE_S

pytestmark = [pytest.mark.ray, pytest.mark.slow]

DRIVER = "import ray, threading; ray.init(); print('attached', flush=True); threading.Event().wait()"


def test_the_console_and_the_status_outlive_an_ordinary_driver(tmp_path, sessions):
    nodes = RayNodes(tmp_path, sessions, 1)
    with contextlib.ExitStack() as stack:
        stack.callback(nodes.kill)

        def start(*command, timeout_s):
            # Without cached addresses, a command has to attach to Ray.
            environment = nodes.environment | {
                "RAFTLOG_STATE_DIR": str(tmp_path / command[1]),
                "RAY_gcs_rpc_server_reconnect_timeout_s": str(timeout_s),
            }
            process = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        nodes.raftlog("start", "--data-dir", str(tmp_path / "data"))
        console = start(BIN / "raftlog", "console", "--no-open", "--port=0", timeout_s=5)
        status = start(BIN / "raftlog", "status", "--watch", "60s", "--json", timeout_s=5)
        driver = start(sys.executable, "-c", DRIVER, timeout_s=15)
        url, *_ = [each.stdout.readline() for each in (console, status, driver)]
        nodes.kill()
        assert driver.wait(PATIENCE_S) != 0
        assert (console.poll(), status.poll()) == (None, None)

        nodes.start(0)
        nodes.raftlog("start", "--data-dir", str(tmp_path / "data"))
        with urlopen(url.partition("#")[0]) as page:
            assert b"<main" in page.read()
        for each in (console, status):
            each.send_signal(signal.SIGINT)
            assert each.wait(PATIENCE_S) in (0, 130)
