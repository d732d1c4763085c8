"""Runs processes in their own network, mount and PID namespaces, so that all of them end with the first
one.
"""

from __future__ import annotations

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


# -- outside -------------------------------------------------------------------------------------------------


def run_inside(module: str, *arguments: object, isolated: bool = True) -> int:
    """Run a module as the first process of its namespaces, and wait for its end. If this process is
    interrupted or killed, the module is, too.

    Args:
        isolated: otherwise it gets no namespaces, which only root can make.

    Returns:
        Its exit code.
    """
    namespaces = ["unshare", *NAMESPACES] if isolated else []
    command = [*namespaces, sys.executable, "-m", module, *map(str, arguments)]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, cwd=ROOT, start_new_session=True)
    try:
        return process.wait()
    except BaseException:  # raised again: it ends first
        assert process.stdin is not None
        process.stdin.close()
        try:
            process.wait(_END_WITHIN_S + 10)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        raise


# -- inside --------------------------------------------------------------------------------------------------


def prepare() -> None:
    """Room for the names of networks and for notes in memory, and disks that brokers with mounts of their own
    see, too."""
    for folder in ("/run", "/dev/shm"):
        run("mount", "-t", "tmpfs", "none", folder)
    Path("/run/netns").mkdir()
    run("mount", "--make-rshared", "/")


def leave_orphans_here() -> None:
    """Go on in a child. Processes whose parents have ended become children of the first one of the
    namespaces. It only waits for their ends, because they seem to run until somebody does."""
    child = os.fork()
    if not child:
        return
    ended, status = os.wait()
    while ended != child:
        ended, status = os.wait()
    os._exit(os.waitstatus_to_exitcode(status) & 0xFF)


def end_with_stdin() -> None:
    """From now on the end of stdin interrupts this process."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    threading.Thread(target=_end_with_stdin, daemon=True).start()


def _end_with_stdin() -> None:
    sys.stdin.read()
    os.kill(os.getpid(), signal.SIGINT)
    threading.Event().wait(_END_WITHIN_S)
    os._exit(INTERRUPTED)
