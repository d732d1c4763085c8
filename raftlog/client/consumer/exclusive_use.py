"""Ensures that only one thread or task uses a consumer at a time.

The current owner is recorded with plain assignments, and cleared in a ``finally`` block that makes no
function calls. An exception from a signal handler can therefore never leave a stale owner behind (see
``assignment`` on interrupts).
"""

import threading
import weakref
from typing import Any, Protocol

from raftlog.client.consumer.assignment import Assignment
from raftlog.errors import ConcurrentUse


class UsedBy(Protocol):
    """An iterator, which keeps ownership of the consumer between records."""

    user: Any


class ExclusiveUse:
    """Rejects calls from a second thread or task while the first is inside a call.

    Example::

        is_reentrant = use.user == me
        try:
            use.enter(me)
            ...
        finally:  # no function calls here
            if not is_reentrant and use.user == me:
                use.user = None
    """

    __slots__ = ("_lock", "iteration", "user")

    def __init__(self) -> None:
        # In Python 3.14, entering a ``with`` block is a call, after which a signal handler may run. If that
        # handler closes or commits, it needs the lock that its own thread already holds.
        self._lock = threading.RLock()
        self.user: Any = None
        """The thread id or task that is currently inside a call, or None if there is none."""
        self.iteration: weakref.ref[Any] | None = None
        """A weak reference to the most recent iterator, unless it has finished."""

    def enter(self, me: object) -> None:
        """Claim the consumer for a thread or task at the start of a call.

        Raises:
            ConcurrentUse: Another thread or task is inside a call.
        """
        # The block makes no function calls, so no signal handler can run between its lines.
        with self._lock:
            if self.user is None:
                self.user = me
                return
        if self.user != me:
            raise ConcurrentUse(
                "a consumer can be used by only one thread or task at a time: give each its own consumer"
            )

    def present_iteration(self) -> UsedBy | None:
        """Return the most recent iterator, or None if it has finished or was garbage-collected."""
        return None if self.iteration is None else self.iteration()


def restore_after_interrupt(
    assignment: Assignment, *, is_reentrant: bool, while_taking: bool = False
) -> None:
    """Rewind the records that the previous call took, if it was interrupted. Call this at the start of each
    call.

    Args:
        is_reentrant: Whether this call is nested in another, because a callback or a signal handler makes it.
        while_taking: Whether a signal handler may make this call while the outer call is taking records.

    Raises:
        ConcurrentUse: The outer call is taking records, and ``while_taking`` is False.
    """
    if assignment.positions_before_take is None:
        return
    if not is_reentrant:
        assignment.restore_positions()
    elif not while_taking:
        raise ConcurrentUse(
            "a signal handler interrupted this consumer while it was taking records: the handler may "
            "commit or close it, but other calls must wait until the interrupted call has returned"
        )
