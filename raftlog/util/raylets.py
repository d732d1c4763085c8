"""Finds the raylets (Ray's per-node processes) that run on this machine, without importing Ray."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.errors import NotRunning

PROCESSES: Final = Path("/proc")


class Raylet(NamedTuple):
    """A raylet process that runs on this machine."""

    pid: int
    head: str
    """The host:port of the head node (GCS) of the raylet's Ray cluster."""
    socket: str
    """The path of the Unix socket through which local programs attach to the raylet."""

    @property
    def has_lost_socket(self) -> bool:
        """Whether the raylet's socket was deleted. The check uses the raylet's own root directory, because it
        may run in a container.
        """
        root = PROCESSES / str(self.pid) / "root"
        try:
            (root / self.socket.lstrip("/")).stat()
        except FileNotFoundError:
            # If the raylet's root directory in /proc is gone too, the process has just exited, and its socket
            # does not count as lost.
            return self.socket.startswith("/") and root.exists()
        except OSError:  # The process belongs to another user.
            return False
        return False


def raylets() -> list[Raylet]:
    """Return the raylets that are currently running on this machine."""
    found = []
    for process in PROCESSES.glob("[0-9]*"):
        with contextlib.suppress(OSError):  # The process has just exited.
            if (process / "comm").read_bytes() != b"raylet\n":
                continue
            words = (process / "cmdline").read_text(errors="replace").split("\0")
            options = dict(word.partition("=")[::2] for word in words)
            if "--gcs-address" in options:
                socket = options.get("--raylet_socket_name", "")
                found.append(Raylet(int(process.name), options["--gcs-address"], socket))
    return found


def check_sockets() -> None:
    """Check that a raylet's socket still exists. Call this before attaching to Ray, which aborts the process
    if the socket is gone.

    Raises:
        NotRunning: the sockets of all raylets that the process could attach to were deleted. The error is not
            NoRay, because Ray and its brokers are still running, and a second Ray should not be started
            beside them.
    """
    named = os.environ.get("RAY_ADDRESS") or "auto"
    if "://" in named:  # Ray Client needs no raylet
        return
    port = named.rpartition(":")[2]  # Compare only ports, because a host can have many names.
    found = [each for each in raylets() if named == "auto" or each.head.rpartition(":")[2] == port]
    if found and all(each.has_lost_socket for each in found):
        raise NotRunning(
            "Ray runs on this machine, but no program can attach to it, because its socket "
            f"{found[0].socket} was deleted, for example by a cleanup of /tmp",
            hint="restart Ray on this node: `ray stop`, then `ray start` as before",
        )
