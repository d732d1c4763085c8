"""Test programs in other languages, which use the usual Kafka client of each and are built in the user's
cache.

Their sources are in ``tests/kafka/clients``. Each has the same two commands: write records, and read them as
a member of a group.
"""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from platformdirs import user_cache_path

SOURCES = Path(__file__).parent / "clients"


def _npm(folder: Path) -> list[str]:
    _run(folder, "npm", "install", "--silent", "--no-audit", "--no-fund", "--no-package-lock")
    return ["node", "client.js"]


def _go(folder: Path) -> list[str]:
    _run(folder, "go", "build", "-o", "client", ".")
    return ["./client"]


def _maven(folder: Path) -> list[str]:
    shutil.rmtree(folder / "jars", ignore_errors=True)  # of other versions
    _run(folder, "mvn", "-B", "-q", "dependency:copy-dependencies", "-DoutputDirectory=jars")
    _run(folder, "javac", "-cp", "jars/*", *(each.name for each in folder.glob("*.java")))
    return ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", "jars/*:.", "Client"]


BUILD: dict[str, tuple[str, Callable[[Path], list[str]]]] = {
    "kafkajs": ("npm", _npm),
    "platformatic": ("npm", _npm),
    "franz_go": ("go", _go),
    "java": ("mvn", _maven),
    "kafka_programs": ("mvn", _maven),
}
"""Client -> the tool that builds it, and how."""


def _run(folder: Path, *command: str) -> str:
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    assert done.returncode == 0, f"{' '.join(command)}: {done.stdout}{done.stderr}"
    return done.stdout


@cache
def build(name: str) -> tuple[Path, list[str]]:
    """Build a client. Returns its folder and command."""
    tool, make = BUILD[name]
    if shutil.which(tool) is None:
        pytest.skip(f"{name} needs {tool}")
    folder = user_cache_path("raftlog-tests") / name
    shutil.copytree(SOURCES / name, folder, dirs_exist_ok=True)
    return folder, make(folder)


class Client:
    """A client in another language, with the servers that it uses."""

    def __init__(self, name: str, servers: str) -> None:
        self._folder, self._command = build(name)
        self._servers = servers

    @contextmanager
    def start(self, action: str, topic: str, *arguments: object) -> Iterator[subprocess.Popen[str]]:
        """A process of it, which is killed at the end if it still runs."""
        command = [*self._command, action, self._servers, topic, *map(str, arguments)]
        with subprocess.Popen(command, cwd=self._folder, stdout=subprocess.PIPE, text=True) as process:
            try:
                yield process
            finally:
                process.kill()

    def write(self, topic: str, compression: str, count: int) -> None:
        """Write so many records, with "key N", "value N" and the header n."""
        with self.start("write", topic, compression, count) as process:
            assert process.wait() == 0

    def read(self, topic: str, group: str, count: int, *options: str) -> list[dict[str, Any]]:
        """Read at least ``count`` records as the only member of a group, and commit the offsets."""
        with self.start("read", topic, group, count, *options) as process:
            assert process.stdout is not None
            found = [json.loads(line) for line in process.stdout]
            assert process.wait() == 0
        return found

    def run(self, action: str, topic: str, *arguments: object) -> str:
        """What the client prints. AssertionError: it failed, with all that it has printed."""
        return _run(self._folder, *self._command, action, self._servers, topic, *map(str, arguments))

    def run_class(self, tool: str, *arguments: str) -> str:
        """What one of Apache Kafka's command line tools prints."""
        command = [*self._command[:-1], f"org.apache.kafka.tools.{tool}", *arguments]
        return _run(self._folder, *command)
