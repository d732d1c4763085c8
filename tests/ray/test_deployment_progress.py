"""On a Ray cluster with several nodes, broken versions fail their deploys, good ones succeed, and dead or
hung deployments are reported. The cases of a test run side by side, because they mostly wait.
"""

import json
import os
import shutil
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest
from ray_nodes import BIN, RayNodes, attached_to
from waiting import until

import raftlog
from raftlog.deployment.on_ray.job_memory import MARGIN, measure_node
from raftlog.errors import DeployFailed

pytestmark = pytest.mark.slow

HANGING = ("hang", "hung-sink", "hung-restart")
HANG_S = 60


class Site:
    """Deploys the programs of ``deployed_programs.py``, and writes to their topics every two seconds."""

    def __init__(self, nodes, log, folder):
        self.nodes, self.log, self.folder = nodes, log, folder
        self.busy_topics, self.is_over = [], threading.Event()
        (folder / "code").mkdir()
        shutil.copy(Path(__file__).with_name("deployed_programs.py"), folder / "code" / "main.py")

    def keep_writing(self):
        with self.log.producer() as producer:
            while not self.is_over.wait(2):
                for topic in list(self.busy_topics):
                    producer.send(topic, b"value", b"key")

    def deploy(self, name, *programs, is_busy=True, **options):
        """Deploy these programs one after the other, and return the error of the last, or "succeeded"."""
        for topic in (name, f"{name}-out"):
            self.log.create_topic(topic, partitions=1)
        self.busy_topics += [name] * is_busy
        for number, program in enumerate(programs or [name], 1):
            command = ["python", "main.py", program, name, str(self.folder)]
            env = {"env_vars": {"NUMBER": str(number)}}
            deploy = partial(
                raftlog.deploy, name, command, working_dir=self.folder / "code", runtime_env=env, **options
            )
            try:
                if program in HANGING:
                    self._deploy_with_short_timeout(name, deploy)
                else:
                    deploy()
            except DeployFailed as error:
                print(time.strftime("%X"), error)
                return str(error)
            print(time.strftime("%X"), name, number, "has succeeded")
        return "succeeded"

    def _deploy_with_short_timeout(self, name, deploy):
        """Lower the timeout only after the gate, so that a slow machine has the time to start the program."""

        def has_started():
            return first.done() or (name in raftlog.deployments() and self.status(name).phase == "confirming")

        with ThreadPoolExecutor(1) as pool:
            first = pool.submit(deploy)
            until(f"{name} has passed the gate", has_started, every_s=2)
            deploy(timeout=HANG_S)
            first.result()

    def status(self, name):
        return raftlog.deployments()[name].describe()

    def arm(self, name):
        (self.folder / f"{name}-armed").touch()


@contextmanager
def running_site(folder, **variables):
    with tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as sessions:
        variables |= {
            "PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}",
            "RAFTLOG_STATE_DIR": f"{sessions}/state",
        }
        nodes = RayNodes(folder, sessions, 1, cpus=0, dashboard=True, **variables)
        try:
            for number in (1, 2):
                nodes.start(number, "--num-cpus=2")
            nodes.raftlog("start", "--data-dir", "$RAFTLOG_DISK/data", "--brokers", "1")
            with attached_to(nodes), raftlog.connect() as log, ThreadPoolExecutor(1) as pool:
                site = Site(nodes, log, folder)
                pool.submit(site.keep_writing)
                try:
                    yield site
                finally:
                    site.is_over.set()
        finally:
            nodes.kill()
            for file in Path(sessions).glob("session_2*/logs/raftlog-default-deployments.log"):
                print(file.read_text())  # pytest shows this if the test fails


def side_by_side(function, cases):
    with ThreadPoolExecutor(len(cases)) as pool:
        return dict(zip(cases, pool.map(function, cases), strict=True))


def test_broken_versions_fail_their_deploys(tmp_path):
    causes = {
        "second-stage": [
            "group second-stage-second failed",
            "`raftlog deployments rollback second-stage --to 1`",
        ],
        "hang": ["group hang-first has made no progress", "a larger --timeout"],
        "second-model": ["FileNotFoundError: weights.bin"],
        "broken-sink": ["ZeroDivisionError"],
        "renamed": ["would replace group renamed-second", "version 1 is still running"],
        "late": ["group late-window were late", "version 1 is"],
    }
    before = {"second-stage": ["good"], "renamed": ["good"], "late": ["late"]}
    with running_site(tmp_path) as site:
        errors = side_by_side(lambda name: site.deploy(name, *before.get(name, ()), name), causes)
    assert {name: error for name, error in errors.items() if not all(c in error for c in causes[name])} == {}


