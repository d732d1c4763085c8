"""Tests for blocking group consumers against production brokers, with several threads and cross-thread
``close``.
"""

import threading
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta

import pytest
from waiting import PATIENCE_S

from raftlog import Log
from raftlog.client.consumer.sync_consumer import Consumer
from raftlog.errors import Closed, ConcurrentUse, GroupNotEmpty, RequestTimeout, UnknownGroup
from raftlog.record.types import Record, TopicPartition
from raftlog.testing.local_cluster import LocalCluster

TOPIC = "orders"
GROUP = "readers"


@pytest.fixture
def log() -> Iterator[Log]:
    """Provide a cluster with a four-partition topic that holds a hundred records in total."""
    with LocalCluster(brokers=1) as cluster:
        cluster.log.create_topic(TOPIC, partitions=4)
        with cluster.log.producer() as producer:
            for number in range(100):
                producer.send(TOPIC, b"%d" % number, partition=number % 4)
        yield cluster.log


def wait_until(condition: Callable[[], bool], seconds: float = PATIENCE_S) -> None:
    """Block until other threads make the condition true."""
    event = threading.Event()
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "the condition did not become true in time"
        event.wait(0.005)


def test_two_threads_share_the_partitions_and_one_takes_over(log: Log) -> None:
    read: list[list[int]] = [[], []]
    calls: list[list[tuple[str, list[TopicPartition]]]] = [[], []]
    consumers: list[Consumer] = []

    def consume(me: int) -> None:
        def note(kind: str) -> Callable[[list[TopicPartition]], None]:
            def called(partitions: list[TopicPartition]) -> None:
                assert threading.current_thread() is threads[me], (
                    "the callback should run on the thread that polls"
                )
                calls[me].append((kind, partitions))

            return called

        with log.consumer(TOPIC, group=GROUP, on_assigned=note("+"), on_revoked=note("-")) as consumer:
            consumers.append(consumer)
            for record in consumer:
                read[me].append(int(record.value))
                consumer.commit()
                if read[me][-1] == -1 - me:
                    return

    threads = [threading.Thread(target=consume, args=(me,)) for me in range(2)]
    for thread in threads:
        thread.start()
    wait_until(lambda: len(read[0] + read[1]) >= 100)
    wait_until(lambda: sorted(len(consumer.assignment()) for consumer in consumers) == [2, 2])
    first = next(each for each in log.describe_group(GROUP).members)
    assert len(first.partitions) == 2
    with log.producer() as producer:
        for number in range(4):
            producer.send(TOPIC, b"-1", partition=number)
    wait_until(lambda: not threads[0].is_alive())
    with log.producer() as producer:
        for number in range(4):
            producer.send(TOPIC, b"-2", partition=number)
    threads[1].join(PATIENCE_S)
    assert not threads[1].is_alive()
    everything = sorted(value for value in read[0] + read[1] if value >= 0)
    assert everything == [*range(100)]
    wait_until(lambda: log.describe_group(GROUP).state == "empty")


@pytest.mark.slow
def test_closing_from_another_thread_leaves_the_group(log: Log) -> None:
    consumer = log.consumer(TOPIC, group=GROUP, on_revoked=lambda partitions: None)
    read = 0
    errors: list[Exception] = []

    def consume() -> None:
        nonlocal read
        try:
            while True:
                read += len(consumer.poll(timeout=PATIENCE_S))
        except Closed as error:
            errors.append(error)

    thread = threading.Thread(target=consume)
    thread.start()
    wait_until(lambda: read == 100)
    wait_until(lambda: consumer._use.user is not None)  # the consumer is waiting in a poll
    assert len(log.describe_group(GROUP).members) == 1
    with pytest.raises(ConcurrentUse):
        consumer.commit()
    consumer.close()
    thread.join(PATIENCE_S)
    assert errors
    assert log.describe_group(GROUP).state == "empty"


