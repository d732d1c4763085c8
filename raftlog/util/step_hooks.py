"""Runs a coroutine with hooks around each of its steps, for measuring its time on the event loop."""

import types
from collections.abc import Callable, Coroutine, Generator
from typing import Any


@types.coroutine
def run_with_step_hooks(
    work: Coroutine[Any, Any, None], begin: Callable[[], None], end: Callable[[], None]
) -> Generator[Any]:
    """Run the coroutine ``work``, calling ``begin`` each time it resumes and ``end`` each time it suspends or
    finishes.
    """
    error: BaseException | None = None
    while True:
        begin()
        try:
            waiting = work.send(None) if error is None else work.throw(error)
        except StopIteration:
            return
        finally:
            end()
        error = None
        try:
            yield waiting
        except BaseException as thrown:  # noqa: BLE001 - it is for ``work``
            error = thrown
