"""Tests the timeouts and the cost of pipelined Produce requests, in virtual time."""

import asyncio
from datetime import timedelta
from types import SimpleNamespace

import pytest

from raftlog.config import BrokerConfig
from raftlog.errors import Busy
from raftlog.kafka import produce
from raftlog.record.batch import Compression
from raftlog.record.codec import encode_batch
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import RAW, TOPIC, World
from tests.kafka.kafka_kit import decode, encode

VERSION = 9


class Producer(asyncio.Protocol):
    """Sends Produce requests without waiting, and records each response with the time of its arrival."""

    def __init__(self, world):
        self.world = world
        self.records = encode_batch([b"a"], None, 5)
        self.responses = []
        self.times = []
        self._received = b""
        network = world.cluster.runtime(RAW, RAW).network
        connecting = network.connect(lambda: self, broker_name(0), 9092, timeout=5.0)
        self.transport, _ = world.cluster.run(connecting, node=RAW)
        self._began = world.loop.time()

    def send(self, *timeouts_s, then_close=False):
        data = [{"name": TOPIC, "partition_data": [{"index": 0, "records": self.records}]}]
        requests = [
            encode("produce", VERSION, acks=-1, timeout=timedelta(seconds=each), topic_data=data)
            for each in timeouts_s
        ]

        async def write():
            self.transport.write(b"".join(requests))
            if then_close:
                self.transport.close()

        self.world.cluster.run(write(), node=RAW)

    def data_received(self, data):
        self._received += data
        while len(self._received) >= (end := 4 + int.from_bytes(self._received[:4])):
            _, response = decode("produce", VERSION, self._received[4:end])
            self._received = self._received[end:]
            (row,) = response.responses[0].partition_responses
            self.responses.append(row.error_code.name if row.error_code else row.base_offset)
            self.times.append(self.world.loop.time() - self._began)

    def wait_for(self, count):
        self.world.until(lambda: len(self.responses) == count)


@pytest.fixture
def world():
    with World(1, replication=1, config=BrokerConfig(kafka_port=9092)) as world:
        yield world


def stall_disk(world, seconds):
    async def stall():
        world.cluster.disks[0].stall(seconds)

    world.cluster.run(stall(), node=RAW)


def test_requests_that_need_not_wait_start_no_task(world, monkeypatch):
    tasks = []
    monkeypatch.setattr(world.broker(0).kafka, "spawn", tasks.append)
    producer = Producer(world)
    producer.send(*[30] * 20)
    producer.wait_for(20)
    assert producer.responses == list(range(20))
    assert tasks == []


def test_each_request_times_out_at_its_own_deadline_unless_an_earlier_one_is_still_waiting(world):
    producer = Producer(world)
    producer.send(30)  # This request leaves the shared timer set for a later time than the others need.
    producer.wait_for(1)
    stall_disk(world, 0.8)
    producer.send(0.2, 0.5, 0.1, 30)
    producer.wait_for(5)
    assert producer.responses == [0, *["request_timed_out"] * 3, 4]
    assert producer.times[1:] == pytest.approx([0.2, 0.5, 0.5, 0.8], abs=0.08)


def test_the_requests_of_a_client_that_has_left_still_time_out_and_release_their_memory(world):
    budget = world.broker(0).kafka.budget
    stall_disk(world, 0.8)
    Producer(world).send(0.3, then_close=True)
    world.loop.run_for(0.2)
    assert budget.used > 0
    world.loop.run_for(0.2)
    assert budget.used == 0


def test_a_closed_connection_leaves_no_timer_behind(world):
    producer = Producer(world)
    producer.send(86_400)
    producer.wait_for(1)
    (connection,) = world.broker(0).kafka.connections
    timer = connection._timer
    producer.send(86_400, then_close=True)
    world.loop.run_for(1)
    assert timer.cancelled()
    assert connection._timer is None


def reject_as_busy(world, monkeypatch):
    """Make the partition reject batches as if it had no room, until the returned list is emptied."""
    replica, is_full = world.replica(0), [True]
    append = replica.produce

    def produce_unless_full(*arguments, **options):
        if is_full:
            raise Busy("the partition has no room")
        append(*arguments, **options)

    monkeypatch.setattr(replica, "produce", produce_unless_full)
    return is_full


def test_requests_behind_one_that_waits_for_room_keep_their_order(world, monkeypatch):
    is_full = reject_as_busy(world, monkeypatch)
    producer = Producer(world)
    producer.send(30, 30)
    world.loop.run_for(0.1)
    is_full.clear()
    producer.send(30)
    producer.wait_for(3)
    assert producer.responses == [0, 1, 2]


def test_requests_behind_a_slow_validation_are_appended_after_the_client_has_left(world, monkeypatch):
    monkeypatch.setattr(produce, "_LARGE_BYTES", 0)
    validated = world.loop.create_future()

    async def compute(check):
        await validated
        return check()

    producer = Producer(world)
    world.loop.run_for(0.1)
    (connection,) = world.broker(0).kafka.connections
    monkeypatch.setattr(connection._session, "runtime", SimpleNamespace(compute=compute))
    producer.records = encode_batch([bytes(1000)], None, 5, compression=Compression.LZ4)
    producer.send(30, 30, 30, then_close=True)
    world.until(lambda: connection.closed)
    assert world.committed(0) == 0
    validated.set_result(None)
    world.until(lambda: world.committed(0) == 3 and world.broker(0).kafka.budget.used == 0)
