"""The base class of blocking and asynchronous handles, which tracks whether a handle may still be used."""

import logging
import os
import socket
import sys
import uuid
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from types import TracebackType
from typing import Final, Never

from raftlog.client.cluster.user_calls import note_call
from raftlog.errors import Closed, NotPicklable, TiedToProcess, UseAfterFork

log = logging.getLogger("raftlog.client")

_NAMES_MAX: Final = 5
_client_ids: dict[int, str] = {}


def process_client_id() -> str:
    """Return the client id that identifies this process in the brokers' logs: ``host:pid:random``."""
    pid = os.getpid()
    client_id = _client_ids.get(pid)
    if client_id is None:
        client_id = _client_ids[pid] = f"{socket.gethostname()}:{pid}:{uuid.uuid4().hex[:6]}"
    return client_id


class Handle:
    """Base class of producers, consumers and similar objects that only work in the process that created
    them.
    """

    def __init__(self, kind: str) -> None:
        self._kind = kind
        self._pid = os.getpid()
        self._closed = False
        self._usable = True
        """True if the handle is neither closed nor inherited through a fork. Hot paths check only this
        flag.
        """
        _handles.add(self)

    @property
    def closed(self) -> bool:
        """Whether the handle was closed."""
        return self._closed

    def _check_open(self) -> None:
        if self._usable:
            note_call()
            return
        self._check_process()
        raise Closed(f"the {self._kind} is closed")

    def _check_process(self) -> None:
        if self._pid != os.getpid():
            raise UseAfterFork(
                f"this {self._kind} belongs to process {self._pid}, from which this one was forked"
            )

    def _is_of_this_process(self) -> bool:
        return self._pid == os.getpid()

    def _begin_close(self) -> bool:
        """Mark the handle as closed. Return False if it was already closed or belongs to the parent
        process.
        """
        if not self._usable:
            return False
        self._closed = True
        self._usable = False
        return True

    def __reduce__(self) -> Never:
        raise not_picklable(
            f"a {self._kind.capitalize()}", f"the Log instead, and call log.{self._kind}(…) where it is used"
        )

    def __repr__(self) -> str:
        where = "raftlog.aio" if ".aio" in type(self).__module__ else "raftlog"
        return f"<{where}.{type(self).__name__}{self._about()}{' (closed)' if self._closed else ''}>"

    def _about(self) -> str:
        """Return the details that ``repr`` shows after the class name."""
        return ""


_handles: weakref.WeakSet[Handle] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for handle in _handles:
        handle._usable = False


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)


def not_picklable(what: str, instead: str) -> NotPicklable | TiedToProcess:
    """Build the error that a handle's ``__reduce__`` raises. It says what to pass to the other process
    instead.
    """
    # Find the Python code that started the pickling. It is the frame above __reduce__, because the C pickler
    # has no frame of its own.
    pickler = sys._getframe(1).f_back
    is_ray = pickler is not None and pickler.f_globals.get("__name__", "").startswith("ray.")
    error_type = TiedToProcess if is_ray else NotPicklable
    return error_type(f"{what} is tied to its process: pass {instead}")


def listed(names: Sequence[str]) -> str:
    """Format a list of names for a ``repr``, such as "a, b, c, d, e and 3 more"."""
    more = f" and {len(names) - _NAMES_MAX} more" if len(names) > _NAMES_MAX else ""
    return ", ".join(names[:_NAMES_MAX]) + more


@contextmanager
def leaving(error: BaseException | None) -> Iterator[None]:
    """Wrap the ``close`` call in an ``__exit__`` method, so that its error cannot hide the block's own
    exception.

    If an exception ended the ``with`` block, an error from closing is only logged.

    Args:
        error: The exception that ended the block, if any.
    """
    try:
        yield
    except Exception as failure:  # re-raised, unless the block's own exception is propagating
        if error is None:
            raise
        if failure is not error:
            log.warning("closing after %r failed too: %r", error, failure)


class FirstError:
    """Collects errors while several handles are closed, so that one failure does not stop the rest.

    Example::

        first = FirstError()
        for handle in handles:
            with first:
                handle.close()
        first.reraise()
    """

    def __init__(self) -> None:
        self._error: Exception | None = None

    def __enter__(self) -> None:
        pass

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        if not isinstance(error, Exception):
            return False
        if self._error is None:
            self._error = error
        else:
            log.warning("closing failed again, after %r: %r", self._error, error)
        return True

    def reraise(self) -> None:
        """Raise the first error, if there was any. Later ones were logged."""
        if self._error is not None:
            raise self._error
