"""Tests ``raftlog deploy`` and ``raftlog deployments`` against a fake deployment supervisor."""

import io
import json
import zipfile
from unittest.mock import create_autospec

import pytest
from msgspec.structs import replace
from typer.testing import CliRunner

import raftlog
from raftlog.cli.main import app
from raftlog.cli.session import Session
from raftlog.client.admin.descriptions import ProcessorDescription
from raftlog.deployment import api, folders
from raftlog.deployment.declaration import Failure, Program
from raftlog.deployment.on_ray.job_files import start_of_last_lines
from raftlog.deployment.on_ray.supervisor_client import SupervisorClient
from raftlog.deployment.status import DeploymentStatus, DeployTicket, JobStatus, LoopStatus, VersionStatus
from raftlog.errors import ConfigError, DeployInProgress, DeploymentsUnavailable, RaftlogError

PROGRAM = Program(("python", "a.py"))
V1 = VersionStatus(1, PROGRAM, 1_800_000_000_000, 2000, "succeeded", None, True)
V2 = replace(V1, number=2, outcome="failed", error="KeyError: 'a'", has_opened_gate=False)
JOB = JobStatus("job-1", 1, 0, 1, "running", "ab" * 28, "10.0.0.1", 1_800_000_000_000, None, 0.5)
RUNNING = DeploymentStatus(
    name="embed",
    state="running",
    version=1,
    new_version=None,
    phase=None,
    detail="",
    replicas=1,
    running=1,
    restarts=0,
    lag=88_410,
    last_failure=None,
    versions=(V1,),
    jobs=(JOB,),
    loops=(),
)
DEPLOY = ("deploy", "embed", "--", "python", "a.py")


