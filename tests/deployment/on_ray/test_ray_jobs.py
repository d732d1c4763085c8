"""What the supervisor sends to Ray's Jobs API, and how it reads Ray's messages."""

import http.server
import io
import json
import os
import subprocess
import sys
import threading
import venv
import zipfile
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from ray.exceptions import RayActorError, RayTaskError
from ray.job_submission import JobStatus

from raftlog.deployment.declaration import Package, Program
from raftlog.deployment.folders import zip_folder
from raftlog.deployment.observed import Job
from raftlog.deployment.on_ray import ray_jobs, supervisor_client
from raftlog.deployment.on_ray.job_settings import entrypoint_of, runtime_env_of
from raftlog.deployment.on_ray.ray_jobs import RayJobs, cause_of
from raftlog.deployment.on_ray.runtime_envs import resolve_runtime_env
from raftlog.deployment.on_ray.supervisor_client import SupervisorClient
from raftlog.errors import ConfigError, NotRunning

HEAD = {"CPU": 4, "node:__internal_head__": 1}
JOB = Job("raftlog-a-v1-0f-v1-r0-a1", "a-v1", "0f", 1, 0, 1)
EXITED = "Job entrypoint command failed with exit code {}, last available logs (truncated to 20,000 chars):\n"


@pytest.fixture
def ray(monkeypatch):
    """Ray's client and its list of nodes."""
    fake = SimpleNamespace(submitted=[], listed=[], killed=[], nodes={"head": HEAD})
    fake.submit_job = lambda **arguments: fake.submitted.append(arguments)
    fake.list_jobs = lambda: fake.listed
    fake.stopped, fake.dead = [], []
    fake.stop_job = fake.stopped.append
    monkeypatch.setattr(ray_jobs, "_jobs_without_actor", lambda ids: [*set(ids) & set(fake.dead)])
    monkeypatch.setattr(ray_jobs, "LIVENESS_INTERVAL_S", 0)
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


@pytest.mark.parametrize("num_gpus", [0, 1])
def test_a_job_that_was_pending_when_the_head_restarted_has_failed(ray, num_gpus):
    ray.nodes["worker"] = {"CPU": 1}
    submit(RayJobs("default"), num_gpus=num_gpus)
    unset = dict.fromkeys(["driver_agent_http_address", "driver_node_id", "start_time", "end_time"])
    metadata = ray.submitted[0]["metadata"]
    ray.listed = [SimpleNamespace(submission_id=JOB.id, metadata=metadata, status=JobStatus.PENDING, **unset)]
    jobs = RayJobs("default")
    assert jobs._list() == [JOB]
    ray.nodes["restarted"] = ray.nodes.pop("head")
    for _ in range(2):
        (job,) = jobs._list()
        assert (job.state, job.was_dropped, ray.killed) == ("failed", True, [JOB.id])
    ray.get_job_info, ray.delete_job = lambda _: ray.listed[0], pytest.fail
    jobs._delete(job)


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


@pytest.mark.parametrize("recorded", ["RUNNING", "SUCCEEDED"])
def test_a_job_without_an_actor_has_ended_whatever_rays_table_says(ray, recorded):
    unset = dict.fromkeys(
        ["driver_agent_http_address", "driver_node_id", "start_time", "end_time", "message"]
    )
    status, metadata = SimpleNamespace(value="RUNNING"), {"raftlog_cluster": "default"}
    ray.listed = [SimpleNamespace(submission_id=JOB.id, metadata=metadata, status=status, **unset)]
    jobs = RayJobs("default")
    assert [jobs._list()[0].state for _ in range(2)] == ["running"] * 2
    ray.dead = [JOB.id]
    jobs._list()
    status.value = recorded  # The program may have exited between the listing and the check.
    error = {"RUNNING": "its node or Ray's process for the job has died"}.get(recorded)
    assert jobs._list()[0].error == (error or "the program exited with code 0")
    assert ray.stopped == [JOB.id]


def environment(given, files=b"one", timeout_s=600):
    return runtime_env_of(Package(resolve_runtime_env(given).encoded, files), {}, timeout_s)


