"""Tests failed deploys, tampering with the stored code, and upgrades of differently structured programs.

All tests share one Ray cluster of three nodes, which cannot reach a package index.
"""

import os
import re
import signal
import struct
import tempfile
import textwrap
from concurrent.futures import ThreadPoolExecutor, wait

import confluent_kafka
import pytest
from confluent_kafka.admin import AdminClient, NewTopic
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from ray_nodes import BIN, RayNodes, attached_to, values_of
from waiting import until

import raftlog
from raftlog.deployment.folders import zip_folder
from raftlog.deployment.packages import TOPIC
from raftlog.errors import DeployFailed
from tools import manual

pytestmark = pytest.mark.slow

PROCESSOR = """
import os
import raftlog

class Model:
    def __init__(self):
        {constructor}

    def __call__(self, record):
        return b"{label} %d " % os.getpid() + record.value

log = raftlog.start()
log.process("{source}", "{name}-out", group="{name}", fn=Model, {options}).wait()
"""


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    disks = tmp_path_factory.mktemp("nodes")
    with tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as sessions:
        variables = {
            "PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}",
            "RAFTLOG_STATE_DIR": f"{sessions}/state",
            "RUNTIME_ENV_RETRY_TIMES": "1",  # each attempt to install packages copies the virtual environment
        }
        nodes = RayNodes(disks, sessions, 1, cpus=2, dashboard=True, PIP_NO_INDEX="1", **variables)
        try:
            # In a shared folder, each node would delete the others' copy of a program to unpack its own.
            for number in (1, 2):
                nodes.start(number, f"--temp-dir={sessions}/{number}")
            nodes.raftlog("start", "--data-dir", "$RAFTLOG_DISK/data", "--kafka-port", "0")
            with attached_to(nodes):
                yield nodes
        finally:
            nodes.kill()


@pytest.fixture(scope="module")
def log(nodes):
    with raftlog.connect() as log:
        yield log


class Pipeline:
    """A deployment that reads the topic ``NAME-in``, and writes to ``NAME-out``."""

    def __init__(self, nodes, log, folder, name):
        self.nodes, self.log, self.folder, self.name = nodes, log, folder, name
        self.sent = 0
        for topic in (f"{name}-in", f"{name}-out"):
            log.create_topic(topic)

    def write(self, text=PROCESSOR, **fields):
        defaults = {"constructor": "pass", "label": "v1", "source": f"{self.name}-in", "options": ""}
        (self.folder / "main.py").write_text(text.format(name=self.name, **defaults | fields))

    def deploy(self, *options, command=("python", "main.py")):
        arguments = (self.name, "--working-dir", str(self.folder), *options, "--", *command)
        return self.nodes.run("raftlog", "deploy", *arguments)

    def status(self):
        return raftlog.deployments()[self.name].describe()

    def running_jobs(self):
        return [job.job_id for job in self.status().jobs if job.state in ("pending", "running")]

    def send(self):
        self.sent += 1
        with self.log.producer() as producer:
            producer.send(f"{self.name}-in", b"%d" % self.sent)

    def results(self):
        """Wait until every input has a result, and return their labels and process ids."""
        until("all inputs have results", lambda: len(values_of(self.log, f"{self.name}-out")) >= self.sent)
        rows = [value.decode().split() for value in values_of(self.log, f"{self.name}-out")]
        assert sorted(int(row[2]) for row in rows) == list(range(1, self.sent + 1))
        return [(row[0], int(row[1])) for row in rows]

    def next_result(self):
        self.send()
        return self.results()[-1]

    def start(self, text=PROCESSOR, **fields):
        self.write(text, **fields)
        self.send()
        done = self.deploy()
        assert (done.returncode, done.stdout) == (0, f"{self.name}: version 1 is running\n"), done.stderr

    def upgrade(self, text=PROCESSOR):
        """Deploy the label "v2" while records keep arriving."""
        self.write(text, label="v2")
        with ThreadPoolExecutor() as pool:
            done = pool.submit(raftlog.deploy, self.name, ["python", "main.py"], working_dir=self.folder)
            while not wait([done], timeout=0.5).done:
                self.send()
        assert done.result().describe().version == 2


