"""What all contenders share.

A *system* is a set of servers. A *contender* is one way to use a system: a client and its topic settings.
"""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

REPLICAS: Final = 3
UNCOUNTED: Final = 20
"""The number of records that each measurement sends before its clock starts, to open connections."""
MESSAGE_BYTES_MAX: Final = 8 << 20
STOP_TIMEOUT_S: Final = 15.0
START_TIMEOUT_S: Final = 90.0
_CLOCK_TICKS: Final = os.sysconf("SC_CLK_TCK")


class Unavailable(Exception):
    """A system cannot run on this machine. The message says what is missing."""


class Host(NamedTuple):
    """Where a server runs: its address, and the words that precede a command to run it there."""

    address: str = "127.0.0.1"
    prefix: tuple[str, ...] = ()


LOOPBACK: Final = (Host(),) * REPLICAS


class Contender(Protocol):
    """A client of one system. Methods that write send ``UNCOUNTED`` extra records first."""

    def create(self, topic: str, partitions: int) -> None:
        """Create a topic with three replicas, and wait until it can be written."""

    def delete(self, topic: str) -> None:
        """Delete a topic."""

    def held(self, topic: str) -> int:
        """Return the number of records that the servers report for a topic."""

    def sequential(self, topic: str, value: bytes, count: int) -> list[float]:
        """Send one record after another, and return the seconds until each was acknowledged."""

    def end_to_end(self, topic: str, value: bytes, count: int) -> list[float]:
        """Send one record after another, and return the seconds until a waiting consumer had each."""


class System:
    """A set of server processes. See :func:`running`."""

    name = ""

    def __init__(self) -> None:
        self.processes: list[subprocess.Popen[Any]] = []

    def start(self, directory: Path) -> None:
        """Start the servers with their data in the new folder ``directory``, and wait until they serve.

        Raises:
            Unavailable: They cannot run on this machine.
        """

    def pids(self) -> list[int]:
        """Return the process ids of the servers."""
        return [process.pid for process in self.processes]

    def stop(self) -> None:
        """End the processes that were started."""
        for process in self.processes:
            process.terminate()
        for process in self.processes:
            try:
                process.wait(STOP_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        self.processes.clear()

    def spawn(self, command: Sequence[str | Path], output: Path, **options: Any) -> None:
        """Start one server in its own session, so that Ctrl-C reaches it only through :meth:`stop`.

        If setpriv is installed, the server also ends when this process is killed.
        """
        bound = ["setpriv", "--pdeathsig", "TERM", "--"] if shutil.which("setpriv") else []
        with output.open("wb") as file:
            self.processes.append(
                subprocess.Popen(
                    [*bound, *map(str, command)],
                    stdin=subprocess.DEVNULL,
                    stdout=file,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,
                    **options,
                )
            )

    def wait_until(self, condition: Callable[[], bool], what: str, timeout: float = START_TIMEOUT_S) -> None:
        """Wait until the condition holds.

        Raises:
            Unavailable: it did not within ``timeout`` seconds, or a server ended.
        """
        deadline = time.monotonic() + timeout
        while not condition():
            if any(process.poll() is not None for process in self.processes):
                raise Unavailable(f"{self.name}: a server ended instead of: {what}")
            if time.monotonic() > deadline:
                raise Unavailable(f"{self.name}: not within {timeout:.0f} s: {what}")
            time.sleep(0.02)


@contextmanager
def running[SystemT: System](system: SystemT) -> Iterator[SystemT]:
    """Run a system with temporary data for the duration of the block."""
    with tempfile.TemporaryDirectory(prefix="raftlog-bench-") as directory:
        try:
            system.start(Path(directory) / system.name)
            yield system
        finally:
            system.stop()


def stepwise(step: Callable[[], Any], count: int) -> list[float]:
    """Return the duration in seconds of each of ``count`` calls, which follow ``UNCOUNTED`` untimed ones."""
    times = []
    for number in range(UNCOUNTED + count):
        begin = time.perf_counter()
        step()
        if number >= UNCOUNTED:
            times.append(time.perf_counter() - begin)
    return times


def cpu_seconds(pids: Iterable[int]) -> float:
    """Return the processor time, user and system, that these processes have used so far."""
    return sum(stat_seconds(Path(f"/proc/{pid}")) for pid in pids)


def stat_seconds(folder: Path) -> float:
    """Return the processor time of the process or thread that has this folder in ``/proc``."""
    fields = (folder / "stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / _CLOCK_TICKS


def resident_bytes(pid: int) -> int:
    """Return the resident memory of a process, as ``ps -o rss`` shows it."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def free_ports(count: int) -> list[int]:
    """Return distinct ports that are free on the loopback interface."""
    sockets = [socket.socket() for _ in range(count)]
    try:
        for each in sockets:
            each.bind(("127.0.0.1", 0))
        return [each.getsockname()[1] for each in sockets]
    finally:
        for each in sockets:
            each.close()


def listens(port: int, address: str = "127.0.0.1") -> bool:
    """Return whether a server accepts connections at this port."""
    try:
        socket.create_connection((address, port), timeout=1.0).close()
    except OSError:
        return False
    return True
