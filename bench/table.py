"""Measures how fast ``log.table`` loads a compacted topic, and how much memory the table takes.

Keys have 12 bytes and values 100. One broker runs without Ray, and the table is in a separate process.
"""

import os
import time
from functools import partial
from typing import Final

from _report import arguments, write
from _rounds import Metrics, alternate, in_new_process
from contenders.base import resident_bytes

from raftlog import Log
from raftlog.testing import LocalCluster

TOPIC: Final = "table"
KEY_BYTES: Final = 12
VALUE_BYTES: Final = 100
CALL_RECORDS: Final = 100_000


def load(log: Log, keys: int) -> Metrics:
    """Load the table."""
    log.topics()  # connecting is not measured
    resident, began = resident_bytes(os.getpid()), time.perf_counter()
    table = log.table(TOPIC)
    if len(table) != keys:
        raise ValueError(f"expected {keys:,} keys, but the table has {len(table):,}")
    took, grown = time.perf_counter() - began, resident_bytes(os.getpid()) - resident
    return {"keys_per_s": keys / took, "extra_bytes_per_key": grown / keys - KEY_BYTES - VALUE_BYTES}


def main() -> None:
    """Measure and report."""
    parser = arguments(__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    options = parser.parse_args()
    with LocalCluster(brokers=1) as cluster:
        cluster.log.create_topic(TOPIC, partitions=4, config={"cleanup_policy": "compact"})
        with cluster.log.producer() as producer:
            for first in range(0, options.keys, CALL_RECORDS):
                keys = [b"key-%08d" % each for each in range(first, min(first + CALL_RECORDS, options.keys))]
                producer.send_batch(TOPIC, [os.urandom(VALUE_BYTES) for _ in keys], keys)
        results = alternate("table", {"raftlog": partial(in_new_process, load, cluster.log, options.keys)}, 1)
    write(options.json, {"keys": options.keys, "load": results})


if __name__ == "__main__":
    main()
