"""Tests that the output of a deployed program is limited while it runs, and removed with its job."""

import os
import tempfile
from pathlib import Path

import pytest
from ray_nodes import BIN, RayNodes, attached_to
from waiting import until

import raftlog
from raftlog.deployment.on_ray.job_files import OUTPUT_BYTES_MAX

pytestmark = pytest.mark.slow

PROGRAM = """
import threading
import ray
import raftlog

ray.init(log_to_driver=False)
ray.get(ray.remote(num_cpus=0, max_calls=1)(lambda: print("from a worker")).remote())
raftlog.ready()
for number in range(50_000):
    print(f"{number:0999}")
threading.Event().wait()
"""


def test_output_is_rotated_and_removed(tmp_path):
    code = tmp_path / "code"
    code.mkdir()
    (code / "talk.py").write_text(PROGRAM)
    with tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as sessions:
        variables = {
            "PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}",
            "RAFTLOG_STATE_DIR": f"{sessions}/state",
        }
        nodes = RayNodes(tmp_path, sessions, 1, cpus=2, dashboard=True, **variables)
        try:
            nodes.raftlog("start", "--brokers", "1", "--data-dir", "$RAFTLOG_DISK/data", "--kafka-port", "0")
            with attached_to(nodes):
                raftlog.deploy("talk", ["python", "talk.py"], working_dir=code)
                deployment = raftlog.deployments()["talk"]
                (output,) = {each.resolve() for each in Path(sessions).rglob("job-driver-raftlog-talk-*.log")}
                logs = output.parent

                def files():
                    return list(logs.rglob("*raftlog-talk-*"))

                def worker_output():
                    return [each for each in logs.glob("worker-*.out") if "from a worker" in each.read_text()]

                last = [f"{number:0999}" for number in range(49_997, 50_000)]
                until(
                    "the last lines", lambda: "".join(deployment.logs(lines=3)).split() == last, every_s=0.5
                )
                until("the rotation", lambda: output.stat().st_size <= OUTPUT_BYTES_MAX, every_s=0.5)
                assert sum(each.stat().st_size for each in files()) < 2.5 * OUTPUT_BYTES_MAX
                assert "".join(deployment.logs(lines=3)).split() == last
                assert worker_output()
                deployment.delete()
                until("the removal", lambda: not files() and not worker_output(), every_s=0.5)
        finally:
            nodes.kill()
