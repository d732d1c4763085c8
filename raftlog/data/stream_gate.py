"""Makes ``raftlog.stream`` wait at the gate of a deployment (``raftlog.deployment.gate``)."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence

from raftlog.data.spans import Offsets
from raftlog.deployment import gate
from raftlog.deployment.gate import GatedLoop, Progress
from raftlog.deployment.protocol import LoopId
from raftlog.record.gap import offsets_between


class StreamGate:
    """A stream's place at the gate. The stream is held weakly, because a program ends it by dropping it.

    Args:
        stop: The stream's bound method ``stop``.
    """

    def __init__(self, group: str, topics: Sequence[str], stop: Callable[[], None]) -> None:
        self._id = LoopId("stream", group, tuple(topics))
        self._stop = weakref.WeakMethod(stop, lambda _: self.end())
        self._gated: GatedLoop | None = None
        self._offsets = 0
        self._dead_letters = 0

    def wait(self, is_stopped: Callable[[], bool]) -> bool:
        """Wait at the gate, unless the stream is already running. Return whether it had to join the gate."""
        if self._gated is not None and self._gated.state != "ended":
            return False
        self._offsets = self._dead_letters = 0
        self._gated = gate.join(self._id, self._stop_stream, self._progress)
        if self._gated is not None:
            self._gated.wait(is_stopped)
        return True

    def _stop_stream(self) -> None:
        if (stop := self._stop()) is not None:
            stop()

    def _progress(self) -> Progress:
        dead = self._dead_letters
        error = "records do not match the schema of the stream" if dead else None
        return Progress(max(self._offsets - dead, 0), dead, dead, error)

    def note_committed(self, offsets: Offsets) -> None:
        """Count a batch that the program has finished."""
        self._offsets += sum(offsets_between(offsets.starts[name], end) for name, end in offsets.items())

    def note_dead_letters(self, count: int) -> None:
        """Count records that do not match the schema."""
        self._dead_letters += count

    def end(self, *, expects_end: bool = False) -> None:
        """Note that the iteration has ended.

        Args:
            expects_end: Whether the program will assume that the stream has reached the end of its input.
        """
        if self._gated is not None:
            self._gated.end()
            if expects_end:
                self._gated.exit_if_stopped()
