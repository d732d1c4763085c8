"""The script that runs Ray's head on a plain machine keeps the last store with which the head worked."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "deploy" / "machines" / "run-ray.sh"


@pytest.fixture
def store(tmp_path: Path) -> Path:
    """The store of a head whose ``ray start`` always fails."""
    state, programs = tmp_path / ".raftlog-service", tmp_path / "bin"
    programs.mkdir()
    (state / "ray-head" / "rocksdb").mkdir(parents=True)
    (state / "ray-head" / "rocksdb" / "actors").touch()
    (state / "ray-head" / "versions").write_text("ray 3.11.2 on python3 3.11.2\n")
    (tmp_path / "raftlog.env").write_text(f"PATH={programs}:$PATH\nRAY_TMPDIR={tmp_path}\n")
    (state / "command").write_text("ray\nstart\n--head\n")
    for name in ("ray", "python3", "raftlog"):
        (programs / name).write_text(f'#!/bin/sh\n[ "$1" = --version ] && echo {name} 3.11.2\n')
        (programs / name).chmod(0o755)
    return state / "ray-head"


def run(store: Path) -> None:
    environment = {"HOME": str(store.parents[1]), "PATH": os.environ["PATH"]}
    assert subprocess.run(["bash", SCRIPT], env=environment, stdout=subprocess.DEVNULL).returncode


def test_repeated_failures_keep_the_store_that_worked(store: Path) -> None:
    for _ in range(2):
        for number in range(3):
            (store / f"failure-before-raylet-{number}").touch()
        run(store)
        assert not (store / "rocksdb" / "actors").exists()
        assert (store.with_suffix(".previous") / "rocksdb" / "actors").exists()


def test_a_store_whose_version_cannot_be_read_stays_in_place(store: Path) -> None:
    (store / "versions").unlink()
    (store / "versions").mkdir()
    run(store)
    assert (store / "rocksdb" / "actors").exists()


@pytest.mark.parametrize(("python", "is_kept"), [("3.11.17", True), ("3.12.2", False)])
def test_only_another_minor_version_of_python_needs_an_empty_store(store: Path, python, is_kept) -> None:
    (store / "versions").write_text(f"ray 3.11.2 on python3 {python}\n")
    run(store)
    assert (store / "rocksdb" / "actors").exists() == is_kept
