"""Runs the scripts that prepare a plain machine in a temporary home directory, without Ray or systemd."""

from __future__ import annotations

import os
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

import raftlog
from raftlog.actors import ray_connection
from raftlog.errors import ClusterInUse, NoRay

SCRIPTS = Path(__file__).parents[2] / "deploy" / "machines"
PREPARE = f"bash {SCRIPTS}/prepare.sh {sys.executable} /options.yaml"


@pytest.fixture
def home(tmp_path: Path) -> Path:
    """A home directory whose virtual environment is a stand-in that seems to work."""
    for folder in (".raftlog-upload", ".raftlog-service", "raftlog-venv/bin"):
        (tmp_path / folder).mkdir(parents=True)
    for name, text in (("python", ""), ("raftlog", 'printenv "$@"')):
        (tmp_path / "raftlog-venv/bin" / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / "raftlog-venv/bin" / name).chmod(0o755)
    return tmp_path


def run(home: Path, command: str, *, code: int = 0, **variables: str) -> str:
    environment = {"HOME": str(home), "PATH": os.defpath, **variables}
    done = subprocess.run(
        ["bash", "-c", command], env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == code, done.stderr
    return done.stdout + done.stderr


def settings(home: Path) -> dict[str, str]:
    pairs = run(home, "set -a; source ~/raftlog.env; env -0").split("\0")
    return dict(each.split("=", 1) for each in pairs if each)


@pytest.mark.slow
def test_only_the_first_login_contributes_variables_and_only_those_that_ray_needs(home: Path) -> None:
    run(home, PREPARE, AWS_REGION="first", EDITOR="vi", RAY_HEAD_IP="192.0.2.10")
    before = (home / "raftlog.env").read_text()
    run(home, PREPARE, AWS_REGION="second", PATH=f"/opt/bin:{os.defpath}")
    assert (home / "raftlog.env").read_text() == before
    assert (home / "raftlog.env").stat().st_mode & 0o777 == 0o600
    found = settings(home)
    assert (found["AWS_REGION"], found["RAY_DEFAULT_PYTHON_VERSION_MATCH_LEVEL"]) == ("first", "minor")
    assert not {"EDITOR", "RAY_HEAD_IP"} & found.keys()
    warning = run(home, f"bash {SCRIPTS}/settings.sh", AWS_REGION="second")
    assert "does not get this shell's value of AWS_REGION" in warning


def test_lines_that_the_user_has_written_are_kept(home: Path) -> None:
    (home / "raftlog.env").write_text("AWS_REGION=mine\nexport RAY_AUTH_MODE=disabled OTHER=kept")
    run(home, PREPARE, AWS_REGION="of the login")
    assert settings(home).items() >= {"AWS_REGION": "mine", "RAY_AUTH_MODE": "token", "OTHER": "kept"}.items()


def test_a_broken_file_is_reported_and_left_alone(home: Path) -> None:
    (home / "raftlog.env").write_text("KEY='open")
    assert "is not a valid shell script" in run(home, PREPARE, code=1)
    assert (home / "raftlog.env").read_text() == "KEY='open"


def test_the_command_for_cron_has_the_settings_unless_the_caller_sets_them(home: Path) -> None:
    run(home, PREPARE)
    command = f"bash {SCRIPTS}/raftlog-command.sh RAY_AUTH_MODE RAFTLOG_OPTIONS"
    assert run(home, command, RAFTLOG_OPTIONS="/mine.yaml").split() == ["token", "/mine.yaml"]


def test_another_minor_version_of_python_is_rejected_with_advice(home: Path) -> None:
    (home / "raftlog-venv/pyvenv.cfg").write_text("version = 3.10.4\n")
    assert "was built with Python 3.10, but" in run(home, PREPARE, code=1)
    assert (home / "raftlog-venv/bin/raftlog").exists()


def test_a_virtual_environment_whose_python_fails_for_another_reason_is_kept(home: Path) -> None:
    (home / "raftlog-venv/bin/python").write_text("#!/bin/sh\nexit 1\n")
    (home / "raftlog-venv/bin/ray").touch()
    assert "If that lasts" in run(home, PREPARE, code=1)
    assert (home / "raftlog-venv/bin/ray").exists()


@pytest.mark.quick_cases("'./data'-1", "data-1")
@pytest.mark.parametrize(("value", "code"), [("data", 1), ("'./data'", 1), ('"~/data"', 0), ("$DISK/x", 0)])
def test_a_relative_data_directory_is_rejected(home: Path, value: str, code: int) -> None:
    (home / "options.yaml").write_text(f"data_dir: {value}\n")
    output = run(home, f"bash {SCRIPTS}/prepare.sh {sys.executable} ~/options.yaml", code=code)
    assert ("must begin with / or ~" in output) == bool(code)


@pytest.mark.parametrize("name", ["cluster.yaml", "deploy/aws.yaml"])
def test_the_setup_stops_before_it_replaces_a_checkout_that_holds_data(home: Path, name: str) -> None:
    commands = yaml.safe_load((SCRIPTS.parents[1] / name).read_text())["setup_commands"]
    guard = commands[next(at for at, each in enumerate(commands) if "rm -rf ~/raftlog-checkout" in each) - 1]
    run(home, guard)
    (home / "raftlog-checkout/deploy/data/broker-0").mkdir(parents=True)
    assert "move the data out of that folder" in run(home, guard, code=1)


@pytest.mark.slow
def test_a_virtual_environment_whose_python_is_gone_is_rebuilt_without_a_new_setup(home: Path) -> None:
    run(home, PREPARE)
    run(home, "ln -sf /removed/python ~/raftlog-venv/bin/python")
    assert "rebuilding" in run(home, f"source ~/.bashrc; bash {SCRIPTS}/venv.sh")
    assert "raftlog-venv" in run(home, "~/raftlog-venv/bin/pip --version")


def test_the_setup_on_aws_waits_while_the_first_boot_holds_the_lock_of_apt(home: Path) -> None:
    commands = yaml.safe_load((SCRIPTS.parent / "aws.yaml").read_text())["setup_commands"]
    (install,) = (command for command in commands if "apt-get" in command)
    stand_ins = (
        "python3() { test -e ~/installed; }; sleep() { echo >> ~/waits; }; touch ~/waits; "
        "sudo() { (($(wc -l < ~/waits) >= $locked_for)) && { [[ $2 == update ]] || touch ~/installed; }; }; "
    )
    run(home, stand_ins + install, locked_for="1000", code=1)
    (home / "waits").unlink()
    run(home, stand_ins + install, locked_for="3")
    assert (home / "waits").read_text() == "\n" * 3


@pytest.mark.skipif(not shutil.which("perl"), reason="needrestart's settings are Perl")
@pytest.mark.parametrize(("unit", "restarts"), [("raftlog.service", "0"), ("raftlog-other.service", "")])
def test_needrestart_leaves_only_our_unit_alone(home: Path, unit: str, restarts: str) -> None:
    lookup = f'%rules = %{{$nrconf{{override_rc}}}}; print @rules{{grep {{ "{unit}" =~ $_ }} keys %rules}}'
    assert run(home, f"perl -e 'do \"{SCRIPTS}/needrestart.conf\"; {lookup}'") == restarts


@pytest.mark.parametrize(
    ("installed", "machine", "shutdown_code", "steps"),
    [
        ("2.0.0", {}, 0, ["service.sh stop-when-safe --head", "pip"]),
        ("1.9.0", {}, 0, ["shut_down.py", "service.sh stop-for-upgrade", "pip"]),
        ("1.9.0", {"RAY_HEAD_IP": "192.0.2.10"}, 0, ["service.sh stop-for-upgrade", "pip"]),
        ("1.9.0", {}, 1, ["shut_down.py"]),
    ],
    ids=["the same major version", "the head", "a worker", "programs are running"],
)
def test_a_new_major_version_is_installed_only_after_the_whole_cluster_has_stopped(
    home, installed, machine, shutdown_code, steps
):
    scripts = home / "checkout/deploy/machines"
    shutil.copytree(SCRIPTS, scripts)
    (home / "checkout/raftlog").mkdir()
    (home / "checkout/pyproject.toml").write_text('version = "2.1.0"\n')
    (scripts / "common.sh").write_text((SCRIPTS / "common.sh").read_text() + "as_root() { false; }\n")
    stand_ins = {
        scripts / "venv.sh": "",
        scripts / "service.sh": 'echo service.sh "$@" >> ~/steps',
        home / "raftlog-venv/bin/ray": "",
        home / "raftlog-venv/bin/pip": 'case "$*" in *--dry-run*) ;; *) echo pip >> ~/steps ;; esac',
        home / "raftlog-venv/bin/python": f"case $1 in -c) echo {installed} ;; "
        f"*shut_down.py) echo shut_down.py >> ~/steps; exit {shutdown_code} ;; esac",
    }
    for path, text in stand_ins.items():
        path.write_text(f"#!/bin/sh\n{text}\n")
        path.chmod(0o755)

    run(home, f"bash {scripts}/install.sh raftlog", code=shutdown_code, **machine)
    assert (home / "steps").read_text().splitlines() == steps


def test_a_rejected_shutdown_prints_its_reason_without_the_logs_of_ray(monkeypatch):
    attachments = []

    def reject(name):
        raise ClusterInUse(f"cluster {name} is in use")

    monkeypatch.setattr(ray_connection, "attach_ray", lambda **options: attachments.append(options))
    monkeypatch.setattr(raftlog, "shutdown", reject)
    with pytest.raises(SystemExit, match="cluster default is in use"):
        runpy.run_path(str(SCRIPTS / "shut_down.py"), run_name="__main__")
    assert attachments == [{"log_to_driver": False}]


def test_a_head_without_ray_needs_no_shutdown(monkeypatch):
    def find_no_ray(**options):
        raise NoRay("no Ray cluster is running")

    monkeypatch.setattr(ray_connection, "attach_ray", find_no_ray)
    monkeypatch.setattr(raftlog, "shutdown", pytest.fail)
    runpy.run_path(str(SCRIPTS / "shut_down.py"), run_name="__main__")
