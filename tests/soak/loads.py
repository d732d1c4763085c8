"""The loads of the soak test. Each is an ordinary program that works until it is stopped, and then checks its
results. A load keeps only counters, so that its process does not grow by itself.
"""

from __future__ import annotations

import itertools
import json
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from multiprocessing.queues import Queue
from multiprocessing.synchronize import Event
from pathlib import Path

import ray
from waiting import PATIENCE_S, until

import raftlog
from tests.soak import pace

VOLUMES_PER_S = 7
POOL_WORKERS = (1, 3)
TOPICS = {
    "volumes": {"config": {"segment_bytes": pace.VOLUME_BYTES, "local_retention_bytes": 1 << 20}},
    "probe": {},
    "rows": {},
    "pool-in": {"partitions": 3},
    "pool-out": {},
    "jobs": {"config": {"retention_ms": pace.EXPIRY_MS, "segment_ms": pace.EXPIRY_MS // 4}},
    "from-tasks": {},
    "deployed-in": {},
    "deployed-out": {},
    "mirror-in": {"partitions": 2},
}
DEPLOYED_PROGRAM = """
import raftlog

def copy(record):
    print("version {version} has copied", record.value, flush=True)
    return record.value

raftlog.connect().process("deployed-in", "deployed-out", group="deployed", fn=copy).wait()
"""


@dataclass(frozen=True)
class Run:
    """Connects a load with the process that records the test."""

    name: str
    folder: Path
    stop: Event
    reports: Queue

    def rounds(self, every_s: float) -> Iterator[int]:
        """Yield 0, 1, 2 and so on at a steady rate, catching up after a delay, until the test stops."""
        began = time.monotonic()
        for number in itertools.count():
            if self.stop.wait(max(began + number * every_s - time.monotonic(), 0)):
                return
            yield number

    @contextmanager
    def timed(self) -> Iterator[None]:
        """Report the block as one completed round of this load, with its duration."""
        began = time.monotonic()
        yield
        self.reports.put((self.name, time.monotonic() - began))


def check_numbers(found: Iterable[int], count: int) -> None:
    """Raise AssertionError unless ``found`` has each number below ``count`` exactly once."""
    surplus = Counter(found)
    surplus.subtract(range(count))
    missing, extra = sorted(-surplus), sorted(+surplus)
    assert missing == extra == [], (
        f"of {count} records, {len(missing)} are missing ({missing[:5]}), "
        f"and {len(extra)} are repeated or unexpected ({extra[:5]})"
    )


def numbers_in(log: raftlog.Log, topic: str) -> Iterator[int]:
    with log.consumer(topic) as consumer:
        yield from (int(record.value) for record in consumer.records(until="end"))


def wait_for_group(log: raftlog.Log, group: str) -> None:
    until(f"the group {group} has no lag", lambda: log.describe_group(group).lag == 0, every_s=1)


def fill_volumes(log: raftlog.Log, run: Run) -> None:
    """Write records that each fill a segment, and therefore a volume. Read them back from the archive."""
    sent = 0
    with log.producer(compression="none", batch_bytes=pace.VOLUME_BYTES) as producer:
        for _ in run.rounds(every_s=1):
            values = [(b"%d" % (sent + each)).ljust(pace.VOLUME_BYTES) for each in range(VOLUMES_PER_S)]
            with run.timed():
                for delivery in [producer.send("volumes", value) for value in values]:
                    delivery.result()
            sent += VOLUMES_PER_S
    check_numbers(numbers_in(log, "volumes"), sent)


def probe(log: raftlog.Log, run: Run) -> None:
    """Time single records from a producer to a consumer, which reveals any pause of the brokers."""
    with log.producer(linger_ms=0) as producer, log.consumer("probe") as consumer:
        records = iter(consumer)
        for number in run.rounds(every_s=0.25):
            with run.timed():
                producer.send("probe", b"%d" % number).result()
                received = int(next(records).value)
            assert received == number, f"expected record {number}, got {received}"


def load_table(log: raftlog.Log, run: Run) -> None:
    """Stream batches of one row into an Iceberg table."""
    from pyiceberg.catalog import load_catalog

    catalog = load_catalog("lake", uri=f"sqlite:///{run.folder}/catalog.db", warehouse=str(run.folder))
    options = {"catalog": catalog, "create": True, "keep_history": f"{pace.EXPIRY_MS}ms"}
    sent = 0
    with log.producer(linger_ms=0) as producer:
        batches = iter(raftlog.stream("rows", group="lake", schema="json", max_rows=1, log=log))
        for _ in run.rounds(every_s=2):
            producer.send("rows", json.dumps({"number": sent}).encode()).result()
            sent += 1
            with run.timed():
                batch = next(batches)
                commit = "lake", raftlog.offsets_of(batch)
                raftlog.write_iceberg(batch, "soak.rows", commit=commit, **options)
    check_numbers(catalog.load_table("soak.rows").scan().to_arrow()["number"].to_pylist(), sent)


def scale_pool(log: raftlog.Log, run: Run) -> None:
    """Overload a pool until it has all its workers, and then let it shrink, again and again."""
    pace.override(pace.POOL_CONSTANTS)

    def copy_slowly(record: raftlog.Record) -> bytes:
        threading.Event().wait(0.1)
        return record.value

    fewest, most = POOL_WORKERS
    sent, goal = 0, most
    options = {"workers": POOL_WORKERS, "actor_options": {"num_cpus": 0}, "batch_records": 10}
    with (
        log.producer() as producer,
        log.process("pool-in", "pool-out", "pool", copy_slowly, **options) as pool,
    ):
        for _ in run.rounds(every_s=1):
            if pool.done():
                pool.wait()  # Raises the pool's error.
            if pool.stats.workers == goal:
                goal = fewest if goal == most else most
                if goal == most:
                    run.reports.put((run.name, None))
            backlog = sent - pool.stats.records_in
            for _ in range(max(90 - backlog if goal == most else 0, 1)):
                producer.send("pool-in", b"%d" % sent, partition=sent % most)
                sent += 1
        producer.flush()
        wait_for_group(log, "pool")
    check_numbers(numbers_in(log, "pool-out"), sent)


def work_queue(log: raftlog.Log, run: Run) -> None:
    """Put tasks into a queue with a long-lived worker, and wait for their results."""
    pace.override(pace.QUEUE_CONSTANTS)
    with log.queue("jobs") as queue, log.queue("jobs") as worker, ThreadPoolExecutor(1) as thread:
        working = thread.submit(worker.work, lambda task: b"done " + task.value)
        try:
            for number in run.rounds(every_s=1):
                values = [b"%d.%d" % (number, each) for each in range(10)]
                with run.timed():
                    results = [queue.result(each, PATIENCE_S) for each in queue.put_many(values)]
                assert results == [b"done " + each for each in values], f"{values} gave {results}"
                if number == 0:  # The first result has created this topic.
                    log.alter_topic("jobs.results", TOPICS["jobs"]["config"])
            until("the queue is empty", lambda: queue.size() == 0, every_s=1)
        finally:
            worker.stop()
        working.result()


def produce_in_tasks(log: raftlog.Log, run: Run) -> None:
    """Run Ray tasks that each open a producer for one record. Some of them get a new worker process."""

    def produce(log: raftlog.Log, number: int) -> None:
        with log.producer() as producer:
            producer.send("from-tasks", b"%d" % number).result()

    ordinary = ray.remote(num_cpus=1, max_retries=0)(produce)
    # The variable gives these tasks workers of their own. The others' worker must live long enough to age.
    apart = {"env_vars": {"SOAK_SHORT_LIVED": "1"}}
    short_lived = ray.remote(num_cpus=1, max_retries=0, max_calls=1, runtime_env=apart)(produce)
    sent = 0
    for number in run.rounds(every_s=0.5):
        if number % 60 == 59:
            ray.get(short_lived.remote(log, number))
        else:
            with run.timed():
                ray.get(ordinary.remote(log, number))
        sent += 1
    check_numbers(numbers_in(log, "from-tasks"), sent)


def redeploy(log: raftlog.Log, run: Run) -> None:
    """Deploy one version after another of a processor that prints each record, while records arrive."""

    def feed() -> int:
        with log.producer() as producer:
            return sum(1 for n in run.rounds(every_s=0.5) if producer.send("deployed-in", b"%d" % n).result())

    feeding = ThreadPoolExecutor(1).submit(feed)
    for version in run.rounds(every_s=60):
        (run.folder / "program.py").write_text(DEPLOYED_PROGRAM.format(version=version))
        with run.timed():
            deployment = raftlog.deploy("copy", [sys.executable, "program.py"], working_dir=run.folder)
    sent = feeding.result()
    wait_for_group(log, "deployed")
    deployment.delete()
    check_numbers(numbers_in(log, "deployed-out"), sent)


def mirror_topic(log: raftlog.Log, run: Run) -> None:
    """Mirror a topic from the cluster's own Kafka port. One worker stays, and another comes and goes."""
    start = partial(log.mirror, "mirror-out", {"bootstrap.servers": log.kafka_servers}, source="mirror-in")
    sent = 0
    with start() as mirror, log.producer() as producer, log.consumer("mirror-out") as consumer:
        with ExitStack() as second:
            for number in run.rounds(every_s=1):
                if number % 40 == 10:
                    second.enter_context(start())
                elif number % 40 == 30:
                    second.close()
                with run.timed():
                    producer.send("mirror-in", b"%d" % number, partition=number % 2).result()
                    received = [int(each.value) for each in consumer.poll(PATIENCE_S)]
                assert received == [number], f"expected record {number}, got {received}"
                sent += 1
        assert mirror.stats.skipped == 0
    check_numbers(numbers_in(log, "mirror-out"), sent)


LOADS: dict[str, Callable[[raftlog.Log, Run], None]] = {
    "volumes": fill_volumes,
    "probe": probe,
    "table": load_table,
    "pool": scale_pool,
    "queue": work_queue,
    "tasks": produce_in_tasks,
    "deploys": redeploy,
    "mirror": mirror_topic,
}