@pytest.fixture
def pipeline(nodes, log, tmp_path, request):
    name = re.sub(r"\W+", "-", request.node.name).strip("-")[-40:].strip("_-")
    yield Pipeline(nodes, log, tmp_path, name)
    if name in (deployments := raftlog.deployments()):
        deployments[name].delete()


# -- deploys that fail ---------------------------------------------------------------------------------------

OPEN_WEIGHTS = 'open("weights.bin")'
NOISY_EXIT = "import atexit, raftlog\natexit.register(print, 'noise\\n' * 50)\nraise KeyError('early')"
POOL = "workers=(1, 2), actor_options=dict(num_cpus=0)"
GPU_POOL = "workers=(1, 2), actor_options=dict(num_gpus=64)"


@pytest.fixture(scope="module")
def embed(nodes, log, tmp_path_factory):
    pipeline = Pipeline(nodes, log, tmp_path_factory.mktemp("embed"), "embed")
    pipeline.start()
    yield pipeline
    raftlog.deployments()["embed"].delete()


@pytest.mark.parametrize(
    ("fields", "options", "cause"),
    [
        pytest.param({"constructor": "def"}, [], "SyntaxError", id="syntax"),
        pytest.param(
            {"text": "import no_such_package"}, [], "ModuleNotFoundError.*no_such_package", id="import"
        ),
        pytest.param({}, ["--runtime-env", "pip: [no-such-package]"], "no-such-package", id="pip"),
        pytest.param({"constructor": OPEN_WEIGHTS}, [], "FileNotFoundError.*weights.bin", id="constructor"),
        pytest.param(
            {"constructor": OPEN_WEIGHTS, "options": POOL}, [], "FileNotFoundError.*weights.bin", id="pool"
        ),
        pytest.param({"source": "embed-im"}, [], "UnknownTopic.*embed-im", id="topic"),
        pytest.param({"source": "embed-im", "options": POOL}, [], "UnknownTopic.*embed-im", id="pool-topic"),
        pytest.param({}, ["--num-gpus", "64", "--timeout", "5s"], "GPU", id="gpu"),
        pytest.param({"options": GPU_POOL}, ["--timeout", "30s"], "num_gpus=64", id="pool-gpu"),
        pytest.param(
            {"text": NOISY_EXIT},
            [],
            "KeyError: 'early'",
            id="before-ray",
        ),
    ],
)
def test_a_bad_version_fails_with_its_cause_and_the_old_job_keeps_running(
    embed, tmp_path, fields, options, cause
):
    before = embed.running_jobs(), embed.next_result()
    if "--runtime-env" in options:
        (tmp_path / "env.yaml").write_text(options[1])
        options = ["--runtime-env", str(tmp_path / "env.yaml")]
    embed.write(label="bad", **fields)
    done = embed.deploy(*options)
    assert done.returncode == 1, (done.stdout, done.stderr)
    expected = rf"embed: version \d+ did not start: .*{cause}.*\nembed: version 1 is still running\n"
    assert re.fullmatch(expected, done.stdout), (done.stdout, done.stderr)
    until("the new job has ended", lambda: len(embed.running_jobs()) == 1)
    assert (embed.running_jobs(), embed.next_result()) == before


def test_python_raises_the_cause_and_logs_shows_the_failed_run(embed):
    embed.write(constructor='print("\\033[31m[red]loading"); 1 / 0')
    with pytest.raises(DeployFailed, match=r"did not start: ZeroDivisionError.*still running"):
        raftlog.deploy("embed", ["python", "main.py"], working_dir=embed.folder)
    until("the new job has ended", lambda: len(embed.running_jobs()) == 1)
    assert "[red]loading" in embed.nodes.raftlog("deployments", "logs", "embed", "--previous")
    assert "loading" not in embed.nodes.raftlog("deployments", "logs", "embed")
    assert "did not start: ZeroDivisionError" in embed.nodes.raftlog("deployments", "list")
    embed.write()
    assert embed.deploy().stdout == "embed: nothing has changed\nembed: version 1 is running\n"


# -- ways to run a loop --------------------------------------------------------------------------------------

