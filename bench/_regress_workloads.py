"""The workloads of ``regress.py``.

This file also runs with the code of earlier releases, so it may use only what they have too.
"""

import asyncio
import itertools
import json
import logging
import pickle
import random
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import _single_records as load
import uvloop
from _clicks import PARTITIONS, clicks, send_clicks, start_pipeline, steadily, wait_for_records
from _records import orders

import raftlog
from raftlog.data.planning import find_spans
from raftlog.data.reading import read_span

BROKERS: Final = 3
TIMEOUT_S: Final = 60.0
SMALL: Final = random.Random(0).randbytes(100)
LARGE: Final = random.Random(0).randbytes(100_000)


@dataclass
class Run:
    """One run of a workload, on a new cluster that has a topic with one partition.

    Attributes:
        count: Counts the costs of a block. See ``Meter.measure``.
        records: The number of records that the measured block handled.
        latencies: The seconds that each record took, if the workload has a fixed rate or duration.
    """

    log: raftlog.Log
    topic: str
    count: Callable[..., AbstractContextManager[None]]
    records: int = 0
    latencies: list[float] = field(default_factory=list)

    def measure(self, records: int, *, copies: bool = False) -> AbstractContextManager[None]:
        """Measure a block that handles this many records. Pass ``copies`` if they are handled in bulk."""
        self.records = records
        return self.count(copies=copies)

    @contextmanager
    def producer(self, **settings: Any) -> Iterator[Any]:
        """Open a producer that has already connected to the leader and received its producer id."""
        with self.log.producer(**settings) as producer:
            producer.send(self.topic, SMALL).result(TIMEOUT_S)
            yield producer

    def create_topic(self, name: str, partitions: int) -> str:
        """Create a further topic, wait until every partition has a leader, and return its name."""
        self.log.create_topic(name, partitions=partitions, replication_factor=BROKERS)
        with self.log.producer() as producer:
            for partition in range(partitions):
                producer.send(name, SMALL, partition=partition)
        return name


def one_record_at_a_time(run: Run) -> None:
    """Wait for the acknowledgement of each record before sending the next."""
    count = 40
    with run.producer(linger_ms=0) as producer, run.measure(count):
        for _ in range(count):
            producer.send(run.topic, SMALL).result(TIMEOUT_S)


def send(run: Run) -> None:
    """Call ``send`` for each record, with the default settings."""
    count = 5_000
    with run.producer() as producer, run.measure(count):
        for _ in range(count):
            producer.send(run.topic, SMALL)
        producer.flush(TIMEOUT_S)


def send_keyed(run: Run, *, has_none: bool = False, has_unique_keys: bool = False) -> None:
    """Call ``send`` with a string key for each record, and with a dict unless the keys are unique."""
    count, topic = 5_000, run.create_topic("keyed", 6)
    dicts = [json.loads(each) | ({"coupon": None} if has_none else {}) for each in orders(count).values]
    pairs = [(each, each["customer"]) for each in dicts]
    if has_unique_keys:
        pairs = [(SMALL, f"{number:036}") for number in range(count)]
    with run.producer() as producer, run.measure(count):
        for value, key in pairs:
            producer.send(topic, value, key=key)
        producer.flush(TIMEOUT_S)


def _send_batches(run: Run, values: list[bytes], calls: int) -> None:
    with run.producer(compression="none") as producer, run.measure(calls * len(values), copies=True):
        for _ in range(calls):
            producer.send_batch(run.topic, values)
        producer.flush(TIMEOUT_S)


def send_batch(run: Run) -> None:
    """Send small records in lists of one megabyte."""
    _send_batches(run, [SMALL] * 10_000, calls=3)


def small_batches(run: Run) -> None:
    """Call ``send_batch`` with one record at a time, whose lengths vary."""
    count = 30
    with run.producer() as producer, run.measure(count):
        for extra_bytes in range(count):
            producer.send_batch(run.topic, [LARGE[: 100 + extra_bytes]]).result(TIMEOUT_S)


def large_values(run: Run) -> None:
    """Send values of 100 KB in lists of one megabyte."""
    _send_batches(run, [LARGE] * 10, calls=5)