def test_good_versions_succeed(tmp_path):
    def run(name):
        assert site.deploy(name, "good" if name == "idle" else name, is_busy=name != "idle") == "succeeded"
        if name.startswith("own-loop"):
            raftlog.deployments()[name].pause()
            assert (tmp_path / f"{name}-flushed").exists(), "it needs eight seconds after SIGTERM"

    with running_site(tmp_path) as site:
        own_loops = ["own-loop", "own-loop-without-handler", "own-loop-with-asyncio"]
        side_by_side(run, ["idle", "slow-batches", "slow-loops", "long-task", *own_loops])


def test_a_pool_accepts_the_argument_that_skips_its_record_and_broken_programs_heal(tmp_path):
    def skip(name):
        assert site.deploy(name, "picky-pool", is_busy=False) == "succeeded"
        with site.log.producer() as producer:
            producer.send_batch(name, [b"bad"] * 15)
        until("the pool is stalled", lambda: site.status(name).state == "stalled", every_s=2)
        assert site.status(name).detail == (
            "group pool-first is waiting at pool[0] offset 0: KeyError: 'price'; "
            "if the record is bad, deploy with dead_letter_on=KeyError"
        )
        command = ["python", "main.py", "skipping-pool", name, str(tmp_path)]
        raftlog.deploy(name, command, working_dir=tmp_path / "code")
        assert len(site.log.dead_letters(name)) == 15

    def heal(name):
        def has_healed():
            status = site.status(name)
            return len(status.jobs) == 2 and status.state == "running" and status.loops[0].succeeded

        assert site.deploy(name) == "succeeded"
        site.arm(name)
        until(f"{name} has a new process", lambda: len(site.status(name).jobs) == 2, every_s=2)
        until(f"{name} works again", has_healed, every_s=2)
        assert (site.status(name).restarts, site.status(name).last_failure) == (0, None)

    cases = {"pool": skip, "sticky-processor": heal, "sticky-queue": heal}
    with running_site(tmp_path) as site:
        side_by_side(lambda name: cases[name](name), cases)


def test_dying_hanging_and_leaking_programs_and_temporary_tables_are_noticed(tmp_path):
    restarted = {
        "dead-thread": "ZeroDivisionError",
        "dead-main-thread": "ZeroDivisionError",
        "leak": "its node was nearly out of memory",
    }
    stalled = ["hung-sink", "hung-restart"]
    # The cluster itself needs less than 4 GB. The leak is bounded, even if nothing kills it.
    memory = measure_node(None)
    room = 4e9 + 3 * MARGIN * memory.total_bytes
    if (threshold := (memory.used_bytes + room) / memory.total_bytes) > 0.85:
        del restarted["leak"]  # this machine has too little free memory
        threshold = 0.95
    (tmp_path / "leak-limit").write_text(str(int(room / 10e6)))

    def brokers():
        pids = (pid for number in range(3) for pid in site.nodes.processes(number))
        return [pid for pid in pids if b"ray::Broker" in read_if_there(Path(f"/proc/{pid}/cmdline"))]

    def run(name):
        if name == "relative-table":
            assert "is inside the deployment's temporary folder" in site.deploy(name)
            return
        assert site.deploy(name, memory="256MiB") == "succeeded"
        site.arm(name)
        if name in restarted:
            until(f"{name} is restarted", lambda: site.status(name).restarts, every_s=2)
            assert restarted[name] in site.status(name).last_failure.error
        else:
            until(f"{name} is stalled", lambda: site.status(name).state == "stalled", every_s=2)
        print(time.strftime("%X"), name, site.status(name).detail, site.status(name).last_failure)

    with running_site(tmp_path, RAY_memory_usage_threshold=f"{threshold:.3f}") as site:
        (broker,) = brokers()
        side_by_side(run, [*restarted, *stalled, "relative-table"])
        assert (brokers(), site.status("hung-sink").restarts) == ([broker], 0)
        health = site.nodes.run("raftlog", "health", "--json").stdout
        assert all(f"deployment {name} is stalled" in health for name in stalled), health
        assert json.loads(health)["says"].startswith("deployment "), "the single broker is a lesser problem"


def read_if_there(path):
    try:
        return path.read_bytes()
    except OSError:
        return b""
