"""Ties each call of a producer to the period in which it began.

A call can outlive its transaction: it may wait for a topic's lookup or for buffer space, or its thread may be
slow, while another task or thread ends the transaction and begins the next one. Every transaction therefore
has a *gate* of its own. A call reads the gate once, when it begins, and passes it on with its records::

                    the commit begins                    the earlier calls have ended
    accepts calls  ------------------>  accepts only the  ---------------------------->  closed
          |                             earlier calls' records                             ^
          +------------------------ the transaction fails, or is aborted ------------------+

A gate never opens again. A producer without transactions has a single gate, which closes with the producer.
"""

from collections.abc import Callable
from types import TracebackType
from typing import Final, Self, TypeAlias

from raftlog.client.cluster.waiting import Waiters
from raftlog.errors import InvalidTransaction, RaftlogError

BuildError: TypeAlias = Callable[[], RaftlogError]


class Gate:
    """One period during which a producer accepts records.

    Only the event loop changes the gate's state. Other threads read it, and add their calls to ``calls``.

    Args:
        call_soon: Runs a function on the producer's event loop. Any thread may call it.
    """

    __slots__ = ("_call_soon", "calls", "changed", "failure", "is_between_transactions", "is_open", "refusal")

    def __init__(self, call_soon: Callable[[Callable[[], None]], None]) -> None:
        self._call_soon = call_soon
        self.refusal: BuildError | None = None
        """Builds the error for a call that the gate rejects. It is None while new calls may begin."""
        self.is_open = True
        """True while the calls that have already begun may add records."""
        self.is_between_transactions = False
        """True if the gate stands for the time in which a transactional producer has no transaction.

        Such a gate is closed. A call may still begin there and look up its topic, and then belongs to the
        transaction that is open after the lookup.
        """
        self.calls: list[int | None] = []
        """One item for each running call: the id of the thread that it blocks, or None for a task."""
        self.failure: BaseException | None = None
        """The error that a call, or the committing thread, has raised while a commit was waiting."""
        self.changed = Waiters()
        """Woken on the loop when the gate closes, and when a call ends that a commit may be waiting for."""

    # -- any thread ------------------------------------------------------------------------------------------

    def error(self) -> RaftlogError:
        """Build the error for a call that the gate rejects."""
        assert self.refusal is not None, "a gate that rejects calls must have a reason"
        return self.refusal()

    def check_accepts_calls(self) -> None:
        """Raise an error unless a new call may begin."""
        if self.refusal is not None and not self.is_between_transactions:
            raise self.refusal()

    def check_open(self) -> None:
        """Raise an error unless a call that has already begun may still add to the transaction."""
        if not self.is_open:
            raise self.error()

    def note_failure(self, error: BaseException) -> None:
        """Remember that a running call has failed, if a commit may be waiting for it.

        An earlier failure does not prevent the commit, because the program may have handled the error.
        """
        if self.refusal is not None and self.is_open:
            self.failure = error

    def has_running_calls(self, committing_thread: int | None) -> bool:
        """Return whether a commit still has calls to wait for.

        If the committing thread is itself inside a call, the commit comes from a signal handler. That call
        cannot continue before the handler returns, so it does not count.
        """
        return any(thread is None or thread != committing_thread for thread in self.calls.copy())

    def interrupt_commit(self, error: BaseException, committing_thread: int) -> None:
        """Make a commit fail if it is still waiting for calls, because its thread has been interrupted.

        A program usually reacts to Ctrl-C by stopping its other threads, so their calls would end early, and
        the commit would continue in the background with only a part of their records.
        """
        if self.has_running_calls(committing_thread):
            self.failure = error
            self.wake_commit()

    def wake_commit(self) -> None:
        """Let a commit that waits for the running calls count them again."""
        if self.is_open:
            self._call_soon(self.changed.wake)

    # -- the loop --------------------------------------------------------------------------------------------

    def reject_new_calls(self, refusal: BuildError) -> None:
        """Reject calls that begin from now on, with the error that ``refusal`` builds."""
        self.refusal = refusal

    def close(self, refusal: BuildError) -> None:
        """Reject all calls and records, with the error that ``refusal`` builds."""
        self.refusal = refusal  # Set first, because a thread that finds the gate closed builds this error.
        self.is_open = False
        self.changed.wake()


def _not_begun() -> RaftlogError:
    return InvalidTransaction("this transaction has not begun")


NOT_BEGUN: Final = Gate(lambda function: None)
"""The closed gate of a Transaction that has not begun."""
NOT_BEGUN.close(_not_begun)


class RunningCall:
    """A call that a commit has to wait for. Creating the object begins the call, and :meth:`end` or leaving
    its ``with`` block ends it.

    Args:
        gate: The gate that was current when the program made the call.
        thread: The id of the thread that the call blocks, or None if it runs on the event loop.

    Raises:
        RaftlogError: The gate accepts no new calls.
    """

    __slots__ = ("_thread", "gate")

    def __init__(self, gate: Gate, thread: int | None = None) -> None:
        self.gate = gate
        self._thread = thread

        # A commit rejects new calls first, and counts the running ones afterwards. Taking the two steps in
        # the opposite order here ensures that a call is either rejected or waited for.
        gate.calls.append(thread)
        try:
            gate.check_accepts_calls()
        except BaseException:
            self.end(None)
            raise

    def join_transaction(self, current: Gate) -> None:
        """If the call began between two transactions, move it to the gate that is current now."""
        if self.gate.is_between_transactions:
            moved = RunningCall(current, self._thread)
            self.end(None)
            self.gate = moved.gate

    def end(self, error: BaseException | None) -> None:
        """End the call, which has failed if ``error`` is not None."""
        gate = self.gate
        if error is not None:
            gate.note_failure(error)
        gate.calls.remove(self._thread)
        if gate.refusal is not None:
            gate.wake_commit()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.end(error)
