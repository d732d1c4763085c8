"""Which tasks of a queue have to wait for others of the same key.

The tasks of a key stand in a line, in the order of the log. Only the first one may be given out. If they have
an order, it stays the first until its end is committed; if they only have a rate, until it is given out. A
task in a line takes eight bytes, so one key may have millions. Tasks without a key wait for nobody.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable
from typing import Final

from raftlog.record.runs import Runs

_BEGUN_MIN: Final = 1_000
"""Of so many keys it is remembered when their last task began, even if that is long ago."""


class _Line:
    """The tasks of one key behind the first one."""

    __slots__ = ("at", "first", "offsets")

    def __init__(self, first: int) -> None:
        self.first = first
        self.offsets = array("q")
        self.at = 0
        """How many of them have left."""

    def pop(self) -> int | None:
        """Remove the next one, and return it."""
        if self.at == len(self.offsets):
            return None
        offset = self.offsets[self.at]
        self.at += 1
        if 2 * self.at > len(self.offsets):
            del self.offsets[: self.at]
            self.at = 0
        return offset


class KeyOrder:
    """The lines of one queue in one partition.

    Args:
        is_ordered: a task waits for the end of the one before it.

    Attributes:
        behind: the tasks that wait for another one.
    """

    __slots__ = ("_begun", "_begun_max", "_keys", "_lines", "behind", "is_ordered")

    def __init__(self, *, is_ordered: bool) -> None:
        self.is_ordered: Final = is_ordered
        self.behind: Final = Runs()
        self._lines: dict[bytes, _Line] = {}
        self._keys: dict[int, bytes] = {}
        """Of the tasks that have been first, and are not finished."""
        self._begun: dict[bytes, float] = {}
        """When a task of each key was last given out."""
        self._begun_max = _BEGUN_MIN

    def add(self, tasks: Iterable[tuple[int, bytes]]) -> None:
        """Tasks that are not finished join their lines. Offsets come in ascending order."""
        lines, behind = self._lines, []
        for offset, key in tasks:
            line = lines.get(key)
            if line is None:
                lines[key], self._keys[offset] = _Line(offset), key
            else:
                line.offsets.append(offset)
                behind.append(offset)
        self.behind.update(Runs.of(behind))

    def finish(self, tasks: Runs) -> Runs:
        """These tasks are finished. Returns those that are the first of their lines now."""
        self.behind.subtract(tasks)
        following = [self._leave(self._keys.pop(offset), offset) for offset in tasks.among(self._keys)]
        return Runs.of(sorted(each for each in following if each is not None))

    def begin(self, tasks: Runs, now_ms: int, interval_ms: float) -> tuple[dict[int, int], Runs]:
        """These tasks are to be given out, one of a key in each interval.

        Returns:
            Offset -> until when it has to wait instead; and the tasks that are the first of their lines now.
        """
        early: dict[int, int] = {}
        following: list[int | None] = []
        for offset in tasks.among(self._keys):
            key = self._keys[offset]
            if interval_ms:
                last_ms = self._begun.get(key)
                if last_ms is not None and last_ms + interval_ms > now_ms:
                    early[offset] = int(last_ms + interval_ms) + 1
                    continue
                self._begun[key] = now_ms
            if not self.is_ordered:
                following.append(self._leave(key, offset))
        if len(self._begun) > self._begun_max:
            self._begun = {key: each for key, each in self._begun.items() if each + interval_ms > now_ms}
            self._begun_max = 2 * len(self._begun) + _BEGUN_MIN
        return early, Runs.of(sorted(each for each in following if each is not None))

    def _leave(self, key: bytes, offset: int) -> int | None:
        """If a task is the first of its line, the next one takes its place. Returns that."""
        line = self._lines.get(key)
        if line is None or line.first != offset:
            return None
        while (following := line.pop()) is not None:
            if following in self.behind:  # else it was cancelled
                self.behind.remove(following, following + 1)
                line.first, self._keys[following] = following, key
                return following
        del self._lines[key]
        return None