@pytest.mark.parametrize("installer", ["pip", "uv", "conda"])
def test_packages_from_the_folder_are_cached_only_while_the_folder_is_the_same(installer):
    from ray._private.runtime_env import conda, pip, uv

    def cache_key(line, files):
        settings = {"dependencies": ["pip", {"pip": [line]}]} if installer == "conda" else [line]
        found = resolve_runtime_env(environment({installer: settings}, files)).encoded
        return {"pip": pip, "uv": uv, "conda": conda}[installer].get_uri(json.loads(found))

    line = "-r ${RAY_RUNTIME_ENV_CREATE_WORKING_DIR}/requirements.txt"
    assert cache_key(line, b"one") == cache_key(line, b"one") != cache_key(line, b"two")
    assert cache_key("numpy==2.0", b"one") == cache_key("numpy==2.0", b"two")


def test_rays_time_limits_are_raised_to_those_of_the_deployment():
    assert environment({}) == {"env_vars": {"RAY_JOB_STOP_WAIT_TIME_S": "30"}}
    own = {"env_vars": {"RAY_JOB_STOP_WAIT_TIME_S": "90"}}
    assert environment(own) == own
    for given, expected in [(None, 1800), (600, 1800), (7200, 7200), (-1, -1)]:
        config = {} if given is None else {"config": {"setup_timeout_seconds": given}}
        assert environment(config, timeout_s=1800)["config"]["setup_timeout_seconds"] == expected


def test_a_console_script_of_the_node_runs_in_the_environment_of_the_job(tmp_path):
    venv.create(tmp_path / "env", symlinks=True)
    scripts = {
        "tool": f"#!{os.path.realpath(sys.executable)}\nimport sys; print(sys.prefix, sys.argv[1:])",
        "shell": '#!/bin/sh\necho "$1"',
    }
    for name, text in scripts.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)

    def run(*command):
        line, path = entrypoint_of(Program(command), {"pip": ["x"]}), f"{tmp_path}/env/bin:{tmp_path}"
        done = subprocess.run(line, shell=True, capture_output=True, text=True, env={"PATH": path})
        return (done.stdout + done.stderr).strip()

    assert run("tool", "a b") == f"{tmp_path}/env ['a b']"
    assert run("shell", "$HOME") == "$HOME"
    assert run("python", "-c", "import sys; print(sys.prefix)") == f"{tmp_path}/env"
    assert run("pyton") == "FileNotFoundError: no such command: pyton"


@pytest.mark.parametrize("variable", ["RAY_API_SERVER_ADDRESS", "RAY_ADDRESS", "http_proxy", "all_proxy"])
def test_the_supervisor_talks_only_to_the_dashboard_of_its_own_ray(monkeypatch, variable):
    requests = []

    class Dashboard(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            requests.append(self.headers["Host"] if self.path.startswith("/") else "through a proxy")
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b'{"ray_version": "2.60.0"}')

        def log_message(self, *_):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Dashboard) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        own = f"127.0.0.1:{server.server_port}"
        monkeypatch.setattr(os, "environ", {variable: f"http://localhost:{server.server_port}"})
        context = SimpleNamespace(gcs_address="own")
        monkeypatch.setattr(ray_jobs.ray, "get_runtime_context", lambda: context)
        monkeypatch.setattr(ray_jobs, "ray_private", lambda *_: None)
        monkeypatch.setattr("ray.dashboard.utils.ray_address_to_api_server_url", {"own": f"http://{own}"}.get)
        monkeypatch.setattr("ray.dashboard.modules.dashboard_sdk.get_auth_headers_if_auth_enabled", dict)
        try:
            ray_jobs._connect()
        finally:
            server.shutdown()
    assert set(requests) == {own}


@pytest.mark.parametrize("cause", [TimeoutError(), RayActorError()])
def test_a_command_waits_for_a_supervisor_that_is_slow_to_start(monkeypatch, cause):
    pauses = []

    def find(*_):
        raise RayTaskError("bootstrap", "", cause)

    monkeypatch.setattr(supervisor_client.ray_connection, "attach_ray", lambda: None)
    monkeypatch.setattr(
        supervisor_client, "time", SimpleNamespace(monotonic=lambda: sum(pauses), sleep=pauses.append)
    )
    monkeypatch.setattr(SupervisorClient, "_find", find)
    with pytest.raises(NotRunning, match="did not respond within 5 s"):
        SupervisorClient("default").statuses(timeout=5)
    assert sum(pauses) >= 5
