"""Measures what a block of ``log.once`` costs, and what the default limit of ids costs the brokers.

Ten million real blocks would take many hours. The ids are therefore put straight into the state of every
replica, which then saves its snapshot. The cluster is restarted from its disks before anything is measured,
and samples of the ids must be recognised as repeats.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final, TypeAlias
from urllib.request import Request, urlopen

import ray
from _ray import BROKERS, CLUSTER, is_level, new_topic, own_ray, wait_until
from _report import arguments, write
from _rounds import Metrics, alternate
from contenders.base import resident_bytes

import raftlog
from raftlog import Log
from raftlog.actors.cluster.discovery import broker_actor
from raftlog.broker.coordinators.transaction_replica import TransactionReplica
from raftlog.broker.metadata.internal_topics import TRANSACTIONS_TOPIC, partition_of
from raftlog.config import BrokerConfig
from raftlog.state import once_ids
from raftlog.state.once_ids import CommittedOnceIds, OnceCommit
from raftlog.util.names import ONCE_PREFIX

TOPIC: Final = "orders"
VALUE: Final = bytes(200)
CONCURRENT_BLOCKS: Final = 32
SAMPLES: Final = 200
Encoded: TypeAlias = tuple[bytes, bytes, Mapping[int, bytes]]
_numbers: Final = itertools.count()


def plain(log: Log) -> None:
    """Write one record with a plain producer."""
    with log.producer() as producer:
        producer.send(TOPIC, VALUE)


def block(log: Log, once_id: str | None = None) -> bool:
    """Write one record in a block, by default with a new id. Return whether the block was a repeat."""
    with log.once(once_id or f"new-{next(_numbers)}") as txn:
        txn.send(TOPIC, VALUE)
    return txn.is_repeat


def median_ms(work: Callable[[], object], calls: int = 5) -> float:
    """Return the median duration of a call in milliseconds."""
    durations = []
    for _ in range(calls):
        began = time.perf_counter()
        work()
        durations.append(time.perf_counter() - began)
    return median(durations) * 1e3


async def blocks_per_s(log: Log, count: int) -> float:
    """Return the rate of blocks with one record, when many run concurrently."""

    async def run(shared: raftlog.aio.Log) -> None:
        for _ in range(count // CONCURRENT_BLOCKS):
            async with shared.once(f"new-{next(_numbers)}") as txn:
                await txn.send(TOPIC, VALUE)

    async with raftlog.aio.Log(log.bootstrap) as shared:
        began = time.perf_counter()
        await asyncio.gather(*(run(shared) for _ in range(CONCURRENT_BLOCKS)))
        return count // CONCURRENT_BLOCKS * CONCURRENT_BLOCKS / (time.perf_counter() - began)


def coordinators(host: Any) -> list[TransactionReplica]:
    """Return a broker's replicas of ``__transactions``. This runs in the broker's actor."""
    return [each for each in host.host._broker.replicas if isinstance(each, TransactionReplica)]


def sample_ids(count: int) -> list[str]:
    """Return the names of those among ``count`` ids that are later checked."""
    return [f"order-{number}" for number in range(min(count, SAMPLES))]


def encoded_ids(count: int, partitions: int) -> list[Encoded]:
    """Return each coordinator's share of ``count`` packed ids, whose expiry has just begun.

    Hashing millions of names would take minutes, so all but the samples get random digests.
    """
    tables, now_ms = [CommittedOnceIds() for _ in range(partitions)], int(time.time() * 1000)
    for name in (ONCE_PREFIX + each for each in sample_ids(count)):
        tables[partition_of(name, partitions)].add(name, OnceCommit(now_ms, 2**40, 0))
    found: list[Encoded] = []
    bucket_count, stamp = 2**once_ids._BUCKET_BITS, now_ms.to_bytes(once_ids._TIME_BYTES)
    for table in tables:
        table.pack(SAMPLES)
        buckets, missing = dict(table.encode()[2]), count // partitions - len(table)
        for number in range(min(bucket_count, missing)):
            digests = [
                random.randbytes(once_ids._KEPT_DIGEST_BYTES) for _ in range(number, missing, bucket_count)
            ]
            buckets[number] = buckets.get(number, b"") + stamp + stamp.join(digests)
        found.append((b"", b"", buckets))
    return found


def load_ids(host: Any, encoded: list[Encoded]) -> None:
    """Give a broker's replicas these ids. This runs in the broker's actor."""
    for replica in coordinators(host):
        table = CommittedOnceIds.decode(*encoded[replica.log.spec.partition])
        for state in filter(None, (replica.machine, replica.staged)):
            state.committed_once = table.copy()


def watch_pauses(host: Any) -> None:
    """Keep the longest processor time between two turns of a broker's event loop in ``host.pause_s``."""

    def tick(before_s: float = math.inf) -> None:
        now_s = time.thread_time()
        host.pause_s = max(host.pause_s, now_s - before_s)
        asyncio.get_running_loop().call_later(0.002, tick, now_s)

    host.pause_s = 0.0
    host.host._broker._loop.call_soon_threadsafe(tick)


def save_snapshot(host: Any, number: int) -> None:
    """Let one of a broker's coordinators save its snapshot. This runs in the broker's actor."""
    host.host._broker._loop.call_soon_threadsafe(coordinators(host)[number].save_state)


def snapshot_ms(host: Any) -> float:
    """Return for how long one snapshot blocks a broker. This runs in the broker's actor."""
    return median_ms(coordinators(host)[0].machine.snapshot)


