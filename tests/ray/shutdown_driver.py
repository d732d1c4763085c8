"""Calls ``ray.shutdown()`` while a call to a worker of ``log.process`` is pending.

The supervisor's thread gets the call's error at the moment when Ray has destroyed its core worker, but Python
still refers to it. Without the events below, that happens only by chance.
"""

import gc
import os
import signal
import sys
import threading
from pathlib import Path

import ray
from ray._private.worker import global_worker
from waiting import PATIENCE_S, until

import raftlog

FOLDER = Path(sys.argv[1])
has_call_failed, is_destroyed = threading.Event(), threading.Event()


class NeverLoads:
    def __init__(self):
        (FOLDER / f"{os.getpid()}.pid").touch()
        threading.Event().wait()

    def __call__(self, record):
        return None


class SlowShutdown:
    def __init__(self, core_worker):
        self._core_worker = core_worker

    def __getattr__(self, name):
        if name == "add_object_ref_reference":  # Ray's own thread is delivering the call's error.
            has_call_failed.set()
        return getattr(self._core_worker, name)

    def shutdown_driver(self):
        os.kill(int(next(FOLDER.glob("*.pid")).stem), signal.SIGKILL)
        assert has_call_failed.wait(PATIENCE_S)
        self._core_worker.shutdown_driver()
        is_destroyed.set()
        assert processing.has_ended(PATIENCE_S)


log = raftlog.connect(sys.argv[2])
log.create_topic("shutdown", partitions=2)
processing = log.process("shutdown", None, "shutdown", NeverLoads, workers=(1, 2))
until("the worker is loading", lambda: any(FOLDER.glob("*.pid")))
processing._call_soon(is_destroyed.wait)
gc.collect()  # Only the ObjectRefs that become garbage during the shutdown are of interest.
global_worker.core_worker = SlowShutdown(global_worker.core_worker)
ray.shutdown()
try:
    processing.wait()
except raftlog.errors.Closed as error:
    print(error.message)
