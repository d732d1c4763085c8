"""Strict mypy and pyright accept a user's program, except for its deliberate mistakes."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import raftlog
from tools import manual

PROGRAM = Path(__file__).parent / "programs" / "typed.py"
OLD = PROGRAM.with_name("for_0_1_0.py")
WRONG = {
    (PROGRAM.name, number)
    for number, line in enumerate(PROGRAM.read_text().splitlines(), 1)
    if line.endswith("  # wrong")
}

README_PROGRAMS = {
    "first.py": manual.example("first-program") + manual.example("futures"),
    "embed.py": manual.example("live-model"),
    "live.py": manual.example("opening"),
    "typo.py": "import raftlog\n\nprint(raftlog.__version__)\nraftlog.strat()\n",
}

pytestmark = pytest.mark.slow


def check(folder: Path, *command: str) -> str:
    """Run a type checker on the programs, and return its output. The checker sees raftlog as an installed
    package, so it relies on ``py.typed``.
    """
    (folder / "packages").mkdir()
    (folder / "packages" / "raftlog").symlink_to(Path(raftlog.__file__).parent)
    (folder / "user").mkdir()
    for each in (PROGRAM, OLD):
        shutil.copy(each, folder / "user")
    (folder / "user" / "pyrightconfig.json").write_text('{"typeCheckingMode": "strict"}')
    offline = {"PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"}  # Otherwise pyright checks online for a newer release.
    done = subprocess.run(
        [sys.executable, "-m", *command, PROGRAM.name, OLD.name],
        cwd=folder / "user",
        env=os.environ | offline | {"PYTHONPATH": str(folder / "packages")},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1, done.stdout + done.stderr
    return done.stdout


def is_step_inferred_as_any(error: dict) -> bool:
    """mypy 2.5.0 infers Any for the result of ``run.step``, so only pyright checks that type."""
    if error["file"] != PROGRAM.name or not error["message"].startswith('Expression is of type "Any"'):
        return False
    return "run.step(" in PROGRAM.read_text().splitlines()[error["line"] - 1]


def test_mypy(tmp_path: Path) -> None:
    said = check(tmp_path, "mypy", "--strict", "--warn-unreachable", "--output=json")
    found = [json.loads(line) for line in said.splitlines() if line]
    errors = [each for each in found if each["severity"] == "error" and not is_step_inferred_as_any(each)]
    assert {(each["file"], each["line"]) for each in errors} == WRONG, said


def test_pyright(tmp_path: Path) -> None:
    said = check(tmp_path, "pyright", "--outputjson", "--pythonpath", sys.executable)
    found = [
        ((Path(each["file"]).name, each["range"]["start"]["line"] + 1), each["message"])
        for each in json.loads(said)["generalDiagnostics"]
    ]
    assert [each for each in found if each[0] not in WRONG] == []
    assert {place for place, _ in found} == WRONG


@pytest.mark.parametrize("checker", ["mypy", "pyright"])
def test_the_programs_of_the_readme_pass_with_default_settings(tmp_path: Path, checker: str) -> None:
    (tmp_path / "packages").mkdir()
    (tmp_path / "packages" / "raftlog").symlink_to(Path(raftlog.__file__).parent)
    user = tmp_path / "user"
    user.mkdir()
    for name, text in README_PROGRAMS.items():
        (user / name).write_text(text)

    options = ["--pythonpath", sys.executable] if checker == "pyright" else []
    done = subprocess.run(
        [sys.executable, "-m", checker, *options, *README_PROGRAMS],
        cwd=user,
        env=os.environ | {"PYRIGHT_PYTHON_IGNORE_WARNINGS": "1", "PYTHONPATH": str(tmp_path / "packages")},
        capture_output=True,
        text=True,
        check=False,
    )
    errors = [line for line in done.stdout.splitlines() if "error: " in line]
    assert ["typo.py:4" in error for error in errors] == [True], done.stdout + done.stderr
