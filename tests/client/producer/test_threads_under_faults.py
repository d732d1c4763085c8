"""A seeded check of the blocking producer, with real threads and brokers that are killed.

The seed decides what each thread does, but not how the threads interleave. Plain writers share one producer
whose buffer is often full. Transactional writers end their blocks while other threads are still sending.
"""

import itertools
import random
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass, field

import pytest
from waiting import PATIENCE_S, until

from raftlog import Log
from raftlog.errors import CommitInDoubt, RaftlogError
from raftlog.testing.local_cluster import LocalCluster

PLAIN = "plain"
TRANSACTIONAL = ("debits", "credits", "audit")
KILLS = 3
STEPS_BETWEEN_FAULTS = 50
SETTINGS = {
    "buffer_bytes": 64 << 10,
    "batch_bytes": 4 << 10,
    "compression": "none",
    "max_block_ms": 600_000,
    "delivery_timeout_ms": 600_000,
}


class GivenUp(Exception):
    """The exception that aborts a transaction."""


def record(rng: random.Random, *name: int) -> bytes:
    size = rng.choices([10, 2 << 10, 30 << 10], [10, 5, 1])[0]
    return " ".join(map(str, name)).encode() + b"|" + bytes(size)


def name_of(value: bytes) -> tuple[int, ...]:
    return tuple(map(int, value.partition(b"|")[0].split()))


@dataclass
class Call:
    """One call of a transaction, from a thread that races with the transaction's end."""

    count: int
    has_begun: bool = False
    """True if the call is known to have begun before the end of the block."""
    has_returned: bool = False


@dataclass
class Outcome:
    calls: list[Call] = field(default_factory=list)
    is_committed: bool = False


class Clients:
    def __init__(self, log: Log, seed: int) -> None:
        self.log = log
        self.seed = seed
        self.stop = threading.Event()
        self.steps: list[None] = []
        """Has an item for each finished send or transaction. It paces the faults."""
        self.sent_counts: dict[int, int] = {}
        self.outcomes: dict[tuple[int, int], Outcome] = {}

    def write(self, producer, writer: int) -> None:
        rng = random.Random(f"{self.seed} writer {writer}")
        number = 0
        while not self.stop.is_set():
            count = rng.choice([1, 1, 1, 12])
            values = [record(rng, writer, number + index) for index in range(count)]
            if count == 1:
                producer.send(PLAIN, values[0], key=writer)
            else:
                producer.send_batch(PLAIN, values, [writer] * count)
            number += count
            if rng.random() < 0.2:
                producer.flush()
                self.steps.append(None)
        self.sent_counts[writer] = number

    def transact(self, writer: int) -> None:
        rng = random.Random(f"{self.seed} transactions {writer}")
        numbers = itertools.count()
        with ThreadPoolExecutor(6) as pool:
            while not self.stop.is_set():
                # A new producer has to look up its topics again, so its calls wait for that too.
                with self.log.producer(transactional_id=f"writer-{writer}", **SETTINGS) as producer:
                    running = []
                    for number in itertools.islice(numbers, 5):
                        running += self._run_transaction(producer, pool, rng, (writer, number))
                        self.steps.append(None)
                    for future in wait(running, PATIENCE_S).done:
                        future.result()

    def _run_transaction(self, producer, pool, rng: random.Random, name: tuple[int, int]) -> list:
        outcome = self.outcomes[name] = Outcome()
        running = []
        txn = producer.transaction()
        try:
            with txn:
                for index in range(rng.randint(1, 3)):
                    call = Call(count=rng.choice([1, 20]))
                    outcome.calls.append(call)
                    values = [record(rng, *name, index, line) for line in range(call.count)]
                    begun = threading.Event()
                    running.append(pool.submit(send, txn, rng.choice(TRANSACTIONAL), values, call, begun))
                    if rng.random() < 0.8:
                        assert begun.wait(PATIENCE_S)
                        call.has_begun = call.count > 1
                if rng.random() < 0.4:
                    raise GivenUp
            outcome.is_committed = True
        except CommitInDoubt:
            outcome.is_committed = find_outcome(txn)
        except GivenUp, RaftlogError:
            pass
        return running


def send(txn, topic: str, values: list[bytes], call: Call, begun: threading.Event) -> None:
    def rows() -> Iterator[bytes]:
        begun.set()
        yield from values

    try:
        with suppress(RaftlogError):
            if len(values) == 1:
                begun.set()
                txn.send(topic, values[0])
            else:
                txn.send_batch(topic, rows())
            call.has_returned = True
    finally:
        begun.set()


def find_outcome(txn) -> bool:
    while True:
        try:
            txn.commit()
        except CommitInDoubt:
            continue
        except RaftlogError:
            return False
        return True


def read(log: Log, topics: list[str]) -> list[tuple[int, ...]]:
    with log.consumer(topics) as consumer:
        return [name_of(written.value) for written in consumer.records(until="end")]


def check_plain(clients: Clients) -> None:
    numbers = defaultdict(list)
    for writer, number in read(clients.log, [PLAIN]):
        numbers[writer].append(number)
    assert numbers == {writer: list(range(count)) for writer, count in clients.sent_counts.items()}


def check_transactions(clients: Clients) -> None:
    lines = defaultdict(list)
    for writer, number, index, line in read(clients.log, list(TRANSACTIONAL)):
        lines[writer, number, index].append(line)

    for name, outcome in clients.outcomes.items():
        for index, call in enumerate(outcome.calls):
            is_written = outcome.is_committed and (call.has_begun or call.has_returned)
            expected = list(range(call.count)) if is_written else []
            assert sorted(lines[*name, index]) == expected, (name, outcome)
    assert {outcome.is_committed for outcome in clients.outcomes.values()} == {False, True}


@pytest.fixture
def frequent_switches() -> Iterator[None]:
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-4)
    yield
    sys.setswitchinterval(interval)


@pytest.mark.slow
@pytest.mark.usefixtures("frequent_switches")
@pytest.mark.parametrize("seed", range(3))
def test_no_record_is_lost_doubled_reordered_or_committed_by_another_transaction(seed: int) -> None:
    rng = random.Random(seed)
    with LocalCluster(brokers=3, config={"internal_partitions": 1}) as cluster:
        log = cluster.log
        for topic in (PLAIN, *TRANSACTIONAL):
            log.create_topic(topic, partitions=3)
        clients = Clients(log, seed)

        with log.producer(**SETTINGS) as producer, ThreadPoolExecutor(5) as pool:
            threads = [pool.submit(clients.write, producer, writer) for writer in range(3)]
            threads += [pool.submit(clients.transact, writer) for writer in range(2)]

            def after_some_work(fault: Callable[[int], None], broker_id: int) -> None:
                goal = len(clients.steps) + STEPS_BETWEEN_FAULTS
                until(
                    "the clients have advanced, or one has failed",
                    lambda: len(clients.steps) >= goal or any(thread.done() for thread in threads),
                )
                fault(broker_id)

            try:
                for _ in range(KILLS):
                    broker_id = rng.randrange(3)
                    after_some_work(cluster.kill_broker, broker_id)
                    after_some_work(cluster.restart_broker, broker_id)
            finally:
                clients.stop.set()
            for thread in threads:
                thread.result(PATIENCE_S)

        check_plain(clients)
        check_transactions(clients)