WORKER = """
import multiprocessing, os
import ray
import raftlog

log = raftlog.connect()

def work():
    with log.producer() as producer:
        def handle(task):
            producer.send("{name}-out", b"{label} %d " % os.getpid() + task.value).result()

        log.queue("{name}-in").work(handle, threads=1)

"""
PROGRAMS = {
    "pool": PROCESSOR.replace("{options}", POOL),
    "fork": WORKER
    + "child = multiprocessing.get_context('fork').Process(target=work)\nchild.start()\nchild.join()",
    "task": WORKER + "ray.get(ray.remote(work).options(num_cpus=0).remote())",
    "stream": textwrap.dedent("""
        import os
        import raftlog

        def label(row):
            return dict(value=b"{label} %d " % os.getpid() + row["value"])

        for batch in raftlog.stream("{name}-in", group="{name}", max_seconds=0.1):
            commit = "{name}", raftlog.offsets_of(batch)
            raftlog.write_topic(batch.map(label), "{name}-out", value="value", commit=commit)
    """),
}


@pytest.mark.parametrize("kind", PROGRAMS)
def test_a_new_version_takes_over_wherever_its_loop_runs(pipeline, kind):
    pipeline.start(PROGRAMS[kind])
    pipeline.upgrade(PROGRAMS[kind])
    assert pipeline.next_result()[0] == "v2"
    labels = [label for label, _ in pipeline.results()]
    assert labels == sorted(labels)
    assert pipeline.status().restarts == 0


def test_arguments_reach_a_script_unchanged_and_a_huge_log_is_not_read(pipeline):
    # The working directory contains only bin/. Ray strips a single top-level folder from some zip files,
    # which would break the script's path.
    script = pipeline.folder / "bin" / "run.sh"
    script.parent.mkdir()
    script.write_text(
        '#!/bin/sh\ntruncate -s 20G /proc/$$/fd/1\necho\nprintf "<%s>\\n" "$@"\n'
        f"exec raftlog work builtins:print --queue {pipeline.name}-in\n"
    )
    script.chmod(0o755)
    pipeline.send()
    words = ["$(touch x)", "a b; c", "'\"", "--help"]
    done = pipeline.deploy(command=["bin/run.sh", *words])
    assert done.returncode == 0, (done.stdout, done.stderr)
    output = pipeline.nodes.raftlog("deployments", "logs", pipeline.name, "-n", "100")
    assert "".join(f"<{word}>\n" for word in words) in output
    assert len(output) < 2 << 20


def test_the_opening_example_of_the_readme_deploys(pipeline):
    (pipeline.folder / "main.py").write_text(manual.example("opening"))
    done = pipeline.deploy()
    assert done.returncode == 0, (done.stdout, done.stderr)
    log = pipeline.log
    with log.producer() as producer:
        for second, user in ((1, 7), (2, 8), (3, 7), (90, 7)):
            producer.send("clicks", b'{"page": "/", "user": %d}' % user, timestamp_ms=second * 1000)
    until("the first window has its result", lambda: values_of(log, "page-totals"))
    assert values_of(log, "page-totals")[0] == b'{"start":0,"end":60000,"value":{"clicks":3,"users":2}}'


# -- tampering with the stored code --------------------------------------------------------------------------


