"""A helper that shows how a shell splits a suggested command."""

import subprocess


def split_by_bash(words: str) -> list[str]:
    """Return the arguments into which bash expands this text."""
    command = ["bash", "-c", f"printf '%s\\0' {words}"]
    return subprocess.check_output(command, env={"LC_ALL": "C.UTF-8"}).decode().split("\0")[:-1]
