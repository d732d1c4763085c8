"""The Java process that runs Jepsen (``judge/run.clj``). The two sides synchronize through files in its
folder: Jepsen creates ``begun`` and ``verdict``, and waits for ``healed``.
"""

from __future__ import annotations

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
"""Clients go on for so long after the last fault."""
JAVA: Final = ("java", "-Xmx2g", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Djava.awt.headless=true")
"""The optimising compiler would take the processors from the brokers."""


class NoVerdict(Exception):
    """Jepsen has ended without one, or does not get on."""


class Workload:
    """Started when it is made, and killed at the end of a ``with``.

    Args:
        folder: of the whole run. Jepsen's history and results come to ``jepsen/store`` in it.
        addresses: of the brokers' machines.
        ca_file: the certificate of the cluster's authority; None: clients use no TLS.
    """

    def __init__(
        self, folder: Path, options: Options, addresses: Sequence[str], ca_file: Path | None = None
    ) -> None:
        self._folder = folder / "jepsen"
        self._folder.mkdir()
        self._log = folder / "jepsen.log"
        settings = {
            "bootstrap.servers": ",".join(f"{each}:{KAFKA_PORT}" for each in addresses),
            # A topic that a consumer asks for too early would be made with one partition.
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
        # Without its colons this is EDN, which Clojure reads.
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
        """Until an operation has succeeded.

        Raises:
            NoVerdict: none does.
        """
        self._await("begun", "before an operation succeeded")

    def finish(self) -> Verdict:
        """All faults are over: new clients read everything, and the checker judges.

        Raises:
            NoVerdict: it does not.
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
    os.setsid()  # Linux shares out processors among sessions, and a world has two dozen clients in this one
    os.chdir(folder)
    os.execvp(command[0], command)
