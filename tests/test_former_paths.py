"""Moved modules can still be imported under the paths of earlier releases."""

from __future__ import annotations

import subprocess
import sys

from raftlog.compat.former_paths import MOVED


def test_already_loaded_modules_are_importable_under_their_original_paths() -> None:
    program = [f"import {now}" for now in MOVED.values()]
    program += [f"import {first}; assert {first} is {now}" for first, now in MOVED.items()]
    subprocess.run([sys.executable, "-c", "\n".join(program)], check=True)
