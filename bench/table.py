"""Measures the load time and memory use of ``log.table``, and how soon it reflects a new record.

    python bench/table.py                     a million keys, with values of 100 bytes
    python bench/table.py --keys 100000

The cluster has one broker on the same machine, without Ray. The table runs in a separate process.
"""

from __future__ import annotations

import argparse
import os
import pickle
import subprocess
import sys
import time
from pathlib import Path
from statistics import median

import raftlog
from raftlog.testing import LocalCluster

TOPIC = "table"
ROWS_PER_CALL = 100_000


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument("--load", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.load is not None:
        load(pickle.loads(bytes.fromhex(given.load)))
        return
    with LocalCluster(brokers=1) as cluster:
        cluster.log.create_topic(TOPIC, partitions=4, config={"cleanup_policy": "compact"})
        with cluster.log.producer() as producer:
            for start in range(0, given.keys, ROWS_PER_CALL):
                keys = [b"key-%08d" % each for each in range(start, min(start + ROWS_PER_CALL, given.keys))]
                producer.send_batch(TOPIC, [os.urandom(given.value_bytes) for _ in keys], keys)
        subprocess.run([sys.executable, __file__, "--load", pickle.dumps(cluster.log).hex()], check=True)


def load(log: raftlog.Log) -> None:
    """Load the table, look keys up, and wait for new records."""
    with log.producer(linger_ms=0) as producer:
        producer.send(TOPIC, b"", key=b"first").result()  # whatever has to be imported is imported now
        resident, began, spent = resident_bytes(), time.perf_counter(), time.process_time()
        table = log.table(TOPIC)
        count = len(table)
        took, spent = time.perf_counter() - began, time.process_time() - spent
        print(f"{count:,} keys loaded in {took:.2f} s, {spent:.2f} s of processor time")
        grown = resident_bytes() - resident
        print(f"{table.memory_usage() / 1e6:.0f} MB of memory; the process grew by {grown / 1e6:.0f} MB")
        wanted = [b"key-%08d" % each for each in range(0, count - 1, 10)]
        spent = time.process_time()
        for key in wanted:
            table[key]
        print(f"a lookup takes {(time.process_time() - spent) / len(wanted) * 1e6:.2f} µs of processor time")
        delays = []
        for number in range(1000):
            value = b"%d" % number
            producer.send(TOPIC, value, key=b"first").result()
            began = time.perf_counter()
            while table[b"first"] != value:
                time.sleep(0)
            delays.append(time.perf_counter() - began)
        print(f"a record is there {median(delays) * 1e3:.2f} ms after its acknowledgement (median)")


def resident_bytes() -> int:
    """Memory of this process."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


if __name__ == "__main__":
    main()
