"""Which tasks of a queue have to wait for others of the same key.

The tasks of a key stand in a line. Only the first one may be given out. If they have an order, it stays the
first until its end is committed. If they only have a rate, it stays until it is given out; then each priority
has its own line, and a task that is delayed, or has failed, joins it only if it finds that it has to wait. A
task in a line takes eight bytes, so one key may have millions. Tasks without a key wait for nobody.
"""

from __future__ import annotations

import math
from array import array
from collections.abc import Iterable, Mapping
from typing import Final, TypeAlias

from raftlog.record.runs import Runs

LineName: TypeAlias = tuple[bytes, int]
"""A key and a priority."""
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

    __slots__ = ("_begun", "_begun_max", "_lines", "_names", "behind", "is_ordered")

    def __init__(self, *, is_ordered: bool) -> None:
        self.is_ordered: Final = is_ordered
        self.behind: Final = Runs()
        self._lines: dict[LineName, _Line] = {}
        self._names: dict[int, LineName] = {}
        """Of the tasks that are not behind another one, and not finished."""
        self._begun: dict[bytes, float] = {}
        """When a task of each key was last given out."""
        self._begun_max = _BEGUN_MIN

    def add(self, tasks: Iterable[tuple[int, bytes]], priorities: Mapping[int, int], aside: Runs) -> None:
        """Tasks that are not finished join their lines, in this order.

        Args:
            tasks: offset and key.
            priorities: of those that have one.
            aside: tasks that could not be given out now anyway.
        """
        behind = []
        for offset, key in tasks:
            name = key, 0 if self.is_ordered else priorities.get(offset, 0)
            if not self.is_ordered and offset in aside:
                self._names[offset] = name
            elif self._join(name, offset):
                behind.append(offset)
        self.behind.update(Runs.of(behind))

    def _join(self, name: LineName, offset: int) -> bool:
        """Let a task join a line. Returns whether it is behind another one."""
        line = self._lines.get(name)
        if line is None:
            self._lines[name], self._names[offset] = _Line(offset), name
        elif line.first != offset:
            line.offsets.append(offset)
            self._names.pop(offset, None)
            return True
        return False

    def finish(self, tasks: Runs) -> Runs:
        """These tasks are finished. Returns those that are the first of their lines now."""
        self.behind.subtract(tasks)
        following = [self._leave(self._names.pop(offset), offset) for offset in tasks.among(self._names)]
        return Runs.of(sorted(each for each in following if each is not None))

    def begin(self, tasks: Runs, now_ms: int, interval_ms: float) -> dict[int, int]:
        """These tasks are to be given out, one of a key in each interval.

        Returns:
            Offset -> from when on it may begin: for those of them that have to wait, and for the tasks that
            are the first of their lines now.
        """
        times: dict[int, int] = {}
        for offset in tasks.among(self._names):
            name = self._names[offset]
            last_ms = self._begun.get(name[0]) if interval_ms else None
            if last_ms is not None and last_ms + interval_ms > now_ms:
                is_behind = self._join(name, offset)
                times[offset] = now_ms if is_behind else math.ceil(last_ms + interval_ms)
                self.behind.add(offset, offset + is_behind)
                continue
            if interval_ms:
                self._begun[name[0]] = now_ms
            if not self.is_ordered and (following := self._leave(name, offset)) is not None:
                times[following] = math.ceil(now_ms + interval_ms)
        if len(self._begun) > self._begun_max:
            self._begun = {key: each for key, each in self._begun.items() if each + interval_ms > now_ms}
            self._begun_max = 2 * len(self._begun) + _BEGUN_MIN
        return times

    def _leave(self, name: LineName, offset: int) -> int | None:
        """If a task is the first of its line, the next one takes its place. Returns that."""
        line = self._lines.get(name)
        if line is None or line.first != offset:
            return None
        while (following := line.pop()) is not None:
            if following in self.behind:  # else it was cancelled
                self.behind.remove(following, following + 1)
                line.first, self._names[following] = following, name
                return following
        del self._lines[name]
        return None
