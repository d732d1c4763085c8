"""Runs processes in their own network, mount and PID namespaces, so that all of them end with the first
one.
"""

import os
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import Final

from tests.published.commands import run

ROOT: Final = Path(__file__).parents[2]
NAMESPACES: Final = (
    "--mount",
    "--net",
    "--pid",
    "--fork",
    "--kill-child",
    "--mount-proc",
    "--propagation",
    "private",
)
INTERRUPTED: Final = 130
_END_WITHIN_S: Final = 30


# -- outside the namespaces ----------------------------------------------------------------------------------


def run_inside(module: str, *arguments: object, isolated: bool = True) -> int:
    """Run a module as the first process of new namespaces, and return its exit code.

    The module is also stopped if this process is interrupted or killed.

    Args:
        isolated: Whether to create the namespaces, which requires root.
    """
    namespaces = ["unshare", *NAMESPACES] if isolated else []
    command = [*namespaces, sys.executable, "-m", module, *map(str, arguments)]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, cwd=ROOT, start_new_session=True)
    try:
        return process.wait()
    except BaseException:  # Stop the child before re-raising.
        assert process.stdin is not None
        process.stdin.close()
        try:
            process.wait(_END_WITHIN_S + 10)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        raise


# -- inside the namespaces -----------------------------------------------------------------------------------


def prepare() -> None:
    """Mount a private /run (for the names of network namespaces) and /dev/shm. Make all mounts shared, so
    that brokers in their own mount namespaces see the disks too.
    """
    for folder in ("/run", "/dev/shm"):
        run("mount", "-t", "tmpfs", "none", folder)
    Path("/run/netns").mkdir()
    run("mount", "--make-rshared", "/")


def leave_orphans_here() -> None:
    """Fork, and continue in the child.

    The parent is the first process of the PID namespace, so it inherits all orphans. It only reaps them,
    because an exited process appears to be running until it is reaped.
    """
    child = os.fork()
    if not child:
        return
    ended, status = os.wait()
    while ended != child:
        ended, status = os.wait()
    os._exit(os.waitstatus_to_exitcode(status) & 0xFF)


def end_with_stdin() -> None:
    """Raise KeyboardInterrupt in this process when its stdin is closed."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    threading.Thread(target=_end_with_stdin, daemon=True).start()


def _end_with_stdin() -> None:
    sys.stdin.read()
    os.kill(os.getpid(), signal.SIGINT)
    threading.Event().wait(_END_WITHIN_S)
    os._exit(INTERRUPTED)