@pytest.fixture
def client(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(api, "_POLL_S", 0)
    (tmp_path / "a.py").write_text("print()")
    client = create_autospec(SupervisorClient, instance=True)
    client.deploy.return_value = client.rollback.return_value = DeployTicket(1, True)
    client.status.return_value, client.cluster = RUNNING, "default"
    return client


@pytest.fixture
def run(client):
    session = Session(None, None, None, None, supervisor=lambda _: client)
    return lambda *arguments, input=None: CliRunner().invoke(app, arguments, input=input, obj=session)


def test_the_options_reach_the_supervisor(run, client, tmp_path, caplog):
    (tmp_path / "requirements.txt").write_text("numpy==2.0\n")
    (tmp_path / "env.yaml").write_text(
        "{pip: requirements.txt, excludes: ['*.txt'], env_vars: {HF_TOKEN: x}}"
    )
    options = "--replicas 4 --num-cpus 1 --memory 1GiB --resource TPU=2 --timeout 2m --stop-first --replace"
    done = run("deploy", "embed", *options.split(), "--runtime-env", "env.yaml", "--", "run", "--json", "-h")
    assert (done.exit_code, done.stdout) == (0, "embed: version 1 is running\n")
    (name, program, package), settings = client.deploy.call_args
    assert (name, program) == ("embed", Program(("run", "--json", "-h"), 4, 1, 0, 1 << 30, {"TPU": 2}))
    assert settings == {"timeout_s": 120, "stop_first": True, "replace": True, "replace_groups": False}
    assert zipfile.ZipFile(io.BytesIO(package.files)).namelist() == ["a.py", "env.yaml"]
    environment = json.loads(package.runtime_env)
    assert (environment.keys(), environment["pip"]["packages"]) == ({"pip", "env_vars"}, ["numpy==2.0"])
    assert "'HF_TOKEN' looks like a secret" in caplog.text
    run("deploy", "embed", "--no-working-dir", "--replace-groups", "--", "run")
    assert client.deploy.call_args.kwargs["replace_groups"]
    assert client.deploy.call_args.args[2].files is None


@pytest.mark.parametrize(
    ("is_changed", "changes", "code", "expected"),
    [
        (False, {"version": 2}, 0, ["nothing has changed", "version 2 is running"]),
        (
            True,
            {"state": "paused"},
            0,
            ["version 2 is stored, and starts when you resume the paused deployment"],
        ),
        (True, {"v2": V2}, 1, ["version 2 did not start: KeyError: 'a'", "version 1 is still running"]),
        (True, {"v2": V2, "state": "failed", "version": None}, 1, ["version 2 did not start: KeyError: 'a'"]),
        (
            True,
            {"v2": replace(V2, has_opened_gate=True), "state": "starting"},
            1,
            ["version 2 failed: KeyError: 'a'", "version 1 is starting again"],
        ),
        (True, {"v2": replace(V1, number=9)}, 1, ["version 2 was replaced by later deploys"]),
    ],
)
def test_deploy_waits_for_the_outcome_through_an_outage(run, client, is_changed, changes, code, expected):
    fields = dict(changes)
    final = replace(RUNNING, versions=(V1, fields.pop("v2", replace(V1, number=2))), **fields)
    deploying = replace(RUNNING, versions=(V1, replace(V2, outcome="deploying")))
    client.deploy.return_value = DeployTicket(2, is_changed)
    client.status.side_effect = [deploying, DeploymentsUnavailable("down"), final]
    done = run(*DEPLOY)
    assert (done.exit_code, done.stdout.splitlines()) == (code, [f"embed: {each}" for each in expected])


@pytest.mark.parametrize(
    ("environment", "message"),
    [
        ("working_dir: .", "--working-dir"),
        ("py_modules: [lib]", "must be URLs"),
        ("env_var: {A: b}", "did you mean 'env_vars'"),
        ("env_vars: {A: 1}", "not valid"),
        ("pip: missing.txt", "missing.txt"),
        ("[a]", "must be a mapping"),
        ("{", "not valid YAML"),
    ],
)
def test_a_bad_runtime_env_is_rejected(run, client, tmp_path, environment, message):
    (tmp_path / "env.yaml").write_text(environment)
    done = run("deploy", "embed", "--runtime-env", "env.yaml", "--", "run")
    assert (done.exit_code, client.deploy.called) == (1, False)
    assert message in done.stderr


def test_limits_are_checked_before_the_upload(run, client, monkeypatch):
    client.check_deploy.side_effect = ConfigError("too many deployments")
    assert "too many deployments" in run(*DEPLOY).stderr
    monkeypatch.setattr(folders, "ZIP_BYTES_MAX", 1)
    assert "as a zip file" in run(*DEPLOY).stderr
    assert not client.deploy.called


def test_a_deploy_in_progress_is_explained_with_the_option(run, client):
    client.check_deploy.side_effect = DeployInProgress("version 2 is still being deployed")
    assert "ended; --replace abandons" in run(*DEPLOY).stderr


def test_python_rejects_a_string_as_the_command_and_a_remote_cluster(monkeypatch):
    with pytest.raises(ConfigError, match="list of strings"):
        raftlog.deploy("embed", "python a.py")
    monkeypatch.setenv("RAFTLOG_SERVERS", "127.0.0.1:1")
    with pytest.raises(ConfigError, match="only from inside the Ray cluster"):
        raftlog.deployments()


def test_what_users_wrote_stays_text(run, client):
    text = "[red]\x1b[2J\nforged"
    bad = replace(V2, error=text, program=Program(("$(id)", text), resources={text: 1}))
    loop = LoopStatus("queue", text, ("jobs",), 1, 2, 3, None, None)
    status = replace(
        RUNNING, detail=text, versions=(V1, bad), last_failure=Failure(0, 2, text), loops=(loop,)
    )
    client.status.return_value, client.statuses.return_value = status, [status]
    client.deploy.return_value = DeployTicket(2, True)
    for arguments in (("deployments", "list"), DEPLOY, ("deployments", "describe", "embed")):
        output = run(*arguments).stdout
        assert "[red]\\u001b[2J\\u000aforged" in output
        assert "\x1b" not in output
        assert "\nforged" not in output
    assert "'$(id)' $'[red]" in output
    assert json.loads(run("deployments", "list", "--json").stdout)[0]["detail"] == text
    assert json.loads(run("deployments", "describe", "embed", "--json").stdout)["lag"] == 88_410


def test_describe_does_not_show_a_crashed_processor_as_working(run, client):
    processor = ProcessorDescription("working", 3.0, None, None, None, [])
    loops = (LoopStatus("process", "embed", ("texts",), 0, 0, 0, 120, processor),)
    client.status.return_value = replace(RUNNING, loops=loops)
    assert "last reported" not in run("deployments", "describe", "embed").stdout
    client.status.return_value = replace(RUNNING, state="restarting", running=0, loops=loops)
    assert "last reported" in run("deployments", "describe", "embed").stdout


@pytest.mark.parametrize(
    "failure",
    [
        Failure(0, 2, "version 2 did not start: KeyError"),
        Failure(0, 2, "the program exited with code 2", job_id="job"),
    ],
)
def test_the_last_failure_names_its_version_once(run, client, failure):
    client.status.return_value = replace(RUNNING, last_failure=failure)
    assert run("deployments", "describe", "embed").stdout.count("version 2") == 1


def test_the_other_commands_call_the_supervisor(run, client):
    assert run("deployments", "delete", "embed", input="n\n").exit_code == 1
    assert (
        run("deployments", "resume").exit_code == run("deployments", "resume", "a", "--held").exit_code == 2
    )
    assert not client.delete.called
    for command, options in (("pause", ()), ("resume", ()), ("delete", ("--yes",))):
        assert run("deployments", command, "embed", *options).stdout == f"embed: {command}d\n"
        getattr(client, command).assert_called_once_with("embed")
    client.resume_held.return_value = ["a"]
    assert run("deployments", "resume", "--held").stdout == "a: no longer held\n"
    assert run("deployments", "rollback", "embed", "--to", "1").stdout == "embed: version 1 is running\n"
    assert client.rollback.call_args.args == ("embed", 1)


def test_logs_chooses_the_running_job_or_the_one_that_ended_last():
    failed = replace(JOB, job_id="failed", attempt=3, state="failed", ended_ms=20)
    older = replace(failed, job_id="older", attempt=2, ended_ms=10)

    def chosen(*jobs, previous=False, replica=0):
        return api.choose_job(replace(RUNNING, jobs=jobs), replica, previous=previous).job_id

    assert [chosen(failed, older, JOB), chosen(failed, older, JOB, previous=True)] == ["job-1", "failed"]
    # While a crashed program waits for its restart, the crashed job is chosen with or without ``previous``.
    assert [chosen(failed, older), chosen(failed, older, previous=True)] == ["failed", "failed"]
    with pytest.raises(RaftlogError, match="no run of replica 1"):
        chosen(JOB, replica=1)
    with pytest.raises(RaftlogError, match="has not been started"):
        chosen(replace(JOB, node_id=None))


@pytest.mark.parametrize("text", [b"", b"\n", b"a", b"a\nb", b"a\n\nb\n", b"0123456789\n" * 300_000], ids=len)
@pytest.mark.parametrize("lines", [0, 1, 2, 200_000, 10**9])
def test_the_last_lines_are_found(text, lines):
    expected = b"".join(text.splitlines(keepends=True)[-lines:]) if lines else b""
    assert text[start_of_last_lines(io.BytesIO(text), len(text), lines) :] == expected
