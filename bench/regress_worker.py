"""Runs the workloads of ``regress.py`` on one version of raftlog.

``regress.py`` starts this program once for each version, with that version on ``PYTHONPATH``. The program
starts its own Ray with three brokers. It then reads the name of a workload from each line of its standard
input, runs that workload once, and prints the costs as one line of JSON. It ends when its input is closed.

This file also runs with the code of earlier releases, so it may use only what they have too.
"""

from __future__ import annotations

import ctypes
import itertools
import json
import logging
import os
import random
import secrets
import socket
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from raftlog import Log

BROKERS: Final = 3
TIMEOUT_S: Final = 60.0
SMALL: Final = random.Random(0).randbytes(100)
LARGE: Final = random.Random(0).randbytes(100_000)


def processor_seconds(pid: int) -> float:
    """Return the processor time that all threads of a process have used. This works only on Linux."""
    clock = ctypes.c_int()
    if error := ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error, f"cannot read the processor time of process {pid}: {os.strerror(error)}")
    return time.clock_gettime(clock.value)


class Run:
    """One run of a workload, on a new topic.

    Attributes:
        costs: The seconds per record, once :meth:`measure` has ended: the elapsed time, and the processor
            time of the client and of all brokers together.
    """

    def __init__(self, log: Log, topic: str) -> None:
        self.log = log
        self.topic = topic
        self.costs: dict[str, float] = {}
        self._broker_pids = [broker.pid for broker in log.describe_cluster().brokers]

    def _clocks(self) -> dict[str, float]:
        return {
            "elapsed": time.perf_counter(),
            "client": time.process_time(),
            "brokers": sum(map(processor_seconds, self._broker_pids)),
        }

    @contextmanager
    def measure(self, records: int) -> Iterator[None]:
        """Measure a block that handles this many records."""
        before = self._clocks()
        yield
        self.costs = {name: (now - before[name]) / records for name, now in self._clocks().items()}

    @contextmanager
    def producer(self, **settings: Any) -> Iterator[Any]:
        """Open a producer that has already connected to the leader and received its producer id."""
        with self.log.producer(**settings) as producer:
            producer.send(self.topic, SMALL).result(TIMEOUT_S)
            yield producer


def one_record_at_a_time(run: Run) -> None:
    """Wait for the acknowledgement of each record before sending the next."""
    count, times = 300, []
    with run.producer(linger_ms=0) as producer, run.measure(count):
        for _ in range(count):
            began = time.perf_counter()
            producer.send(run.topic, SMALL).result(TIMEOUT_S)
            times.append(time.perf_counter() - began)
    run.costs["elapsed"] = statistics.median(times)  # a few stalls would dominate the mean


def send(run: Run) -> None:
    """Call ``send`` for each record, with the default settings."""
    count = 100_000
    with run.producer() as producer, run.measure(count):
        for _ in range(count):
            producer.send(run.topic, SMALL)
        producer.flush(TIMEOUT_S)


def _send_batches(run: Run, values: list[bytes], calls: int) -> None:
    with run.producer(compression="none") as producer, run.measure(calls * len(values)):
        for _ in range(calls):
            producer.send_batch(run.topic, values)
        producer.flush(TIMEOUT_S)


def send_batch(run: Run) -> None:
    """Send small records in lists of one megabyte."""
    _send_batches(run, [SMALL] * 10_000, calls=30)


def small_batches(run: Run) -> None:
    """Call ``send_batch`` with one record at a time, whose lengths vary."""
    count = 50
    with run.producer() as producer, run.measure(count):
        for extra_bytes in range(count):
            producer.send_batch(run.topic, [LARGE[: 100 + extra_bytes]]).result(TIMEOUT_S)


def large_values(run: Run) -> None:
    """Send values of 100 KB in lists of one megabyte."""
    _send_batches(run, [LARGE] * 10, calls=50)


def consume(run: Run) -> None:
    """Read small records that were written just before."""
    values, calls = [SMALL] * 10_000, 30
    _send_batches(run, values, calls)
    count = calls * len(values)
    with run.log.consumer(run.topic) as consumer, run.measure(count):
        _read(consumer, count)


