"""Compares ``order="none"`` with the default order, for eight threads and a function that waits 2 ms.

Each order processes a backlog in six partitions for four seconds, after a second of warming up. The outputs
are read back, and must be distinct records of the input, as many as the worker has counted.
"""

import json
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Final, Literal

from _fleet import Fleet

import raftlog

THREADS: Final = 8
CALL_S: Final = 0.002
PARTITIONS: Final = 6


def look_up(record: Any) -> Any:
    """Stand in for a request to another service."""
    time.sleep(CALL_S)
    return record.value


def measure(
    log: raftlog.Log, order: Literal["partition", "none"], values: list[bytes], seconds: float
) -> float:
    """Return the records that the worker commits in a second."""
    sink = f"out-{order}"
    log.create_topic(sink, PARTITIONS)
    worker = log.process("in", sink, group=order, fn=look_up, threads=THREADS, order=order)
    while not worker.stats.records_in:
        time.sleep(0.01)
    time.sleep(seconds / 4)

    before = worker.stats.records_in
    began = time.perf_counter()
    time.sleep(seconds)
    per_s = (worker.stats.records_in - before) / (time.perf_counter() - began)
    worker.stop()

    with log.consumer(sink) as consumer:
        found = [record.value for record in consumer.records(until="end")]
    if not len(found) == len(set(found).intersection(values)) == worker.stats.records_in < len(values):
        raise ValueError("expected one output for each processed record, and a backlog until the end")
    return per_s


if __name__ == "__main__":
    seconds = max(4 * float(sys.argv[1]), 1)
    values = [b"%070d" % number for number in range(round((2 * seconds + 1) * THREADS / CALL_S))]
    with (
        tempfile.TemporaryDirectory() as folder,
        Fleet(Path(folder)) as fleet,
        raftlog.Log(fleet.bootstrap) as log,
    ):
        log.create_topic("in", PARTITIONS)
        with log.producer() as producer:
            producer.send_batch("in", values, values)
        ordered = measure(log, "partition", values, seconds)
        unordered = measure(log, "none", values, seconds)
    figures = {
        "eight threads with calls of 2 ms, records/s": ordered,
        'the same with `order="none"`, records/s': unordered,
    }
    print(json.dumps(figures))
