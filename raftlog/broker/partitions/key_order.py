"""Which tasks of a queue have to wait for others of the same key.

The tasks of a key stand in a line, in the order of the log. Only the first one may be given out, until its
end is committed. Tasks without a key wait for nobody.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from raftlog.record.runs import Runs

AHEAD_MAX: Final = 10_000
"""So many tasks may stand in lines. Then nobody looks for further ones before some are finished."""


class KeyOrder:
    """The lines of one queue in one partition."""

    __slots__ = ("_keys", "_lines")

    def __init__(self) -> None:
        self._keys: dict[int, bytes] = {}
        self._lines: dict[bytes, deque[int]] = {}

    def __len__(self) -> int:
        return len(self._keys)

    @property
    def is_full(self) -> bool:
        """Whether it should get no more tasks."""
        return len(self._keys) >= AHEAD_MAX

    @property
    def waiting(self) -> int:
        """How many tasks wait for another one."""
        return len(self._keys) - len(self._lines)

    def add(self, offset: int, key: bytes) -> None:
        """A task that is not finished joins its line. Offsets come in ascending order."""
        if offset not in self._keys:
            self._keys[offset] = key
            self._lines.setdefault(key, deque()).append(offset)

    def key_of(self, offset: int) -> bytes | None:
        """The key of a task that is not finished, if it has one."""
        return self._keys.get(offset)

    def may_begin(self, offset: int) -> bool:
        """Whether the task waits for no other one."""
        key = self._keys.get(offset)
        return key is None or self._lines[key][0] == offset

    def waiting_among(self, tasks: Runs) -> Runs:
        """Those of the tasks that wait for another one."""
        return Runs.of(offset for offset in self._among(tasks) if not self.may_begin(offset))

    def _among(self, tasks: Runs) -> list[int]:
        """Those of the tasks that may stand in a line."""
        known = self._keys
        return (
            list(tasks.offsets()) if tasks.size <= len(known) else [each for each in known if each in tasks]
        )

    def finish(self, tasks: Runs) -> Runs:
        """These tasks are finished. Returns those that are the first of their lines now."""
        first = Runs()
        for offset in self._among(tasks):
            key = self._keys.pop(offset, None)
            if key is None:
                continue
            line = self._lines[key]
            was_first = line[0] == offset
            line.remove(offset)  # nearly always the first
            if not line:
                del self._lines[key]
            elif was_first:
                first.add(line[0], line[0] + 1)
        return first.without(tasks)