class SuperUser:
    """Changes the code topic through one of the brokers' ports, with every permission but without Ray."""

    def __init__(self, log, port):
        self.port = port
        servers = [broker.address for broker in log.describe_cluster().brokers]
        self.log = raftlog.connect(servers=servers, user="root", password="secret")
        self.kafka = {"bootstrap.servers": log.kafka_servers, "security.protocol": "SASL_PLAINTEXT"}
        self.kafka |= {"sasl.mechanism": "SCRAM-SHA-256", "sasl.username": "root", "sasl.password": "secret"}

    def parts(self):
        """Return the stored packages as (key, value), oldest first. Each is small enough for one record."""
        with self.log.consumer(assign=[(TOPIC, 0)]) as consumer:
            newest = {record.key: record.value for record in consumer.records(until="end")}
        return [(key, value) for key, value in newest.items() if value is not None]

    def write(self, topic, key, value):
        if self.port == "native":
            with self.log.producer() as producer:
                producer.send(topic, value, key, partition=0)
            return
        producer, errors = confluent_kafka.Producer(self.kafka), []
        producer.produce(topic, value, key, partition=0, on_delivery=lambda error, _: errors.append(error))
        producer.flush()
        assert errors == [None]

    def delete_records(self):
        """Delete all records at once, as compaction would some time after their keys were overwritten."""
        self.log.alter_topic(TOPIC, {"cleanup_policy": "compact,delete"})
        self.log.delete_records(TOPIC, "latest")
        self.log.alter_topic(TOPIC, {"cleanup_policy": "compact"})

    def recreate(self):
        if self.port == "native":
            self.log.delete_topic(TOPIC)
            self.log.create_topic(TOPIC, 2, config={"cleanup_policy": "compact"})
            return
        admin = AdminClient(self.kafka)
        admin.delete_topics([TOPIC])[TOPIC].result()
        admin.create_topics([NewTopic(TOPIC, 2, config={"cleanup.policy": "compact"})])[TOPIC].result()


@pytest.fixture(scope="module", params=["native", "kafka"])
def root(log, request):
    log.add_user("root", "secret")
    log.alter_security({"super_users": ["User:root"]})
    user = SuperUser(log, request.param)
    yield user
    user.log.close()
    log.remove_user("root")
    log.alter_security({"super_users": None})


def dead_letter(log, root, topic, key, value):
    """Make a worker that has full access write a record to the code topic, as a dead letter."""
    log.create_topic(topic)
    with root.log.queue(topic, dead_letters=TOPIC, results="none") as queue:
        queue.create()
    root.write(topic, key, value)
    with log.queue(topic) as queue:
        queue.take()[0].fail("rejected")
    with log.consumer(TOPIC) as consumer:
        assert (key, value) in [(each.key, each.value) for each in consumer.records(until="end")]


def test_a_super_user_cannot_make_other_code_run(pipeline, log, root, tmp_path_factory):
    pipeline.start()
    old_value = root.parts()[-1][1]
    pipeline.upgrade()
    pipeline.results()
    first_of_v2 = pipeline.sent

    forged_folder = tmp_path_factory.mktemp("forged")
    marker = forged_folder / "has-run"
    (forged_folder / "main.py").write_text(f"open({str(marker)!r}, 'w')")
    plaintext = struct.pack(">I", 2) + b"{}" + zip_folder(forged_folder)

    def kill_program():
        label, pid = pipeline.next_result()
        assert label == "v2"  # the running program is not affected
        os.kill(pid, signal.SIGKILL)

    # Appending forged records under the same key has no effect while the original record is still in the
    # topic.
    key = root.parts()[-1][0]
    root.write(TOPIC, key, plaintext)
    dead_letter(log, root, f"{pipeline.name}-tasks", key, old_value)
    kill_program()
    assert pipeline.next_result()[0] == "v2"

    for attack in ("write", "replay", "recreate"):
        with root.log.consumer(assign=[(TOPIC, 0)]) as consumer:
            *_, original = (each for each in consumer.records(until="end") if each.key == key)
        package_id = key.partition(b"/")[0]
        encrypted = AESGCM(bytes(32)).encrypt(bytes(12), plaintext, package_id)
        if attack == "recreate":
            root.recreate()
            # Pad the new topic, so that the forged record gets the offset of the original.
            for _ in range(original.offset):
                root.write(TOPIC, b"padding", b"")
        else:
            root.delete_records()
        root.write(TOPIC, key, {"write": plaintext, "replay": old_value, "recreate": encrypted}[attack])
        earlier = pipeline.status().last_failure
        kill_program()

        def is_rejected(earlier=earlier):
            failure = pipeline.status().last_failure
            return failure not in (None, earlier) and "has been altered" in failure.error

        until(f"the package is rejected after the attack {attack}", is_rejected)
        pipeline.send()
        done = pipeline.deploy()  # Deploying the same code again must repair the deployment.
        assert done.returncode == 0, (done.stdout, done.stderr)
        pipeline.results()
        key = root.parts()[-1][0]

    assert not marker.exists()
    assert {label for label, _ in pipeline.results()[first_of_v2:]} == {"v2"}
