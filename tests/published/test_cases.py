"""Runs the cases that `make test-all` includes, each in its own namespaces, and tests the command itself."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.published import cases
from tests.published.cases import load_cases
from tests.published.cases.everything import GROWTH_MB, growth
from tests.published.namespaces import NAMESPACES, ROOT
from tests.published.needs import missing
from tests.published.runner import main

CASES = load_cases()
CHOSEN = [name for name, each in CASES.items() if each.in_test_all]
LACK = missing()


@pytest.mark.slow
@pytest.mark.netns
@pytest.mark.skipif(bool(LACK), reason=LACK)
@pytest.mark.parametrize("name", CHOSEN)
def test_a_published_case(name: str, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.published", name, "--keep", str(tmp_path / "run")]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


ORPHAN = """
import os, subprocess, sys
from pathlib import Path
from tests.published.namespaces import leave_orphans_here
from tests.published.waiting import until

leave_orphans_here()
orphan = subprocess.run(["sh", "-c", "read _ <&0 & echo $!"], stdin=subprocess.DEVNULL, capture_output=True)
sys.exit(0 if until(lambda: not Path("/proc", orphan.stdout.decode().strip()).exists(), 60) else 1)
"""


@pytest.mark.netns
@pytest.mark.skipif(bool(LACK), reason=LACK)
def test_exited_orphan_processes_do_not_appear_to_be_running() -> None:
    assert subprocess.run(["unshare", *NAMESPACES, sys.executable, "-c", ORPHAN], cwd=ROOT).returncode == 0


def test_every_case_has_a_description_and_an_expectation() -> None:
    for name, each in CASES.items():
        assert each.play is not None
        assert each.play.__doc__, name
        assert each.holds, name


def test_command_lists_the_cases(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--list"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines[1:]] == list(CASES)


@pytest.mark.parametrize(
    ("given", "says"),
    [
        (["no-such-case"], "no such case: no-such-case; --list names them"),
        (["healthy", "--rounds", "-1"], "--rounds must be positive"),
        (["healthy", "--keep", "."], ". exists"),
    ],
)
def test_wrong_arguments(given: list[str], says: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        main(given)
    assert caught.value.code == 2
    assert says in capsys.readouterr().err


def test_missing_programs_are_named_with_their_packages(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    assert main(["healthy"]) == 2
    assert "root is needed" in capsys.readouterr().err
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr("shutil.which", lambda name, path: None if name in ("nft", "ip") else name)
    assert main(["healthy"]) == 2
    assert "missing: ip, nft. On Debian: apt-get install iproute2 nftables" in capsys.readouterr().err


def test_every_module_of_cases_is_loaded() -> None:
    modules = {path.stem for path in Path(cases.__file__).parent.glob("*.py")} - {"__init__"}
    assert modules == set(cases.MODULES)


def test_memory_growth_is_measured() -> None:
    level = [50, 90, 100, 110, 100, 105, 100, 95, 110, 100, 105, 100]
    assert growth(level) < GROWTH_MB / 4
    assert growth([100 + 5 * minute for minute in range(30)]) > GROWTH_MB
    assert growth([100.0]) == 0
