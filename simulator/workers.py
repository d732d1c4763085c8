"""The worker processes that run seeds."""

import gc
import logging
import os
import signal
import threading
from concurrent.futures import Executor, ProcessPoolExecutor
from multiprocessing import get_context, parent_process
from typing import Final

GC_THRESHOLD: Final = (50_000, 20, 100)
"""Full collections are ten times rarer than by default, which saves a sixth of a run's time."""


def worker_pool(jobs: int) -> Executor:
    """Return a pool of ``jobs`` processes. They are spawned, so they inherit no state from this process."""
    return ProcessPoolExecutor(jobs, get_context("spawn"), _prepare)


def _prepare() -> None:
    """Set up a process of the pool."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # otherwise Ctrl-C ends only the current seed
    logging.disable(logging.CRITICAL)  # faults make brokers log a lot
    gc.set_threshold(*GC_THRESHOLD)
    end_with_parent()


def end_with_parent() -> None:
    """Exit this process when its parent ends for any reason, because its result is then no longer needed."""
    parent = parent_process()
    assert parent is not None, "end_with_parent() must be called in a worker process"

    def wait() -> None:
        parent.join()
        os._exit(1)

    threading.Thread(target=wait, daemon=True).start()
