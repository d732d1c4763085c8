"""The interface of all ``log.process`` handles, wherever their workers run, and helpers that report how a
worker ended.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
from abc import ABC, abstractmethod
from types import TracebackType
from typing import Final, Self

from raftlog.client.cluster.handle import leaving
from raftlog.client.work.work import ProcessStats
from raftlog.compat.former_paths import pickled_under_original_path, register_original_path
from raftlog.errors import RequestTimeout
from raftlog.util.visible import redact_secrets

log = logging.getLogger("raftlog.client")

STOP_S: Final = 30.0


@pickled_under_original_path
class Processing(ABC):
    """A handle for the background workers of ``log.process``, which run in this process or in Ray actors.
    Leaving its ``with`` block stops them.
    """

    @property
    @abstractmethod
    def stats(self) -> ProcessStats:
        """The combined counters of all workers so far."""

    @abstractmethod
    def done(self) -> bool:
        """Return whether all workers have ended."""

    @abstractmethod
    def wait(self, timeout: float | None = None) -> ProcessStats:
        """Block until all workers have ended.

        With ``until``, a terminal shows a progress bar.

        Actors that die are replaced. If a worker and 10 + ``retries`` replacements in a row die within two
        minutes each, without a successful record, this method raises ProcessingFailed. If workers exit
        because of ``failures_max``, it raises after ten such replacements. A worker also exits when 256 of
        its threads hang beyond ``time_limit``.

        If the constructor or the ``runtime_env`` fails before any worker has loaded, this method raises that
        error. Later, the worker is restarted with a backoff of up to 30 seconds, and a call with ``until``
        gives up after a minute without any worker.

        Args:
            timeout: seconds to wait, or None to wait indefinitely.

        Raises:
            RequestTimeout: the workers have not ended in time. They keep running.
            RaftlogError: the error that ended a worker.
        """

    @abstractmethod
    def stop(self, timeout: float | None = STOP_S) -> ProcessStats:
        """Stop each worker after it finishes its current batch.

        Args:
            timeout: seconds to wait for the workers. After that they are cancelled, and other members of the
                group process their batches again.

        Raises:
            RequestTimeout: the workers did not stop in time and were cancelled.
            RaftlogError: the error that ended a worker.
        """

    def close(self) -> None:
        """Stop the workers, and log any error instead of raising it. Closing the Log calls this method."""
        try:
            self.stop()
        except Exception as failure:  # noqa: BLE001  the user's function may have raised anything
            log_failure(failure)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with leaving(error):
            self.stop()


def outcome(
    run: asyncio.Task[ProcessStats] | concurrent.futures.Future[ProcessStats], timeout: float | None
) -> ProcessStats:
    """Return a worker's final counters, or raise the error that ended it.

    Args:
        run: the task or future that runs the worker.
        timeout: how long the caller has waited, in seconds, for the error message.

    Raises:
        RequestTimeout: the worker is still running, or was cancelled.
        RaftlogError: the error that ended the worker.
    """
    if run.cancelled():
        raise RequestTimeout("log.process was cancelled before it finished", indeterminate=False)
    if not run.done():
        raise not_ended(timeout)
    return run.result()


def not_ended(timeout: float | None) -> RequestTimeout:
    """Build the error for workers that are still running after ``timeout`` seconds."""
    return RequestTimeout(f"log.process has not ended within {timeout} s", indeterminate=False)


def log_failure(failure: Exception) -> None:
    """Log the error that ended a worker, where it cannot be raised."""
    log.warning("log.process ended with an error: %s", redact_secrets(repr(failure)))


register_original_path(__name__)
