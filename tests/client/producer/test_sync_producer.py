"""Tests for realistic uses of blocking producers: dropped without closing, used in callbacks, and fed endless
input.
"""

import itertools
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from waiting import PATIENCE_S

import raftlog
from raftlog.client.producer.delivery import BatchDelivery, Delivery
from raftlog.errors import CorruptBatch, DeliveryFailed, InvalidRecord, RecordTooLarge, UnknownTopic
from tests.client.fake_cluster import refuse
from tests.client.real_world import TOPIC, RealWorld, run_python, wait_until


@pytest.fixture
def world() -> Iterator[RealWorld]:
    made = RealWorld()
    yield made
    made.close()


@pytest.mark.slow
def test_records_of_a_dropped_producer_are_delivered(world: RealWorld) -> None:
    """A function creates a Log and a producer, sends a record, and returns without closing either."""
    (partition,) = world.do(world.cluster.create, TOPIC)

    def report(number: int) -> Delivery:
        return raftlog.Log(world.bootstrap).producer(linger_ms=60_000).send(TOPIC, b"%d" % number)

    with pytest.warns(ResourceWarning, match="delivered in the background"):
        deliveries = [report(number) for number in range(20)]
    assert {delivery.result(PATIENCE_S).topic for delivery in deliveries} == {TOPIC}
    assert sorted(map(int, partition.values())) == list(range(20))


def test_a_log_that_is_closed_waits_for_producers_that_were_dropped(
    world: RealWorld, caplog: pytest.LogCaptureFixture
) -> None:
    (partition,) = world.do(world.cluster.create, TOPIC)
    world.cluster.faults.append(refuse(CorruptBatch("bad luck")))
    with raftlog.Log(world.bootstrap) as log:
        for value in (b"refused", b"good"):
            with pytest.warns(ResourceWarning):
                log.producer(linger_ms=60_000).send(TOPIC, value)
        cores: list[Any] = list(log._connected().cluster.producers)
    assert len(partition.values()) == 1
    assert "bad luck" in caplog.text, "the failure should be logged, because no caller is left to receive it"
    assert all(core.closed for core in cores)


def test_a_callback_sends_to_a_topic_that_was_not_used_before(world: RealWorld) -> None:
    world.do(world.cluster.create, TOPIC)
    (other,) = world.do(world.cluster.create, "other")
    sent: list[Delivery] = []
    with world.log.producer() as producer:

        def callback(_: Delivery) -> None:
            sent.extend(producer.send("other", b"%d" % n, timestamp_ms=n) for n in range(3))
            sent.append(producer.send("nosuch", b"v"))

        producer.send(TOPIC, b"v").add_done_callback(callback)
        wait_until(lambda: len(sent) == 4)
        with pytest.raises(DeliveryFailed, match="nosuch"):
            producer.flush()
        assert [(each.result().offset, each.result().timestamp_ms) for each in sent[:3]] == [
            (n, n) for n in range(3)
        ]
        with pytest.raises(UnknownTopic):
            sent[3].result()
    assert other.values() == [b"0", b"1", b"2"]


def test_a_callback_sends_a_batch_to_a_topic_that_was_not_used_before(world: RealWorld) -> None:
    world.do(world.cluster.create, TOPIC)
    (other,) = world.do(world.cluster.create, "other")
    sent: list[BatchDelivery] = []
    told: list[BatchDelivery] = []
    with world.log.producer(linger_ms=60_000) as producer:

        def callback(_: Delivery) -> None:
            values = [b"0", b"1"]
            sent.append(producer.send_batch("other", values))
            values.clear()
            sent.append(producer.send_batch("other", iter([b"2"]), [b"k"]))
            sent.append(producer.send_batch("nosuch", [b"v"] * 3))
            sent.append(producer.send_batch("other", [0.5]))
            producer.send("other", b"3")
            sent[0].add_done_callback(told.append)

        first = producer.send(TOPIC, b"v")
        first.add_done_callback(callback)
        first.result(PATIENCE_S)
        wait_until(lambda: len(sent) == 4)
        with pytest.raises(DeliveryFailed) as failure:
            producer.flush(PATIENCE_S)
        assert failure.value.details["count"] == 4
        ranges = [each for delivery in sent[:2] for each in delivery.result()]
        assert [(each.topic, each.base_offset, each.count) for each in ranges] == [
            ("other", 0, 2),
            ("other", 2, 1),
        ]
        assert told == sent[:1]
        with pytest.raises(UnknownTopic):
            sent[2].result()
        with pytest.raises(InvalidRecord):
            sent[3].result()
    assert other.values() == [b"0", b"1", b"2", b"3"]


def test_endless_iterables_do_not_exhaust_memory(world: RealWorld) -> None:
    (partition,) = world.do(world.cluster.create, TOPIC)
    value = bytes(60_000)
    with world.log.producer(buffer_bytes=1 << 20, compression="none") as producer:
        with pytest.raises(RecordTooLarge):
            producer.send(TOPIC, b"v", headers=(("a", value) for _ in itertools.count()))
        headers = iter([("a" * 60_000, None)] * 1000)
        with pytest.raises(RecordTooLarge):
            producer.send(TOPIC, b"v", headers=headers)
        assert next(headers), "header names should count towards the size limit"
        producer.send(TOPIC, b"v").result(PATIENCE_S)  # from now on the producer knows the topic's limit
        headers = iter([("a", value)] * 1000)
        with pytest.raises(RecordTooLarge, match="buffer_bytes=1048576"):
            producer.send(TOPIC, b"v", headers=headers)
        assert len(list(headers)) > 980, "the iterator should be read only up to the size limit"
        taken = 0

        def values() -> Iterator[bytes]:
            nonlocal taken
            for taken in range(100):
                assert taken < 60 or partition.state.next_offset, (
                    "the first values should be written before the iterator is exhausted"
                )
                yield value

        ranges = producer.send_batch(TOPIC, values(), keys=(b"%d" % n for n in range(100))).result(PATIENCE_S)
        assert sum(each.count for each in ranges) == 100
        for keys in (iter([b"k"]), iter([b"k"] * 3)):
            with pytest.raises(InvalidRecord, match="keys than values"):
                producer.send_batch(TOPIC, [b"v"] * 2, keys)
        with pytest.raises(RecordTooLarge, match="buffer_bytes=1048576"):
            producer.send(TOPIC, bytes(1 << 20))


@pytest.mark.slow
@pytest.mark.parametrize("by", ["gevent", "eventlet"])
def test_monkey_patched_green_threads_are_rejected_immediately(world: RealWorld, by: str) -> None:
    program = f"""
import _thread, sys
def start_new_thread(*_): raise AssertionError("a greenlet")
start_new_thread.__module__ = "{by}.thread"
_thread.start_new_thread = start_new_thread
import msgspec, raftlog
from raftlog.client.cluster.cluster_client import Bootstrap
try:
    raftlog.Log(msgspec.json.decode(sys.argv[1], type=Bootstrap)).topics()
except raftlog.errors.ConfigError as error:
    print(error)
"""
    ended = run_python(program, msgspec.json.encode(world.bootstrap).decode())
    assert f"{by} has replaced" in ended.stdout, ended.stderr
    assert "thread=False" in ended.stdout
