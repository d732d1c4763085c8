"""Python processes that each run a function. They start within milliseconds, because they are forked from a
process that has already imported everything.
"""

import contextlib
import ctypes
import multiprocessing.forkserver
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

_DEATH_SIGNAL: Final = 1
"""PR_SET_PDEATHSIG (sys/prctl.h)."""
_CONTEXT: Final = multiprocessing.get_context("forkserver")
_IMPORTED: Final = (
    "tests.published.cases",
    "tests.published.cluster",
    "tests.published.keyed_clients",
    "tests.published.plain_clients",
    "tests.published.transaction_clients",
)


def import_before(*modules: str) -> None:
    """Add modules for the fork server to preload. Call this before the first process is started."""
    _CONTEXT.set_forkserver_preload([*_IMPORTED, *modules])


def leave_session() -> None:
    """Move this process to a different session from the processes that it starts.

    Linux divides CPU time among sessions. Without a session of its own, this process would compete with
    dozens of clients for one session's CPU time. The caller must not be a process group leader.
    """
    multiprocessing.forkserver.ensure_running()
    os.setsid()


class Process:
    """A process that runs ``function(*arguments)``, and uses the return value as its exit code.

    Args:
        log: The file that receives the process's output.
    """

    def __init__(self, log: Path, function: Callable[..., int], *arguments: Any) -> None:
        self._process = _CONTEXT.Process(target=_run, args=(log, function, arguments))
        self._process.start()
        assert self._process.pid is not None
        self.pid: Final[int] = self._process.pid

    @property
    def runs(self) -> bool:
        return self._process.exitcode is None

    @property
    def exit_code(self) -> int | None:
        """The exit code, or None while the process is running."""
        return self._process.exitcode

    def wait(self, timeout: float | None = None) -> bool:
        """Wait for the process to exit, and return whether it did so in time."""
        self._process.join(timeout)
        return not self.runs

    def send_signal(self, sig: signal.Signals) -> None:
        # The fork server collects a process that has exited, and reports that only afterwards. In between,
        # the process seems to run, but is gone.
        with contextlib.suppress(ProcessLookupError):
            if self.runs:
                os.kill(self.pid, sig)

    def kill(self) -> None:
        """Kill the process, and wait until it is gone."""
        self._process.kill()
        self._process.join()


def _as_json(value: object) -> object:
    return str(value) if isinstance(value, Path) else vars(value)


def _run(log: Path, function: Callable[..., int], arguments: tuple[Any, ...]) -> None:
    ctypes.CDLL(None).prctl(_DEATH_SIGNAL, signal.SIGKILL)  # Die together with the fork server.
    # Close this child's inherited copy of the fork server's keep-alive pipe. The server exits only when all
    # copies are closed, so this one would keep it running after the test has ended.
    server = multiprocessing.forkserver._forkserver
    os.close(server._forkserver_alive_fd)
    server._forkserver_alive_fd = None
    output = os.open(log, os.O_CREAT | os.O_WRONLY | os.O_APPEND, 0o644)
    for stream in (1, 2):
        os.dup2(output, stream)
    sys.exit(function(*arguments))