def _read(consumer: Any, left: int) -> None:
    while left > 0:
        records = consumer.poll(timeout=TIMEOUT_S, max_records=10_000)
        if not records:
            raise TimeoutError(f"{left} records did not arrive within {TIMEOUT_S:g} s")
        left -= len(records)


def kafka_produce(run: Run) -> None:
    """Produce records of 1 KB with confluent-kafka."""
    from confluent_kafka import Producer

    count, value = 30_000, LARGE[:1000]
    producer = Producer({"bootstrap.servers": run.log.kafka_servers, "enable.idempotence": True})

    def deliver(records: int) -> None:
        for _ in range(records):
            producer.produce(run.topic, value)
        if left := producer.flush(TIMEOUT_S):
            raise TimeoutError(f"{left} records were not acknowledged within {TIMEOUT_S:g} s")

    deliver(1)
    with run.measure(count):
        deliver(count)
    written = run.log.describe_topic(run.topic).partitions[0].end_offset
    if written != count + 1:
        raise RuntimeError(f"the topic has {written} records, expected {count + 1}")


def _single_records(run: Run, port: str, per_s: float | None) -> None:
    """Send single records over many connections. At a fixed rate, the elapsed time is a record's latency."""
    import _single_records as load
    import uvloop

    topic = f"{run.topic}-many"
    run.log.create_topic(topic, partitions=load.PARTITIONS, replication_factor=BROKERS)
    with run.log.producer() as producer:  # Wait until every partition has a leader.
        for partition in range(load.PARTITIONS):
            producer.send(topic, SMALL, partition=partition)
    if port == "kafka":
        connect = load.kafka_port(run.log.kafka_servers, topic)
    else:
        connect = load.native_port(run.log, topic)

    async def send_records() -> None:
        async with load.connected(connect) as senders:
            with run.measure(1):
                times = await load.send_for(senders, 0.5, per_s)
        # The client is not raftlog's, so its processor time is left out.
        elapsed = run.costs["elapsed"] / len(times) if per_s is None else statistics.median(times)
        run.costs = {"elapsed": elapsed, "brokers": run.costs["brokers"] / len(times)}

    uvloop.run(send_records())
    run.log.delete_topic(topic)


def ray_tasks(run: Run) -> None:
    """Run Ray tasks that each open a producer, send one record and close the producer."""
    import ray

    @ray.remote
    def send_one(log: Log, topic: str) -> None:
        with log.producer() as producer:
            producer.send(topic, SMALL)

    count = 200
    ray.get([send_one.remote(run.log, run.topic) for _ in range(20)])  # Ray starts its workers.
    with run.measure(count):
        ray.get([send_one.remote(run.log, run.topic) for _ in range(count)])
    del run.costs["client"]  # The producers ran in other processes.


def steady(run: Run) -> None:
    """Send 1 MB of JSON records a second to six partitions, while a consumer reads them."""
    from _records import orders

    topic, ticks, per_tick, tick_s = f"{run.topic}-steady", 200, 25, 0.005
    count = ticks * per_tick
    records = orders(count)
    run.log.create_topic(topic, partitions=6, replication_factor=BROKERS)
    with run.log.producer() as producer, run.log.consumer(topic) as consumer, ThreadPoolExecutor(1) as reader:
        producer.send_batch(topic, records.values[:100], records.keys[:100])
        _read(consumer, 100)
        with run.measure(count):
            reading, began = reader.submit(_read, consumer, count), time.perf_counter()
            for tick in range(ticks):
                time.sleep(max(0.0, began + tick * tick_s - time.perf_counter()))
                for index in range(tick * per_tick, (tick + 1) * per_tick):
                    producer.send(topic, records.values[index], records.keys[index])
            reading.result()
    run.log.delete_topic(topic)


def _process(run: Run, count: int, function: Callable[..., Any], **settings: Any) -> None:
    """Process a backlog of records with 1,000 keys, exactly once."""
    sink = f"{run.topic}-out"
    run.log.create_topic(sink, partitions=1, replication_factor=BROKERS)
    with run.log.producer() as producer:
        producer.send_batch(run.topic, [SMALL] * count, [b"%d" % (n % 1000) for n in range(count)])
    with run.measure(count):
        stats = run.log.process(run.topic, sink, run.topic, function, until="end", **settings).wait(TIMEOUT_S)
    if stats.records_in != count:
        raise RuntimeError(f"{stats.records_in} records were processed, expected {count}")
    for name in run.log.topics():
        if name.startswith((sink, f"{run.topic}.")):
            run.log.delete_topic(name)


