"""What the supervisor sends to Ray's Jobs API, and how it reads Ray's messages."""

import io
import subprocess
import sys
import zipfile
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftlog.actors import ray_jobs
from raftlog.actors.deployment_client import SupervisorClient
from raftlog.actors.ray_jobs import RayJobs, cause_of
from raftlog.deployment.declaration import Package, Program
from raftlog.deployment.folders import zip_folder
from raftlog.deployment.observed import Job
from raftlog.errors import ConfigError

HEAD = {"CPU": 4, "node:__internal_head__": 1}
JOB = Job("raftlog-a-v1-0f-v1-r0-a1", "a-v1", "0f", 1, 0, 1)
EXITED = "Job entrypoint command failed with exit code {}, last available logs (truncated to 20,000 chars):\n"


@pytest.fixture
def ray(monkeypatch):
    """Ray's client and its list of nodes."""
    fake = SimpleNamespace(submitted=[], listed=[], killed=[], nodes={"head": HEAD})
    fake.submit_job = lambda **arguments: fake.submitted.append(arguments)
    fake.list_jobs = lambda: fake.listed
    monkeypatch.setattr(ray_jobs, "_connect", lambda: fake)
    monkeypatch.setattr(ray_jobs, "_alive_nodes", lambda: fake.nodes)
    monkeypatch.setattr(ray_jobs, "_kill_job_actor", fake.killed.append)
    return fake


def submit(jobs, *command, **options):
    jobs._submit(JOB, Program(command or ("true",), **options), Package(b"{}", None))


def test_the_shell_does_not_interpret_the_command(ray):
    words = ["$(echo x)", "a; b", "it's", "*", "\n", "`x`", "", "$HOME"]
    submit(RayJobs("default"), sys.executable, "-c", "import sys; print(sys.argv[1:])", *words)
    submit(RayJobs("default"), "NAME=value", "true")
    printing, assigning = (
        subprocess.run(each["entrypoint"], shell=True, capture_output=True, text=True)
        for each in ray.submitted
    )
    assert printing.stdout == f"{words}\n"
    assert assigning.returncode == 127


def test_no_two_replicas_or_deployments_share_a_working_directory(ray, tmp_path):
    (tmp_path / "a.py").write_text("pass")
    package, copies = Package(b"{}", zip_folder(tmp_path)), []
    ray.submit_job = lambda runtime_env, **_: copies.append(Path(runtime_env["working_dir"]).read_bytes())
    for job in (JOB, replace(JOB, replica=1), replace(JOB, uid="1f"), replace(JOB, attempt=2)):
        RayJobs("default")._submit(job, Program(("true",)), package)
    assert len(set(copies)) == 3
    assert copies[0] == copies[3], "a restart needs no further copy"
    assert all(zipfile.ZipFile(io.BytesIO(each)).read("a.py") == b"pass" for each in copies)
    with pytest.raises(ConfigError, match="100 replicas need 100 copies"):
        SupervisorClient("default").deploy("a", Program(("true",), 100), Package(b"{}", bytes(6 << 20)))


def test_programs_are_spread_over_the_workers_that_have_cpus(ray):
    jobs = RayJobs("default")
    submit(jobs)
    ray.nodes |= {"one": {"CPU": 1}, "two": {"CPU": 1}, "storage": {}}
    submit(jobs)
    assert jobs._list() == []  # A job counts for its node even if Ray does not list it yet.
    submit(jobs)
    submit(jobs, num_gpus=1)
    assert [each["entrypoint_label_selector"] for each in ray.submitted] == [
        None,
        {"ray.io/node-id": "!in(head,two,storage)"},
        {"ray.io/node-id": "!in(head,one,storage)"},
        None,
    ]


def test_only_the_clusters_own_jobs_are_listed_and_one_whose_node_is_gone_is_ended(ray):
    def details(submission_id, metadata):
        unset = dict.fromkeys(["driver_agent_http_address", "driver_node_id", "start_time", "end_time"])
        status = SimpleNamespace(value="PENDING")
        return SimpleNamespace(submission_id=submission_id, metadata=metadata, status=status, **unset)

    own = details(JOB.id, {"raftlog_cluster": "default", "raftlog_nodes": "head"})
    ray.listed = [details(None, None), details(JOB.id, {"raftlog_cluster": "other"}), own]
    assert (RayJobs("default")._list(), ray.killed) == ([JOB], [])
    ray.nodes = {"new": HEAD}
    RayJobs("default")._list()
    assert ray.killed == [JOB.id]


def test_a_duplicate_job_is_no_error_but_an_invalid_one_is(ray):
    def reject(**_):
        raise RuntimeError(f"Request failed with status code 400: Traceback\nValueError: {reason}\n.")

    ray.submit_job = reject
    reason = f"Job with submission_id {JOB.id} already exists."
    submit(RayJobs("default"))
    reason = "bad resource"
    with pytest.raises(ConfigError, match="Ray has rejected the job: ValueError: bad resource"):
        submit(RayJobs("default"))


@pytest.mark.parametrize(
    ("message", "cause"),
    [
        (
            EXITED.format(1) + "    x = (\nSyntaxError: '(' was never closed\nbye",
            "SyntaxError: '(' was never closed",
        ),
        (
            EXITED.format(127) + "sh: exec: pyton: not found",
            "the program exited with code 127: sh: exec: pyton: not found",
        ),
        (EXITED.format(-9) + "ValueError: handled long ago", "the program was killed by signal 9"),
        (
            "runtime_env setup failed: x\n  ERROR: No matching distribution found for nope\nmore",
            "its runtime_env could not be set up: ERROR: No matching distribution found for nope",
        ),
    ],
)
def test_the_cause_of_a_failure_is_one_line(message, cause):
    assert cause_of("failed", message) == cause