@pytest.mark.quick_cases("at-most-once")
@pytest.mark.parametrize("semantics", ["at-least-once", "at-most-once"])
def test_an_iteration_ends_at_a_close_from_another_thread_and_loses_nothing(log: Log, semantics: str) -> None:
    """With at-most-once, records are committed before they are returned. The iteration must return those
    records even after the close, because no other consumer will read them.
    """
    got = 0
    consumer = log.consumer(TOPIC, group=GROUP, semantics=semantics)
    for _ in consumer:
        got += 1
        if got == 3:
            closing = threading.Thread(target=consumer.close)
            closing.start()
            closing.join(PATIENCE_S)
    if semantics == "at-least-once":
        assert got == 3
    else:
        assert got == sum(each.committed or 0 for each in log.describe_group(GROUP).offsets)


@pytest.mark.slow
def test_groups_are_described_reset_and_deleted(log: Log) -> None:
    assert log.groups() == []
    with pytest.raises(UnknownGroup):
        log.describe_group(GROUP)
    log.commit_offsets(GROUP, {(TOPIC, 0): 5, (TOPIC, 1): (6, "text")})
    described = log.describe_group(GROUP)
    assert [(each.partition, each.committed, each.lag, each.metadata) for each in described.offsets] == [
        (0, 5, 20, ""),
        (1, 6, 19, "text"),
        (2, None, 25, ""),
        (3, None, 25, ""),
    ]
    with log.consumer(TOPIC, group=GROUP) as consumer:
        while len(consumer.assignment()) < 4:
            consumer.poll(timeout=1, max_records=1)
        for work in (
            lambda: log.reset_offsets(GROUP, TOPIC, "earliest"),
            lambda: log.commit_offsets(GROUP, {(TOPIC, 0): 1}),
            lambda: log.delete_group(GROUP),
        ):
            with pytest.raises(GroupNotEmpty):
                work()
        assert log.describe_group(GROUP).state == "stable"
    assert log.reset_offsets(GROUP, TOPIC, "latest") == {(TOPIC, n): 25 for n in range(4)}
    assert log.reset_offsets(GROUP, TOPIC, datetime.now(UTC) - timedelta(days=1)) == {
        (TOPIC, n): 0 for n in range(4)
    }
    assert log.reset_offsets(GROUP, TOPIC, {(TOPIC, 2): 25}) == {(TOPIC, 2): 25}
    with log.consumer(TOPIC, group=GROUP) as consumer:
        assert len(list(consumer.records(until="end"))) == 75
    assert log.groups() == [GROUP]
    log.delete_group(GROUP)
    assert log.groups() == []


def test_garbage_collected_consumer_leaves_its_group(log: Log) -> None:
    consumer = log.consumer(TOPIC, group=GROUP)
    while not consumer.poll(timeout=1.0):
        pass
    del consumer
    wait_until(lambda: log.describe_group(GROUP).state == "empty")


def test_closing_the_log_tolerates_errors_in_its_background_loops(
    log: Log, caplog: pytest.LogCaptureFixture
) -> None:
    begun, go_on = threading.Event(), threading.Event()

    def hang(_: Record) -> None:
        begun.set()
        go_on.wait(PATIENCE_S)

    def bad_step(_: str) -> None:
        raise TypeError("not of ours")

    with Log(log.bootstrap) as own:
        failing = own.process(TOPIC, None, "failing", lambda _: None, on_step=bad_step)
        hanging = own.process(TOPIC, None, "hanging", hang)
        wait_until(failing.done)
        assert begun.wait(PATIENCE_S)
        for _ in range(2):
            with pytest.raises(RequestTimeout):
                hanging.stop(timeout=0.05)
        producer = own.producer(linger_ms=60_000)
        delivery = producer.send(TOPIC, b"buffered")
    go_on.set()
    assert delivery.done()
    assert "not of ours" in caplog.text
