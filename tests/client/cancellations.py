"""Cancels a coroutine at a chosen ``await``, as a timeout that expires at that moment would."""

import asyncio
from collections.abc import Coroutine, Generator
from typing import Any


class TimeoutAt:
    """Counts the suspensions of the coroutines that it runs, and lets a timeout expire at one of them.

    Args:
        number: The suspension, counted from 1. With 0, no timeout expires.
        is_late: Whether the timeout expires only when the awaited result has already arrived.
    """

    def __init__(self, number: int = 0, *, is_late: bool = False) -> None:
        self.count = 0
        self.expired_at: float | None = None
        self._number = number
        self._is_late = is_late

    async def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        try:
            return await _Watched(work, self._on_suspension)
        except asyncio.CancelledError:
            if self.expired_at is None:
                raise
            asyncio.current_task().uncancel()
            raise TimeoutError from None

    def _on_suspension(self, awaited: asyncio.Future[Any] | None) -> None:
        self.count += 1
        if self.count != self._number:
            return
        task = asyncio.current_task()

        def expire(*_: object) -> None:
            self.expired_at = task.get_loop().time()
            task.cancel()

        if self._is_late and awaited is not None:
            awaited.add_done_callback(expire)  # This runs before the callback that wakes the task.
        else:
            expire()


class _Watched:
    def __init__(self, work: Coroutine[Any, Any, Any], on_suspension: Any) -> None:
        self._work = work
        self._on_suspension = on_suspension

    def __await__(self) -> Generator[Any, None, Any]:
        error = None
        while True:
            try:
                awaited = self._work.send(None) if error is None else self._work.throw(error)
            except StopIteration as end:
                return end.value
            self._on_suspension(awaited)
            error = None
            try:
                yield awaited
            except BaseException as thrown:  # noqa: BLE001  The coroutine gets it in the next round.
                error = thrown
