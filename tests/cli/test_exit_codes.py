"""Tests the CLI's exit codes, and that it prints one-line errors instead of tracebacks."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

import pytest
import typer
from typer.testing import CliRunner
from waiting import PATIENCE_S

from raftlog.cli.main import app
from raftlog.cli.session import Session
from raftlog.errors import ClusterInUse, NotRunning

COMMANDS = ("start", "status", "topics", "produce", "consume", "verify", "shutdown")


def session_that_raises(make: Callable[[], BaseException]) -> Session:
    def fail(*_: Any, **__: Any) -> NoReturn:
        raise make()

    return Session(connect=fail, start=fail, shutdown=fail, plan=fail)


def python(code: str, **options: Any) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=PATIENCE_S, **options
    )


def test_help_names_every_command() -> None:
    result = CliRunner().invoke(app, ["--help"])
    assert result.exit_code == 0
    for command in COMMANDS:
        assert f" {command} " in result.output
        assert CliRunner().invoke(app, [command, "-h"]).exit_code == 0


def test_version() -> None:
    result = CliRunner().invoke(app, ["--version"])
    assert result.exit_code == 0
    assert result.output.startswith("raftlog ")


@pytest.mark.parametrize(
    "command",
    [
        ["status"],
        ["topics", "list"],
        ["topics", "create", "t"],
        ["topics", "describe", "t"],
        ["topics", "delete", "t", "--yes"],
        ["produce", "t"],
        ["consume", "t"],
        ["start"],
    ],
)
def test_missing_cluster_gives_a_one_line_error_with_advice(command: list[str]) -> None:
    session = session_that_raises(lambda: NotRunning("no cluster 'default'\nanswers"))
    result = CliRunner().invoke(app, command, obj=session)
    assert result.exit_code == 1
    assert result.stdout == ""
    assert result.stderr == "error: no cluster 'default' answers (start one with `raftlog start`)\n"


def test_the_error_is_red_on_a_terminal() -> None:
    session = session_that_raises(lambda: NotRunning("gone"))
    result = CliRunner().invoke(app, ["status"], obj=session, color=True)
    assert result.stderr.startswith("\x1b[31m")


def test_shutdown_says_who_is_connected() -> None:
    session = session_that_raises(lambda: ClusterInUse("2 clients are connected: a, b", clients=["a", "b"]))
    result = CliRunner().invoke(app, ["shutdown"], obj=session)
    assert result.exit_code == 1
    assert "a, b" in result.stderr
    assert "force" in result.stderr


def test_ctrl_c_exits_130_without_output() -> None:
    result = CliRunner().invoke(app, ["status"], obj=session_that_raises(KeyboardInterrupt))
    assert result.exit_code == 130
    assert result.output == ""


def test_ctrl_c_at_a_prompt_exits_130(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*_: Any, **__: Any) -> NoReturn:
        raise KeyboardInterrupt

    monkeypatch.setitem(typer.prompt.__globals__, "hidden_prompt_func", interrupt)
    monkeypatch.setitem(typer.prompt.__globals__, "visible_prompt_func", interrupt)
    session = session_that_raises(lambda: typer.prompt("New name"))
    with pytest.raises(SystemExit) as ended:
        app(["status"], obj=session)
    assert ended.value.code == 130


def test_closed_pipe_is_not_an_error() -> None:
    result = CliRunner().invoke(app, ["status"], obj=session_that_raises(BrokenPipeError))
    assert result.exit_code == 0
    assert result.output == ""


@pytest.mark.parametrize(
    "command",
    [
        ["nonsense"],
        ["consume"],
        ["consume", "t", "--json", "--raw"],
        ["consume", "t", "--count", "many"],
        ["produce", "t", "--key", "k", "-K", ":"],
        ["produce", "t", "-z", "gzip"],
        ["start", "--brokers", "0"],
        ["topics", "create", "t", "--partitions", "0"],
    ],
)
def test_usage_error_exits_2_before_contacting_the_cluster(command: list[str]) -> None:
    result = CliRunner().invoke(app, command, obj=session_that_raises(AssertionError))
    assert result.exit_code == 2
    assert "Usage" in result.stderr


@pytest.mark.parametrize(
    ("command", "said"),
    [
        (["consume", "t", "--from", "yonder"], "a time ago (30m), got 'yonder'"),
        (["consume", "t", "--format", "%q"], "unknown field %q"),
        (["produce", "t", "-H", "novalue"], "NAME=VALUE, got 'novalue'"),
        (["topics", "create", "t", "--config", "x"], "expected KEY=VALUE, got 'x'"),
        (["topics", "create", "t", "-r", "three"], "integer or auto, got 'three'"),
    ],
)
def test_invalid_value_is_reported_before_contacting_the_cluster(command: list[str], said: str) -> None:
    result = CliRunner().invoke(app, command, obj=session_that_raises(AssertionError))
    assert result.exit_code == 1
    assert said in result.stderr
    assert result.stderr.count("\n") == 1


@pytest.mark.slow
def test_an_internal_error_prints_one_line_unless_a_traceback_is_requested() -> None:
    code = (
        "from raftlog.cli import main, status\n"
        "status.connected = None\n"
        "main.sys.argv = ['raftlog', 'status']\n"
        "main.main()"
    )
    result = python(code)
    assert result.returncode == 1
    assert "Traceback" not in result.stderr
    assert result.stderr.startswith("error: TypeError")
    result = python(code, env={**os.environ, "RAFTLOG_LOG_LEVEL": "debug"})
    assert "Traceback" in result.stderr


@pytest.mark.slow
def test_stray_prints_of_other_code_stay_out_of_the_output() -> None:
    """When a node dies, Ray's listener prints to sys.stdout regardless of its logging settings."""
    code = (
        "import sys, raftlog\n"
        "from raftlog.cli.main import main\n"
        "class Log:\n"
        "    def groups(self):\n"
        "        print('(raylet) a node has died')\n"
        "        return ['billing']\n"
        "    close = lambda self: None\n"
        "raftlog.cli.session._connect = lambda name: Log()\n"
        "sys.argv = ['raftlog', 'groups', 'list', '--quiet']\n"
        "main()"
    )
    result = python(code)
    assert result.returncode == 0, result.stderr
    assert result.stdout == "billing\n"
    assert "a node has died" in result.stderr


def test_the_command_line_imports_no_heavy_modules(tmp_path: Path) -> None:
    result = python(
        "import sys\n"
        "from typer.testing import CliRunner\n"
        "from raftlog.cli.main import app\n"
        "for option in ('--version', '--help'):\n"
        "    assert CliRunner().invoke(app, [option]).exit_code == 0\n"
        "print(*{'ray', 'aiokafka', 'pandas', 'pyarrow', 'pydantic', 'asyncio'} & sys.modules.keys())",
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])},
    )
    assert result.stderr == ""
    assert result.stdout.strip() == ""
