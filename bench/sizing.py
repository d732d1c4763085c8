"""Measures the memory and processor time of brokers on Ray, at rest and under steady loads.

A producer with default settings writes keyed JSON orders to six partitions at a fixed rate, and one consumer
reads along. ``send_batch`` never lingers, so the producer calls it once in each of its rounds. The brokers
then receive batches like those of a program that calls ``send``.
"""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

import ray
from _ray import CLUSTER, new_topic, own_cluster
from _records import Records, orders
from _report import arguments, write
from _rounds import Metrics, alternate
from contenders.base import cpu_seconds, resident_bytes
from throughput import PARTITIONS, time_reading

from raftlog import Log
from raftlog.actors.cluster.discovery import metadata_actor
from raftlog.client.producer.sender import ROUND_S

RATES_MB_PER_S: Final = (1, 10, 50)
SETTLE_S: Final = 3.0
DISTINCT_RECORDS: Final = 50_000


def send_steadily(log: Log, topic: str, records: Records, count: int, seconds: float) -> None:
    """Send ``count`` records evenly over ``seconds``, cycling through the given ones."""
    with log.producer() as producer:
        sent, began = 0, time.perf_counter()
        while sent < count:
            time.sleep(ROUND_S - (time.perf_counter() - began) % ROUND_S)
            due = min(count, int(count * (time.perf_counter() - began) / seconds))
            while sent < due:
                first = sent % DISTINCT_RECORDS
                part = slice(first, first + due - sent)
                producer.send_batch(topic, values := records.values[part], records.keys[part])
                sent += len(values)


def at_rest(pids: list[int], seconds: float) -> Metrics:
    """Measure brokers that have no topic."""
    time.sleep(SETTLE_S)
    used = cpu_seconds(pids)
    time.sleep(seconds)
    return {
        "cores": (cpu_seconds(pids) - used) / seconds,
        "memory_mb": max(map(resident_bytes, pids)) / 1e6,
        "metadata_actor_mb": resident_bytes(ray.get(metadata_actor(CLUSTER).call.remote("pid"))) / 1e6,
    }


def under_load(log: Log, pids: list[int], records: Records, mb_per_s: float, seconds: float) -> Metrics:
    """Measure the brokers while this many MB of values are written and read each second."""
    topic, sent_mb = new_topic(log, f"load-{mb_per_s}", PARTITIONS), mb_per_s * seconds
    count = round(sent_mb * 1e6 * DISTINCT_RECORDS / records.value_bytes)
    with ThreadPoolExecutor(1) as reader:
        used, began = cpu_seconds(pids), time.perf_counter()
        reading = reader.submit(time_reading, log, topic, "poll_arrow", count)
        send_steadily(log, topic, records, count, seconds)
        reading.result()
        used, took = cpu_seconds(pids) - used, time.perf_counter() - began
    return {
        "mb_per_s": sent_mb / took,
        "cores": used / took,
        "cpu_ms_per_mb": used * 1e3 / sent_mb,
        "memory_mb": max(map(resident_bytes, pids)) / 1e6,
        "stored_share": sum(each.size_bytes for each in log.describe_topic(topic).partitions) / 1e6 / sent_mb,
    }


def main() -> None:
    """Measure and report."""
    parser = arguments(__doc__)
    parser.add_argument("--seconds", type=float, default=10.0, help="of each load")
    options = parser.parse_args()
    records = orders(DISTINCT_RECORDS)
    with own_cluster() as log:
        pids = [broker.pid for broker in log.describe_cluster().brokers]
        runs = {"0": partial(at_rest, pids, options.seconds / 2)}
        # The rates rise, because a process keeps much of the memory that it has once used.
        runs |= {
            str(rate): partial(under_load, log, pids, records, rate, options.seconds)
            for rate in RATES_MB_PER_S
        }
        write(options.json, {"loads": alternate("MB/s", runs, 1)})


if __name__ == "__main__":
    main()
