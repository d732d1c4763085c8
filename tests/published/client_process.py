"""Starts clients as processes, and reads their histories."""

import signal
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tests.published.client import Access
from tests.published.client import main as play
from tests.published.history import Event, load
from tests.published.processes import Process
from tests.published.waiting import PATIENCE_S, until


class ClientProcess:
    """A client in a process of its own, which writes a history."""

    def __init__(
        self, folder: Path, role: str, name: str, access: Access, arguments: Mapping[str, Any]
    ) -> None:
        self.role, self.name = role, name
        self.path = folder / f"{name}.jsonl"
        self.path.touch()
        self.process = Process(folder / f"{name}.log", play, role, name, self.path, access, arguments)

    def events(self) -> list[Event]:
        return load(self.path)

    def count(self, kind: str = "acknowledged") -> int:
        return self.path.read_bytes().count(f'"kind":"{kind}"'.encode())

    def wait_for(self, more: int, kind: str = "acknowledged", within: float = PATIENCE_S) -> bool:
        """Wait until the client has recorded ``more`` further events of a kind. Return False on a timeout."""
        wanted = self.count(kind) + more
        return until(lambda: self.count(kind) >= wanted, within)

    @property
    def runs(self) -> bool:
        return self.process.runs

    def end(self) -> None:
        """Ask the client to stop, without waiting for it."""
        self.process.send_signal(signal.SIGTERM)

    def stop(self, within: float = PATIENCE_S) -> None:
        """Ask the client to stop, and wait until it has exited.

        Raises:
            RuntimeError: The client did not exit in time, and was killed.
        """
        self.end()
        if not self.process.wait(within):
            self.kill()
            raise RuntimeError(f"the client {self.name} does not end")

    def kill(self) -> None:
        self.process.kill()

    def pause(self) -> None:
        self.process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self.process.send_signal(signal.SIGCONT)
