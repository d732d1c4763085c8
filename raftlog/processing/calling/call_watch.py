"""Lets the event loop see which call of the user's function is running, for how long, and give up on it."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec

from raftlog.client.work.runner import Convert, Raised, await_guarded, call_guarded, exit_as_failure


class CallTotals(msgspec.Struct):
    """A number of calls, with the sum of their records and of their durations."""

    calls: int = 0
    records: int = 0
    seconds: float = 0.0


class CallWatch:
    """Follows a series of calls that one thread or asyncio task makes, one after another.

    The function's thread enters each call in ``_running_call``, and removes it when the call returns. To
    abandon a call, the event loop removes it first. Removing a key from a dict is atomic, so exactly one of
    the two succeeds, and the thread of an abandoned call neither delivers a result nor makes further calls.

    Args:
        now: the event loop's time.
    """

    def __init__(self, now: float) -> None:
        self.results: Final[deque[Any]] = deque()
        """The result of each call that has ended. Only the last one can be a ``Raised``."""
        self.started_at: Final = now
        self.call_seen_at = now
        """When the event loop first saw the call that is running."""
        self.future: asyncio.Future[Any] | None = None
        """Ends with the series of calls."""
        self.collect_results: Callable[[], None] | None = None
        """Called from time to time, to take the results so far."""
        self.abandon_reason: Raised | None = None
        """The reason why a call was abandoned, if one was."""
        self.batch_size = 1
        """The number of records in each call."""
        self.bulk_count = 0
        """The number of records and timers of a stateful step, which may handle many without a call."""

        # Calls are numbered from 1. ``_running_call`` maps the number of the running call to its argument,
        # and ``_latest_call_number`` is the number of the latest call. ``_observed_call_number`` starts at 1,
        # so that the first call is timed from ``now``.
        self._running_call: dict[int, Any] = {}
        self._latest_call_number = 0
        self._observed_call_number = 1
        """The number of the running call when the event loop last observed it."""
        self._is_stopped = False

    # -- on the function's thread ----------------------------------------------------------------------------

    def call(self, function: Callable[[Any], Any], argument: Any, convert: Convert) -> Any:
        """Make one call, and return its result or a ``Raised``. Return None if the call was abandoned."""
        number = self._latest_call_number = self._latest_call_number + 1
        self._running_call[number] = argument
        result = None if self._is_stopped else call_guarded(function, argument, convert)
        was_abandoned = self._running_call.pop(number, None) is None
        return None if was_abandoned else result

    def call_each(self, function: Callable[[Any], Any], arguments: Iterable[Any], convert: Convert) -> None:
        """Call the function for each argument until a call fails, and append the outcomes to ``results``."""
        # This repeats the lines of call(), because a method call would add a tenth to a cheap function.
        running = self._running_call
        append = self.results.append
        for argument in arguments:
            if self._is_stopped:
                return

            number = self._latest_call_number = self._latest_call_number + 1
            running[number] = argument
            result = call_guarded(function, argument, convert)
            if running.pop(number, None) is None:  # The event loop has abandoned the call.
                return

            append(result)
            if type(result) is Raised:
                return

    async def await_each(
        self, function: Callable[[Any], Any], arguments: Iterable[Any], convert: Convert
    ) -> None:
        """Await the function for each argument until a call fails, and append the outcomes to ``results``.

        This is the version of :meth:`call_each` for a function that may be asynchronous. A failure is
        appended as a ``Raised``.
        """

        own_task = asyncio.current_task()
        for argument in arguments:
            if self._is_stopped:
                return

            # Register the call, so that the event loop can observe it, and can abandon it by removing the
            # entry.
            number = self._latest_call_number = self._latest_call_number + 1
            self._running_call[number] = argument
            try:
                result = await await_guarded(function, argument, convert)
            except GeneratorExit as error:
                # If the function awaits a future that holds a GeneratorExit, Python raises it here, in the
                # task's outermost coroutine. That counts as a failed call, unless the task itself is being
                # closed.
                result = exit_as_failure(error, own_task)

            if self._running_call.pop(number, None) is None:  # The event loop has abandoned the call.
                return
            self.results.append(result)
            if type(result) is Raised:
                return

    # -- on the event loop -----------------------------------------------------------------------------------

    def observe(self, now: float) -> Any:
        """Update ``call_seen_at``, and return the argument of the running call, or None if no call is
        running.
        """
        # At most one call is running. Copy the dict, because the function's thread may change it meanwhile.
        for number, argument in self._running_call.copy().items():
            if number != self._observed_call_number:
                self._observed_call_number = number
                self.call_seen_at = now
            return argument
        self.call_seen_at = now
        return None

    def add_to(self, totals: CallTotals, ended_at: float | None = None) -> None:
        """Add the calls that have ended. Without ``ended_at``, use the latest :meth:`observe`."""
        if ended_at is None:
            count = self._observed_call_number - 1
            ended_at = self.call_seen_at
        else:
            count = max(self._latest_call_number, self.bulk_count)
        if count:
            totals.calls += count
            totals.records += count * self.batch_size
            totals.seconds += ended_at - self.started_at

    def abandon(self, error: BaseException) -> None:
        """Make the call that was observed last fail with this error, unless it has ended in the meantime."""
        if self._running_call.pop(self._observed_call_number, None) is not None:
            self.abandon_reason = Raised(error)
            self.results.append(self.abandon_reason)
            self.stop()

    def stop(self) -> None:
        """Prevent further calls, and cancel the running one if it is asynchronous."""
        self._is_stopped = True
        if self.future is not None:
            self.future.cancel()
