"""Moved modules can still be imported under the paths of earlier releases."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import raftlog
from raftlog.compat.former_paths import MOVED


@pytest.mark.slow
def test_already_loaded_modules_are_importable_under_their_original_paths() -> None:
    program = [f"import {now}" for now in MOVED.values()]
    program += [f"import {first}; assert {first} is {now}" for first, now in MOVED.items()]
    subprocess.run([sys.executable, "-c", "\n".join(program)], check=True)


@pytest.mark.slow
def test_stale_files_at_the_original_paths_are_never_imported(tmp_path: Path) -> None:
    shutil.copytree(Path(raftlog.__file__).parent, tmp_path / "raftlog")
    for first in MOVED:
        module = tmp_path / f"{first.replace('.', '/')}.py"
        module.parent.mkdir(parents=True, exist_ok=True)
        for stale in (module, module.with_name("__init__.py")):
            if not stale.exists():
                stale.write_text("raise SystemExit('a stale module was imported: ' + __name__)")
    program = [f"import raftlog; assert raftlog.__file__.startswith({str(tmp_path)!r})"]
    program += [f"import {first}, {now}; assert {first} is {now}" for first, now in MOVED.items()]
    subprocess.run([sys.executable, "-c", "\n".join(program)], check=True, cwd=tmp_path)
