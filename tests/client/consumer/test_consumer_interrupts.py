"""Tests that interrupt a consumer at any point, as Ctrl-C, ``ray.cancel`` or a signal handler would.

No record may be skipped, and no offset may be committed for a record that the program did not receive. By
default a sample of the points is tested. Set ``INTERRUPTS=all`` to test every one.
"""

from __future__ import annotations

import itertools
import os
import threading
from collections.abc import Callable, Iterator
from functools import partial

import pytest
from waiting import PATIENCE_S

from raftlog import Log
from raftlog.client.consumer.sync_consumer import Consumer
from raftlog.errors import Closed, ConcurrentUse
from raftlog.testing.local_cluster import LocalCluster
from tests.client.interrupts import Interrupted, Point, Visits, at, interrupt

TOPIC = "orders"
PARTITIONS = 2
BATCHES, PER_BATCH = 12, 5
EACH = BATCHES * PER_BATCH
SAMPLE = 1 if os.environ.get("INTERRUPTS") == "all" else 24

Place = tuple[int, int]
pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited:RuntimeWarning")


@pytest.fixture(scope="module")
def log() -> Iterator[Log]:
    """Provide a Log with a two-partition topic of small batches, some of them transactional."""
    with LocalCluster() as cluster:
        cluster.log.create_topic(TOPIC, partitions=PARTITIONS)
        with cluster.log.producer() as plain, cluster.log.producer(transactional_id="t") as producer:
            for number in range(BATCHES):
                for partition in range(PARTITIONS):
                    if number % 4 == 3:
                        with producer.transaction() as txn:
                            txn.send_batch(TOPIC, [b"v"] * PER_BATCH, partition=partition)
                    else:
                        plain.send_batch(TOPIC, [b"v"] * PER_BATCH, partition=partition).result()
        with cluster.log.consumer(TOPIC) as consumer:
            for record in consumer.records(until="end"):
                offsets.setdefault(record.partition, []).append(record.offset)
        yield cluster.log


def poll(consumer: Consumer, got: list[Place]) -> None:
    """Poll and commit twice, and seek backwards."""
    for count in (7, 16):
        got += [(each.partition, each.offset) for each in consumer.poll(PATIENCE_S, count)]
        consumer.commit()
    partition, offset = got[0]
    consumer.seek((TOPIC, partition), offset)
    got += [(each.partition, each.offset) for each in consumer.poll(PATIENCE_S, 9)]
    consumer.commit()


def iterate(consumer: Consumer, got: list[Place]) -> None:
    """Iterate record by record through several batches, with one commit along the way."""
    for number, record in enumerate(consumer):
        got.append((record.partition, record.offset))
        if number == 8:
            consumer.commit()
        if number == 17:
            break
    consumer.commit()


def goes_on(
    log: Log, group: str, use: Callable[[Consumer, list[Place]], None], visits: Visits, **settings: object
) -> bool:
    """Use a consumer, possibly interrupting it, and then read the rest. Return whether there was an
    interrupt.

    Every record must arrive, and the committed offsets must never get ahead of the received records.
    """
    got: list[Place] = []
    was_interrupted = False

    def is_complete(ends: dict[int, int]) -> None:
        seen = set(got)
        passed = [(p, o) for p, end in ends.items() for o in offsets[p] if o < end and (p, o) not in seen]
        assert not passed, f"records were skipped: {passed}"

    with log.consumer(TOPIC, group=group, **settings) as consumer:
        try:
            with visits.watch():
                use(consumer, got)
        except Interrupted:
            was_interrupted = True
        if not settings:
            consumer.commit()
            is_complete({p: consumer.committed((TOPIC, p)) or 0 for p in range(PARTITIONS)})
        got += [(each.partition, each.offset) for each in consumer.records(until="end")]
        is_complete({p: consumer.position((TOPIC, p)) for p in range(PARTITIONS)})
    assert len(set(got)) == PARTITIONS * EACH
    return was_interrupted


offsets: dict[int, list[int]] = {}
"""The offsets of the readable records in each partition. Transaction markers take the other offsets."""
groups = (f"g{number}" for number in itertools.count())


def in_time(work: Callable[[], bool]) -> bool:
    """Run the function on its own thread, so that a hang fails the test instead of blocking the test run."""
    outcome: list[bool | BaseException] = []

    def run() -> None:
        try:
            outcome.append(work())
        except BaseException as error:  # noqa: BLE001  the calling thread re-raises it
            outcome.append(error)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    thread.join(PATIENCE_S)
    assert outcome, "the function did not return in time"
    if isinstance(outcome[0], BaseException):
        raise outcome[0]
    return outcome[0]


@pytest.mark.slow
@pytest.mark.parametrize("semantics", [None, "at-most-once"])
@pytest.mark.parametrize("use", [poll, iterate])
def test_interrupt_at_any_point_skips_no_record(
    log: Log, use: Callable[[Consumer, list[Place]], None], semantics: str | None
) -> None:
    settings = {} if semantics is None else {"semantics": semantics}
    known = Visits(lambda point, passed: None)
    goes_on(log, next(groups), use, known, **settings)
    points = sorted(known.counts)
    assert len(points) > 150
    hits = 0
    failures: dict[Point, str] = {}
    for number, point in enumerate(points[::SAMPLE]):
        visit = number % known.counts[point]
        try:
            visits = at(point, visit, interrupt)
            hits += in_time(partial(goes_on, log, next(groups), use, visits, **settings))
        except AssertionError as failure:
            failures[point] = str(failure).splitlines()[0]
    assert not failures
    assert hits > len(points[::SAMPLE]) / 2


@pytest.mark.quick_cases("close-iterate")
@pytest.mark.parametrize("use", [poll, iterate])
@pytest.mark.parametrize("method", ["commit", "close"])
def test_signal_handler_can_use_the_consumer_or_gets_a_clear_error(
    log: Log, use: Callable[[Consumer, list[Place]], None], method: str
) -> None:
    """The handler runs at any point of the interrupted call. Nothing hangs, and no record is committed before
    it is returned.
    """
    known = Visits(lambda point, passed: None)
    goes_on(log, next(groups), use, known)
    refused = 0

    def run(point: Point, visit: int) -> bool:
        got: list[Place] = []
        with log.consumer(TOPIC, group=next(groups)) as consumer:

            def handle() -> None:
                nonlocal refused
                try:
                    if method == "poll":
                        got.extend((each.partition, each.offset) for each in consumer.poll(0, 3))
                    else:
                        getattr(consumer, method)()
                except ConcurrentUse:
                    refused += 1

            try:
                with at(point, visit, handle).watch():
                    use(consumer, got)
            except Closed:
                assert method == "close"
            if not consumer.closed:
                consumer.commit()
                got += [(each.partition, each.offset) for each in consumer.records(until="end")]
                assert len(set(got)) == PARTITIONS * EACH
        return True

    points = sorted(known.counts)[::SAMPLE]
    failures: dict[Point, str] = {}
    for number, point in enumerate(points):
        try:
            in_time(partial(run, point, number % known.counts[point]))
        except AssertionError as failure:
            failures[point] = str(failure).splitlines()[0]
    assert not failures
    assert refused < len(points)
    assert refused == 0 or method == "poll"
