"""Runs Java programs from Maven, such as Kafka Streams, Connect, MirrorMaker 2 and a Kafka broker."""

import json
import socket
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from tests.kafka.other_languages import build

BRIEF = (
    "-XX:TieredStopAtLevel=1",
    "-XX:+UseSerialGC",
    "-XX:+UnlockDiagnosticVMOptions",
    "-XX:-BytecodeVerificationRemote",
    "-Xmx256m",
)
"""JVM options for short runs, because these programs spend most of their time starting up."""


@contextmanager
def running(command: Sequence[object], output: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command in the folder of ``output``, append its output to that file, and kill it on exit."""
    with (
        output.open("ab") as file,
        subprocess.Popen(list(map(str, command)), cwd=output.parent, stdout=file, stderr=file) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


class Programs:
    """Runs the Java programs of one folder in ``clients``.

    Args:
        folder: The folder for the programs' settings and output.
        name: The name of the folder in ``clients``.
        versions: Properties to set in that folder's pom.xml, and optionally the version of the ``jdk``.
    """

    def __init__(self, folder: Path, name: str = "kafka_programs", **versions: str) -> None:
        self._folder = folder
        self._built, (self._java, *_) = build(name, **versions)

    def write(self, name: str, settings: Mapping[str, object]) -> Path:
        """Write a file with settings, and return its path."""
        path = self._folder / name
        path.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        return path

    def start(
        self, main: str, *arguments: object, java_options: Sequence[str] = ()
    ) -> AbstractContextManager[subprocess.Popen[bytes]]:
        """Run a main class, and kill its process at the end."""
        class_path = f"{self._built}/jars/*:{self._built}"
        command = [self._java, *BRIEF, *java_options, "-cp", class_path, main, *arguments]
        return running(command, self._folder / f"{main}.txt")


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def create_connector(port: int, name: str, settings: dict[str, str]) -> bool:
    """Create a connector in the Connect worker at this port. Return False if the worker is not ready."""
    url, kind = f"http://127.0.0.1:{port}/connectors/{name}/config", {"Content-Type": "application/json"}
    request = urllib.request.Request(url, json.dumps(settings).encode(), kind, method="PUT")
    try:
        urllib.request.urlopen(request).close()
    except urllib.error.HTTPError as error:
        error.close()
        return False
    except OSError:
        return False
    return True


def kafka_settings(folder: Path) -> dict[str, object]:
    """Return the settings of a single Kafka broker that is also its own controller."""
    port, controller, logs = free_port(), free_port(), folder / "kafka-logs"
    logs.mkdir()
    return {
        "process.roles": "broker,controller",
        "node.id": 1,
        "controller.quorum.voters": f"1@127.0.0.1:{controller}",
        "listeners": f"PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}",
        "advertised.listeners": f"PLAINTEXT://127.0.0.1:{port}",
        "controller.listener.names": "CONTROLLER",
        "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT",
        "log.dirs": logs,
        "num.partitions": 3,
        "offsets.topic.replication.factor": 1,
        "offsets.topic.num.partitions": 1,
        "group.initial.rebalance.delay.ms": 0,
    }