def consume(run: Run) -> None:
    """Read small records that were written just before."""
    values, calls = [SMALL] * 10_000, 2
    with run.producer(compression="none") as producer:
        for _ in range(calls):
            producer.send_batch(run.topic, values)
    count = calls * len(values)
    with run.log.consumer(run.topic) as consumer, run.measure(count, copies=True):
        _read(consumer, count)


def _read(consumer: Any, left: int) -> None:
    while left > 0:
        records = consumer.poll(timeout=TIMEOUT_S, max_records=10_000)
        if not records:
            raise TimeoutError(f"{left} records did not arrive within {TIMEOUT_S:g} s")
        left -= len(records)


def unique_keys(run: Run) -> None:
    """Call ``send_batch`` with keys that the partitioner has not seen before."""
    count, topic = 5_000, run.create_topic("keyed", 6)
    keys = [b"%036d" % number for number in range(count)]
    with run.producer() as producer, run.measure(count):
        producer.send_batch(topic, [SMALL] * count, keys).result(TIMEOUT_S)


def _write_in_batches(run: Run, count: int, size: int) -> None:
    keys, values = orders(count)
    with run.log.producer() as producer:
        for at in range(0, count, size):
            producer.send_batch(run.topic, values[at : at + size], keys[at : at + size])


def poll_arrow(run: Run) -> None:
    """Read batches of 300 records as Arrow tables."""
    _write_in_batches(run, left := 6_000, 300)
    with run.log.consumer(run.topic) as consumer, run.measure(left):
        while left:
            if not (count := len(consumer.poll_arrow(timeout=TIMEOUT_S))):
                raise TimeoutError(f"{left} records did not arrive within {TIMEOUT_S:g} s")
            left -= count


def read_topic(run: Run) -> None:
    """Read batches of five records, as a task of ``read_topic`` does."""
    _write_in_batches(run, count := 1_000, 5)
    (span,) = find_spans(run.log, [run.topic], "earliest", "latest", None, "read_committed")
    with run.measure(count):
        found = sum(map(len, read_span(run.log, span, ["key", "value"], "read_committed")))
    if found != count:
        raise RuntimeError(f"{found} records were read, expected {count}")


def kafka_produce(run: Run) -> None:
    """Send batches of 500 records of 1 KB to the Kafka port, with five requests in flight."""
    values, rounds, in_flight = [LARGE[:1000]] * 500, 2, 5

    async def send_batches() -> None:
        async with load.connected(load.kafka_port(run.log.kafka_servers, run.topic, values), 1) as senders:
            with run.measure(rounds * in_flight * len(values), copies=True):
                for _ in range(rounds):
                    for _ in range(in_flight):
                        senders[0].send()
                    await load.wait_for_responses(senders)

    _run_loop(send_batches())


def _run_loop(work: Any) -> None:
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(work)


def _single_records(run: Run, port: str, per_s: float | None) -> None:
    """Send single records over many connections, at a fixed rate or as fast as they are acknowledged."""
    topic = run.create_topic("many", load.PARTITIONS)
    connect = (
        load.kafka_port(run.log.kafka_servers, topic) if port == "kafka" else load.native_port(run.log, topic)
    )

    async def send_records() -> None:
        async with load.connected(connect) as senders:
            with run.measure(0):
                times = await load.send_for(senders, 0.005 if per_s is None else 0.2, per_s)
        run.records, run.latencies = len(times), times

    _run_loop(send_records())


def short_producers(run: Run) -> None:
    """Do what Ray tasks do: unpickle a Log, open a producer, send one record and close the producer."""
    count, pickled = 30, pickle.dumps(run.log)

    def send_one() -> None:
        with pickle.loads(pickled).producer() as producer:
            producer.send(run.topic, SMALL)

    send_one()
    with run.measure(count):
        for _ in range(count):
            send_one()


def steady(run: Run) -> None:
    """Send 1 MB of JSON records a second to six partitions, while a consumer reads them."""
    topic, ticks, per_tick, tick_s = "steady", 30, 25, 0.005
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


