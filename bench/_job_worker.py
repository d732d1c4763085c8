"""Runs one job of ``_jobs.py`` and measures it: ``python bench/_job_worker.py ORDER RESULT``.

``ORDER`` is a file with the pickled arguments of :func:`measure`, and the figures are written to the file
``RESULT``. ``PYTHONPATH`` selects the version of raftlog, so this file also runs with release 1.9.0.
"""

import json
import logging
import pickle
import re
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from _clicks import wait_for_records
from _jobs import JOBS

import raftlog

TIMEOUT_S: Final = 900.0


def clocks(broker_pid: int) -> tuple[float, float, float]:
    """Return this process's processor time, the time, and the broker's processor time."""
    # This is the clock that Linux's clock_getcpuclockid returns. The times in /proc have steps of 10 ms.
    broker_clock = ~broker_pid << 3 | 2
    return time.process_time(), time.perf_counter(), time.clock_gettime(broker_clock)


def costs_since(records: int, broker_pid: int, began: Sequence[float]) -> dict[str, float]:
    """Return a contender's rates, and the broker's time for each record, given an earlier :func:`clocks`."""
    own_s, elapsed_s, broker_s = (now - then for now, then in zip(clocks(broker_pid), began, strict=True))
    return {"per_s": records / elapsed_s, "per_cpu_s": records / own_s, "broker_us": broker_s / records * 1e6}


def timed(start: Callable[..., Any], broker_pid: int, records: int, results: int) -> dict[str, float]:
    """Time a program from its first batch until it has committed these records and results."""
    began: list[float] = []

    def on_step(name: str) -> None:
        if name == "polled" and not began:
            began.extend(clocks(broker_pid))

    work = start(on_step=on_step)
    wait_for_records(work, records, TIMEOUT_S, results=results)
    measured = costs_since(records, broker_pid, began)
    if (stats := work.stop()).late:
        raise ValueError(f"expected no late records, got {stats}")
    return measured


def measure(
    log: raftlog.Log, broker_pid: int, name: str, topics: Sequence[str], sink: str, records: int, results: int
) -> dict[str, float]:
    """Run a job until it has committed these valid records and results. Return its costs and peak memory."""
    if JOBS[name].input.invalid:
        logging.disable(logging.WARNING)
    measured = timed(partial(JOBS[name].start, log, topics, sink), broker_pid, records, results)
    # getrusage would report the parent's peak if that is higher, because the counter survives exec.
    (peak_kib,) = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
    return measured | {"peak_mb": int(peak_kib) * 1024 / 1e6}


if __name__ == "__main__":
    order, result = map(Path, sys.argv[1:])
    result.write_text(json.dumps(measure(*pickle.loads(order.read_bytes()))))
