"""Gives ``raftlog work`` a new process when all its calls keep failing.

The command executes itself again. It keeps its process id and its standard streams, so a shell, systemd or
Kubernetes notices nothing, and their signals still arrive.
"""

import logging
import multiprocessing
import os
import random
import signal
import sys
import time
from contextlib import suppress
from typing import Final, NoReturn

import msgspec

from raftlog.client.work.dead_letters import format_error
from raftlog.client.work.failure_streak import GIVE_UP_S, StreakHistory
from raftlog.util.backoff import FIRST_TASK_DELAY_S, backoff_s

log = logging.getLogger("raftlog.client")

_VARIABLE: Final = "_RAFTLOG_WORKER_HISTORY"
_CHILD_EXIT_S: Final = 1.0


class _Inheritance(msgspec.Struct, frozen=True):
    """What a process passes to its replacement."""

    history: StreakHistory
    at: float
    """When the history was taken, by the monotonic clock, which continues in the new process."""
    failed_starts: int = 0


class ProcessRenewal:
    """Remembers how this process was started. Create it before any of the user's code has run."""

    is_possible: Final = os.name == "posix"
    """Whether a process can be replaced in place. On Windows, the new process would get another id."""

    def __init__(self) -> None:
        inherited = os.environ.pop(_VARIABLE, None)
        self._inherited = None if inherited is None else msgspec.json.decode(inherited, type=_Inheritance)
        self._environment = dict(os.environ)
        self._directory = os.getcwd()
        self._descriptors = _inheritable_descriptors()

    @property
    def history(self) -> StreakHistory | None:
        """The failures of the process that this one replaces, or None if it is the first."""
        inherited = self._inherited
        return None if inherited is None else inherited.history.aged(time.monotonic() - inherited.at)

    def accept_sigterm(self) -> None:
        """Deliver a SIGTERM that has arrived during the replacement. Its handler must be installed."""
        if self._inherited is not None:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])

    def retry_start(self, error: Exception, *, until_end: bool) -> None:
        """Replace a replacement that cannot start, after a backoff. Return if the error is final instead.

        The outage that has failed the calls may also fail an import or a constructor.
        """
        history = self.history
        if self._inherited is None or history is None:
            return
        if until_end and (history.failing_s or 0.0) >= GIVE_UP_S:
            return
        failed_starts = self._inherited.failed_starts + 1
        log.warning("the worker's new process cannot start, and will be replaced: %s", format_error(error))
        inheritance = _Inheritance(history, time.monotonic(), failed_starts)
        time.sleep(backoff_s(failed_starts, FIRST_TASK_DELAY_S, random.Random()))
        self._execute(inheritance)

    def replace(self, history: StreakHistory) -> NoReturn:
        """Run the command again in place of this process."""
        self._execute(_Inheritance(history, time.monotonic()))

    def _execute(self, inheritance: _Inheritance) -> NoReturn:
        # Children would outlive the program that has started them, and may hold the GPU's memory.
        for child in multiprocessing.active_children():
            child.kill()
            child.join(_CHILD_EXIT_S)
        # Libraries that are not written in Python leave their connections and devices open across exec.
        for descriptor in _inheritable_descriptors() - self._descriptors:
            with suppress(OSError):  # Another thread has closed it.
                os.set_inheritable(descriptor, False)
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError):  # The stream is closed.
                stream.flush()

        os.chdir(self._directory)
        environment = self._environment | {_VARIABLE: msgspec.json.encode(inheritance).decode()}
        # The new process has no handler at first. A blocked signal stays pending until it has one.
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)


def _inheritable_descriptors() -> set[int]:
    descriptors = set()
    with suppress(FileNotFoundError):
        for descriptor in map(int, os.listdir("/dev/fd")):
            with suppress(OSError):  # The listing's own descriptor is closed by now.
                if os.get_inheritable(descriptor):
                    descriptors.add(descriptor)
    return descriptors
