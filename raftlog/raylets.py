"""The processes by which this machine takes part in Ray clusters, found without importing Ray."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.errors import NotRunning

PROCESSES: Final = Path("/proc")


class Raylet(NamedTuple):
    """One of them."""

    pid: int
    head: str
    """host:port of its Ray cluster."""
    socket: str
    """The path by which programs of this machine attach to it."""

    @property
    def has_lost_socket(self) -> bool:
        """Whether that was deleted, as the process itself sees it: it may be in a container."""
        root = PROCESSES / str(self.pid) / "root"
        try:
            (root / self.socket.lstrip("/")).stat()
        except FileNotFoundError:
            return self.socket.startswith("/") and root.exists()  # otherwise it has just ended
        except OSError:  # it is another user's
            return False
        return False


def raylets() -> list[Raylet]:
    """Those that run now."""
    found = []
    for process in PROCESSES.glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has just ended
            if (process / "comm").read_bytes() != b"raylet\n":
                continue
            words = (process / "cmdline").read_text(errors="replace").split("\0")
            options = dict(word.partition("=")[::2] for word in words)
            if "--gcs-address" in options:
                socket = options.get("--raylet_socket_name", "")
                found.append(Raylet(int(process.name), options["--gcs-address"], socket))
    return found


def check_sockets() -> None:
    """Call this before a process attaches to Ray, which would abort it if the raylet's socket is gone.

    Raises:
        NotRunning: the socket of each raylet to which it could attach was deleted. This is no NoRay, because
            that Ray and its brokers still run, and no other one should be started beside it.
    """
    named = os.environ.get("RAY_ADDRESS") or "auto"
    if "://" in named:  # Ray Client needs no raylet
        return
    port = named.rpartition(":")[2]  # a host has many names
    found = [each for each in raylets() if named == "auto" or each.head.rpartition(":")[2] == port]
    if found and all(each.has_lost_socket for each in found):
        raise NotRunning(
            "Ray runs on this machine, but no program can attach to it, because its socket "
            f"{found[0].socket} was deleted, as by a cleaning of /tmp",
            hint="restart Ray on this node: `ray stop`, then `ray start` as before",
        )
