"""Runs a short ``python -m tests.world`` on the loopback interface, and checks that it stops cleanly when
terminated.
"""

import asyncio
import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from raftlog.archive.cuts import newest_readable_cut
from tests.published.namespaces import ROOT
from tests.published.waiting import until
from tests.world.__main__ import main
from tests.world.world import World, open_folder
from tests.world.world_kit import processes_of

SMALL = [sys.executable, "-m", "tests.world", "--loopback", "--minutes", "1", "--only", "stop and start"]


@pytest.mark.slow
def test_a_one_minute_world_with_all_workloads_passes(tmp_path: Path) -> None:
    done = subprocess.run(
        [*SMALL, "--keep", str(tmp_path / "world")], cwd=ROOT, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "nothing wrong" in done.stdout


def test_the_archive_is_claimed_before_the_brokers_start(tmp_path: Path) -> None:
    with closing(World(tmp_path, 1, isolated=False)) as world:
        cut = asyncio.run(newest_readable_cut(open_folder(world.archive.as_uri()), ""))
        assert cut is not None
        assert cut.cluster_id == world.machines.bootstrap.cluster_id


@pytest.mark.slow
@pytest.mark.parametrize("how", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_no_process_survives_termination(how: signal.Signals, tmp_path: Path) -> None:
    folder = tmp_path / "world"
    with subprocess.Popen([*SMALL, "--keep", str(folder)], cwd=ROOT, stdout=subprocess.DEVNULL) as world:
        assert until(lambda: len(processes_of(folder)) > 10)
        world.send_signal(how)
        world.wait()
    assert until(lambda: not processes_of(folder), within=60), processes_of(folder)


def test_command_can_print_only_the_timetable(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seed", "7", "--timetable"]) == 0
    first = capsys.readouterr().out
    assert first.startswith("seed 7, 15 minutes: ")
    assert main(["--seed", "7", "--timetable"]) == 0
    assert capsys.readouterr().out == first


def test_wrong_arguments(capsys: pytest.CaptureFixture[str]) -> None:
    for given, says in ((["--only", "rain"], "invalid choice: 'rain'"), (["--keep", "."], ". exists")):
        with pytest.raises(SystemExit) as caught:
            main(given)
        assert caught.value.code == 2
        assert says in capsys.readouterr().err