def process(run: Run) -> None:
    """Copy records with ``log.process`` and default settings."""
    _process(run, 60_000, lambda record: record.value)


def process_threads(run: Run) -> None:
    """Copy records on eight threads."""
    _process(run, 5_000, lambda record: record.value, threads=8)


def process_bad_records(run: Run) -> None:
    """Copy records, of which one in a hundred becomes a dead letter."""
    logging.getLogger("raftlog.client").setLevel(logging.ERROR)
    _process(run, 2_000, lambda record: record.value if record.offset % 100 != 50 else 1 // 0)


def process_state(run: Run) -> None:
    """Count the records of each key."""
    import raftlog

    def count(_record: Any, state: Any) -> bytes:
        state.value = (state.value or 0) + 1
        return b"%d" % state.value

    _process(run, 20_000, count, state=raftlog.State())


def queue_work(run: Run) -> None:
    """Run a backlog of empty tasks with ``queue.work``."""
    count, numbers = 20_000, itertools.count(1)
    with run.log.queue(run.topic) as queue:
        queue.put_many([SMALL] * count)
        with run.measure(count):
            queue.work(lambda _: queue.stop() if next(numbers) == count else None, threads=1)


WORKLOADS: Final[dict[str, Callable[[Run], None]]] = {
    "latency": one_record_at_a_time,
    "send": send,
    "send-batch": send_batch,
    "small-batches": small_batches,
    "large-values": large_values,
    "consume": consume,
    "kafka-produce": kafka_produce,
    "producers-kafka": partial(_single_records, port="kafka", per_s=None),
    "producers-native": partial(_single_records, port="native", per_s=None),
    "light-kafka": partial(_single_records, port="kafka", per_s=1000),
    "light-native": partial(_single_records, port="native", per_s=1000),
    "ray-tasks": ray_tasks,
    "steady": steady,
    "process": process,
    "process-threads": process_threads,
    "process-bad-records": process_bad_records,
    "process-state": process_state,
    "queue-work": queue_work,
}


def keep_ray_to_itself(home: Path) -> None:
    """Make Ray listen on loopback and contact no other machine. Call this before importing Ray."""
    # Without this file, Ray queries the metadata addresses of cloud providers to learn where it runs.
    (home / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
    with socket.create_server(("127.0.0.1", 0)) as unused:
        closed_port = unused.getsockname()[1]
    os.environ |= {
        "HOME": str(home),
        "RAY_AUTH_TOKEN": secrets.token_hex(32),
        "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0",
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
        "RAY_USAGE_STATS_ENABLED": "0",
        # Even with usage statistics disabled, Ray sends one report, which says that they are disabled.
        "RAY_USAGE_STATS_REPORT_URL": f"http://127.0.0.1:{closed_port}/",
    }


def main(folder: Path) -> None:
    """Start a cluster with its files in an empty folder, and run the workloads that the input names."""
    keep_ray_to_itself(folder)
    import ray

    import raftlog

    # Keep the standard output for results, and send whatever Ray prints to the standard error.
    results = os.fdopen(os.dup(sys.stdout.fileno()), "w", buffering=1)
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    ray.init(
        address="local",
        num_cpus=4,
        include_dashboard=False,
        logging_level=logging.ERROR,
        log_to_driver=False,
        _node_ip_address="127.0.0.1",
    )
    try:
        with raftlog.start("regress", brokers=BROKERS, data_dir=str(folder / "data"), kafka_port=0) as log:
            print(json.dumps({"package": str(Path(raftlog.__file__).parent)}), file=results)
            for number, line in enumerate(sys.stdin):
                run = Run(log, f"run-{number}")
                log.create_topic(run.topic, partitions=1, replication_factor=BROKERS)
                WORKLOADS[line.strip()](run)
                log.delete_topic(run.topic)
                print(json.dumps(run.costs), file=results)
    finally:
        ray.shutdown()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
