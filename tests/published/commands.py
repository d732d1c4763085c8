"""Runs system commands."""

from __future__ import annotations

import subprocess


def run(*command: str) -> str:
    """What a command prints.

    Raises:
        RuntimeError: it failed; the text is what it said.
    """
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)}: {done.stderr.strip() or done.returncode}")
    return done.stdout


def succeeds(*command: str) -> bool:
    return subprocess.run(command, capture_output=True, check=False).returncode == 0
