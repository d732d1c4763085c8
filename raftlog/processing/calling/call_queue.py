"""The records that wait for a call of the user's function, and how they are grouped into calls."""

import math
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any, Final

from raftlog.config import ProcessConfig
from raftlog.processing.item import Item, stored_record


class CallQueue:
    """The waiting records of one worker, in the order in which they will be called."""

    def __init__(self, config: ProcessConfig) -> None:
        self._config = config
        self.is_sequential: Final = config.batch_size is None and config.threads == 1
        """Whether the function gets one record after another. A whole sequence of records is then handed to
        its thread at once, because switching threads for each record would dominate a cheap function.
        """
        preferred_size = config.batch_records if self.is_sequential else (config.batch_size or 1)
        self.size = min(preferred_size, config.batch_records)
        """The largest number of records in one batch or sequence."""
        self._waiting: deque[Item[Any]] = deque()
        self._batches: deque[list[Item[Any]]] = deque()
        """Batches that come first and keep their size, such as the halves of a batch that has failed."""

    def __len__(self) -> int:
        return len(self._waiting) + sum(map(len, self._batches))

    def __bool__(self) -> bool:
        return bool(self._waiting or self._batches)

    def __iter__(self) -> Iterator[Item[Any]]:
        return chain(chain.from_iterable(self._batches), self._waiting)

    def add(self, items: Sequence[Item[Any]], now: float, *, may_wait: bool) -> None:
        """Append new records. With ``may_wait``, they wait up to ``batch_ms`` for their batch to fill."""
        if may_wait and self.size > 1 and len(self._waiting) + len(items) != self.size:
            due_at = now + self._config.batch_ms / 1000
            for item in items:
                item.due_at = due_at
        self._waiting.extend(items)

    def put_back(self, items: Sequence[Item[Any]], size: int | None = None) -> None:
        """Put records in front of all others, in batches of up to ``size`` if the function takes batches."""
        if self._config.batch_size is None:
            for item in items:
                item.due_at = 0.0
            self._waiting.extendleft(reversed(items))
        else:
            size = size or self.size
            batches = [list(items[start : start + size]) for start in range(0, len(items), size)]
            self._batches.extendleft(reversed(batches))

    def ready_at(self) -> float:
        """Return the time from which the next call should begin, or infinity if no record is waiting."""
        waiting = self._waiting
        if self._batches or len(waiting) >= self.size:
            return 0.0
        if not waiting:
            return math.inf
        if (due_at := waiting[0].due_at) == 0.0:
            return 0.0

        waiting_bytes = sum(len(stored_record(item.record).value or b"") for item in waiting)
        return 0.0 if waiting_bytes >= self._config.batch_bytes else due_at

    def take(self, sequence_max: int) -> list[Item[Any]]:
        """Remove and return the records for the next batch, or for a sequence of up to this many calls."""
        if self._batches:
            return self._batches.popleft()

        size = min(self.size, sequence_max) if self.is_sequential else self.size
        if len(self._waiting) > size:
            return [self._waiting.popleft() for _ in range(size)]
        items = list(self._waiting)
        self._waiting.clear()
        return items

    @property
    def has_full_batch(self) -> bool:
        """Whether a full batch of new records comes next."""
        return not self._batches and len(self._waiting) >= self.size

    def take_full_batches(self) -> list[Item[Any]]:
        """Remove and return the records of all full batches, if they come next."""
        count = len(self._waiting) // self.size * self.size if self.has_full_batch else 0
        return [self._waiting.popleft() for _ in range(count)]

    def drop_discarded(self) -> None:
        """Remove the records that the worker has given up."""
        self._waiting = deque(item for item in self._waiting if not item.is_discarded)
        batches = ([item for item in batch if not item.is_discarded] for batch in self._batches)
        self._batches = deque(filter(None, batches))

    def clear(self) -> None:
        """Remove all records."""
        self._waiting.clear()
        self._batches.clear()
