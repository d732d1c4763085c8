"""Makes ``raftlog.stream`` in a deployed program wait until the previous version has stopped, and report its
progress (``raftlog.client.work.gate``).
"""

import weakref
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate

from raftlog.client.work import gate
from raftlog.client.work.gate import GatedLoop, Progress
from raftlog.client.work.protocol import LoopId


class StreamGate:
    """A stream's place at the gate. The stream is held weakly, because a program ends it by dropping it.

    Args:
        stop: The stream's bound method ``stop``.
    """

    def __init__(self, group: str, topics: Sequence[str], stop: Callable[[], None]) -> None:
        self._id = LoopId("stream", group, tuple(topics))
        self._is_stopped: Callable[[], bool] = lambda: False
        # When the stream is garbage-collected, report that its loop has ended. Count that as a successful
        # finish only if the stream had been stopped. Otherwise the user's ``for`` loop may have ended with an
        # exception.
        self._stop = weakref.WeakMethod(stop, lambda _: self._end(is_finished=self._is_stopped()))
        self._gated: GatedLoop | None = None
        self._succeeded = self._in_batch = self._dead_letters = self._idle_checks = 0

    @property
    def has_succeeded(self) -> bool:
        """Whether the user's program has finished processing at least one batch that contained a record."""
        return self._succeeded > 0

    def wait(self, is_stopped: Callable[[], bool]) -> bool:
        """Wait at the gate, unless the stream is already running. Return whether it had to join the gate."""
        if self._gated is not None and self._gated.state not in ("ended", "failed"):
            return False
        self._succeeded = self._in_batch = self._dead_letters = self._idle_checks = 0
        self._is_stopped = is_stopped
        self._gated = gate.join(self._id, self._stop_stream, self._progress)
        if self._gated is not None:
            self._gated.end_with_this_thread()
            self._gated.wait(is_stopped)
        return True

    def _stop_stream(self) -> None:
        if (stop := self._stop()) is not None:
            stop()

    def _progress(self) -> Progress:
        dead = self._dead_letters
        error = "records do not match the schema of the stream" if dead else None
        return Progress(self._succeeded, dead, dead, error, idle_checks=self._idle_checks)

    def note_idle(self) -> None:
        """Record that the stream has no records for the program, so that the deployment does not count as
        stalled.
        """
        self._idle_checks += 1

    def note_batch(self, offsets: int, dead_letters: int, row_counts: Iterable[int]) -> None:
        """Remember the size of the batch that the user's program is about to receive.

        The batch's records count as succeeded once the batch is committed.

        Args:
            offsets: How many offsets the batch covers, including transaction markers and aborted records.
            dead_letters: How many of the batch's records do not match the schema.
            row_counts: Lazily reads the batch, and yields the number of rows in each piece. Reading is
                expensive, so it is done only until the first record has succeeded. That first success decides
                whether a deploy is confirmed, and whether the old version may be restarted.
        """
        self._dead_letters += dead_letters
        has_rows = self.has_succeeded or any(rows > dead_letters for rows in accumulate(row_counts))
        self._in_batch = max(offsets - dead_letters, 0) if has_rows else 0

    def note_committed(self) -> None:
        """Count the records of the current batch as succeeded, now that the batch has been committed."""
        self._succeeded += self._in_batch
        self._in_batch = 0

    def end(self, error: BaseException, *, is_bounded: bool) -> None:
        """Record that the stream is ending with this exception, which the user's ``for`` loop is about to
        receive.

        Args:
            is_bounded: Whether the user's loop treats StopIteration as the end of its input.
        """
        if self._gated is None:
            return
        if isinstance(error, StopIteration):
            self._end(is_finished=True)
            if is_bounded:
                self._gated.exit_if_stopped()
        elif isinstance(error, Exception):
            self._gated.end(error)
            self._gated.note_retrieved()
        else:
            self._end(is_finished=False)

    def _end(self, *, is_finished: bool) -> None:
        if self._gated is not None:
            self._gated.end(is_finished=is_finished)
