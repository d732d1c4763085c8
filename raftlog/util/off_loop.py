"""Runs blocking work off the event loop, for as long as the process has threads for it."""

import asyncio
import contextvars
import threading
from collections.abc import Callable


async def run_off_loop[T](function: Callable[[], T]) -> T:
    """Call a function like ``asyncio.to_thread``, or on the event loop if the process is exiting.

    Python shuts its executors down before it runs ``atexit`` functions. A producer that delivers its last
    records then may still have to connect and log in.
    """
    try:
        result = asyncio.get_running_loop().run_in_executor(None, contextvars.copy_context().run, function)
    except RuntimeError:
        if threading.main_thread().is_alive():
            raise
    else:
        return await result
    return function()
