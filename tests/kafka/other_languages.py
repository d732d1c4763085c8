"""Builds the test programs that use the Kafka clients of other languages.

The sources are in ``tests/kafka/clients``, and the builds are kept in the user's cache directory. Every
program has the same two commands: write records, and read them as a member of a group.
"""

import fcntl
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from platformdirs import user_cache_path

SOURCES = Path(__file__).parent / "clients"
OLD_JAVA = "17"
"""The version of Java for old releases of Flink and of Kafka's client, which predate Java 25."""
JDKS = Path("/usr/lib/jvm")


def _npm(_source: Path, folder: Path) -> list[str]:
    # Without --engine-strict, npm only warns if Node.js is older than package.json requires.
    options = "--engine-strict", "--loglevel=error", "--no-audit", "--no-fund", "--no-package-lock"
    _run(folder, "npm", "install", *options)
    return ["node", "client.js"]


def _go(_source: Path, folder: Path) -> list[str]:
    _run(folder, "go", "build", "-o", "client", ".")
    return ["./client"]


def find_jdk(version: str) -> Path:
    """Return the folder of the JDK with this major version, or fail the test if there is none."""
    variable = f"JAVA{version}_HOME"
    chosen = os.environ.get(variable)
    for home in [Path(chosen)] if chosen else sorted(JDKS.glob("*")):
        release = home / "release"
        is_jdk = release.exists() and (home / "bin" / "javac").exists()
        if is_jdk and re.search(rf'^JAVA_VERSION="{version}\b', release.read_text(), re.MULTILINE):
            return home
    pytest.fail(
        f"this program needs JDK {version}, which was not found in {chosen or JDKS}: install it "
        f"(on Debian, openjdk-{version}-jdk-headless), or set {variable} to its folder",
        pytrace=False,
    )


def _maven(source: Path, folder: Path, jdk: str | None = None, **properties: str) -> list[str]:
    """Download the jars and compile the programs, unless an earlier run has done so for the same sources."""
    java, javac = (str(find_jdk(jdk) / "bin" / name) if jdk else name for name in ("java", "javac"))
    sources, parent = sorted(folder.glob("*.java")), SOURCES / "pom.xml"
    digest = hashlib.sha256(
        b"".join(each.read_bytes() for each in (parent, folder / "pom.xml", *sources))
    ).hexdigest()
    stamp = folder / "built"
    if not stamp.exists() or stamp.read_text() != digest:
        stamp.unlink(missing_ok=True)
        shutil.rmtree(folder / "jars", ignore_errors=True)  # Remove the jars of other versions.
        defined = (f"-D{name}={value}" for name, value in properties.items())
        # Maven runs in the source folder, because only there does it find the parent pom.
        goals = "validate", "dependency:copy-dependencies"
        _run(source, "mvn", "-B", "-q", *goals, f"-DoutputDirectory={folder / 'jars'}", *defined)
        if sources:
            _run(folder, javac, "-proc:none", "-cp", "jars/*", *(each.name for each in sources))
        stamp.write_text(digest)
    return [java, "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", "jars/*:.", "Client"]


BUILD: dict[str, tuple[str, Callable[..., list[str]]]] = {
    "kafkajs": ("npm", _npm),
    "platformatic": ("npm", _npm),
    **dict.fromkeys(("franz_go", "kafka_go", "sarama"), ("go", _go)),
    **dict.fromkeys(
        ("java", "java_versions", "kafka_programs", "flink", "flink_event_time", "spark", "debezium"),
        ("mvn", _maven),
    ),
}
"""Maps each client to the tool that it needs and the function that builds it."""


def _run(folder: Path, *command: str) -> str:
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    assert done.returncode == 0, f"{' '.join(command)}: {done.stdout}{done.stderr}"
    return done.stdout


@contextmanager
def _cache_folder(name: str) -> Iterator[Path]:
    """Lock a folder in the user's cache, so that parallel tests do not build in it at the same time."""
    folder = user_cache_path("raftlog-tests") / name
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield folder


@cache
def build(name: str, **versions: str) -> tuple[Path, list[str]]:
    """Build a client, and return its folder and command.

    ``versions`` are properties of its pom.xml, except for ``jdk``, which selects another version of Java
    than the one on the PATH.
    """
    tool, make = BUILD[name]
    if shutil.which(tool) is None:
        pytest.skip(f"{name} needs {tool}")
    with _cache_folder("-".join((name, *versions.values()))) as folder:
        shutil.copytree(SOURCES / name, folder, dirs_exist_ok=True)
        return folder, make(SOURCES / name, folder, **versions)


@cache
def npm_program(package: str, name: str) -> str:
    """Install a package from npm in a folder of its own, and return the path of one of its programs."""
    with _cache_folder(package.replace("@", "-")) as folder:
        program = folder / "node_modules" / ".bin" / name
        if not program.exists():
            _run(folder, "npm", "install", "--silent", "--no-audit", "--no-fund", "--prefix", ".", package)
    return str(program)


@cache
def python_with(requirement: str, python_version: str | None = None) -> str:
    """Install a package in an environment of its own, and return the path of that environment's Python.

    With ``python_version``, that release of Python comes from conda-forge, or from uv if there is no conda.
    """
    with _cache_folder(requirement.replace("==", "-")) as folder:
        prefix, uv = str(folder / "environment"), (sys.executable, "-m", "uv")
        python = f"{prefix}/bin/python"
        conda = next(filter(None, map(shutil.which, ("micromamba", "mamba", "conda"))), None)
        if not Path(python).exists():
            if python_version and conda:
                options = "--yes", "--quiet", "--override-channels", "--channel=conda-forge"
                _run(folder, conda, "create", *options, "--prefix", prefix, f"python={python_version}")
            else:
                _run(folder, *uv, "venv", "--clear", "--python", python_version or sys.executable, prefix)
        _run(folder, *uv, "pip", "install", "--quiet", "--python", python, requirement)
    return python


class Client:
    """A test program in another language, and the servers that it connects to."""

    def __init__(self, name: str, servers: str) -> None:
        self._folder, self._command = build(name)
        self._servers = servers

    @contextmanager
    def start(self, action: str, topic: str, *arguments: object) -> Iterator[subprocess.Popen[str]]:
        """Start the program, and kill it on exit if it is still running."""
        command = [*self._command, action, self._servers, topic, *map(str, arguments)]
        with subprocess.Popen(command, cwd=self._folder, stdout=subprocess.PIPE, text=True) as process:
            try:
                yield process
            finally:
                process.kill()

    def write(self, topic: str, compression: str, count: int) -> None:
        """Write ``count`` records, each with the key "key N", the value "value N" and a header ``n``."""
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
        """Run the program, and return its output. If it fails, raise AssertionError with that output."""
        return _run(self._folder, *self._command, action, self._servers, topic, *map(str, arguments))

    def run_class(self, tool: str, *arguments: str) -> str:
        """Run one of Apache Kafka's command-line tools, and return its output."""
        command = [*self._command[:-1], f"org.apache.kafka.tools.{tool}", *arguments]
        return _run(self._folder, *command)
