"""The Java process that runs Jepsen (``judge/run.clj``). The two sides synchronize through files in its
folder: Jepsen creates ``begun`` and ``verdict``, and waits for ``healed``.
"""

import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NoReturn

from tests.jepsen.options import Options
from tests.jepsen.verdict import Verdict, read
from tests.published.processes import Process
from tests.published.waiting import PATIENCE_S, let_pass, until

KAFKA_PORT: Final = 9092
CALM_S: Final = 10
"""How long the clients keep running after the last fault."""
JAVA: Final = ("java", "-Xmx2g", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Djava.awt.headless=true")
"""The JVM's optimising compiler is disabled, because it would take CPU time from the brokers."""


class NoVerdict(Exception):
    """Jepsen exited or timed out without a verdict."""


class Workload:
    """A running Jepsen process. The constructor starts it, and leaving the ``with`` block kills it.

    Args:
        folder: The folder of the whole run. Jepsen writes its history and results to ``jepsen/store`` in it.
        addresses: The addresses of the brokers' machines.
        ca_file: The cluster's CA certificate, or None if the clients do not use TLS.
    """

    def __init__(
        self, folder: Path, options: Options, addresses: Sequence[str], ca_file: Path | None = None
    ) -> None:
        self._folder = folder / "jepsen"
        self._folder.mkdir()
        self._log = folder / "jepsen.log"
        settings = {
            "bootstrap.servers": ",".join(f"{each}:{KAFKA_PORT}" for each in addresses),
            # Otherwise a consumer that requests a topic too early would auto-create it with one partition.
            "allow.auto.create.topics": "false",
        }
        if ca_file is not None:
            settings["security.protocol"] = "SSL"
            settings["ssl.truststore.type"] = "PEM"
            settings["ssl.truststore.location"] = str(ca_file)
        told = {
            "nodes": list(addresses),
            "rate": options.rate,
            "transactions": options.transactions,
            "subscribe": options.subscribe,
            "settings": settings,
        }
        # With spaces in place of commas and colons, this JSON is valid EDN, the data format of Clojure.
        edn = json.dumps(told, separators=(" ", " "))
        classes = os.pathsep.join([str(Path(__file__).parent), os.path.join(options.jars, "*")])
        command = [*JAVA, "-cp", classes, "clojure.main", "--report", "stderr", "-m", "judge.run", edn]
        self._process = Process(self._log, _become, self._folder, command)

    def __enter__(self) -> Workload:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()

    @property
    def runs(self) -> bool:
        return self._process.runs

    def await_begin(self) -> None:
        """Wait until one of Jepsen's operations has succeeded.

        Raises:
            NoVerdict: Jepsen exited or timed out first.
        """
        self._await("begun", "before an operation succeeded")

    def finish(self) -> Verdict:
        """Signal that all faults are healed, and return the verdict after Jepsen's final reads.

        Raises:
            NoVerdict: Jepsen exited or timed out first.
        """
        let_pass(CALM_S)
        (self._folder / "healed").touch()
        return read(self._await("verdict", "before its verdict").read_text())

    def _await(self, name: str, when: str) -> Path:
        file = self._folder / name
        until(lambda: file.exists() or not self.runs, PATIENCE_S, every=0.5)
        if not file.exists():
            what = f"is stuck for {PATIENCE_S:.0f} s" if self.runs else "has ended"
            raise NoVerdict(f"Jepsen {what} {when}, see {self._log}")
        return file


def _become(folder: Path, command: list[str]) -> NoReturn:
    # Give Jepsen its own session, because Linux divides CPU time among sessions. In the current session, it
    # could be competing with two dozen clients of tests.world.
    os.setsid()
    os.chdir(folder)
    os.execvp(command[0], command)
