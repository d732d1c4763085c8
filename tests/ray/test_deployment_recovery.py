"""Deployments on a Ray cluster with several nodes: programs, nodes, the supervisor, the head and the disks
are destroyed, and every result still appears exactly once.
"""

import contextlib
import itertools
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from ray._private.node import Node
from ray_nodes import BIN, RayNodes
from waiting import until

pytestmark = pytest.mark.slow


ATTACH_TO_WORKER = """
from ray._private import services

choose = services.get_node_to_connect_for_driver
services.get_node_to_connect_for_driver = lambda gcs, *_, **__: choose(gcs, node_name="worker-1")
"""
COUNT = """
import raftlog

def count(record, state):
    state.value = (state.value or 0) + 1
    return b"%d" % state.value

raftlog.connect().process("numbers", "counts", group="count", fn=count, state=raftlog.State()).wait()
"""
DOUBLE = """
def double(task):
    return b"%d" % (2 * int(task.value))
"""
LOAD = """
import sys
import raftlog

raftlog.connect()
for batch in raftlog.stream("rows", group="lake", schema="json", record_columns=[]):
    raftlog.write_delta(batch, sys.argv[1], create=True, commit=("lake", raftlog.offsets_of(batch)))
"""
STAMP = """
import os, time
import raftlog

def stamp(record):
    {body}
    return b"%d %d %f" % (int(record.value), {version}, time.time())

raftlog.connect().process("ticks", "stamps", group="stamp", fn=stamp).wait()
"""
TICK = """
import itertools
import raftlog

with raftlog.connect().producer(linger_ms=50) as producer:
    for number in itertools.count():
        producer.send("ticks", b"%d" % number).result()
"""
CALL_SUPERVISOR = """
import ray
ray.init("auto", logging_level="ERROR")
import os
actor = ray.get_actor("default:{actor}", namespace="raftlog")
print(ray.get(actor.__ray_call__.remote(lambda _: os.getpid())))
"""


def poll(what, read, is_done):
    """Call ``read`` until ``is_done`` accepts its result, and return that result.

    The calls are a second apart, because each may start a process that competes with the deployed programs.
    """
    value = None

    def has_finished():
        nonlocal value
        value = read()
        return is_done(value)

    try:
        until(what, has_finished, every_s=1)
    except AssertionError as error:
        error.add_note(f"the last value was {value}")
        raise
    print(time.strftime("%X"), what)
    return value


