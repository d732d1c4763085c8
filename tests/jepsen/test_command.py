"""Tests ``python -m tests.jepsen`` without Jepsen itself: arguments, missing prerequisites, the cache, and
termination. Scripts stand in for Java and Maven.
"""

import os
import shutil
import signal
import subprocess
import sys
import zipfile
from itertools import islice
from random import Random

import pytest

from tests.jepsen import jars
from tests.jepsen.__main__ import main
from tests.jepsen.on_five_brokers import FAULTS, draw
from tests.published.namespaces import ROOT
from tests.published.waiting import until
from tests.world.world_kit import processes_of


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Return a function that installs shell scripts as programs. PATH has no other programs, and the cache of
    jars is empty.
    """
    folder, path = tmp_path / "bin", os.environ["PATH"]
    folder.mkdir()
    monkeypatch.setenv("PATH", str(folder))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))

    def install(**scripts):
        for name, script in scripts.items():
            (folder / name).write_text(f"#!/bin/sh\nPATH='{path}'\n{script}\n")
            (folder / name).chmod(0o755)

    return install


@pytest.fixture
def whole(tmp_path):
    """A folder with one jar that contains all required components."""
    folder = tmp_path / "jars"
    folder.mkdir()
    with zipfile.ZipFile(folder / "all.jar", "w") as jar:
        for file in jars.PARTS.values():
            jar.writestr(file, "")
    return folder


@pytest.mark.parametrize(
    ("given", "says"),
    [
        (["--seconds", "0"], "invalid positive value: '0'"),
        (["--rate", "fast"], "invalid positive value: 'fast'"),
        (["--tls", "--world"], "not allowed with argument --tls"),
        (["--keep", "."], ". exists"),
        (["--jars", "nowhere"], "nowhere is no folder"),
    ],
)
def test_wrong_arguments(given, says, install, capsys):
    with pytest.raises(SystemExit) as caught:
        main(given)
    assert caught.value.code == 2
    assert says in capsys.readouterr().err


def test_missing_programs_are_named(install, whole, capsys):
    assert main([]) == 2
    assert "missing: java, git, mvn. On Debian: apt-get install default-jre" in capsys.readouterr().err
    install(git="")
    assert main(["--jars", str(whole)]) == 2
    assert "missing: java. " in capsys.readouterr().err


def test_jars_that_are_missing_or_damaged_are_named(install, whole, capsys):
    install(java="", git="")
    with zipfile.ZipFile(whole / "all.jar", "w") as jar:
        jar.writestr(jars.PARTS["Clojure"], "")
    assert main(["--jars", str(whole)]) == 2
    assert "has Jepsen, Jepsen's client, Kafka's client." in capsys.readouterr().err
    (whole / "half.jar").write_bytes(b"PK")
    assert main(["--jars", str(whole)]) == 2
    assert "half.jar cannot be read" in capsys.readouterr().err


def test_maven_fetches_once_and_a_failure_leaves_nothing(install, whole, capsys):
    copy = f'cp -r "{whole}" "$(dirname "$4")/jars"'
    install(java="", git="", mvn=f"{copy}; echo '[ERROR] no route to Clojars'; exit 1")
    assert main([]) == 2
    said = capsys.readouterr().err
    assert "no route to Clojars" in said
    assert "--jars" in said
    assert not list(jars.cache().parent.iterdir())

    install(mvn=copy)
    assert jars.find(None) == jars.cache()
    os.remove(shutil.which("mvn"))
    assert jars.find(None) == jars.cache()


def test_every_fault_occurs_before_any_is_repeated():
    drawn = list(islice(draw(Random(3)), 2 * len(FAULTS)))
    assert set(drawn[: len(FAULTS)]) == set(drawn[len(FAULTS) :]) == FAULTS.keys()


def command(whole, folder):
    return [sys.executable, "-m", "tests.jepsen", "--jars", str(whole), "--keep", str(folder)]


@pytest.mark.slow
def test_a_jepsen_run_without_a_verdict_fails(install, whole, tmp_path):
    install(java="exit 0", git="")
    done = subprocess.run(command(whole, tmp_path / "run"), cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 1, done.stdout + done.stderr
    assert "Jepsen has ended before an operation succeeded" in done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("how", [signal.SIGINT, signal.SIGKILL])
def test_no_process_survives_termination(how, install, whole, tmp_path):
    install(java="touch begun; exec sleep 900", git="")
    folder = tmp_path / "run"
    with subprocess.Popen(command(whole, folder), cwd=ROOT, stdout=subprocess.DEVNULL) as run:
        try:
            assert until((folder / "jepsen" / "begun").exists)
            # The faults have begun too, so the brokers may be down for a moment.
            assert until(lambda: len(processes_of(folder)) > 5)
        finally:
            run.send_signal(how)
    assert until(lambda: not processes_of(folder), within=60), processes_of(folder)
