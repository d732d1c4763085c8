"""Runs system commands."""

import subprocess


def run(*command: str) -> str:
    """Run a command, and return its output.

    Raises:
        RuntimeError: The command failed. The message includes its stderr.
    """
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)}: {done.stderr.strip() or done.returncode}")
    return done.stdout


def succeeds(*command: str) -> bool:
    return subprocess.run(command, capture_output=True, check=False).returncode == 0