class Site:
    """A head without CPUs and some workers, which can be replaced by a new Ray cluster on the same disks."""

    def __init__(self, folder, sessions, workers, **environment):
        self.folder, self.code, self.table = folder, folder / "code", folder / "table"
        self.sent = 0
        self._sessions, self._workers, self._generation = sessions, workers, 0
        self._environment = {"PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}", **environment}
        self.code.mkdir()
        self.nodes = None

    def new_ray(self):
        self.close()
        self._generation += 1
        self.session = Path(self._sessions, str(self._generation))
        self.nodes = RayNodes(self.folder, str(self.session), 1, cpus=0, dashboard=True, **self._environment)
        for number in range(1, self._workers + 1):
            self.start_worker(number)

    def start_worker(self, number, *options):
        self.nodes.start(number, "--num-cpus=2", *options)

    def start(self, *options):
        self.raftlog("start", "--data-dir", "$RAFTLOG_DISK/data", *options)

    def close(self):
        if self.nodes is not None:
            self.nodes.kill()
            for file in self.session.glob("session_2*/logs/raftlog-default-deployments.log"):
                print(file.read_text())  # pytest shows this if the test fails

    def raftlog(self, *arguments, **options):
        return self.nodes.raftlog(*arguments, **options)

    def python(self, program):
        done = self.nodes.run("python", "-c", program)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def deploy(self, name, *command, options=()):
        return self.nodes.run(
            "raftlog", "deploy", name, "--working-dir", str(self.code), *options, "--", *command
        )

    def statuses(self):
        done = self.nodes.run("raftlog", "deployments", "list", "--json")
        return {each["name"]: each for each in json.loads(done.stdout)} if done.returncode == 0 else {}

    def until_all(self, state):
        def have_state(statuses):
            return {each["state"] for each in statuses.values()} == {state}

        return poll(f"all deployments are {state}", self.statuses, have_state)

    def running_jobs(self):
        jobs = (job for each in self.statuses().values() for job in each["jobs"])
        return {job["job_id"]: job for job in jobs if job["state"] == "running"}

    def drivers(self):
        """The process id of each deployed program of this Ray cluster, and the number of its node."""
        found = {}
        for number in range(3):
            for pid in self.nodes.processes(number):
                with contextlib.suppress(OSError):  # The process may have just exited.
                    arguments = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
                    if {"count.py", "jobs:double", "load.py"} & set(arguments):
                        found[pid] = number
        return found

    def kill_actor(self, actor):
        os.kill(int(self.python(CALL_SUPERVISOR.format(actor=actor))), signal.SIGKILL)

    def deploy_pipelines(self, preamble=""):
        for topic in ("numbers", "counts", "tasks", "rows"):
            self.raftlog("topics", "create", topic)
        files = {"count.py": preamble + COUNT, "jobs.py": preamble + DOUBLE, "load.py": preamble + LOAD}
        for name, text in files.items():
            (self.code / name).write_text(text)
        self.send()
        commands = {
            "count": ["python", "count.py"],
            "double": ["raftlog", "work", "jobs:double", "--queue", "tasks"],
            "lake": ["python", "load.py", str(self.table)],
        }
        with ThreadPoolExecutor() as pool:
            for done in pool.map(lambda name: self.deploy(name, *commands[name]), commands):
                assert done.returncode == 0, done.stdout + done.stderr

    def send(self, count=20):
        numbers = range(self.sent + 1, self.sent + count + 1)
        self.sent += count
        self.python(
            "import raftlog\n"
            "log = raftlog.connect()\n"
            "with log.producer() as producer, log.queue('tasks') as queue:\n"
            f"    for n in {numbers}:\n"
            "        producer.send('numbers', b'%d' % n, key=b'one')\n"
            "        producer.send('rows', b'{\"n\": %d}' % n)\n"
            "        queue.put(b'%d' % n)\n"
        )

    def check_results(self):
        """Wait until each input has a result in both output topics and in the table, and check for
        duplicates.
        """

        def rows():
            from deltalake import DeltaTable

            if not DeltaTable.is_deltatable(str(self.table)):
                return []
            return sorted(DeltaTable(self.table).to_pyarrow_table(columns=["n"])["n"].to_pylist())

        def doubled():
            return sorted(int(each) // 2 for each in self.nodes.values("tasks.results"))

        for what in (lambda: self.nodes.values("counts"), doubled, rows):
            wanted = list(range(1, self.sent + 1))
            assert poll("all results have appeared", what, set(wanted).issubset) == wanted


@pytest.fixture
def make_site(tmp_path, sessions):
    sites = []

    def make(workers, **environment):
        sites.append(Site(tmp_path, sessions, workers, **environment))
        sites[-1].new_ray()
        return sites[-1]

    yield make
    for each in sites:
        each.close()


def test_programs_survive_the_death_of_their_node(make_site):
    site = make_site(1)
    site.start("--brokers", "1")
    site.start_worker(2)
    site.deploy_pipelines()
    assert set(site.drivers().values()) == {1, 2}, (
        "the programs should run on both workers, and not on the head"
    )
    site.nodes.kill(2)
    site.send()
    site.check_results()
    site.until_all("running")
    assert list(site.drivers().values()) == [1] * len(site.statuses())


def test_programs_survive_the_death_of_their_process_and_of_their_supervisor(make_site):
    site = make_site(1)
    site.start()
    site.deploy_pipelines()
    jobs = site.running_jobs().keys()
    site.kill_actor("deployments")
    site.kill_actor("metadata")
    site.send()
    site.until_all("running")
    assert site.running_jobs().keys() == jobs, "the new supervisor should adopt the running jobs"

    site.send()
    for pid in site.drivers():
        os.kill(pid, signal.SIGKILL)
    site.send()
    site.check_results()
    site.until_all("running")
    for status in site.statuses().values():
        assert (status["restarts"], status["last_failure"]["error"]) == (
            1,
            "the program was killed by signal 9",
        )


@pytest.mark.skipif(not hasattr(Node, "_is_rocksdb_gcs"), reason="this Ray has no RocksDB storage")
def test_programs_outlive_a_restart_of_the_head(make_site, tmp_path):
    site = make_site(
        0,
        RAY_gcs_storage="rocksdb",
        RAY_gcs_storage_path=str(tmp_path / "gcs"),
        RAY_gcs_rpc_server_reconnect_timeout_s="600",
    )
    # In a folder that the nodes share, the new head would delete the programs' code to unpack its own copy.
    site.start_worker(1, "--node-name=worker-1", f"--temp-dir={site.session}w")
    site.start()
    # If several nodes share a machine, Ray attaches every program to the head's object store, and the loader
    # would exit with it. The others would never learn where the supervisor has restarted. On separate
    # machines, a program is attached to its own node.
    site.deploy_pipelines(ATTACH_TO_WORKER)
    drivers = site.drivers()
    site.nodes.kill(0)
    (site.session / "ray_current_cluster").unlink()  # or Ray would think that the head is still running
    site.nodes.start(0)
    site.until_all("running")
    site.send()
    site.check_results()
    assert site.drivers() == drivers
    for pid in drivers:
        os.kill(pid, signal.SIGKILL)
    site.send()
    site.check_results()


@pytest.mark.skipif(not hasattr(Node, "_is_rocksdb_gcs"), reason="this Ray has no RocksDB storage")
def test_a_program_whose_node_dies_after_a_restart_of_the_head_is_replaced(make_site, tmp_path):
    site = make_site(
        0,
        RAY_gcs_storage="rocksdb",
        RAY_gcs_storage_path=str(tmp_path / "gcs"),
        RAY_gcs_rpc_server_reconnect_timeout_s="600",
    )
    worker = "--node-name=worker-1", f"--temp-dir={site.session}w"
    site.start_worker(1, *worker)
    site.start()
    for topic in ("numbers", "counts"):
        site.raftlog("topics", "create", topic)
    (site.code / "count.py").write_text(ATTACH_TO_WORKER + COUNT)
    assert site.deploy("count", "python", "count.py").returncode == 0
    site.nodes.kill(0)
    (site.session / "ray_current_cluster").unlink()
    site.nodes.start(0)
    site.until_all("running")
    site.nodes.kill(1)
    site.start_worker(1, *worker)
    status = poll(
        "the program is replaced", site.statuses, lambda each: each.get("count", {}).get("restarts")
    )
    assert "has died" in status["count"]["last_failure"]["error"]
    site.until_all("running")
    site.raftlog("produce", "numbers", "--key", "one", input="1\n")
    poll("there is a result", lambda: site.nodes.values("counts"), bool)


def test_deployments_return_after_a_total_restart_and_are_held_after_a_restore(make_site, tmp_path):
    archive = ("--archive", (tmp_path / "archive").as_uri())
    site = make_site(1)
    site.start(*archive)
    site.deploy_pipelines()
    shutil.rmtree(site.code)
    site.new_ray()
    site.start(*archive)
    site.send()
    site.check_results()  # The programs must resume without being deployed again.

    site.raftlog("shutdown")
    assert site.drivers() == {}
    site.close()
    shutil.rmtree(tmp_path / "disk-1")
    site.new_ray()
    site.start(*archive)
    site.send()
    site.until_all("held")
    assert site.drivers() == {}
    assert "deployments are held" in site.nodes.run("raftlog", "health").stdout
    site.raftlog("deployments", "resume", "--held")
    site.check_results()
    assert {each["restarts"] for each in site.statuses().values()} == {0}


@pytest.fixture
def ticking(make_site):
    """A site on which a client writes twenty records a second."""
    site = make_site(2)
    site.start()
    for topic in ("ticks", "stamps"):
        site.raftlog("topics", "create", topic)
    with subprocess.Popen([sys.executable, "-c", TICK], env=site.nodes.environment) as producer:
        site.producer = producer
        yield site
        producer.kill()


def deploy_stamp(site, version, body="pass"):
    (site.code / "stamp.py").write_text(STAMP.format(version=version, body=body))
    return site.deploy("stamp", "python", "stamp.py")


def stamps(site):
    lines = site.raftlog("consume", "stamps", "--format", "%v").splitlines()
    return [(int(number), int(version), float(at)) for number, version, at in map(str.split, lines)]


def test_the_old_version_returns_after_a_broken_one_and_after_a_rejected_shutdown(ticking):
    site = ticking
    outage = site.folder / "outage"
    assert deploy_stamp(site, 1, f"assert not os.path.exists({str(outage)!r}), 'it is down'").returncode == 0
    outage.touch()
    site.until_all("stalled")
    status = site.statuses()["stamp"]
    assert "it is down" in status["detail"]
    assert status["lag"] > 0
    outage.unlink()
    broken = deploy_stamp(site, 2, "raise ValueError('always broken')")
    assert broken.returncode == 1
    assert "ValueError: always broken" in broken.stdout + broken.stderr
    site.until_all("running")
    assert site.statuses()["stamp"]["version"] == 1

    rejected = site.nodes.run("raftlog", "shutdown")
    assert "is in use by 1 client" in " ".join(rejected.stderr.split())
    before = len(stamps(site))
    until("the program processes records again", lambda: len(stamps(site)) > before)
    found = stamps(site)
    assert [(number, version) for number, version, _ in found] == [(each, 1) for each in range(len(found))]
    assert site.statuses()["stamp"]["restarts"] == 0


def test_outputs_never_return_to_an_older_version_during_six_deploys(ticking, record_property):
    site = ticking
    for version in range(1, 8):
        done = deploy_stamp(site, version)
        assert done.returncode == 0, done.stdout + done.stderr
    until("the last version has written", lambda: stamps(site)[-1][1] == 7)
    found = stamps(site)
    assert [number for number, _, _ in found] == list(range(len(found)))
    versions = [version for _, version, _ in found]
    assert versions == sorted(versions)
    pauses = [after[2] - before[2] for before, after in itertools.pairwise(found) if before[1] != after[1]]
    assert min(pauses) > 0, "each version should start processing only after the previous one has stopped"
    # The pause depends on the machine, so it is only reported. It is about a second on an idle one.
    record_property("median_pause_s", statistics.median(pauses))
    print(f"pauses: median {statistics.median(pauses):.2f} s, longest {max(pauses):.2f} s")
    status = site.statuses()["stamp"]
    assert [each["number"] for each in status["versions"]] == [3, 4, 5, 6, 7]
    until("Ray's job table is trimmed", lambda: len(site.statuses()["stamp"]["jobs"]) == 3)
