"""Keeps a function that takes columns busy while there is a backlog.

The function's thread makes one call after another, and only copies what each returns. A second thread decodes
the next batches and converts the results. The series ends at the first failure of any kind. Later batches
return to the queue even if they have been called, so the failure is handled as if they had not.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import batched
from typing import Any, Final

from raftlog.client.work.runner import Raised, call_guarded, release_frames
from raftlog.client.work.work import Work
from raftlog.processing.calling.batch_call import ColumnCall
from raftlog.processing.calling.call_queue import CallQueue
from raftlog.processing.calling.call_watch import CallWatch
from raftlog.processing.calling.caller import Caller
from raftlog.processing.calling.output import Converter
from raftlog.processing.calling.running_calls import wait_for_calls
from raftlog.processing.item import Item
from raftlog.record.types import Record

type _Items = list[Item[Any]]
_READY_MIN: Final = 3
"""More records are decoded once fewer batches than this are ready for the function."""


class BatchSeries:
    """Makes the calls for consecutive full batches.

    Args:
        submitted: is set whenever the queue gets records. The series also uses it to wake itself.
        accept: finishes items with their results.
        may_continue: says whether another call may begin. It is also called on the function's thread.
    """

    def __init__(
        self,
        work: Work,
        caller: Caller,
        converter: Converter,
        queue: CallQueue,
        *,
        submitted: asyncio.Event,
        accept: Callable[[_Items, list[Any]], None],
        may_continue: Callable[[], bool],
    ) -> None:
        self._work = work
        self._caller = caller
        self._converter = converter
        self._queue = queue
        self._changed = submitted
        self._accept = accept
        self._may_continue = may_continue
        self._loop = asyncio.get_running_loop()

        self._unfinished: deque[_Items] = deque()
        """The batches that were taken from the queue and have no result yet, in order."""
        self._ready: deque[tuple[_Items, ColumnCall]] = deque()
        """The decoded batches that the function's thread has yet to begin."""
        self._call: ColumnCall
        self._may_take = True
        self._may_begin = True

    async def run(self, items: _Items, watch: CallWatch) -> tuple[_Items, Any] | None:
        """Call the function for these items and those that follow. If a batch fails, return it with its
        outcome. No call is running by then, and the later batches are back in the queue.
        """
        watch.batch_size = len(items)
        await self._decode(items + self._queue.take_full_batches())

        calling: asyncio.Task[None] | None = None
        failure = None
        while failure is None:
            self._changed.clear()
            # ``calling`` must be tested first, because the thread adds its last result before it ends.
            is_calling = calling is not None and not calling.done()
            has_raised = bool(watch.results) and type(watch.results[-1]) is Raised
            if has_raised or not self._may_continue() or (watch.future and watch.future.cancelled()):
                self._may_begin = False
            if self._ready and self._may_begin and not is_calling:
                calling = self._start_calling(watch)
                is_calling = True

            wants_more = self._may_begin and self._may_take and len(self._ready) < _READY_MIN
            if wants_more and (more := self._queue.take_full_batches()):
                await self._decode(more)
            elif watch.results:
                failure = await self._convert([watch.results.popleft() for _ in range(len(watch.results))])
            elif is_calling:
                await self._changed.wait()
            else:
                break

        self._may_begin = False
        if calling is not None:
            await calling
        _release(list(watch.results))
        self._queue.put_back([item for batch in self._unfinished for item in batch if not item.is_discarded])
        return failure

    async def _decode(self, items: _Items) -> None:
        """Decode several batches at once, and make them ready up to the first one that cannot succeed."""
        batches = list(map(list, batched(items, self._queue.size, strict=True)))
        self._unfinished += batches
        decode = partial(
            self._work.columns.decode_each, size=self._queue.size, has_sink=bool(self._work.sink)
        )
        records = [item.record for item in items]
        decoded = await self._caller.run_beside(partial(call_guarded, decode, records))
        if type(decoded) is Raised:  # The error recurs when its batch is called outside a series.
            decoded = []

        for batch, columns in zip(batches, decoded, strict=False):
            self._ready.append(
                (batch, ColumnCall(self._caller.function, self._converter, self._work, columns))
            )
        self._may_take = len(decoded) == len(batches)

    def _start_calling(self, watch: CallWatch) -> asyncio.Task[None]:
        future = self._caller.call_each(
            watch,
            lambda _: self._call.call_decoded(),
            self._begin_each(),
            lambda returned, records: self._call.postpone(returned, records),
        )
        watch.future = future
        calling = asyncio.create_task(wait_for_calls(watch, future))
        calling.add_done_callback(lambda _: self._changed.set())
        return calling

    def _begin_each(self) -> Iterator[list[Record]]:
        """Yield the records of each batch that is ready. This runs on the function's thread."""
        while self._ready and self._may_begin and self._may_continue():
            items, self._call = self._ready.popleft()
            if any(item.is_discarded for item in items):
                self._may_begin = False
                return
            yield [item.record for item in items]

            if self._caller.is_on_worker_loop:  # The loop must run between two calls, which may block it.
                return
            with suppress(RuntimeError):  # The event loop is closed.
                self._loop.call_soon_threadsafe(self._changed.set)

    async def _convert(self, returned: list[Any]) -> tuple[_Items, Any] | None:
        """Convert and accept the results of the oldest calls. Return the first that fails, with its items."""
        outcomes = await self._caller.run_beside(partial(_converted, returned))
        for at, outcome in enumerate(outcomes):
            items = self._unfinished.popleft()
            if _has_failed(outcome):
                _release(returned[at + 1 :])
                return items, outcome
            self._accept(items, outcome)
        return None


def _converted(returned: list[Any]) -> list[Any]:
    """Run the conversions that :meth:`ColumnCall.postpone` has returned, until one fails."""
    outcomes = []
    for each in returned:
        outcomes.append(each if type(each) is Raised else call_guarded(lambda convert: convert(), each))
        if _has_failed(outcomes[-1]):
            break
    return outcomes


def _has_failed(outcome: Any) -> bool:
    return type(outcome) is Raised or Raised in map(type, outcome)


def _release(ignored: list[Any]) -> None:
    for outcome in ignored:
        if type(outcome) is Raised:
            release_frames(outcome.error)
