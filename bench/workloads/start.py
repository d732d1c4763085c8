"""Measures ``raftlog.start()`` with one broker on a running Ray, until the first record is acknowledged."""

from __future__ import annotations

import json
import os
import tempfile
import time
from pathlib import Path

import psutil
from _ray import own_ray

import raftlog


def own_seconds() -> float:
    """Return the processor time of this process and all of Ray's, including those that have ended."""
    process = psutil.Process(os.getpid())
    return sum(sum(each.cpu_times()[:4]) for each in (process, *process.children(recursive=True)))


def wait_until_idle() -> None:
    """Wait until Ray has started all its own processes."""
    previous = 0.0
    while (now := own_seconds()) - previous > 0.1:
        previous = now
        time.sleep(1)


if __name__ == "__main__":
    with own_ray(), tempfile.TemporaryDirectory() as folder:
        wait_until_idle()
        before = own_seconds()
        began = time.perf_counter()
        with raftlog.start(data_dir=Path(folder, "log")) as log, log.producer() as producer:
            log.create_topic("first")
            producer.send("first", b"record").result()
            figures = {
                "`raftlog.start()` on a running Ray, s": time.perf_counter() - began,
                "the same in processor time, s": own_seconds() - before,
            }
        raftlog.shutdown(force=True)
    print(json.dumps(figures))