def on_brokers(work: Callable[..., Any], *given: Any) -> list[Any]:
    """Call a function in every broker's actor."""
    return ray.get([broker_actor(CLUSTER, each).__ray_call__.remote(work, *given) for each in range(BROKERS)])


def wait_until_ready(log: Log) -> None:
    """Wait until all brokers have caught up on the topic and on the transactions."""
    wait_until(lambda: is_level(log, TOPIC) and is_level(log, TRANSACTIONS_TOPIC), "ready", 300, 0.05)


def restart_one(log: Log) -> None:
    """Kill a broker, and wait until it has caught up again."""
    pid = log.describe_cluster().brokers[0].pid
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: log.describe_cluster().brokers[0].pid not in (pid, 0, None), "restarted", 300, 0.05)
    wait_until_ready(log)


def operations(log: Log, calls: int) -> Metrics:
    """Measure blocks, and everything that an operator does which might depend on the number of ids."""
    found = {
        "memory_mb": max(resident_bytes(each.pid) for each in log.describe_cluster().brokers) / 1e6,
        "snapshot_ms": median(on_brokers(snapshot_ms)),
        "health_ms": median_ms(partial(raftlog.health, log)),
    }
    with raftlog.console(log) as shown:
        place, _, token = shown.url.partition("/#token=")
        pages = [
            Request(f"{place}/api/{path}", headers={"Authorization": f"Bearer {token}"})
            for path in ("overview", "transactions", f"transactions/{TOPIC}")
        ]
        # Load the pages only once, because the console caches them.
        found["console_ms"] = median_ms(lambda: [urlopen(each).read() for each in pages], 1)
    command = [
        sys.executable,
        "-m",
        "raftlog.cli.main",
        "transactions",
        "list",
        "--all",
        "--cluster",
        CLUSTER,
    ]
    variables = {**os.environ, "RAY_ADDRESS": ray.get_runtime_context().gcs_address}
    found["list_ms"] = median_ms(
        partial(subprocess.run, command, env=variables, check=True, capture_output=True)
    )
    block(log, "repeated")
    found["plain_ms"] = median_ms(partial(plain, log), calls)
    found["block_ms"] = median_ms(partial(block, log), calls)
    found["repeat_ms"] = median_ms(partial(block, log, "repeated"), calls)
    found["blocks_per_s"] = asyncio.run(blocks_per_s(log, 5 * calls))
    found["restart_ms"] = median_ms(partial(restart_one, log), 3)
    return found


def check_ids(log: Log, count: int) -> None:
    """Raise unless the cluster recognises samples of the added ids."""
    if not all(block(log, each) for each in sample_ids(count)):
        raise RuntimeError("the cluster has forgotten some of its ids")


def fill(log: Log, ids: int) -> Metrics:
    """Let a new cluster remember this many ids, and measure the restore point that has to upload them."""
    new_topic(log, TOPIC, 6)
    log.producer(transactional_id="creates-the-coordinators").close()
    wait_until_ready(log)
    log.mark_point("empty")
    partitions = len(log.describe_topic(TRANSACTIONS_TOPIC).partitions)
    on_brokers(load_ids, encoded_ids(ids, partitions))
    on_brokers(watch_pauses)
    for number in range(partitions):
        on_brokers(save_snapshot, number)
        time.sleep(0.5)  # In real use, the partitions save their snapshots at different times.
    asyncio.run(blocks_per_s(log, 4 * CONCURRENT_BLOCKS))  # A restore point skips logs without new entries.
    point_ms = median_ms(partial(log.mark_point, "full"), 1)
    return {"point_ms": point_ms, "pause_ms": max(on_brokers(lambda host: host.pause_s)) * 1e3}


def measure(ids: int, calls: int) -> Metrics:
    """Measure a new cluster that remembers this many ids."""
    with own_ray(), tempfile.TemporaryDirectory(prefix="raftlog-bench-") as folder:
        data, archive = Path(folder, "log"), Path(folder, "archive")
        # No periodic restore point may upload the ids before the one that is measured.
        # The limit leaves room for the blocks that are measured.
        config = {"archive_interval_ms": 600_000, "once_ids_max": ids + 1_000_000}
        start = partial(raftlog.start, CLUSTER, brokers=BROKERS, archive=archive.as_uri(), config=config)
        try:
            with start(data_dir=data) as log:
                found = fill(log, ids)
            found["archive_mb"] = (
                sum(each.stat().st_size for each in archive.rglob("*") if each.is_file()) / 1e6
            )
            raftlog.shutdown(CLUSTER)
            with start(data_dir=data) as log:
                wait_until_ready(log)
                found |= operations(log, calls)
                check_ids(log, ids)
            raftlog.shutdown(CLUSTER)
            shutil.rmtree(data)
            began = time.perf_counter()
            with start(data_dir=Path(folder, "restored")) as log:
                wait_until_ready(log)
                found["restore_ms"] = (time.perf_counter() - began) * 1e3
                check_ids(log, ids)
        finally:
            raftlog.shutdown(CLUSTER, force=True)
    return found


def main() -> None:
    """Measure and report."""
    parser = arguments(__doc__)
    limit = BrokerConfig().once_ids_max
    parser.add_argument("--ids", type=int, default=limit, help="how many ids the full cluster remembers")
    parser.add_argument("--calls", type=int, default=300, help="for each latency")
    options = parser.parse_args()
    logging.getLogger("raftlog.client").setLevel(logging.ERROR)  # Every repeat logs a warning.
    runs = {str(ids): partial(measure, ids, options.calls) for ids in (0, options.ids)}
    write(options.json, {"ids": alternate("ids", runs, 1)})


if __name__ == "__main__":
    main()
