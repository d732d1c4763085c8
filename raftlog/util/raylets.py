"""Finds the raylets (Ray's per-node processes) that run on this machine, without importing Ray."""

import contextlib
import math
import os
import time
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.errors import NotRunning

PROCESSES: Final = Path("/proc")
_SOCKET_WAIT_S: Final = 10.0
"""How long a program waits for a raylet that is starting to create its socket."""
_POLL_S: Final = 0.1


class Raylet(NamedTuple):
    """A raylet process that runs on this machine."""

    pid: int
    head: str
    """The host:port of the head node (GCS) of the raylet's Ray cluster."""
    socket: str
    """The path of the Unix socket through which local programs attach to the raylet."""

    @property
    def age_s(self) -> float:
        """The seconds since the raylet started, or infinity if it has just exited."""
        try:
            # The start time, in clock ticks since boot, is the 20th field after the process's name.
            stat = (PROCESSES / str(self.pid) / "stat").read_bytes()
            _, _, after_name = stat.rpartition(b")")
            ticks = int(after_name.split()[19])
        except OSError, IndexError:
            return math.inf
        return time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")

    @property
    def has_created_socket(self) -> bool:
        """Whether the raylet has created its socket. The kernel still lists it if its file was deleted."""
        try:
            listed = (PROCESSES / str(self.pid) / "net" / "unix").read_bytes()
        except OSError:  # Without the list, go by the age. A raylet creates its socket within seconds.
            return self.age_s > _SOCKET_WAIT_S
        return b" " + os.fsencode(self.socket) + b"\n" in listed

    @property
    def lacks_socket(self) -> bool:
        """Whether the raylet's socket file is missing. The check uses the raylet's own root directory,
        because it may run in a container.
        """
        root = PROCESSES / str(self.pid) / "root"
        try:
            (root / self.socket.lstrip("/")).stat()
        except FileNotFoundError:
            # If the raylet's root directory in /proc is gone too, the process has just exited, and its socket
            # does not count as missing.
            return self.socket.startswith("/") and root.exists()
        except OSError:  # The process belongs to another user.
            return False
        return False


def raylets() -> list[Raylet]:
    """Return the raylets that are currently running on this machine."""
    running = []
    for process in PROCESSES.glob("[0-9]*"):
        with contextlib.suppress(OSError):  # The process has just exited.
            if (process / "comm").read_bytes() != b"raylet\n":
                continue
            words = (process / "cmdline").read_text(errors="replace").split("\0")
            options = {name: value for name, _, value in (word.partition("=") for word in words)}
            if "--gcs-address" in options:
                socket = options.get("--raylet_socket_name", "")
                running.append(Raylet(int(process.name), options["--gcs-address"], socket))
    return running


def check_sockets() -> None:
    """Check that a raylet's socket exists, and wait for it if the raylet is still starting.

    Call this before attaching to Ray, which aborts the process if the socket is missing.

    Raises:
        NotRunning: none of the raylets that the process could attach to has a socket. The error is not NoRay,
            because Ray is running, and a second Ray should not be started beside it.
    """
    address = os.environ.get("RAY_ADDRESS") or "auto"
    if "://" in address:  # Ray Client needs no raylet
        return

    port = address.rpartition(":")[2]  # Compare only ports, because a host can have many names.
    deadline = time.monotonic() + _SOCKET_WAIT_S
    while True:
        candidates = [
            raylet for raylet in raylets() if address == "auto" or raylet.head.rpartition(":")[2] == port
        ]
        # ``has_created_socket`` asks the kernel, which still lists a socket whose file was deleted, while
        # ``lacks_socket`` looks for the file. A missing file therefore means that the raylet is starting if
        # the kernel lists no socket, and that the file was deleted otherwise. Ask the kernel first, or a
        # socket that is created between the two checks would seem deleted.
        is_starting = not all(raylet.has_created_socket for raylet in candidates)
        if not candidates or not all(raylet.lacks_socket for raylet in candidates):
            return

        if not is_starting:
            raise NotRunning(
                "Ray runs on this machine, but no program can attach to it, because its socket "
                f"{candidates[0].socket} was deleted, for example by a cleanup of /tmp",
                hint="restart Ray on this node: `ray stop`, then `ray start` as before",
            )
        if time.monotonic() >= deadline:
            raise NotRunning(
                "Ray is still starting on this machine, and does not accept programs yet",
                hint="try again; if this lasts, check that the node can reach Ray's head at "
                f"{candidates[0].head}",
            )
        time.sleep(_POLL_S)
