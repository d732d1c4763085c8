"""Measures three brokers while a producer with default settings writes 1 MB/s, and a consumer reads along."""

import json
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from random import Random
from typing import Final

from _clicks import steadily
from _fleet import Fleet
from contenders.base import cpu_seconds

import raftlog

PER_S: Final = 5000
PARTITIONS: Final = 6


def measure(fleet: Fleet, log: raftlog.Log, count: int) -> float:
    """Return the cores that the brokers use together."""
    log.create_topic("steady", PARTITIONS)
    rng = Random(1)
    values = [rng.randbytes(200) for _ in range(count)]

    def read() -> None:
        with log.consumer("steady") as consumer:
            if sorted(record.value for record in islice(consumer.records(), count)) != sorted(values):
                raise ValueError("expected to read the values that were sent")

    with ThreadPoolExecutor(1) as pool, log.producer() as producer:
        reading = pool.submit(read)
        before = cpu_seconds(fleet.pids)
        began = time.perf_counter()
        for value in steadily(values, PER_S):
            producer.send("steady", value, key=value[:4])
        reading.result()
        return (cpu_seconds(fleet.pids) - before) / (time.perf_counter() - began)


if __name__ == "__main__":
    with (
        tempfile.TemporaryDirectory() as folder,
        Fleet(Path(folder)) as fleet,
        raftlog.Log(fleet.bootstrap) as log,
    ):
        cores = measure(fleet, log, round(8 * PER_S * float(sys.argv[1])))
    print(json.dumps({"the brokers at 1 MB/s from one producer, cores": cores}))