def _process(run: Run, count: int, function: Callable[..., Any], **settings: Any) -> None:
    """Process a backlog of records with 1,000 keys, exactly once."""
    sink = f"{run.topic}-out"
    run.log.create_topic(sink, partitions=1, replication_factor=BROKERS)
    # A cluster's first processor creates the coordinators' topics, which would dominate so short a run.
    first = run.create_topic("first", 1)
    run.log.process(first, sink, first, lambda record: record.value, until="end").wait(TIMEOUT_S)
    with run.log.producer() as producer:
        producer.send_batch(run.topic, [SMALL] * count, [b"%d" % (n % 1000) for n in range(count)])
    with run.measure(count):
        stats = run.log.process(run.topic, sink, run.topic, function, until="end", **settings).wait(TIMEOUT_S)
    if stats.records_in != count:
        raise RuntimeError(f"{stats.records_in} records were processed, expected {count}")


def process(run: Run) -> None:
    """Copy records with ``log.process`` and default settings."""
    _process(run, 10_000, lambda record: record.value)


def process_threads(run: Run) -> None:
    """Copy records on eight threads."""
    _process(run, 1_000, lambda record: record.value, threads=8)


def process_bad_records(run: Run) -> None:
    """Copy records, of which one in a hundred becomes a dead letter."""
    logging.getLogger("raftlog.client").setLevel(logging.ERROR)
    _process(run, 1_000, lambda record: record.value if record.offset % 100 != 50 else 1 // 0, retries=0)


def process_state(run: Run) -> None:
    """Count the records of each key."""

    def count(_record: Any, state: Any) -> bytes:
        state.value = (state.value or 0) + 1
        return b"%d" % state.value

    _process(run, 3_000, count, state=raftlog.State())


def _create_topics(run: Run, *names: str) -> None:
    for name in names:
        run.log.create_topic(name, partitions=PARTITIONS, replication_factor=BROKERS)


def pipeline_backlog(run: Run, headers: Any = ()) -> None:
    """Run the README's pipeline on a backlog."""
    _create_topics(run, "clicks", "totals")
    send_clicks(run.log, "clicks", clicks(count := 5_000), headers)
    with run.measure(count):
        start_pipeline(run.log, "clicks", "totals", until="drain").wait(TIMEOUT_S)


@contextmanager
def _running_pipeline(run: Run) -> Iterator[Any]:
    """Run the README's pipeline, which has already processed one click in each partition."""
    _create_topics(run, "clicks", "totals")
    send_clicks(run.log, "clicks", clicks(PARTITIONS))
    wait_for_records(work := start_pipeline(run.log, "clicks", "totals"), PARTITIONS)
    yield work
    work.stop()


def pipeline_live(run: Run) -> None:
    """Send 20 clicks a second to the README's pipeline, for ten seconds."""
    # In a shorter run, a single additional commit would look like a regression.
    some = clicks(200)
    with _running_pipeline(run) as work:
        with run.measure(len(some)):
            send_clicks(run.log, "clicks", steadily(some, 20))
        wait_for_records(work, PARTITIONS + len(some), timeout_s=1)


def pipeline_idle(run: Run) -> None:
    """Leave the README's pipeline running after its inputs have become idle. A second counts as a record."""
    with _running_pipeline(run):
        time.sleep(80)
        with run.measure(seconds := 10):
            time.sleep(seconds)


def _drain(run: Run, sources: list[str], operator: Any, count: int) -> None:
    """Write the same clicks, keyed by user, to each source, and process them with event time."""
    _create_topics(run, *sources, "out")
    with run.log.producer() as producer:
        for source, each in itertools.product(sources, clicks(count)):
            producer.send(source, each.value, b"%d" % each.user, timestamp_ms=each.timestamp_ms)
    event_time = raftlog.EventTime("10s")
    with run.measure(count * len(sources)):
        run.log.process(sources, "out", "g", operator, until="drain", event_time=event_time).wait(TIMEOUT_S)


def many_keys(run: Run) -> None:
    """Open and close a window for nearly every record."""
    _drain(run, ["clicks"], raftlog.windows.tumbling("1m", raftlog.agg.sum("user")), 5_000)


def _by_page(run: Run, window: Any, apart_ms: float, count: int) -> None:
    """Process clicks of 20 pages, and leave their last windows open."""
    _create_topics(run, "clicks", "out")
    with run.log.producer() as producer:
        for each in clicks(count, apart_ms):
            producer.send("clicks", each.value, b"%d" % (each.user % 20), timestamp_ms=each.timestamp_ms)
    event_time = raftlog.EventTime("10s")
    with run.measure(count):
        run.log.process("clicks", "out", "g", window, until="end", event_time=event_time).wait(TIMEOUT_S)


def hopping(run: Run) -> None:
    """Add each record to a hopping window of 120 steps, ten of which pass."""
    _by_page(run, raftlog.windows.hopping("2h", "1m", raftlog.agg.sum("user")), 600, 1_000)


def tumbling_function(run: Run) -> None:
    """Count records in a tumbling window with a function, which takes other paths than named aggregates."""
    _by_page(run, raftlog.windows.tumbling("1m", lambda count, _: count + 1, 0), 20, 5_000)


def hopping_function(run: Run) -> None:
    """Count each record with a function in each of 60 hopping windows."""
    _by_page(run, raftlog.windows.hopping("1h", "1m", lambda count, _: count + 1, 0), 100, 1_000)


def sessions(run: Run) -> None:
    """Add records to sessions of about a dozen records."""
    _by_page(run, raftlog.windows.session("5s", raftlog.agg.sum("user")), 100, 2_000)


def early_results(run: Run) -> None:
    """Write the results of open windows. Releases before 1.5 can only write one for each record."""
    try:
        window = raftlog.windows.tumbling("1m", raftlog.agg.sum("user"), early="batch")
    except raftlog.errors.ConfigError:
        window = raftlog.windows.tumbling("1m", raftlog.agg.sum("user"), early=True)
    _by_page(run, window, 100, 2_000)


def join(run: Run) -> None:
    """Join each record with one of another topic."""
    _drain(
        run, ["left", "right"], raftlog.joins.interval(lambda left, _: left.value, before=0, after=1), 1_000
    )


def queue_work(run: Run) -> None:
    """Run a backlog of empty tasks with ``queue.work``."""
    count, numbers = 2_000, itertools.count(1)
    with run.log.queue(run.topic) as queue:
        queue.put_many([SMALL] * count)
        with run.measure(count):
            queue.work(lambda _: queue.stop() if next(numbers) == count else None, threads=1)


WORKLOADS: Final[dict[str, Callable[[Run], None]]] = {
    "latency": one_record_at_a_time,
    "send": send,
    "send-dicts": send_keyed,
    "send-none": partial(send_keyed, has_none=True),
    "send-unique": partial(send_keyed, has_unique_keys=True),
    "send-batch": send_batch,
    "small-batches": small_batches,
    "large-values": large_values,
    "consume": consume,
    "unique-keys": unique_keys,
    "poll-arrow": poll_arrow,
    "read-topic": read_topic,
    "kafka-produce": kafka_produce,
    "producers-kafka": partial(_single_records, port="kafka", per_s=None),
    "producers-native": partial(_single_records, port="native", per_s=None),
    "light-kafka": partial(_single_records, port="kafka", per_s=1000),
    "light-native": partial(_single_records, port="native", per_s=1000),
    "short-producers": short_producers,
    "steady": steady,
    "process": process,
    "process-threads": process_threads,
    "process-bad-records": process_bad_records,
    "process-state": process_state,
    "pipeline-backlog": pipeline_backlog,
    "pipeline-headers": partial(pipeline_backlog, headers=[("traceparent", SMALL[:55])]),
    "pipeline-live": pipeline_live,
    "pipeline-idle": pipeline_idle,
    "many-keys": many_keys,
    "hopping": hopping,
    "tumbling-function": tumbling_function,
    "hopping-function": hopping_function,
    "sessions": sessions,
    "early-results": early_results,
    "join": join,
    "queue-work": queue_work,
}
