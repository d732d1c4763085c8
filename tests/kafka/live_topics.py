"""Helpers for tests in which records keep arriving while brokers and programs are killed or replaced."""

import subprocess
import threading
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager

from waiting import until, until_level

from raftlog import Log
from raftlog.testing import LocalCluster

SOURCE, TARGET = "source", "target"
PARTITIONS = 3
_INTERVAL_S = 0.02


class Feed:
    """Calls ``write`` with 0, 1, 2 and so on in a background thread, up to 50 times a second."""

    def __init__(self, write: Callable[[int], object]) -> None:
        self.count = 0
        """The number of calls to ``write`` that have returned."""
        self._write = write
        self._stopping = threading.Event()
        self._pool = ThreadPoolExecutor(1)
        self._writing: Future[None]

    def __enter__(self) -> Feed:
        self._writing = self._pool.submit(self._run)
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _run(self) -> None:
        while not self._stopping.wait(_INTERVAL_S):
            self._write(self.count)
            self.count += 1

    def stop(self) -> None:
        """Stop writing, and raise the error of a write that has failed."""
        self._stopping.set()
        self._pool.shutdown()
        self._writing.result()

    def until_arrived(self, arrived: Callable[[], Collection[int]], process: subprocess.Popen[bytes]) -> None:
        """Wait until a program has delivered all numbers so far, and some that are written after this call.

        After :meth:`stop`, wait for all numbers.
        """
        wanted = set(range(self.count + (0 if self._stopping.is_set() else 25)))

        def has_all() -> bool:
            assert process.poll() is None, "the program has exited; its output is in the test's folder"
            if self._writing.done():
                self._writing.result()
            return wanted.issubset(arrived())

        until(f"the first {len(wanted)} numbers have arrived", has_all)


@contextmanager
def feed_numbers(log: Log) -> Iterator[Feed]:
    """Keep writing numbers to the source topic. Each number's partition and key are ``number %
    PARTITIONS``.
    """

    def write(number: int) -> None:
        partition = number % PARTITIONS
        producer.send(SOURCE, b"%d" % number, key=b"%d" % partition, partition=partition).result()

    with log.producer() as producer, Feed(write) as feed:
        yield feed


@contextmanager
def follow(log: Log, topic: str, parse: Callable[[bytes], object] = int) -> Iterator[Callable[[], list]]:
    """Provide a function that returns the parsed values of all records that are committed in a topic."""
    found = []

    def read() -> list:
        found.extend(parse(each.value) for each in consumer.records(until="end"))
        return found

    with log.consumer(topic) as consumer:
        yield read


def kill_each_broker(cluster: LocalCluster, until_progress: Callable[[], None]) -> None:
    """Kill the brokers in turn, so that every leader and coordinator dies, and require progress meanwhile."""
    until_progress()
    for broker in cluster.log.describe_cluster().brokers:
        cluster.kill_broker(broker.id)
        until_progress()
        cluster.restart_broker(broker.id)
        until_level(cluster.log)


def by_partition(numbers: Collection[int]) -> list[int]:
    """Group numbers by their source partition, and keep their order within each."""
    return sorted(numbers, key=lambda number: number % PARTITIONS)
